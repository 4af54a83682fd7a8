//! The reasons why slots are pending, for operators. They are computed on demand.

use std::collections::BTreeMap;

use membership::id::NodeId;
use placement::plan_orphans;
use shoal_model::reason::{Obstacle, Reason};
use shoal_model::slot::{Epoch, Slot, SlotId};

use crate::desired::services::Service;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::slots::companions::companion_pending_reason;
use crate::slots::takeover::may_take_over;
use crate::view::losses::throttle_reason;
use crate::view::occupancy::Occupancy;
use crate::view::ranks::quota_reason;

/// A query plans this many open slots of a service. Those that queue behind them get the reason of the last one.
const MAX_PLANNED: usize = 256;

#[derive(Clone, Debug, Default)]
pub struct PendingReasons {
    /// Each entry holds from its slot up to the next entry.
    numbered: BTreeMap<u32, Option<Reason>>,
    global: BTreeMap<NodeId, Reason>,
}

impl PendingReasons {
    /// The reason of a slot that is pending, if this node knows one.
    pub fn get(&self, slot: Slot) -> Option<&Reason> {
        match slot {
            Slot::Index(index) => self.numbered.range(..=index).next_back()?.1.as_ref(),
            Slot::Node(node) => self.global.get(&node),
        }
    }

    /// The slots at which the reason changes.
    pub(crate) fn changes(&self) -> impl Iterator<Item = u32> + '_ {
        self.numbered.keys().copied()
    }

    fn for_all(reason: impl Into<Reason>) -> Self {
        Self { numbered: [(0, Some(reason.into()))].into(), ..Self::default() }
    }

    pub(crate) fn set_on_node(&mut self, node: NodeId, reason: Obstacle) {
        self.global.insert(node, reason.into());
    }

    fn set(&mut self, index: u32, reason: Obstacle) {
        // An entry holds up to the next one, so the following slot needs its own entry to keep its reason.
        let next = index.saturating_add(1);
        self.numbered.insert(next, self.get(Slot::Index(next)).cloned());
        self.numbered.insert(index, Some(reason.into()));
    }
}

pub(crate) fn pending_reasons(
    env: &Env,
    peers: &Peers,
    store: &Records,
    service: &Service,
) -> PendingReasons {
    if let Some(other) = service.shadowed_by {
        return PendingReasons::for_all(Obstacle::NameTaken { service: other.to_string() });
    }
    let spec = match &service.spec {
        Ok(spec) => spec,
        Err(error) => {
            return PendingReasons::for_all(Obstacle::UnreadableSpec { error: error.clone() });
        }
    };
    let Some(occupancy) = env.view.occupancy(service.id) else { return PendingReasons::default() };
    // An open slot that `replaces` a host is still running there, and so is not pending.
    let mut reasons = if occupancy.open().all(|open_slot| open_slot.replaces.is_some()) {
        PendingReasons::default()
    } else if let Err(reason) = may_take_over(env, peers, service, spec, env.handled) {
        PendingReasons::for_all(reason)
    } else if spec.runs_once() && store.may_miss_completions(env, env.handled) {
        PendingReasons::for_all(Obstacle::CompletionSync)
    } else {
        placement_reasons(env, service, occupancy)
    };
    // Excess slots get no host at all, because the service is on hold after a restore or its namespace's quota is used
    // up.
    if let Some(first_excess) = occupancy.excess().next() {
        let reason =
            service.hold_reason().unwrap_or_else(|| quota_reason(service.namespace.as_deref()));
        reasons.numbered.retain(|index, _| *index < first_excess);
        reasons.numbered.insert(first_excess, Some(reason.into()));
        reasons.numbered.extend(occupancy.excess().next_back().map(|last| (last + 1, None)));
    }
    reasons
}

/// A volume of the slot that is backed up as pinned data and has no standby copy, so that nothing brings it to another host. A
/// restore of the cluster leaves it on the first host.
fn pinned_volume_of(service: &Service, index: u32) -> Option<&String> {
    let bundle = service.bundle_of(Slot::Index(index))?;
    if bundle.terms.iter().any(|term| !term.copies.is_empty()) {
        return None;
    }
    service.active()?.pin()?;
    if bundle.copies == 0 { bundle.volumes.first() } else { None }
}

/// Plans the open slots as a takeover would, to find out why each has no host.
fn placement_reasons(env: &Env, service: &Service, occupancy: &Occupancy) -> PendingReasons {
    let view = &env.view;
    let planned_slots =
        Vec::from_iter(occupancy.open().take(MAX_PLANNED).map(|open_slot| open_slot.index));
    let plan = plan_orphans(
        view.cluster(),
        &occupancy.desired.request,
        occupancy.roster(),
        &planned_slots,
    );
    let is_unowned = |index: u32| occupancy.best(Slot::Index(index)).is_none();
    let member_count = view.members().count();
    let throttle = view.losses().throttle(member_count, env.handled);
    let mut reasons = PendingReasons::default();
    let mut previous_cause = (None, None);
    for index in planned_slots.iter().copied() {
        let slot_id = SlotId { service: service.id, slot: Slot::Index(index) };
        // Only the takeovers of slots that have had an owner are throttled.
        let is_lost = is_unowned(index) && view.claims().highest(slot_id) > Epoch(0);
        let refusal = plan.pending.get(&index);
        let spread = if is_lost { throttle } else { None };
        if (refusal, spread) != previous_cause {
            let throttled = spread.map(|spread| throttle_reason(member_count, spread));
            let refused = refusal
                .map(|refusal| Obstacle::NoSuitableNode { refusals: refusal.as_ref().into() });
            reasons.numbered.insert(index, refused.or(throttled).map(Reason::Blocked));
            previous_cause = (refusal, spread);
        }
    }
    // The reasons below are more specific, and replace those of the plan.
    for (index, host) in view.hosts_of_job_data(service) {
        if plan.pending.contains_key(&index) && is_unowned(index) {
            reasons.set(index, Obstacle::JobVolumesElsewhere { host: view.node_name(host) });
        }
    }
    for (index, refusal) in plan.pending.iter().filter(|(_, refusal)| !refusal.data.is_empty()) {
        if let Some(volume) = pinned_volume_of(service, *index) {
            let (refusals, volume) = (refusal.as_ref().into(), volume.clone());
            reasons.set(*index, Obstacle::PinnedElsewhere { refusals, volume });
        }
    }
    if service.is_member_group() && !view.members().has_majority() {
        for index in planned_slots.iter().filter(|index| !service.writer_terms.contains_key(index))
        {
            reasons.set(*index, Obstacle::EmptyMemberInMinority);
        }
    }
    for (index, reason) in view.writer_wait_reasons(service) {
        reasons.set(index, reason);
    }
    for index in planned_slots {
        let slot = Slot::Index(index);
        if view.awaits_primary(service, slot, env.handled_wall) {
            reasons.set(index, service.describe_primary_wait("it", slot));
        }
        if is_unowned(index)
            && service.is_companion_slot(slot)
            && let Some(reason) = companion_pending_reason(view, service, index)
        {
            reasons.set(index, reason);
        }
    }
    reasons
}
