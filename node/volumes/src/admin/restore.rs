//! Replaces a volume's data on this host with an archive or with a conflict copy.
//!
//! An archive is unpacked into a staging volume, which becomes a conflict copy once it is complete. From there both cases are a
//! promotion: the core makes this host the writer, and the replication driver swaps the data in and keeps the previous data as a
//! conflict copy.

use std::io;
use std::time::Duration;

use membership::id::NodeId;
use serde_json::json;
use shoal_core::Node;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::command::{Command, CommandErrorKind, ConflictCopyChange};
use shoal_model::io::runtime::label;
use shoal_model::rfc3339;
use shoal_model::spec::bundle;
use shoal_model::spec::volume_size::SIZE;
use shoal_model::spec::volumes::{is_partial_copy, refuse_partial_copy};
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_volume_sync::{Copy, Mark};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::messages::{AdminFailure, FailureKind};
use super::transfers::Incoming;
use super::{VolumeAdmin, blocking};
use crate::disk::IMPORTED_FILE;
use crate::engine::{Volume, check_name, require_visible};
use crate::{disk_space, pipe};

/// Internal label: On a staging volume of `shoal volume import`: the node's id.
const STAGING_LABEL: &str = "shoal.import";
/// How long the tasks of a service that was scaled to 0 may take to stop, beyond their grace period.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps housekeeping from deleting a volume while an import or a promotion uses it, and the reverse.
pub(super) struct Reservation<'a> {
    admin: &'a VolumeAdmin,
    name: String,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        locked(&self.admin.reserved).remove(&self.name);
    }
}

fn stop_grace(service: &ServiceInfo) -> Duration {
    let container = service.spec.fields().task_template.container_spec.as_ref();
    let nanos = container.and_then(|container| container.stop_grace_period);
    Duration::from_nanos(nanos.and_then(|nanos| nanos.try_into().ok()).unwrap_or(0))
}

fn bundle_key(service: &ServiceInfo) -> Option<String> {
    bundle::label(service.spec.fields()).filter(|key| !key.is_empty()).map(str::to_owned)
}

impl VolumeAdmin {
    pub(super) async fn import(&self, volume: &str, archive: Incoming) -> Result<(), AdminFailure> {
        self.check_idle(volume).await?;
        let (reservation, staging) = self.create_staging(volume).await?;
        let name = &reservation.name;
        let failure = match self.unpack(volume, &staging, archive).await {
            Err(failure) => {
                failure.kind.because(format!("{failure}. Volume {volume} is unchanged"))
            }
            Ok(()) => match self.request_promotion(volume, name).await {
                Ok(()) => return self.await_promotion(volume, name).await,
                // The command may have taken effect, so the data must stay.
                Err(failure) if failure.kind == FailureKind::Unavailable => {
                    return Err(format!(
                        "{failure}. The archive is unpacked as conflict copy {name}"
                    )
                    .into());
                }
                Err(failure) => failure,
            },
        };
        if let Err(error) = self.anchor.remove_volume(name).await {
            debug!(volume = name, %error, "cannot remove a staging volume yet");
        }
        Err(failure)
    }

    pub(super) async fn promote(&self, name: &str) -> Result<(), AdminFailure> {
        if is_partial_copy(name) {
            return Err(FailureKind::Conflict.because(refuse_partial_copy(name)));
        }
        let _reservation = self.reserve(name).ok_or_else(|| {
            FailureKind::Conflict.because(format!("{name} is already being promoted or deleted"))
        })?;
        let catalog = self.core.volume_catalog().await;
        let copy = catalog.local_conflict_copy(name).filter(|copy| !copy.discarded);
        let (Some(copy), Some(source)) = (copy, self.engine.volume(name).await?) else {
            return Err(
                FailureKind::NotFound.because(format!("conflict copy {name} has been removed"))
            );
        };
        if !self.engine.writers(name).await?.is_empty() {
            let text = format!("a running container can write to {name}: stop it first");
            return Err(FailureKind::Conflict.because(text));
        }
        if source.is_empty() {
            return Err(FailureKind::Conflict.because(format!(
                "{name} is empty. An interrupted promotion may have moved its data into volume {} on {}, or from there into a newer conflict copy: see `shoal volume ls --conflicts`. Nothing was changed",
                copy.volume, copy.host.name
            )));
        }
        self.check_idle(&copy.volume).await?;
        let volume = copy.volume.clone();
        if let Some(size) = self.core.read(move |node| node.volume_size(&volume)).await.flatten() {
            self.sized.expand(name, &copy.volume, &source.image(), size).await;
        }
        self.request_promotion(&copy.volume, name).await?;
        self.await_promotion(&copy.volume, name).await
    }

