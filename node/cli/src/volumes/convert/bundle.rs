//! The volumes of a bundle, and how far each of their hosts has come with its images.

use std::collections::BTreeSet;

use shoal_model::spec::volume_size::SIZE;
use shoal_wire::v1::{HostVolumeUsage, ImageState, Volume};

use crate::client::{Client, url_encode};
use crate::exit::Failure;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Done,
    /// Says what the hosts are doing. That takes as long as their disks need.
    Working(String),
    /// Says what keeps them from it.
    Blocked(String),
}

#[derive(Clone, Debug)]
pub(super) struct Bundle {
    /// The service whose host the others follow.
    pub(super) owner: String,
    /// The first of all its volumes.
    pub(super) name: String,
    /// The services of all its volumes, which move together.
    pub(super) services: BTreeSet<String>,
    /// Those that are to have images. Never empty.
    pub(super) volumes: Vec<Volume>,
    pub(super) hosts: Vec<HostVolumeUsage>,
}

/// Whether a volume of the same bundle is converted with the `named` one. The plain volumes of other services stay as they are.
pub(super) fn is_converted_with(volume: &Volume, named: &Volume) -> bool {
    volume.size_bytes.is_some() || volume.services == named.services
}

impl Bundle {
    pub(super) async fn read(client: &Client, name: &str) -> Result<Self, Failure> {
        let mut volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
        let volume = volumes.iter().find(|volume| volume.name == name).ok_or_else(|| {
            Failure::failed(format!("no replicated volume is named {name}: see `shoal volume ls`"))
        })?;
        let owner = volume.owner.clone().ok_or_else(|| {
            Failure::failed(format!(
                "volume {name} can be converted only while a service runs on it"
            ))
        })?;
        let named = volume.clone();
        volumes.retain(|volume| volume.owner.as_ref() == Some(&owner));
        let name = volumes[0].name.clone();
        let services = volumes.iter().flat_map(|volume| volume.services.clone()).collect();
        volumes.retain(|volume| is_converted_with(volume, &named));
        let names = Vec::from_iter(volumes.iter().map(|volume| url_encode(&volume.name))).join(",");
        let hosts = client.get_as(&format!("/shoal/v1/volume-usage?names={names}")).await?;
        Ok(Self { owner, name, services, volumes, hosts })
    }

    pub(super) fn first(&self) -> &Volume {
        &self.volumes[0]
    }

    pub(super) fn writer(&self) -> &str {
        &self.first().host
    }

    pub(super) fn standbys(&self) -> impl Iterator<Item = &str> {
        self.first().copies.iter().map(|copy| copy.host.as_str())
    }

    /// The standbys, and then the writer.
    pub(super) fn holders(&self) -> impl Iterator<Item = &str> {
        self.standbys().chain([self.writer()])
    }

    /// # Errors
    /// Says why the state is unknown.
    pub(super) fn image(&self, host: &str, volume: &str) -> Result<&ImageState, String> {
        let found = self.hosts.iter().find(|other| other.host == host);
        let usage = found.and_then(|found| found.usage.as_ref());
        let usage = usage.ok_or_else(|| format!("{host} does not respond"))?;
        let local = usage.volumes.get(volume);
        let local = local.ok_or_else(|| format!("{host} has no copy of volume {volume} yet"))?;
        local
            .image
            .as_ref()
            .ok_or_else(|| format!("{host} has not reported the state of volume {volume}"))
    }

    pub(super) fn is_converted(&self, host: &str) -> bool {
        let has_image = |volume: &Volume| self.image(host, &volume.name).is_ok_and(|it| it.exists);
        self.volumes.iter().all(has_image)
    }

    pub(super) fn is_writer_converted(&self) -> bool {
        self.is_converted(self.writer())
    }

    /// # Errors
    /// Says why the service cannot move to each of its standbys.
    pub(super) fn check_standbys(&self) -> Result<(), String> {
        for Volume { name, copies, problem, .. } in &self.volumes {
            if copies.is_empty() {
                return Err(format!(
                    "volume {name} has no standby copy that its service could move to. Add a host, or export the volume and import it after setting the label {SIZE}"
                ));
            }
            if let Some(copy) = copies.iter().find(|copy| copy.behind_ms.is_none()) {
                let cause = problem.as_ref().map(|text| format!(" (on the writer, {text})"));
                let (host, cause) = (&copy.host, cause.unwrap_or_default());
                return Err(format!("the copy of volume {name} on {host} is not in sync{cause}"));
            }
        }
        Ok(())
    }

    /// It is done when the service can move to any standby, and finds images there.
    pub(super) fn progress_of_standbys(&self) -> Progress {
        match (self.progress_on(self.standbys()), self.check_standbys()) {
            (Progress::Done, Err(reason)) => Progress::Blocked(reason),
            (progress, _) => progress,
        }
    }

    pub(super) fn progress_of_move(&self, from: &str) -> Progress {
        if self.writer() != from {
            return Progress::Done;
        }
        // A verification interrupts the streams, so only a copy that could not take over is an obstacle.
        let unprotected = self.volumes.iter().find_map(|volume| volume.unprotected.clone());
        match self.check_sizes().err().or(unprotected) {
            Some(reason) => Progress::Blocked(reason),
            None => Progress::Working(format!(
                "verifying the copies, and then moving {} off {from}",
                self.owner
            )),
        }
    }

    pub(super) fn progress_of_all(&self) -> Progress {
        if !self.is_writer_converted() {
            return Progress::Blocked(format!("the writer {} reports no image", self.writer()));
        }
        self.progress_on(self.standbys())
    }

    fn check_sizes(&self) -> Result<(), String> {
        match self.volumes.iter().find(|volume| volume.size_bytes.is_none()) {
            Some(volume) => Err(format!(
                "volume {} has no size: a deploy may have removed the label",
                volume.name
            )),
            None => Ok(()),
        }
    }

    fn progress_on<'a>(&self, hosts: impl Iterator<Item = &'a str>) -> Progress {
        let pending = Vec::from_iter(hosts.filter(|host| !self.is_converted(host)));
        let mut checks = pending.iter().map(|host| self.check_conversion(host));
        match self.check_sizes().err().or_else(|| checks.find_map(Result::err)) {
            Some(reason) => Progress::Blocked(reason),
            None if pending.is_empty() => Progress::Done,
            None => Progress::Working(format!("converting the copy on {}", pending.join(", "))),
        }
    }

    /// A host remembers a failure until an attempt succeeds, so one counts only between the attempts.
    fn check_conversion(&self, host: &str) -> Result<(), String> {
        let images = self.volumes.iter().map(|volume| self.image(host, &volume.name));
        let images = images.collect::<Result<Vec<_>, _>>()?;
        if images.iter().any(|image| image.is_converting) {
            return Ok(());
        }
        match images.iter().filter(|image| !image.exists).find_map(|it| it.failure.as_ref()) {
            Some(failure) => Err(format!("{host} cannot convert its copy: {failure}")),
            None => self.check_standbys(),
        }
    }
}
