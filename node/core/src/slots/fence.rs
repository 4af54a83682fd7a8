//! The `fenced` policy: the minority side of a network partition stops its replicas after a timeout.
//!
//! The majority starts them when `fence_wait` has passed, so the stop must be over by then. A task's grace period is
//! shortened to half of the time in between. After three quarters of it the lease keeper kills the containers that
//! remain, which needs no engine.

use membership::time::{Instant, Millis};
use shoal_model::reason::Stop;
use shoal_model::spec::Partition;
use shoal_model::timing::FenceTimeouts;

use crate::slots::Reconciler;
use crate::slots::context::{ServicePass, SlotContext};
use crate::slots::step::SlotStep;
use crate::slots::takeover::has_confirmed_majority;

/// The state of a node that reaches at most half of the members.
#[derive(Clone, Copy)]
pub(super) struct Minority {
    pub since: Instant,
    /// Whether a majority has ever responded to this process.
    pub had_majority: bool,
    pub alive: usize,
    pub all: usize,
    pub timeouts: FenceTimeouts,
}

impl Minority {
    /// When fenced replicas are stopped.
    fn stop_at(self) -> Instant {
        if self.had_majority {
            self.since + self.timeouts.fence_after
        } else {
            self.since + timeout_after_start(self.timeouts)
        }
    }

    /// So many quarters of the time between the minority's stop and the majority's start.
    fn stop_window(self, quarters: u64) -> Millis {
        let FenceTimeouts { fence_after, fence_wait, .. } = self.timeouts;
        Millis(fence_wait.0.saturating_sub(fence_after.0) * quarters / 4)
    }
}

/// A process that starts in a minority cannot know when the partition began, and the majority may be about to take over.
/// It gets little more time than it needs to discover the other members.
fn timeout_after_start(timeouts: FenceTimeouts) -> Millis {
    Millis(timeouts.fence_after.0 / 2)
}

pub(super) fn fence(cx: &SlotContext, minority: Minority) -> Vec<SlotStep> {
    if cx.spec.partition != Partition::Fenced {
        return Vec::new();
    }
    let Minority { alive, all, .. } = minority;
    let stop_at = minority.stop_at();
    if cx.at < stop_at {
        return vec![SlotStep::RecheckAt(stop_at)];
    }
    vec![SlotStep::ReleaseAll(Stop::Fenced { alive, all })]
}

impl Reconciler<'_> {
    /// Starts the fencing timeout in a minority, and cancels it only when a majority responds. Otherwise a partition that
    /// keeps changing could restart the timeout indefinitely.
    pub(crate) fn track_minority(&mut self, at: Instant) {
        self.slots.side.update(self.env.view.members().tally(), at);
        if !self.slots.had_majority && !self.env.view.is_joining() {
            self.slots.had_majority = has_confirmed_majority(self.env, self.peers, at);
        }
        let since = &mut self.slots.minority_since;
        if let Some(latest_loss) = self.env.view.minority_since() {
            // A process that no majority has answered has been cut off since it started, whatever the member states said
            // at first. The timeout still never ends in the past.
            let timeout = timeout_after_start(self.env.view.shortest_timeouts());
            let cut_off_at = self.env.started.at.max(Instant(at.0.saturating_sub(timeout.0)));
            since.get_or_insert(if self.slots.had_majority { latest_loss } else { cut_off_at });
        } else if since.is_some() && has_confirmed_majority(self.env, self.peers, at) {
            *since = None;
        }
        let kill_at = self.minority().map(|minority| minority.stop_at() + minority.stop_window(3));
        self.volumes.set_stop_deadline(kill_at);
    }

    /// Returns `None` while the member states show a majority.
    fn minority(&self) -> Option<Minority> {
        let latest_loss = self.env.view.minority_since()?;
        let since = self.slots.minority_since.unwrap_or(latest_loss);
        let (alive, all) = self.env.view.members().quorum();
        let timeouts = self.env.view.shortest_timeouts();
        Some(Minority { since, had_majority: self.slots.had_majority, alive, all, timeouts })
    }

    pub(super) fn apply_fencing(&mut self, pass: ServicePass) {
        if self.env.view.members().has_majority_for(pass.spec) {
            return;
        }
        let Some(minority) = self.minority() else { return };
        // The decision releases all slots of the service, so it is made for only one of them.
        let Some(slot_id) = self.tasks.slot_ids(pass.service.id).first().copied() else { return };
        // The stop must be over before the majority starts the replicas.
        if pass.spec.partition == Partition::Fenced && pass.now.at >= minority.stop_at() {
            self.tasks.limit_grace(pass.service.id, pass.spec.stop_grace, minority.stop_window(2));
        }
        self.decide(pass, slot_id, |_, cx| fence(cx, minority));
    }
}