    pub(super) async fn force_promote(&self, volume: &str) -> Result<(), AdminFailure> {
        self.check_partners_are_here(volume).await?;
        self.core.command(Command::TakeVolume { name: volume.to_owned() }).await?;
        if self.await_takeover(volume, None).await {
            return Ok(());
        }
        Err(FailureKind::Pending.because(format!(
            "{} has not become the writer of volume {volume} within {} s: it may be fetching the data, a container may be using the volume, or no reachable host has a copy. The promotion stays pending; check `shoal volume ls`",
            self.host_name().await,
            PROMOTION_TIMEOUT.as_secs()
        )))
    }

    /// Fails if this host has a standby copy of the volume, but none of another in its bundle. That one may have to start empty, so the
    /// operator has to name it.
    async fn check_partners_are_here(&self, volume: &str) -> Result<(), AdminFailure> {
        let name = volume.to_owned();
        let partners = self.core.read(move |node| node.bundled_volumes(&name)).await;
        let partners = partners.unwrap_or_default();
        if partners.is_empty() || !matches!(self.read_mark(volume).await?, Some(Mark::Copy(_))) {
            return Ok(());
        }
        for partner in partners {
            if self.read_mark(&partner).await?.is_none() {
                return Err(FailureKind::Conflict.because(format!(
                    "this host has a copy of volume {volume}, but none of {partner} in the same bundle. To take the bundle over anyway, run `shoal volume force-promote {partner}`, which starts that volume empty unless another host has it. Nothing was changed"
                )));
            }
        }
        Ok(())
    }

    async fn read_mark(&self, volume: &str) -> Result<Option<Mark>, AdminFailure> {
        let Some(dirs) = self.engine.find(volume).await? else { return Ok(None) };
        Ok(blocking(move || Copy::mark_of(&dirs.meta_dir).map_err(|e| e.to_string())).await?)
    }

    /// Fails if a container on this host can write to the volume. Tasks that are already stopping are waited for.
    pub(super) async fn check_idle(&self, volume: &str) -> Result<(), AdminFailure> {
        let started = Instant::now();
        loop {
            let writers = self.engine.writers(volume).await?;
            let Some(writer) = writers.first() else { return Ok(()) };
            let services = self.services_of(volume).await;
            let active = services.iter().filter(|service| keeps_running(service));
            let active = Vec::from_iter(active.map(|service| service.name.as_str()));
            let grace = services.iter().map(stop_grace).max().unwrap_or_default();
            let is_task =
                writer.labels.as_ref().is_some_and(|labels| labels.contains_key(label::NODE));
            let remedy = if is_task && !active.is_empty() {
                format!(
                    "stop the service first, with `shoal service scale {}=0`",
                    active.join("=0 ")
                )
            } else if is_task && started.elapsed() < STOP_TIMEOUT + grace {
                sleep(POLL_INTERVAL).await;
                continue;
            } else {
                format!("stop container {:.12} first", writer.id)
            };
            let host = self.host_name().await;
            let text =
                format!("volume {volume} is in use on {host}: {remedy}. Nothing was changed");
            return Err(FailureKind::Conflict.because(text));
        }
    }

    /// The services that mount the volume.
    async fn services_of(&self, volume: &str) -> Vec<ServiceInfo> {
        let (catalog, mut services) =
            tokio::join!(self.core.volume_catalog(), self.core.services());
        let users = catalog.services_of(volume);
        services.retain(|service| users.contains(&service.name.as_str()));
        services
    }

