//! Replication of a volume that is a btrfs subvolume, at a cost that follows its changes instead of its size.
//!
//! A round is the difference between two read-only snapshots. It has the same steps as the round of a plain directory, so the
//! standby applies both through the same journal. `docs/internals/change-tracking.md` gives the reasons and measurements.
//!
//! | module | role |
//! | --- | --- |
//! | `source` | one outgoing stream: takes the snapshots and writes the rounds |
//! | `difference`, `encoder` | the steps that lead from a snapshot or an inventory to a snapshot |
//! | `scrub` | the background comparison of the content |
//! | `store` | the retained snapshots of a volume, and their fingerprints |
//! | `changes` | the paths that differ between two snapshots |
//! | `view`, `items` | reads a snapshot by path, and through its btrfs tree |

mod changes;
mod difference;
mod encoder;
mod items;
pub(crate) mod scrub;
pub(crate) mod source;
pub(crate) mod store;
pub(crate) mod view;
