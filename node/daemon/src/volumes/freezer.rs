//! The node's single cgroup freezer, shared by replication rounds and exports. With two freezers, each could thaw
//! containers that the other relies on being frozen.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use copies::Freezer;

use super::GUARD;
use crate::lock::locked;

/// The file in the data directory that lists the frozen control groups.
const LIST: &str = "frozen";

#[derive(Clone, Debug)]
pub(crate) struct SharedFreezer {
    list: PathBuf,
    freezer: Arc<Mutex<Option<Freezer>>>,
}

impl SharedFreezer {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { list: data_dir.join(LIST), freezer: Arc::default() }
    }

    /// Blocks until the freezer is free, then runs `work` with it. The first call starts the guard process.
    ///
    /// # Errors
    /// The guard process cannot be started.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Freezer) -> T) -> Result<T, String> {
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
