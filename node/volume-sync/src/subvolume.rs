//! Replication of a volume that is a btrfs subvolume, at a cost that follows its changes instead of its size.
//!
//! A round is the difference between two read-only snapshots. It has the same steps as the round of a plain directory, so the
//! standby applies both through the same journal.
//!
//! | module | role |
//! | --- | --- |
//! | `source` | one outgoing stream: takes the snapshots and writes the rounds |
//! | `mixed` | the same for a bundle that also has plain directories |
//! | `difference`, `encoder` | the steps that lead from a snapshot or an inventory to a snapshot |
//! | `scrub` | the background comparison of the content |
//! | `store` | the retained snapshots of a volume, and their fingerprints |
//! | `changes` | the paths that differ between two snapshots |
//! | `view`, `items` | reads a snapshot by path, and through its btrfs tree |
//!
//! # A round
//!
//! 1. The writer syncs the volume, and takes a snapshot if an inode has changed. A snapshot is one transaction of the
//!    file system, so it is a state that a power failure could leave. It has all earlier writes. Of those made during
//!    the call, it may lack any that the program has not synced.
//! 2. A tree search (`BTRFS_IOC_TREE_SEARCH_V2`) lists the inodes that changed after the previous snapshot. The kernel
//!    skips unchanged subtrees. Timestamps play no part, so `mmap` and direct I/O are covered.
//! 3. The extents of each changed file, and the entries of each changed directory, are compared in the two snapshots.
//!    Selecting extents by their age, as `btrfs subvolume find-new` does, would miss punched holes and reflinks.
//! 4. The changed ranges are read from the snapshot while they are sent, so a round has no size limit on the writer.
//! 5. The standby applies the round, takes a snapshot, and gives it the id of the writer's.
//!
//! Each host updates the copy's fingerprint from the same comparison, so an inspection needs no walk. The standby walks
//! its copy only after a crash during a round, or after a round of more than 100,000 paths. Memory grows with the
//! changed paths and the largest directory.
//!
//! - For a renamed file the standby makes a reflink, but files below 64 KiB are sent again. Every file below a renamed
//!   directory counts as renamed.
//! - The ranges that a reflink, defragmentation or deduplication affects are sent, and are not shared on the standby.
//! - Preallocated blocks become holes. A snapshot shares them, so they would not guarantee space anyway.
//! - Nested subvolumes are not replicated, like mount points. Each inspection looks for both, and the writer then
//!   reports no standby as in sync. A former writer keeps such a volume as a conflict copy.
//! - A standby that lacks space for the journal and the round's data refuses the round and keeps its copy, until the
//!   volume gets a larger size. Space that the round frees does not count. No other host is tried, because its image
//!   would be as small.
//!
//! # Why a tree search
//!
//! A cached file of 512 MiB got batches of 5,000 random 8 KiB writes, and a snapshot after each. These are the CPU
//! times for finding one batch, from single calls in one run, with Linux 7.3 and a loop image on a busy two-core
//! virtual machine.
//!
//! | extents | tree search of both snapshots | `FIEMAP` of both | `btrfs send --no-data` | reading the cached file |
//! | --- | --- | --- | --- | --- |
//! | 9,200 | 7 ms | 14 ms | 91 ms | 89 ms |
//! | 17,148 | 13 ms | 57 ms | 119 ms | 109 ms |
//! | 29,800 | 25 ms | 135 ms | 147 ms | 104 ms |
//!
//! The sync took 65 to 170 ms of wall time, and the snapshot 10 to 28 ms. The search grows with the extents of the
//! changed files, but no container waits for it.
//!
//! Reflinks of single files, as on XFS, are not atomic across files, so their extent maps have to be read in a freeze.
//! With PostgreSQL of 1.2 GB and an unoptimised build, that froze it for 227 to 489 ms. fanotify reports neither ranges
//! nor `mmap` writes, and nothing across a restart.

mod changes;
mod difference;
mod encoder;
mod items;
pub(crate) mod mixed;
pub(crate) mod scrub;
pub(crate) mod source;
pub(crate) mod store;
pub(crate) mod view;
