//! The node's single cgroup freezer, shared by replication rounds and exports. With two freezers, each could thaw
//! containers that the other relies on being frozen.
//!
//! An exec through shoal's socket postpones the next freeze by up to 2 s while it starts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use shoal_volume_sync::{FreezeError, Freezer, Frozen};
use tokio::sync::{RwLock, oneshot};
use tokio::time::timeout;

use super::GUARD;

/// The file in the data directory that lists the frozen control groups.
const LIST: &str = "frozen";
pub(crate) const RESTARTING: &str = "its containers keep restarting";
/// No volume on this host is replicated during a postponement, so a slow engine must not prolong it.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub struct SharedFreezer {
    list: PathBuf,
    freezer: Arc<Mutex<Option<Freezer>>>,
    /// A freeze holds this exclusively. The lock is fair, so a stream of readers cannot starve replication.
    gate: Arc<RwLock<()>>,
    is_used: Arc<AtomicBool>,
}

impl SharedFreezer {
    pub fn new(data_dir: &Path) -> Self {
        shoal_volume_sync::reserve_list(&data_dir.join(LIST));
        Self {
            list: data_dir.join(LIST),
            freezer: Arc::default(),
            gate: Arc::default(),
            is_used: Arc::default(),
        }
    }

    /// Waits for the current freeze to end, and postpones the next until the result is dropped, for at most 15 s.
    /// Returns `None` on a host that has never frozen anything.
    pub async fn postpone(&self) -> Option<oneshot::Sender<()>> {
        let gate = self.is_used.load(Ordering::Relaxed).then(|| Arc::clone(&self.gate))?;
        let guard = gate.read_owned().await;
        let (postponement, dropped) = oneshot::channel::<()>();
        spawn_task(async move {
            let _ = timeout(MAX_POSTPONEMENT, dropped).await;
            drop(guard);
        });
        Some(postponement)
    }

    /// Calls `read` while the containers whose main PIDs `list` returns are frozen. Returns the result of the freeze, which
    /// may be retried, and whether a container has started meanwhile, which invalidates what was read.
    ///
    /// # Errors
    /// The containers cannot be listed, or can never be frozen.
    pub(crate) fn with_writers(
        &self,
        list: &dyn Fn() -> Result<BTreeSet<u32>, String>,
        max_freeze: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(Result<(), FreezeError>, bool), String> {
        let pids = list()?;
        let groups: Option<Vec<PathBuf>> =
            pids.iter().map(|pid| shoal_volume_sync::cgroup_of(*pid)).collect();
        let result = match groups {
            None if list()? != pids => Err(FreezeError::Gone(PathBuf::new())),
            None => return Err("the control groups of its containers are not visible. If shoal runs in a container, start that with -v /sys/fs/cgroup:/sys/fs/cgroup".to_owned()),
            Some(groups) if groups.is_empty() => {
                read(None);
                Ok(())
            }
            Some(groups) => self.with(|freezer| {
                freezer.freeze(&groups, max_freeze).map(|frozen| read(Some(frozen)))
            })?,
        };
        Ok((result, !list()?.is_subset(&pids)))
    }

    /// Blocks until the freezer is free, then runs `work` with it. The first call starts the guard process.
    ///
    /// # Errors
    /// The guard process cannot be started.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Freezer) -> T) -> Result<T, String> {
        self.is_used.store(true, Ordering::Relaxed);
        let _exclusive = self.gate.blocking_write();
        let mut slot = locked(&self.freezer);
        let freezer = match slot.take() {
            Some(freezer) => freezer,
            None => {
                // This is the running binary, even after an upgrade has replaced its file.
                let mut guard = Command::new("/proc/self/exe");
                guard.arg(GUARD);
                Freezer::start(guard, &self.list).map_err(|error| error.to_string())?
            }
        };
        Ok(work(slot.insert(freezer)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_postponement_ends_when_it_is_dropped_or_has_reached_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let freezer = SharedFreezer::new(dir.path());
        freezer.is_used.store(true, Ordering::Relaxed);
        let opens = async || timeout(MAX_POSTPONEMENT * 2 / 3, freezer.gate.write()).await.is_ok();
        drop(freezer.postpone().await);
        assert!(opens().await);
        let _held = freezer.postpone().await;
        assert!(!opens().await);
        assert!(opens().await);
    }
}
