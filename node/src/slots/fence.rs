//! The `fenced` policy: the minority side of a network partition stops its replicas after a timeout.

use membership::time::{Instant, Millis};

use crate::slots::Reconciler;
use crate::slots::context::{ServicePass, SlotContext};
use crate::slots::step::Step;
use crate::slots::takeover::has_confirmed_majority;
use crate::spec::Partition;

/// The state of a node that reaches at most half of the members.
#[derive(Clone, Copy)]
pub(super) struct Minority {
    pub since: Instant,
    /// Whether this process has ever reached a majority.
    pub had_majority: bool,
    pub alive: usize,
    pub all: usize,
}

pub(super) fn fence(cx: &SlotContext, minority: Minority) -> Vec<Step> {
    if cx.spec.partition != Partition::Fenced {
        return Vec::new();
    }
    let Minority { since, had_majority, alive, all } = minority;
    // A process that starts in a minority cannot know when the partition began, and the majority may be about to take
    // over. It gets little more time than it needs to discover the other members.
    let timeout = cx.settings.fence_after;
    let due = since + if had_majority { timeout } else { Millis(timeout.0 / 2) };
    if cx.at < due {
        return vec![Step::RecheckAt(due)];
    }
    vec![Step::ReleaseAll(format!(
        "fenced: only {alive} of {all} members are reachable from this node"
    ))]
}

impl Reconciler<'_> {
    /// Starts the fencing timeout in a minority, and cancels it only when a majority responds. Otherwise a partition that
    /// keeps changing could restart the timeout indefinitely.
    pub(crate) fn track_minority(&mut self, at: Instant) {
        let since = &mut self.slots.minority_since;
        if let Some(latest) = self.env.view.minority_since() {
            since.get_or_insert(latest);
        } else if since.is_some() && has_confirmed_majority(self.env, self.peers, at) {
            *since = None;
        }
    }

    pub(super) fn apply_fencing(&mut self, pass: ServicePass) {
        let Some(latest) = self.env.view.minority_since() else { return };
        let since = self.slots.minority_since.unwrap_or(latest);
        let Some(slot_id) = self.tasks.slot_ids(pass.service.id).first().copied() else { return };
        let (alive, all) = self.env.view.members().quorum();
        let minority = Minority { since, had_majority: self.env.view.had_majority(), alive, all };
        self.decide(pass, slot_id, |_, cx| fence(cx, minority));
    }
}
