//! `fenced`: the smaller part of a cut cluster stops its own replicas after a fixed time.

use membership::time::{Instant, Millis};

use crate::node::Node;
use crate::slots::case::{Case, Look};
use crate::slots::step::Step;
use crate::spec::Partition;

/// This node reaches no more than half of the members.
#[derive(Clone, Copy)]
pub(super) struct Minority {
    pub since: Instant,
    /// This process has once reached more.
    pub had_majority: bool,
    pub alive: usize,
    pub all: usize,
}

pub(super) fn fence(case: &Case, minority: Minority) -> Vec<Step> {
    if case.spec.partition != Partition::Fenced {
        return Vec::new();
    }
    let Minority { since, had_majority, alive, all } = minority;
    // A process that starts in the smaller part cannot know since when it has been one, and the larger part
    // may be about to take over: it is given little more time than it takes to find the others.
    let patience = case.settings.fence_after;
    let due = since + if had_majority { patience } else { Millis(patience.0 / 2) };
    if case.at < due {
        return vec![Step::LookAgain(due)];
    }
    vec![Step::ReleaseAll(format!(
        "fenced: only {alive} of {all} members can be reached from here"
    ))]
}

impl Node {
    pub(super) fn fence(&mut self, look: Look) {
        let Some(since) = self.view.minority_since() else { return };
        let Some(place) = self.tasks.places(look.service.id).first().copied() else { return };
        let (alive, all) = self.view.members().quorum();
        let minority = Minority { since, had_majority: self.view.had_majority(), alive, all };
        self.decide(look, place, |_, case| fence(case, minority));
    }
}
