//! Crash-consistent replication of a directory to another host.
//!
//! The writer has an [`Original`], which tracks the standby's contents and writes the differences to a stream. The
//! standby has a [`Copy`], which applies each stream atomically, so that a database can recover from it as it would
//! after a power loss. For a consistent point in time, the writing containers are frozen while the changes are read.
//! [`Freezer`] does that, and guarantees that they are thawed even if processes are killed.
//!
//! One round, in which `frozen` is thawed as soon as all changes are read:
//!
//! ```no_run
//! # use std::time::{Duration, Instant};
//! # fn round(original: &mut shoal_volume_sync::Original, freezer: &mut shoal_volume_sync::Freezer, group: std::path::PathBuf,
//! #     copy: &mut shoal_volume_sync::Copy, position: shoal_volume_sync::Position) -> Result<(), Box<dyn std::error::Error>> {
//! if original.prescan()? {
//!     let mut stream = Vec::new();
//!     let until = Instant::now() + Duration::from_millis(500);
//!     let frozen = freezer.freeze(&[group], Duration::from_millis(500))?;
//!     let difference = original.frozen_difference(frozen, &mut stream, Some(until))?;
//!     copy.round(&mut stream.as_slice(), position)?;
//!     original.accept(difference);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A [`SnapshotSource`] writes the same streams from btrfs snapshots, without walking the volume. A [`MixedSource`] combines
//! both methods in one bundle.
//!
//! All functions block on disk IO, so call them from threads that may block.
//!
//! # Terminology
//!
//! | term | meaning |
//! | --- | --- |
//! | original, copy | the directory that a container writes to; its replica on another host |
//! | difference | the steps that turn the copy's contents into the original's |
//! | round | a difference that the copy applies atomically, advancing from one point in time to the next |
//! | position | a point in a volume's history: the epoch identifies the writer, and the round increases within it |
//! | mark | a directory's state: a copy at a position, being filled, or written to since an epoch |
//! | seal | the fingerprint of a copy's metadata, which reveals changes made by other processes |
//! | bundle | volumes that are replicated as one unit, from a [`Source`] to a [`Target`] |
//! | inventory | a copy's contents, as page hashes |
//! | pre-scan | writeback of changed pages without a freeze ([`Original::prescan`]), so that later writes change timestamps |
//! | active set | the files of a tracked volume that can change without an event; see [`track_changes`] |
//! | settled | describes a timestamp that any later write is guaranteed to change |
//! | late write | a write that reaches its file after it has set the timestamp, such as asynchronous direct I/O |
//! | catch-up, spool | changed pages that are sent without a freeze, ahead of a round; where the standby keeps them |
//! | log, batch | where a standby keeps small rounds that it has not applied yet; the rounds that it then applies together |
//! | stash | temporary hard links that preserve moved files while their old names are reused |
//! | guard | the process that thaws frozen containers if the process that froze them is killed |

mod apply;
mod archive;
mod backlog;
pub mod btrfs;
mod cgroups;
mod clock_steps;
mod confined;
mod conflict_copy;
mod contents;
mod copy;
mod crash;
pub mod damage;
mod error;
mod footprint;
mod freezer;
mod frozen_list;
mod growth;
mod guard;
mod hash_cache;
mod inventory;
mod journal;
mod keeper;
mod known;
mod late_writes;
mod lease;
mod mark;
mod metadata;
mod original;
mod packing;
mod pages;
mod parallel;
mod path_map;
mod prescan;
mod processes;
mod reading;
mod received;
mod rescan;
mod scan;
mod scope;
mod seal;
mod skipped;
mod snapshot;
mod source;
mod sources;
mod spill;
mod spool;
mod steps;
mod subvolume;
mod target;
mod tracking;
mod tree;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use archive::{Survey, export, export_live, import, outline};
pub use cgroups::{can_freeze, cgroup_of, container_group, has_freezer, is_frozen};
pub use confined::ends_with_container;
pub use conflict_copy::{ConflictCopyDir, DivergentRound, DraftLimits, Extent};
pub use copy::log::{apply_log, apply_logs, remove_unused_logs};
pub use copy::{Copy, Relocation};
pub use error::Error;
pub use freezer::{FreezeError, Freezer, Frozen};
pub use frozen_list::reserve_list;
pub use guard::guard_main;
pub use hash_cache::{HashCache, Pace, Side};
pub use keeper::keeper_main;
pub use late_writes::{LateWrites, WriterProbe};
pub use lease::{LeaseKeeperClient, frozen_containers};
pub use mark::{Mark, Position};
pub use original::{Difference, Original};
pub use skipped::find_skipped;
pub use snapshot::{Writers, snapshot};
pub use source::{BundleDifference, Source};
pub use spill::set_spill_directory;
pub use subvolume::mixed::{LockedSource, MixedRound, MixedSource};
pub use subvolume::source::{Bases, Capture, Pause, SentRound, SnapshotSource};
pub use subvolume::store::release_snapshots;
pub use target::{Dirs, Inspection, Target, inspect, is_marked, peek, unmark};
pub use tracking::{track_changes, verify_tracking};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
