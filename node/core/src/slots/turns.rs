//! Lets planned work stop one member of a [group](shoal_model::spec::member_group) at a time, and only while the others are ready.
//!
//! The pacing in [`super::disruption`] goes by the view, and ends after a timeout. A group can afford neither: two hosts whose views
//! lag would each see the other's member as ready. A host therefore asks the hosts of all other members before it stops its own, as in
//! the mutual exclusion of Ricart and Agrawala (1981). It asks again until all have agreed in one round, however long that takes.
//!
//! A host that grants a turn abandons its own round. Of two hosts that both stop, each would thus have begun its last round after it
//! had granted the other's, which is impossible. That depends on no clock and on no stored state. The round with the higher random
//! number has priority, so that two hosts do not keep yielding to each other.
//!
//! A member that is broken can count as ready for minutes. Its host therefore grants a turn only after a check that began after the request
//! has passed, and not before the member's [watch](super::watch) is over. The delay is like that of a message.
//!
//! A host that shuts down asks for all its members in one round, and stops none until it has all turns. Otherwise two hosts could each
//! stop the member that the other is waiting for. The slot cannot decide the priority, because its order differs between groups.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId};
use membership::message::Message;
use membership::time::{Instant, Millis, Now};
use rand::RngExt;
use shoal_model::slot::{Slot, SlotId};

use crate::desired::services::Service;
use crate::slots::Reconciler;
use crate::slots::context::{RECHECK_DELAY, ServicePass};
use crate::tasks::Tasks;
use crate::view::View;

/// A member is available once it has been ready for this long, so that one that fails right after its start lets no other stop.
const MIN_READY: Millis = Millis::from_secs(5);
/// How long a round waits for its grants, and how old they may be when the member stops.
const ROUND_TIME: Millis = Millis::from_secs(2);
/// How long after its end a check is evidence, and a request is remembered. This spans the pause between two rounds.
const EVIDENCE_TIME: Millis = Millis::from_secs(4);

/// One round of asking the other members.
#[derive(Clone, Debug)]
pub(super) struct TurnRequest {
    round: u64,
    until: Instant,
    /// The members that have agreed, each with its host.
    grants: BTreeSet<(Slot, NodeId)>,
}

/// Another host's latest request for a turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingGrant {
    /// `None` once it is granted.
    round: Option<u64>,
    /// The check has to begin at this time or later. It stays while the host keeps asking, because a check may outlast a round.
    since: Instant,
    asked_at: Instant,
}

/// Whether a member on this host is available, by its exact state rather than by the view.
pub(super) fn is_available_here(tasks: &Tasks, slot_id: SlotId, now: Now) -> bool {
    tasks.engine_ok()
        && tasks.run(slot_id).is_some_and(|run| {
            // A time in the future shows that the clock was set back.
            let since = run.status.since;
            let is_steady = now.wall.since(since) >= MIN_READY || since > now.wall;
            run.is_ready() && run.freeze_reason().is_none() && is_steady && !run.is_unproven()
        })
}

/// This host's slots of all groups.
pub(super) fn local_members(view: &View, tasks: &Tasks) -> Vec<SlotId> {
    let is_member = |slot_id: &SlotId| {
        view.services().get(slot_id.service).is_some_and(Service::is_member_group)
    };
    tasks.slots().keys().copied().filter(is_member).collect()
}

pub(super) fn is_running(tasks: &Tasks, slot_id: SlotId) -> bool {
    tasks.run(slot_id).is_some_and(|run| !run.is_unstarted())
}

