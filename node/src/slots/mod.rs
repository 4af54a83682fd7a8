//! Which slots does this node take, replace or give up?
//!
//! [`reconcile`] looks at one dirty service after the other; what it finds to do is in the other files, one reason each.
//! Each has functions from a [`case`] to [`step`]s, which are tested without a node, and gathers what those need to know.

mod attempt;
mod case;
mod companions;
mod even_out;
mod farewell;
mod fence;
mod give_way;
mod jobs;
pub(crate) mod misplaced;
mod once;
mod reconcile;
mod replace;
mod rollout;
mod room;
mod setbacks;
mod step;
mod take;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use membership::clock::Stamp;
use membership::id::ServiceId;
use membership::time::Instant;

use crate::slot::Place;
use crate::slots::setbacks::Takeovers;

/// What is remembered between two looks. Losing it costs time only.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    takeovers: Takeovers,
    stewarding: BTreeMap<ServiceId, rollout::Memory>,
    /// Services that run on here although an update keeps them from this node, and since when its labels are as they are.
    excused: BTreeMap<ServiceId, Stamp>,
    /// The view in which this node last found nothing to even out.
    even_at: Option<u64>,
    /// The replica that this node is to hand over next to even out load, and since when.
    hands_over: Option<(Place, Instant)>,
}

impl Slots {
    /// Something that services need has come or gone, which placement does not know of.
    pub(crate) fn note_change(&mut self) {
        self.even_at = None;
    }

    /// Slots that failed here and are left to others for a while.
    pub(crate) fn kept_away(&self, at: Instant) -> BTreeSet<Place> {
        self.takeovers.kept_away(at)
    }
}
