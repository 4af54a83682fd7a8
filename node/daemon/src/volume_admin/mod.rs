//! Volume administration: everything that operators do with volumes, apart from replication itself (`crate::volumes`).
//!
//! | part | job |
//! | --- | --- |
//! | [`anchor`] | protects volumes from `docker system prune` |
//! | [`housekeeping`] | keeps the anchor current, and removes leftovers and removed shared volumes |
//! | [`conflict_copies`] | measures, expires and deletes this host's conflict copies |

mod anchor;
mod anchor_image;
mod conflict_copies;
mod engine;
mod freezer;
mod housekeeping;
mod usage;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use membership::time::Millis;
use node::query::volumes::VolumeCatalog;
use tokio::sync::{Notify, watch};

pub(crate) use self::anchor::Anchor;
use self::engine::Engine;
pub use self::freezer::SharedFreezer;
use crate::daemon::LocalNode;

/// The settings that concern volume administration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// `--protect-volumes`: whether the anchor container runs.
    pub protect: bool,
    /// `--conflict-expiry`: how long this host retains a conflict copy. `None` is for ever.
    pub conflict_expiry: Option<Millis>,
}

/// Volume administration on one host.
#[derive(Debug)]
pub struct VolumeAdmin {
    core: LocalNode,
    engine: Engine,
    pub(crate) anchor: Anchor,
    policy: Policy,
    /// Requests a housekeeping pass.
    wake: Notify,
}

impl VolumeAdmin {
    pub(crate) fn new(core: LocalNode, anchor: Anchor, policy: Policy) -> Arc<Self> {
        let engine = anchor.engine.clone();
        Arc::new(Self { core, engine, anchor, policy, wake: Notify::new() })
    }

    /// Runs the background work until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let (passes, catalogs) = watch::channel(VolumeCatalog::default());
        tokio::select! {
            () = self.watch_engine() => {}
            () = self.keep_house(passes) => {}
            () = self.maintain_conflict_copies(catalogs) => {}
        }
    }

    /// Problems for `shoal status`.
    pub(crate) fn warning(&self) -> Option<String> {
        self.anchor.warning()
    }

    /// Requests a housekeeping pass.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }
}

/// Formats a size as the command line does: `1.5 GiB`.
pub(crate) fn size_text(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (bytes.max(1).ilog(1024) as usize).min(UNITS.len() - 1);
    match (u128::from(bytes) * 10) >> (10 * unit) {
        tenths if tenths % 10 == 0 => format!("{} {}", tenths / 10, UNITS[unit]),
        tenths => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]),
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while it holds one of these locks.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs disk work on a thread that may block.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}
