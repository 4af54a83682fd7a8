//! Lets planned work stop one member of a [group](shoal_model::spec::member_group) at a time, and only while the others are ready.
//!
//! The pacing in [`super::disruption`] goes by the view, and ends after a timeout. A group can afford neither: two hosts whose views
//! lag would each see the other's member as ready. A host therefore asks the hosts of all other members before it stops its own, as in
//! the mutual exclusion of Ricart and Agrawala (1981). It asks again until all have agreed in one round, however long that takes.
//!
//! A host that grants a turn abandons its own round. Of two hosts that both stop, each would thus have begun its last round after it
//! had granted the other's, which is impossible. That depends on no clock and on no stored state. The higher slot has priority, so
//! that two hosts do not keep yielding to each other.

use std::collections::BTreeSet;

use membership::feature::Feature;
use membership::id::{NodeId, ServiceId};
use membership::message::Message;
use membership::time::{Instant, Millis, Now};
use rand::RngExt;
use shoal_model::slot::{Slot, SlotId};

use crate::slots::Reconciler;
use crate::slots::context::{RECHECK_DELAY, ServicePass};
use crate::tasks::Tasks;

/// A member is available once it has been ready for this long, so that one that fails right after its start lets no other stop.
const MIN_READY: Millis = Millis::from_secs(5);
/// How long a round waits for its grants, and how old they may be when the member stops.
const ROUND_TIME: Millis = Millis::from_secs(2);

/// One round of asking the other members.
#[derive(Clone, Debug)]
pub(super) struct TurnRequest {
    round: u64,
    until: Instant,
    /// The members that have agreed, each with its host.
    grants: BTreeSet<(Slot, NodeId)>,
}

/// Whether a member on this host is available, by its exact state rather than by the view.
pub(super) fn is_available_here(tasks: &Tasks, slot_id: SlotId, now: Now) -> bool {
    tasks.engine_ok()
        && tasks.run(slot_id).is_some_and(|run| {
            // A time in the future shows that the clock was set back.
            let since = run.status.since;
            let is_steady = now.wall.since(since) >= MIN_READY || since > now.wall;
            run.is_ready() && run.freeze_reason().is_none() && is_steady
        })
}

impl Reconciler<'_> {
    /// Whether planned work may stop the slot's task now. If not, asks for that. This must be the last condition of a stop,
    /// because a request holds the members with lower slots back.
    pub(super) fn take_turn(&mut self, pass: ServicePass, slot_id: SlotId) -> bool {
        let has_turn = self.has_turn(pass, slot_id);
        if !has_turn {
            self.request_turn(pass, slot_id);
        }
        has_turn
    }

    /// Always true for a service that is no group, and for a slot in which nothing runs.
    pub(super) fn has_turn(&self, pass: ServicePass, slot_id: SlotId) -> bool {
        if !pass.spec.is_member_group
            || self.tasks.run(slot_id).is_none_or(|run| run.is_unstarted())
        {
            return true;
        }
        let Some(members) = self.members_to_ask(pass, slot_id) else { return false };
        let request = self.open_request(slot_id, pass.now.at);
        members.into_iter().all(|(slot, host)| {
            request.is_some_and(|request| request.grants.contains(&(slot, host)))
        })
    }

    pub(super) fn request_turn(&mut self, pass: ServicePass, slot_id: SlotId) {
        let at = pass.now.at;
        self.env.agenda.at(slot_id.service, at + RECHECK_DELAY * 5);
        self.slots.turn_requests.retain(|_, request| at < request.until);
        let (Some(members), Slot::Index(slot)) = (self.members_to_ask(pass, slot_id), slot_id.slot)
        else {
            return;
        };
        if self.slots.turn_requests.contains_key(&slot_id) {
            return;
        }
        let round = self.env.rng.random();
        // An overloaded node hears of the grants late.
        let until = at + ROUND_TIME * self.peers.slowdown(at);
        self.slots
            .turn_requests
            .insert(slot_id, TurnRequest { round, until, grants: BTreeSet::new() });
        for (_, host) in members {
            let profile = self.env.view.members().profile(host);
            if profile.is_some_and(|profile| profile.supports(Feature::MemberGroups)) {
                self.env.send(host, Message::RequestTurn { service: slot_id.service, slot, round });
            }
        }
    }

    /// Handles [`Message::RequestTurn`]. A refusal is not sent, because the other host asks again anyway.
    pub(crate) fn on_turn_request(&mut self, from: NodeId, asking: SlotId, round: u64, now: Now) {
        let view = &self.env.view;
        if self.peers.in_initial_sync() || view.departure(self.env.me) > view.departure(from) {
            return;
        }
        for slot_id in self.tasks.slot_ids(asking.service) {
            let Slot::Index(slot) = slot_id.slot else { continue };
            let has_priority = slot_id > asking && self.open_request(slot_id, now.at).is_some();
            if !has_priority && is_available_here(self.tasks, slot_id, now) {
                self.slots.turn_requests.remove(&slot_id);
                self.env.send(from, Message::GrantTurn { service: asking.service, slot, round });
            }
        }
    }

    /// Handles [`Message::GrantTurn`].
    pub(crate) fn on_turn_granted(
        &mut self,
        from: NodeId,
        service: ServiceId,
        slot: u32,
        round: u64,
    ) {
        for (slot_id, request) in &mut self.slots.turn_requests {
            if slot_id.service == service && request.round == round {
                request.grants.insert((Slot::Index(slot), from));
                self.env.agenda.mark_dirty([service]);
            }
        }
    }

    fn open_request(&self, slot_id: SlotId, at: Instant) -> Option<&TurnRequest> {
        self.slots.turn_requests.get(&slot_id).filter(|request| at < request.until)
    }

    /// The members on other hosts that have to agree. `None` if this node already knows that the slot has to wait.
    fn members_to_ask(&self, pass: ServicePass, slot_id: SlotId) -> Option<Vec<(Slot, NodeId)>> {
        let (view, me, now) = (&self.env.view, self.env.me, pass.now);
        if self.peers.in_initial_sync() || !self.tasks.engine_ok() {
            return None;
        }
        let remaining =
            view.remaining_members(pass.service, slot_id.slot, view.departure(me), now.wall);
        let mut members = Vec::new();
        for (other, host) in remaining.ok()? {
            if host != me {
                members.push((other.slot, host));
            } else if !is_available_here(self.tasks, other, now) {
                return None;
            }
        }
        Some(members)
    }
}
