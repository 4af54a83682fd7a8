//! What the other side has under each name, and the stamps that its counterpart here had when it was read.

use std::sync::Arc;

use crate::looks::Looks;
use crate::pages::Pages;
use crate::steps::Name;
use crate::tree::{Found, Stamp};

#[derive(Clone, Debug)]
pub(crate) struct Known {
    /// What it was made from. None while that was never read here.
    pub(crate) stamp: Option<Stamp>,
    /// Whether an equal stamp means equal content; see [`crate::original`].
    pub(crate) settled: bool,
    /// Whether it was read so long after its change that no write can have been in flight.
    pub(crate) confirmed: bool,
    pub(crate) thing: Thing,
}

#[derive(Clone, Debug)]
pub(crate) enum Thing {
    Folder(Looks),
    File(Body),
    /// Another name of that file.
    Link(Name),
    Symlink(Vec<u8>, Looks),
    Pipe(Looks),
    /// Something that no difference makes.
    Other,
    /// Nothing, for what stands here is left out.
    Nothing,
}

#[derive(Clone, Debug)]
pub(crate) struct Body {
    pub(crate) looks: Looks,
    pub(crate) len: u64,
    pub(crate) pages: Arc<Pages>,
    /// How many names it has, this one included.
    pub(crate) names: usize,
}

/// What was found out while everybody went on, and holds as long as the stamp is the same.
#[derive(Debug)]
pub(crate) struct Stirred {
    /// From before pages were written to the disk.
    pub(crate) stamp: Stamp,
    /// Of a file that was read after that.
    pub(crate) pages: Option<Arc<Pages>>,
    /// See [`Known::confirmed`].
    pub(crate) confirmed: bool,
}

impl Known {
    /// Whether it is a file that a write in flight may have changed since it was read.
    pub(crate) fn is_recent(&self) -> bool {
        !self.confirmed && matches!(self.thing, Thing::File(_))
    }

    pub(crate) fn is_still(&self, found: &Found) -> bool {
        self.settled && self.stamp == Some(found.stamp)
    }
}
