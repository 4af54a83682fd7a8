//! Volume administration: everything that operators do with volumes, apart from replication itself (`crate`).
//!
//! | module | job |
//! | --- | --- |
//! | `housekeeping` | keeps the anchor current, and removes leftovers and stale shared volumes |
//! | `orphans` | removes the tasks, networks and anchor of this host's previous node |
//! | `conflict_copies` | measures, expires and deletes this host's conflict copies |
//! | `export`, `restore` | back up, import and promote on this host |
//! | `operations`, `transfers`, `messages` | run those on another host |

mod conflict_copies;
mod export;
mod housekeeping;
mod messages;
mod operations;
mod orphans;
mod restore;
mod transfers;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use gossip::{BlobCall, GossipHandle};
use membership::time::Millis;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_handle::CoreHandle;
use shoal_settings::Settings;
use tokio::sync::{Notify, mpsc, watch};

pub use self::messages::{Failure, FailureKind, Operation, TAG};
pub use self::transfers::Incoming;
use self::transfers::Transfers;
use crate::engine::Engine;
pub use crate::engine::check_name;
use crate::{Anchor, SharedFreezer};

/// Volume administration on one host.
#[derive(Debug)]
pub struct VolumeAdmin {
    core: CoreHandle,
    engine: Engine,
    pub anchor: Anchor,
    pub freezer: SharedFreezer,
    transfers: Arc<Transfers>,
    /// Whether the anchor runs.
    protect: bool,
    conflict_expiry: Option<Millis>,
    /// Requests a housekeeping pass.
    wake: Notify,
    /// The volumes that imports and promotions are using.
    reserved: Mutex<BTreeSet<String>>,
    snapshotting: Mutex<()>,
    /// Distinguishes this process's snapshots from those that a crash left behind.
    run: u32,
}

impl VolumeAdmin {
    pub fn new(
        core: CoreHandle,
        gossip: GossipHandle,
        anchor: Anchor,
        freezer: SharedFreezer,
        settings: &Settings,
    ) -> Arc<Self> {
        Arc::new(Self {
            core,
            engine: anchor.engine.clone(),
            anchor,
            freezer,
            transfers: Transfers::new(gossip, settings.volume_rate),
            protect: settings.protect_volumes,
            conflict_expiry: settings.conflict_expiry,
            wake: Notify::new(),
            reserved: Mutex::default(),
            snapshotting: Mutex::default(),
            run: rand::random(),
        })
    }

    /// Runs the background work and responds to peers, until the node stops.
    pub async fn run(self: Arc<Self>, calls: mpsc::Receiver<BlobCall>) {
        let (passes, catalogs) = watch::channel(VolumeCatalog::default());
        tokio::select! {
            () = self.serve(calls) => {}
            _ = async { tokio::join!(self.watch_engine(), self.remove_orphans()) } => {}
            () = self.run_housekeeping(passes) => {}
            () = self.maintain_conflict_copies(catalogs) => {}
        }
    }

    async fn host_name(&self) -> String {
        let me = self.core.members().await.into_iter().find(|member| member.is_me);
        me.map(|member| member.name).unwrap_or_default()
    }

    /// Returns a warning for `shoal status`, if any.
    pub fn warning(&self) -> Option<String> {
        self.anchor.warning()
    }

    /// Requests a housekeeping pass.
    pub fn wake(&self) {
        self.wake.notify_one();
    }
}

/// Runs disk work on a thread that may block.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}
