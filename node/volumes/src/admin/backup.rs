//! Reads a bundle for a scheduled backup. Unlike an export, it must have the current data.
//!
//! A standby first waits until its copy has all writes from before the backup began, and then copies the bundle to a
//! local snapshot. Its replication pauses while the last changes are read. A failover ends the pause, and the host logs
//! its duration.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use membership::time::Millis;
use shoal_files::since_boot;
use shoal_model::io::backups::catch_up_timeout;
use shoal_model::io::volumes::{VolumeAssignment, VolumeRole};
use shoal_system::task::spawn_task;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::VolumeAdmin;
use super::export::Purpose;
use super::messages::{AdminFailure, FailureKind};
use super::transfers::Event;
use crate::{PUBLISH_INTERVAL, SharedStatus};

const QUEUED_CHUNKS: usize = 4;
/// A backup is dated by its upload, so a job that was held up for longer than this also waits for later writes.
const MAX_HEAD_START: Duration = Duration::from_secs(10);
/// A writer usually compares its volumes and reports the result within this time. If its rounds are rarer, they are
/// unlikely to disturb a backup.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(8);

/// How a backup reads a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeForm {
    Archive,
    Files,
    /// Like `Files`, but a standby copy that seems quiet is not copied first. See [`BundleArchives::has_changed`].
    FilesInPlace,
}

/// A directory with a volume's files, which exists until this is dropped. It must only be read.
#[derive(Debug)]
pub struct VolumeFiles {
    pub path: PathBuf,
    _release: oneshot::Sender<()>,
}

impl VolumeFiles {
    /// Blocks until the reader has dropped the directory, or is gone.
    pub(super) fn lend(path: &Path, reader: &mpsc::Sender<Self>) {
        let (release, released) = oneshot::channel();
        drop(reader.blocking_send(Self { path: path.to_owned(), _release: release }));
        let _ = released.blocking_recv();
    }
}

#[derive(Debug)]
pub enum ArchivePart {
    /// The archive of this volume begins.
    Start(String),
    Data(Bytes),
    /// The whole of this volume, unless the form is an archive. It must be dropped before the next part is requested.
    Files(String, VolumeFiles),
}

/// The archives of a bundle's volumes, all of one moment. Dropping it cancels the export.
#[derive(Debug)]
pub struct BundleArchives {
    /// No volume of the bundle has a file.
    pub is_empty: bool,
    /// The export has failed because data that it read in place has changed.
    pub has_changed: bool,
    names: std::vec::IntoIter<String>,
    first: Option<Event>,
    events: mpsc::Receiver<Event>,
    files: Option<mpsc::Receiver<VolumeFiles>>,
    export: JoinHandle<Result<u64, AdminFailure>>,
}

impl BundleArchives {
    /// The archives are valid only once this has returned `None`. It must not be called after that.
    ///
    /// # Errors
    /// The export has failed.
    pub async fn next_part(&mut self) -> Result<Option<ArchivePart>, String> {
        let event = if self.first.is_some() { self.first.take() } else { self.events.recv().await };
        match event {
            Some(Event::Data(data)) => Ok(Some(ArchivePart::Data(data))),
            Some(Event::Status(_)) => {
                let name = self.names.next().ok_or("the export has more archives than volumes")?;
                let Some(files) = &mut self.files else {
                    return Ok(Some(ArchivePart::Start(name)));
                };
                let files = files.recv().await.ok_or("the export has ended early")?;
                Ok(Some(ArchivePart::Files(name, files)))
            }
            None => {
                let result = (&mut self.export).await.map_err(|error| error.to_string())?;
                self.has_changed =
                    result.as_ref().is_err_and(|failure| failure.kind == FailureKind::Conflict);
                result.map(|_| None).map_err(|failure| failure.message)
            }
        }
    }
}