    /// The longest grace period among the stopped services that a label joins to the volume's bundle.
    async fn find_bundle_grace(&self, volume: &str) -> Duration {
        let (users, mut services) = tokio::join!(self.services_of(volume), self.core.services());
        let keys = Vec::from_iter(users.iter().filter_map(bundle_key));
        services.retain(|service| {
            service.desired == 0 && bundle_key(service).is_some_and(|key| keys.contains(&key))
        });
        services.iter().map(stop_grace).max().unwrap_or_default()
    }

    pub(super) fn reserve(&self, name: &str) -> Option<Reservation<'_>> {
        let free = locked(&self.reserved).insert(name.to_owned());
        free.then(|| Reservation { admin: self, name: name.to_owned() })
    }

    pub(super) fn is_reserved(&self, name: &str) -> bool {
        locked(&self.reserved).contains(name)
    }

    /// Whether this is the staging volume of an import that failed or was interrupted by a crash.
    pub(super) fn is_abandoned_import(&self, volume: &Volume) -> bool {
        !self.is_reserved(&volume.name) && is_incomplete_import(volume, self.transfers.me())
    }

    async fn create_staging(
        &self,
        volume: &str,
    ) -> Result<(Reservation<'_>, Volume), AdminFailure> {
        let time = rfc3339::from_wall(wall_now());
        let digits: String = time.chars().filter(char::is_ascii_digit).take(14).collect();
        loop {
            // The suffix distinguishes it from the conflict copy of the previous data, which may be created in the same
            // second.
            let name = format!("{volume}.kept-{digits}-{:04x}", rand::random::<u16>());
            check_name(&name).map_err(|text| FailureKind::Invalid.because(text))?;
            if self.engine.volume(&name).await?.is_none()
                && let Some(reservation) = self.reserve(&name)
            {
                let labels = json!({ STAGING_LABEL: self.transfers.me().to_string() });
                return Ok((reservation, self.engine.create_volume(&name, labels).await?));
            }
        }
    }

    /// Fills the staging volume and records it as a conflict copy.
    async fn unpack(
        &self,
        volume: &str,
        staging: &Volume,
        mut archive: Incoming,
    ) -> Result<(), AdminFailure> {
        let data = require_visible(staging.dirs())?.data;
        let name = volume.to_owned();
        if let Some(size) = self.core.read(move |node| node.volume_size(&name)).await.flatten() {
            self.sized.create_image(&staging.name, &staging.image(), size).await;
            self.sized.transfer_failure(&staging.name, volume);
        }
        let (chunks, reader) = pipe::reader();
        let unpacking = blocking(move || {
            let mut reader = disk_space::SpaceCheckedReader::new(reader, &data);
            let unpacked = shoal_volume_sync::import(&mut reader, &data, &mut |_| {});
            // Padding may follow the end marker.
            let drained = |_| {
                io::copy(&mut reader, &mut io::sink()).map_err(shoal_volume_sync::Error::Stream)
            };
            Ok(unpacked.and_then(drained))
        });
        let receiving = async move {
            loop {
                let chunk = tokio::select! {
                    chunk = archive.data() => chunk?,
                    () = chunks.closed() => None,
                };
                let Some(chunk) = chunk else { return Ok::<(), AdminFailure>(()) };
                // If unpacking has stopped, it reports the reason.
                let _ = chunks.send(Ok(chunk)).await;
            }
        };
        let (received, unpacked) = tokio::join!(receiving, unpacking);
        received?;
        match unpacked? {
            Ok(_) => {}
            Err(error) if error.is_full() => {
                if staging.image().exists() {
                    return Err(format!(
                        "the archive does not fit into the volume: raise the label {SIZE}"
                    )
                    .into());
                }
                let host = self.host_name().await;
                return Err(
                    FailureKind::Conflict.because(format!("the disk of {host} has too little space for the archive: free some, or choose another host with --node"))
                );
            }
            Err(error @ shoal_volume_sync::Error::File { .. }) => return Err(error.into()),
            Err(error) => return Err(FailureKind::Invalid.because(error.to_string())),
        }
        let (volume, name) = (volume.to_owned(), staging.name.clone());
        self.report(ConflictCopyChange::Imported { volume, name }).await?;
        let file = staging.sibling(IMPORTED_FILE);
        Ok(blocking(move || shoal_files::write_atomic(&file, b"").map_err(|e| e.to_string()))
            .await?)
    }

    async fn request_promotion(&self, volume: &str, from: &str) -> Result<(), AdminFailure> {
        // `check_idle` has waited only for the tasks that mount this volume, but the core needs the whole bundle to be idle.
        let grace = self.find_bundle_grace(volume).await;
        let deadline = Instant::now() + STOP_TIMEOUT / 4 + grace;
        loop {
            let command = Command::PromoteVolume { name: volume.to_owned(), from: from.to_owned() };
            let Err(error) = self.core.command(command).await else { return Ok(()) };
            // The command waits for a peer to confirm the old term, which a slow peer no longer does once it has the new one.
            if error.kind == CommandErrorKind::NotStored
                && self.has_promoted(volume, Some(from)).await
            {
                return Ok(());
            }
            // The core learns a little later than the engine that the last task has stopped.
            let is_transient =
                error.kind == CommandErrorKind::Conflict && Instant::now() < deadline;
            if !is_transient || self.services_of(volume).await.iter().any(keeps_running) {
                return Err(error.into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn await_promotion(&self, volume: &str, from: &str) -> Result<(), AdminFailure> {
        if self.await_takeover(volume, Some(from)).await {
            info!(volume, from, "replaced the data of a volume");
            return Ok(());
        }
        Err(FailureKind::Pending.because(format!(
            "{from} has not become the data of volume {volume} within {} s. Check `shoal status` and `shoal volume ls --conflicts` before you start the service",
            PROMOTION_TIMEOUT.as_secs()
        )))
    }

    /// Waits for [`Self::has_promoted`]. Returns false after the timeout.
    async fn await_takeover(&self, volume: &str, from: Option<&str>) -> bool {
        let deadline = Instant::now() + PROMOTION_TIMEOUT;
        while Instant::now() < deadline {
            if self.has_promoted(volume, from).await {
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Whether this host is the writer, and has consumed the conflict copy `from`.
    async fn has_promoted(&self, volume: &str, from: Option<&str>) -> bool {
        let read = self.core.read(|node| (Node::replicated_volumes(node), node.volume_catalog()));
        let (terms, catalog) = read.await.unwrap_or_default();
        terms.iter().any(|term| term.volume == volume && !term.restoring)
            && catalog.writers.get(volume).is_some_and(|writer| writer.is_me)
            && from.is_none_or(|from| catalog.local_conflict_copy(from).is_none())
    }
}

/// Whether the service uses its volumes until it is scaled to 0. A job has a replica count too, but its tasks end by themselves.
fn keeps_running(service: &ServiceInfo) -> bool {
    service.desired > 0 && service.job.is_none()
}

/// An image that is not mounted hides whether the import is complete.
fn is_incomplete_import(volume: &Volume, me: NodeId) -> bool {
    volume.label(STAGING_LABEL) == Some(&me.to_string())
        && volume.mountpoint.exists()
        && matches!(volume.sibling(IMPORTED_FILE).try_exists(), Ok(false))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_this_nodes_visibly_incomplete_import_is_abandoned() {
        let (directory, me) = (tempfile::tempdir().unwrap(), NodeId(1));
        let staging = Volume {
            mountpoint: directory.path().join("_data"),
            labels: Some([(STAGING_LABEL.to_owned(), me.to_string())].into()),
            ..Volume::default()
        };
        assert!(!is_incomplete_import(&staging, me), "its image is not mounted");
        fs::create_dir(&staging.mountpoint).unwrap();
        assert!(is_incomplete_import(&staging, me));
        assert!(!is_incomplete_import(&staging, NodeId(2)));
        assert!(!is_incomplete_import(&Volume { labels: None, ..staging.clone() }, me));
        fs::write(staging.sibling(IMPORTED_FILE), "").unwrap();
        assert!(!is_incomplete_import(&staging, me));
    }
}
