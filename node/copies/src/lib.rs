//! A folder that another host keeps a copy of, always as it was at one moment.
//!
//! Who writes has an [`Original`]: it knows what the other side has, and writes what differs to a stream. The other side has
//! a [`Copy`], which takes such a stream whole or not at all, so that a database can go on there as after a power cut. For
//! the moment to be one, the writers stand still while it is read: [`Freezer`] does that, and sees that they go on again
//! whoever is killed.
//!
//! A round, where `frozen` is let go as soon as everything is read:
//!
//! ```no_run
//! # use std::time::{Duration, Instant};
//! # fn round(original: &mut copies::Original, freezer: &mut copies::Freezer, group: std::path::PathBuf,
//! #     copy: &mut copies::Copy, position: copies::Position) -> Result<(), Box<dyn std::error::Error>> {
//! if original.stir()? {
//!     let mut stream = Vec::new();
//!     let until = Instant::now() + Duration::from_millis(500);
//!     let frozen = freezer.freeze(&[group], Duration::from_millis(500))?;
//!     let difference = original.moment(frozen, &mut stream, Some(until))?;
//!     copy.round(&mut stream.as_slice(), position)?;
//!     original.accept(difference);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Everything here waits for the disk: callers use threads that may.
//!
//! # Words
//!
//! | word | meaning |
//! | --- | --- |
//! | original, copy | the folder that a container writes to; the one on another host that follows it |
//! | difference | the steps that turn what the copy has into what the original has |
//! | round | a difference that the copy takes as a whole, so that it goes from one moment to the next |
//! | position | a moment in a volume's history: the epoch says who wrote, the round rises within it |
//! | mark | what a folder is: a copy of a position, being filled, or written to since an epoch |
//! | seal | the fingerprint of a copy's metadata, which reveals changes made by other programs |
//! | group | volumes that are replicated as one unit, from a [`Source`] to a [`Target`] |
//! | inventory | what a copy has, as hashes of pages |
//! | stir | to write changed pages to the disk while everybody goes on, so that later changes show in time stamps |
//! | settled | a time stamp that will be another one after any change |
//! | set aside | to give a file one more name, before what it has now goes to another file |
//! | guard | the process that thaws frozen containers when who froze them is killed |

mod apply;
mod archive;
mod confined;
mod copy;
mod crash;
mod error;
mod footprint;
mod freezer;
mod groups;
mod growth;
mod guard;
mod inventory;
mod journal;
mod keeper;
mod kept;
mod known;
mod lease;
mod looks;
mod mark;
mod original;
mod packing;
mod pages;
mod reading;
mod received;
mod scan;
mod seal;
mod snapshot;
mod source;
mod sources;
mod steps;
mod target;
mod tree;
mod walked;

pub use archive::{export, import};
pub use confined::ends_with_container;
pub use copy::Copy;
pub use error::Error;
pub use freezer::{FreezeError, Freezer, Frozen};
pub use groups::{container_group, group_of};
pub use guard::guard_main;
pub use keeper::keeper_main;
pub use kept::Kept;
pub use lease::{Keeper, Lease};
pub use mark::{Mark, Position};
pub use original::{Difference, Original};
pub use snapshot::{Writers, snapshot};
pub use source::{GroupDifference, Source};
pub use target::{Dirs, Inspection, Target, inspect, peek, unmark};
