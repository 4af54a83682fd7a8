//! Volume administration: everything that operators do with volumes, apart from replication itself (`crate`).
//!
//! | module | job |
//! | --- | --- |
//! | `housekeeping` | keeps the anchor current, and removes leftovers and stale shared volumes |
//! | `guarding` | keeps Compose from starting a second writer |
//! | `orphans` | removes the tasks, networks and anchor of this host's previous node |
//! | `conflict_copies` | measures, expires and deletes this host's conflict copies |
//! | `compaction` | moves conflict copies out of their images |
//! | `export`, `restore` | back up, import and promote on this host |
//! | `usage` | reports this host's volumes, and containers outside the cluster that write them |
//! | `backup` | reads a bundle for a scheduled backup |
//! | `pinned` | reads local volumes and the host's directories for a scheduled backup |
//! | `operations`, `transfers`, `messages` | run exports, imports and promotions on another host |

mod backup;
mod compaction;
mod conflict_copies;
mod export;
mod guarding;
mod housekeeping;
mod messages;
mod operations;
mod orphans;
mod pinned;
mod restore;
mod transfers;
mod usage;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use gossip::BlobCall;
use membership::time::Millis;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_handle::CoreHandle;
use shoal_model::io::problem::Problem;
use shoal_settings::Settings;
use shoal_system::lock::locked;
use shoal_system::task::spawn_blocking;
use tokio::sync::{Notify, mpsc, watch};

pub use self::backup::{ArchivePart, BundleArchives, VolumeFiles, VolumeForm};
pub use self::messages::{AdminFailure, FailureKind, Operation, TAG};
pub use self::pinned::PinnedFiles;
pub use self::transfers::Incoming;
use self::transfers::Transfers;
use crate::disk::Disks;
use crate::engine::Engine;
pub use crate::engine::check_name;
use crate::sized::SizedVolumes;
use crate::{Anchor, AssignmentWatch, JobContext, SharedFreezer, SharedStatus};

/// Volume administration on one host.
#[derive(Debug)]
pub struct VolumeAdmin {
    core: CoreHandle,
    engine: Engine,
    pub anchor: Anchor,
    pub freezer: SharedFreezer,
    disks: Arc<Disks>,
    sized: Arc<SizedVolumes>,
    status: SharedStatus,
    assignments: AssignmentWatch,
    transfers: Arc<Transfers>,
    /// Whether the anchor runs.
    protect: bool,
    conflict_expiry: Option<Millis>,
    /// Requests a housekeeping pass.
    wake: Notify,
    /// Requests a pass of the guard against Compose.
    wake_guard: Notify,
    guard_warning: Mutex<Option<String>>,
    /// The volumes that imports, promotions and deletions are using.
    reserved: Mutex<BTreeSet<String>>,
    /// The volumes that are being exported, once for each export.
    exported: Mutex<Vec<String>>,
    snapshotting: Mutex<()>,
    /// Where the snapshots of pinned data are made.
    scratch: PathBuf,
    /// The latest result of [`Self::second_writer_warnings`].
    writer_warnings: Mutex<Vec<Problem>>,
    /// Held by the search that updates them.
    writer_search: Arc<tokio::sync::Mutex<()>>,
    /// Distinguishes this process's snapshots from those that a crash left behind.
    run: u32,
}

impl VolumeAdmin {
    pub fn new(
        replication: &JobContext,
        assignments: AssignmentWatch,
        settings: &Settings,
    ) -> Arc<Self> {
        Arc::new(Self {
            core: replication.core.clone(),
            engine: replication.local.engine.clone(),
            anchor: replication.local.anchor.clone(),
            freezer: replication.freezer.clone(),
            disks: Arc::clone(&replication.local.disks),
            sized: Arc::clone(&replication.local.sized),
            status: replication.local.status.clone(),
            assignments,
            transfers: Transfers::new(replication.gossip.clone(), settings.volume_rate),
            protect: settings.protect_volumes,
            conflict_expiry: settings.conflict_expiry,
            wake: Notify::new(),
            wake_guard: Notify::new(),
            guard_warning: Mutex::default(),
            reserved: Mutex::default(),
            exported: Mutex::default(),
            snapshotting: Mutex::default(),
            scratch: settings.data_dir.join("backup-snapshots"),
            writer_warnings: Mutex::default(),
            writer_search: Arc::default(),
            run: rand::random(),
        })
    }

    /// Runs the background work and responds to peers, until the node stops.
    pub fn run(self: Arc<Self>, calls: mpsc::Receiver<BlobCall>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.remove_pinned_snapshots();
            let (passes, catalogs) = watch::channel(VolumeCatalog::default());
            tokio::select! {
                () = self.serve(calls) => {}
                _ = async { tokio::join!(self.watch_engine(), self.remove_orphans()) } => {}
                () = self.run_housekeeping(passes) => {}
                () = Box::pin(self.run_compose_guard()) => {}
                () = Box::pin(self.watch_compose()) => {}
                () = self.maintain_conflict_copies(catalogs.clone()) => {}
                () = Box::pin(self.compact_conflict_copies(catalogs)) => {}
                () = self.sized.maintain(self.assignments.clone()) => {}
                () = self.sized.convert_standbys(self.assignments.clone()) => {}
            }
        })
    }

    /// Applies the logs of all standby copies, once no more rounds can arrive.
    pub async fn apply_logs(&self) {
        self.disks.apply_all_logs().await;
    }

    async fn host_name(&self) -> String {
        let me = self.core.members().await.into_iter().find(|member| member.is_me);
        me.map(|member| member.name).unwrap_or_default()
    }

    /// Returns the warnings for `shoal status`.
    pub fn warnings(&self) -> Vec<Problem> {
        let of_anchor =
            self.anchor.warning().map(|text| Problem::local_warning("anchor container", text));
        let of_guard = locked(&self.guard_warning)
            .clone()
            .map(|text| Problem::local_warning("Compose containers", text));
        of_anchor.into_iter().chain(of_guard).chain(locked(&self.sized.problems).clone()).collect()
    }

    /// Requests a pass of the housekeeping and of the guard, because a volume has changed.
    pub fn wake(&self) {
        self.wake.notify_one();
        self.wake_guard.notify_one();
    }
}

/// Runs disk work on a thread that may block.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    spawn_blocking(work).await.map_err(|error| error.to_string())?
}