impl Reconciler<'_> {
    /// Whether planned work may stop the slot's task now. If not, asks for that. This must be the last condition of a stop,
    /// because a request may hold the other members back.
    pub(super) fn take_turn(&mut self, pass: ServicePass, slot_id: SlotId) -> bool {
        let has_turn = self.has_turn(pass, slot_id);
        if !has_turn {
            self.request_turn(pass, slot_id);
        }
        has_turn
    }

    /// Always true for a service that is no group, and for a slot in which nothing runs. Other work gets no turn during a shutdown.
    pub(super) fn has_turn(&self, pass: ServicePass, slot_id: SlotId) -> bool {
        !pass.spec.is_member_group
            || !is_running(self.tasks, slot_id)
            || !self.peers.is_shutting_down() && self.has_grants(slot_id, pass.now)
    }

    pub(super) fn request_turn(&mut self, pass: ServicePass, slot_id: SlotId) {
        if !self.peers.is_shutting_down() {
            self.begin_round(&[slot_id], pass.now);
        }
    }

    /// Like [`Self::take_turn`], for all these members at once.
    pub(super) fn take_turns(&mut self, members: &[SlotId], now: Now) -> bool {
        let mut running = members.to_vec();
        running.retain(|slot_id| is_running(self.tasks, *slot_id));
        let has_turns = running.iter().all(|slot_id| self.has_grants(*slot_id, now));
        if !has_turns {
            self.begin_round(&running, now);
        }
        has_turns
    }

    /// Whether all other members that have to agree have done so in the slot's current round.
    fn has_grants(&self, slot_id: SlotId, now: Now) -> bool {
        let Some(members) = self.members_to_ask(slot_id, now) else { return false };
        let request = self.open_request(slot_id, now.at);
        members.iter().all(|member| request.is_some_and(|request| request.grants.contains(member)))
    }

    /// Asks for the turns of these members, unless one of them has to wait anyway or has an open request.
    fn begin_round(&mut self, slot_ids: &[SlotId], now: Now) {
        self.slots.turn_requests.retain(|_, request| now.at < request.until);
        for slot_id in slot_ids {
            self.env.agenda.at(slot_id.service, now.at + RECHECK_DELAY * 5);
        }
        let mut requests = Vec::new();
        for slot_id in slot_ids.iter().copied() {
            let (Some(members), Slot::Index(slot)) =
                (self.members_to_ask(slot_id, now), slot_id.slot)
            else {
                return;
            };
            if self.slots.turn_requests.contains_key(&slot_id) {
                return;
            }
            requests.push((slot_id, slot, members));
        }
        let round = self.env.rng.random();
        // An overloaded node hears of the grants late.
        let until = now.at + ROUND_TIME * self.peers.slowdown(now.at);
        for (slot_id, slot, members) in requests {
            let request = TurnRequest { round, until, grants: BTreeSet::new() };
            self.slots.turn_requests.insert(slot_id, request);
            for (_, host) in members {
                let service = slot_id.service;
                self.env.send(host, Message::RequestTurn { service, slot, round });
            }
        }
    }

    /// Handles [`Message::RequestTurn`]. A refusal is not sent, because the other host asks again anyway.
    pub(crate) fn on_turn_request(
        &mut self,
        from: NodeId,
        service: ServiceId,
        round: u64,
        now: Now,
    ) {
        self.forget_old_requests(now.at);
        for slot_id in self.tasks.slot_ids(service) {
            let earlier = self.slots.pending_grants.get(&(slot_id, from));
            let since = earlier.map_or(now.at, |earlier| earlier.since);
            let grant = PendingGrant { round: Some(round), since, asked_at: now.at };
            self.slots.pending_grants.insert((slot_id, from), grant);
        }
        self.env.agenda.mark_dirty([service]);
    }

    fn forget_old_requests(&mut self, at: Instant) {
        let lifetime = EVIDENCE_TIME * self.peers.slowdown(at);
        self.slots.pending_grants.retain(|_, grant| at < grant.asked_at + lifetime);
    }

    /// Grants the turns for which this member has fresh evidence, and has it checked for the others.
    pub(super) fn grant_turns(&mut self, slot_id: SlotId, now: Now) {
        self.forget_old_requests(now.at);
        let Slot::Index(slot) = slot_id.slot else { return };
        let requests = self.slots.pending_grants.iter().filter(|((own, _), _)| *own == slot_id);
        for (from, grant) in Vec::from_iter(requests.map(|((_, from), grant)| (*from, *grant))) {
            let (view, service) = (&self.env.view, slot_id.service);
            let (Some(round), Some(run)) = (grant.round, self.tasks.run(slot_id)) else { continue };
            // No turn is granted while this member cannot be relied on, or while its own stop has priority: by the
            // reason for which its host goes away, or by the higher round number.
            if self.peers.in_initial_sync()
                || view.departure(self.env.me) > view.departure(from)
                || self.open_request(slot_id, now.at).is_some_and(|own| own.round > round)
                || !is_available_here(self.tasks, slot_id, now)
            {
                continue;
            }
            let lifetime = EVIDENCE_TIME * self.peers.slowdown(now.at);
            // Slow checks of several members have to overlap too.
            let check = run.checks.passed_since(grant.since);
            if check.is_some_and(|check| now.at < check.ended + lifetime + check.duration() * 2) {
                self.slots.turn_requests.remove(&slot_id);
                self.slots
                    .pending_grants
                    .insert((slot_id, from), PendingGrant { round: None, ..grant });
                self.env.send(from, Message::GrantTurn { service, slot, round });
            } else if run.checks.last.as_ref().is_none_or(|last| last.began < grant.asked_at) {
                self.tasks.request_check(slot_id, run.id(), now.at);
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
    fn members_to_ask(&self, slot_id: SlotId, now: Now) -> Option<Vec<(Slot, NodeId)>> {
        let (view, me) = (&self.env.view, self.env.me);
        let service = view.services().get(slot_id.service)?;
        if self.peers.in_initial_sync() || !self.tasks.engine_ok() {
            return None;
        }
        let remaining = view.remaining_members(service, slot_id.slot, view.departure(me), now.wall);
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