impl VolumeAdmin {
    /// Takes a snapshot of volumes of one bundle that has every write from before `began`, which is a reading of [`since_boot`].
    ///
    /// # Errors
    /// This host does not have the expected role throughout, or its standby copy does not catch up.
    pub fn archive_bundle<'a>(
        self: &'a Arc<Self>,
        names: &'a [String],
        is_standby: bool,
        form: VolumeForm,
        began: Duration,
    ) -> BoxFuture<'a, Result<BundleArchives, String>> {
        Box::pin(self.start_archive(names, is_standby, form, began))
    }

    async fn start_archive(
        self: &Arc<Self>,
        names: &[String],
        is_standby: bool,
        form: VolumeForm,
        began: Duration,
    ) -> Result<BundleArchives, String> {
        let epoch = self.epoch_in_role(names, is_standby);
        if epoch.is_none() {
            return Err("the volume is being moved or promoted".to_owned());
        }
        if is_standby {
            let bundle = self.find_assignment(names);
            // The writer is asked for a comparison by the name of the bundle's first volume.
            let all = bundle.as_ref().map_or_else(|| names.to_vec(), VolumeAssignment::names);
            let max_lag = bundle.map(|bundle| bundle.policy).unwrap_or_default().max_lag();
            let moment = began.max(since_boot().saturating_sub(MAX_HEAD_START));
            wait_until_caught_up(&self.status, &all, moment, max_lag).await?;
        }
        let was_empty = self.are_empty(names).await?;
        let (sender, mut events) = mpsc::channel(QUEUED_CHUNKS);
        let (lender, files) = (form != VolumeForm::Archive).then(|| mpsc::channel(1)).unzip();
        let (admin, bundle) = (Arc::clone(self), names.to_vec());
        let export = spawn_task(async move {
            admin.export(&bundle, Purpose::Backup(form), &sender, lender).await
        });
        // The first event follows the snapshot.
        let first = events.recv().await;
        if self.epoch_in_role(names, is_standby) != epoch {
            return Err("the volume was moved or replaced during the snapshot".to_owned());
        }
        let is_empty = was_empty || self.are_empty(names).await?;
        Ok(BundleArchives {
            is_empty,
            has_changed: false,
            names: Vec::from(names).into_iter(),
            first,
            events,
            files,
            export,
        })
    }

    /// The bundle's term, if this host has the expected role in it.
    fn epoch_in_role(&self, names: &[String], is_standby: bool) -> Option<u64> {
        let assignment = self.find_assignment(names)?;
        let has_role = match assignment.role {
            VolumeRole::Primary { .. } => !is_standby,
            VolumeRole::Secondary { .. } => is_standby,
            _ => false,
        };
        has_role.then_some(assignment.epoch)
    }

    /// The assignment of the bundle that has all these volumes. It may have others, which are not backed up to the target.
    fn find_assignment(&self, names: &[String]) -> Option<VolumeAssignment> {
        let assignments = self.assignments.borrow();
        let has_all = |assignment: &&VolumeAssignment| {
            names.iter().all(|name| assignment.volumes.iter().any(|volume| volume.name == *name))
        };
        assignments.values().find(has_all).cloned()
    }

    async fn are_empty(&self, names: &[String]) -> Result<bool, String> {
        for name in names {
            if self.engine.volume(name).await?.is_some_and(|volume| !volume.is_empty()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

async fn wait_until_caught_up(
    status: &SharedStatus,
    names: &[String],
    moment: Duration,
    max_lag: Millis,
) -> Result<(), String> {
    let (started, mut publications) = (Instant::now(), status.subscribe());
    if !status.has_writes_before(names, moment) {
        status.request_comparison(names);
    }
    while !status.has_writes_before(names, moment) {
        let states = status.all().0;
        let is_replicating = |name: &String| {
            states
                .get(name)
                .is_some_and(|state| state.behind_ms.is_some() && state.reason.is_empty())
        };
        let limit = catch_up_timeout(max_lag, names.iter().all(is_replicating));
        if crate::millis(started.elapsed()) > limit {
            return Err(format!(
                "the standby copy did not catch up within {limit}: `shoal volume ls` shows why"
            ));
        }
        let _ = timeout(PUBLISH_INTERVAL, publications.changed()).await;
    }
    Ok(())
}

/// Waits for the writer's first comparison after the latest round, which either finds no change or brings another round.
pub(super) async fn wait_until_compared(status: &SharedStatus, names: &[String]) {
    let mut publications = status.subscribe();
    let Some(applied_at) = status.applied_at(names) else { return };
    let compared = async {
        while !status.has_writes_before(names, applied_at)
            && status.applied_at(names) == Some(applied_at)
        {
            let _ = publications.changed().await;
        }
    };
    let _ = timeout(COMPARISON_TIMEOUT, compared).await;
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use shoal_replication::Status;
    use tokio::time::sleep;

    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// `at` and `behind` are in seconds.
    fn publish(status: &SharedStatus, at: u64, behind: u64, problem: Option<&str>) {
        let state = Status {
            behind: Some(Millis::from_secs(behind)),
            problem: problem.map(str::to_owned),
            ..Status::default()
        };
        status.publish([("db".to_owned(), state)].into(), secs(at));
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_waits_for_a_rare_round_only_while_replication_works() {
        let succeeds = async |round_after: u64, problem: Option<&str>| {
            let (status, names) = (SharedStatus::default(), ["db".to_owned()]);
            publish(&status, 5_000, 3_600, problem);
            let round = async {
                sleep(secs(round_after)).await;
                publish(&status, 5_000 + round_after, 0, None);
            };
            let wait = wait_until_caught_up(&status, &names, secs(5_000), Millis::from_secs(600));
            tokio::join!(wait, round).0.is_ok()
        };
        assert!(succeeds(500, None).await);
        assert!(!succeeds(700, None).await);
        assert!(succeeds(50, Some("the connection broke")).await);
        assert!(!succeeds(500, Some("the connection broke")).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_comparison_after_the_start_of_a_backup_ends_its_wait() {
        let (status, names) = (SharedStatus::default(), ["db".to_owned()]);
        publish(&status, 99, 0, None);
        let mut wait = pin!(wait_until_caught_up(&status, &names, secs(100), Millis::ZERO));
        assert!(timeout(secs(30), &mut wait).await.is_err(), "an outdated status has counted");
        publish(&status, 130, 31, None);
        assert_eq!(wait.as_mut().now_or_never(), None);
        publish(&status, 131, 30, None);
        assert_eq!(wait.now_or_never(), Some(Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_is_judged_after_the_first_comparison_that_follows_its_latest_round() {
        for is_written in [false, true] {
            let (status, names) = (SharedStatus::default(), ["db".to_owned()]);
            status.record_round(&names, secs(100));
            publish(&status, 101, 2, None);
            let mut wait = pin!(wait_until_compared(&status, &names));
            assert_eq!(wait.as_mut().now_or_never(), None);
            if is_written {
                status.record_round(&names, secs(103));
            }
            publish(&status, 103, 1, None);
            assert_eq!(wait.now_or_never(), Some(()));
            let again = wait_until_compared(&status, &names).now_or_never();
            assert_eq!(again.is_none(), is_written);
        }
    }
}
