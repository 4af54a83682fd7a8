//! Decides which slots this node takes, replaces or releases.
//!
//! [`reconcile`] processes one dirty service at a time. Each of the other files handles one reason to act. It defines
//! functions from a [`context`] to [`step`]s, which are tested without a node, and gathers their inputs.

mod attempt;
mod backoff;
mod budget;
mod capacity;
mod companions;
mod conflicts;
mod context;
mod disruption;
mod fallback;
mod fence;
pub(crate) mod gates;
mod image_wait;
mod job_limits;
pub(crate) mod jobs;
mod lingering;
mod majority_side;
mod member_groups;
pub(crate) mod misplaced;
mod once;
pub(crate) mod pending;
mod preempt;
mod provisional;
mod rebalance;
pub(crate) mod reconcile;
pub(crate) mod replace;
mod rollout;
mod scale_down;
mod schedules;
pub(crate) mod start_order;
mod start_reason;
mod step;
pub(crate) mod strategies;
pub(crate) mod takeover;
#[cfg(test)]
mod tests;
pub(crate) mod turns;
mod update_health;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use membership::clock::Stamp;
use membership::id::{NodeId, ServiceId};
use membership::time::Instant;
use shoal_model::slot::SlotId;

use crate::env::Env;
use crate::network::networking::Networking;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::scale::Scaling;
use crate::slots::backoff::TakeoverBackoff;
use crate::tasks::Tasks;
use crate::traffic::Traffic;
use crate::volumes::{VolumeReconciler, Volumes};

/// State kept between passes. Losing it only costs time.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    takeovers: TakeoverBackoff,
    budget: budget::TakeoverBudget,
    /// Set while a member is suspected, but not yet declared down.
    early_failover: Option<provisional::EarlyFailover>,
    /// Services with open slots for which this node was no candidate, and since when it has been one (`None` if it
    /// still is not).
    candidate_since: BTreeMap<ServiceId, Option<Instant>>,
    /// Since when this node has been able to make room for each pending slot.
    preempting_since: BTreeMap<SlotId, Instant>,
    /// When a disruption budget last kept this node from taking each slot. The takeover delays count from then.
    blocked_at: BTreeMap<SlotId, Instant>,
    move_waits: BTreeMap<SlotId, disruption::MoveWait>,
    /// The requests of group members for their turn to stop.
    turn_requests: BTreeMap<SlotId, turns::TurnRequest>,
    /// The requests of other hosts that wait for a check of a member here.
    pending_grants: BTreeMap<(SlotId, NodeId), turns::PendingGrant>,
    outdated_members: BTreeMap<SlotId, member_groups::OutdatedMember>,
    image_waits: BTreeMap<SlotId, image_wait::ImageWait>,
    rollouts: BTreeMap<ServiceId, rollout::RolloutTimer>,
    /// Services that keep running here although an update excludes this node, with the stamp of the node's labels.
    exempt_services: BTreeMap<ServiceId, Stamp>,
    /// The view version in which this node last found nothing to rebalance.
    balanced_at: Option<u64>,
    /// The replica that this node hands over next for rebalancing, and when it was selected.
    next_handover: Option<(SlotId, Instant)>,
    /// The target and the time of each handover since the members last changed.
    handovers: BTreeMap<SlotId, (NodeId, Instant)>,
    /// Whether a majority has responded to this process. Until then, the member states may count members that it cannot reach.
    had_majority: bool,
    /// When this node lost the majority, until it has confirmed one again.
    minority_since: Option<Instant>,
    side: majority_side::MajoritySide,
    /// When the scheduled jobs are checked next. `None` if there are none.
    schedules_due: Option<Instant>,
    /// Whether the latest pass left a slot open that needs a majority.
    pub(crate) awaits_majority: bool,
}

impl Slots {
    /// Notes that a dependency of services that placement does not track was added or removed.
    pub(crate) fn note_change(&mut self) {
        self.balanced_at = None;
    }

    /// The slots that failed here and are left to other nodes for a while.
    pub(crate) fn backed_off(&self, at: Instant) -> BTreeSet<SlotId> {
        self.takeovers.backed_off(at)
    }
}

/// The slot state with the lower components that a reconciliation pass reads and drives.
pub(crate) struct Reconciler<'a> {
    pub env: &'a mut Env,
    pub tasks: &'a mut Tasks,
    pub peers: &'a Peers,
    pub store: &'a mut Records,
    pub networking: &'a Networking,
    pub scaling: &'a Scaling,
    pub traffic: &'a mut Traffic,
    pub volumes: &'a mut Volumes,
    pub slots: &'a mut Slots,
}

impl Reconciler<'_> {
    fn volume_reconciler(&mut self) -> VolumeReconciler<'_> {
        VolumeReconciler {
            env: self.env,
            tasks: self.tasks,
            peers: self.peers,
            store: self.store,
            volumes: self.volumes,
        }
    }
}
