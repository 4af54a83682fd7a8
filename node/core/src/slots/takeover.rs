//! Takes over slots that have no owner, or whose owner must release them.
//!
//! Every node computes its own share of the plan from its view. The first candidate of a slot claims it immediately.
//! Each further candidate waits one more takeover delay for a better claim.
//!
//! A released reservation wakes the pending slots, whose takeover delays count from then.

use membership::clock::MAX_AHEAD;
use membership::id::{NodeId, ServiceId};
use membership::record::Kind;
use membership::time::{Instant, Millis, Wall};
use placement::misplaced;
use shoal_model::reason::{Obstacle, Reason, Wait};
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::slots::Reconciler;
use crate::slots::budget::is_in_doubt;
use crate::slots::companions::may_claim_companion;
use crate::slots::context::Condition::{
    AtReplacementLimit, ExceedsQuota, InInitialSync, InMinority, Ineligible, Leaving,
    MayMissCompletions, MissingDependencies, StopUndecided,
};
use crate::slots::context::{ServicePass, SlotContext, next_recheck};
use crate::slots::jobs::claimed_completion;
use crate::slots::misplaced::is_forbidden;
use crate::slots::step::SlotStep;
use crate::tasks::Tasks;
use crate::tasks::own_slot::OwnSlot;
use crate::view::View;
use crate::view::occupancy::OpenSlot;
use crate::view::plans::SlotCandidates;

/// Decides whether to claim an open slot that this node may take from `due` on. `replaces` is the node that still runs
/// it, if any. The node makes the final capacity check, because it knows its exact load.
pub(super) fn take(cx: &SlotContext, replaces: Option<NodeId>, due: Instant) -> Vec<SlotStep> {
    if cx.at < due {
        return vec![SlotStep::RecheckAt(due)];
    }
    // The old owner is still serving, so a replacement can wait until it is able to start.
    let must_delay_replacement =
        replaces.is_some() && cx.any(&[AtReplacementLimit, MissingDependencies]);
    if must_delay_replacement || cx.is(StopUndecided) || cx.lacks_capacity() {
        return vec![cx.recheck_soon()];
    }
    let mut steps = vec![SlotStep::Claim { replaces }];
    if cx.spec.runs_once() {
        steps.push(SlotStep::AwaitCompetingClaims);
    }
    steps
}

/// Decides whether to claim this node's slot of a global service or job. An ineligible node has no slot, so nothing is
/// pending there.
pub(super) fn take_global(cx: &SlotContext) -> Vec<SlotStep> {
    if cx.any(&[InInitialSync, Leaving, InMinority, StopUndecided]) {
        return vec![cx.recheck_soon()];
    }
    let is_job = cx.spec.mode.is_job();
    let mut steps = Vec::from_iter(is_job.then_some(SlotStep::SyncCompletions));
    if is_job && cx.is(MayMissCompletions) {
        steps.push(cx.recheck_soon());
    } else if !cx.any(&[Ineligible, ExceedsQuota]) && !cx.lacks_capacity() {
        steps.push(SlotStep::Claim { replaces: None });
    }
    steps
}

impl Reconciler<'_> {
    /// When this node may claim the slot, given its rank and the number of candidates.
    pub(super) fn takeover_time(
        &self,
        pass: ServicePass,
        slot_id: SlotId,
        (rank, candidates): (usize, usize),
        slot: OpenSlot,
    ) -> Instant {
        let spec = pass.spec;
        let at = pass.now.at;
        let env = &self.env;
        let was_given_up = self.slots.takeovers.failures_before(slot_id, at).is_some();
        // A node on which the slot has failed comes after all other candidates.
        let rank = if was_given_up { rank + candidates } else { rank };
        let opens_at = env.view.opens_at(slot_id, spec, slot, at);
        // If the claim had to wait for records from the peers, the candidates' delays count from their arrival.
        let caught_up_at = self
            .store
            .caught_up_at()
            .filter(|_| spec.runs_once() || may_have_unknown_term(env, pass, slot_id.slot));
        // A slot may have been pending for long. All its candidates would then be overdue at once. Capacity is also
        // freed on several hosts at a time, and each hears of its own first.
        let placeable_at = self.slots.candidate_since.get(&slot_id.service).copied().flatten();
        let placeable_at =
            placeable_at.map(|since| since + Millis(env.settings.takeover_delay.0 / 5));
        let first_turn_at =
            [caught_up_at, placeable_at, self.slots.blocked_at.get(&slot_id).copied()]
                .into_iter()
                .flatten()
                .fold(opens_at, Instant::max);
        // An overloaded node hears of a better claim late.
        let due =
            first_turn_at + env.settings.takeover_delay * (rank as u64 * self.peers.slowdown(at));
        let backoff = slot.replaces.and_then(|_| self.slots.takeovers.may_replace_at(slot_id));
        backoff.map_or(due, |until| due.max(until))
    }

    /// Claims an open slot if it is due, within the budget for takeovers that are in doubt.
    fn take_when_due(&mut self, pass: ServicePass, slot_id: SlotId, slot: OpenSlot, due: Instant) {
        let at = pass.now.at;
        let is_blocked = slot.replaces.is_some_and(|host| {
            self.env.view.budget_blocking_drain(slot_id, host).is_some()
                || self.watch_delays_drain(pass, slot_id, host)
        });
        if is_blocked {
            self.slots.blocked_at.insert(slot_id, at);
            return self.env.agenda.at(slot_id.service, next_recheck(at));
        }
        // A replicated volume has one writer, so its replicas cannot multiply.
        let is_limited = slot.replaces.is_none()
            && pass.spec.replication.is_none()
            && is_in_doubt(self.env, self.peers, slot_id, at);
        if is_limited && at < self.slots.budget.available_at() {
            // The doubt may end sooner than the budget grows.
            return self.env.agenda.at(slot_id.service, at + self.env.settings.takeover_delay);
        }
        let owned_count = self.tasks.slots().len();
        self.decide(pass, slot_id, |_, cx| take(cx, slot.replaces, due));
        // The decision may only have scheduled a recheck, which costs no budget.
        if is_limited && self.tasks.slots().len() > owned_count {
            self.slots.budget.spend(owned_count, at);
        }
    }

    /// Claims the open slots for which this node is a candidate and its takeover delay has passed.
    pub(super) fn take_open_slots(&mut self, pass: ServicePass) {
        let ServicePass { service, spec, now } = pass;
        let id = service.id;
        let Some(occupancy) = self.env.view.occupancy(id) else { return };
        let open_slots: Vec<OpenSlot> = occupancy.open().collect();
        if open_slots.is_empty() {
            self.slots.candidate_since.remove(&id);
            return;
        }
        // Work that runs once must not start before this node knows which slots have completed.
        let may_miss_completions =
            spec.runs_once() && !self.store.ensure_caught_up(self.env, self.peers, now);
        if may_miss_completions
            || has_pending_service_write(self.store, id)
            || may_take_over(self.env, self.peers, service, spec, now.at).is_err()
        {
            self.slots.awaits_majority |= spec.partition != Partition::Available;
            self.env.agenda.at(id, next_recheck(now.at));
            return;
        }
        // These are the open slots for which placement names this node as a candidate.
        let own_share = self.env.view.plan_share(id, self.env.me, now.at);
        if own_share.is_empty() {
            self.slots.candidate_since.insert(id, None);
        } else if let Some(since) = self.slots.candidate_since.get_mut(&id) {
            since.get_or_insert(now.at);
        }
        let preemptions = self.own_preemptions(pass);
        // The plan counts on pending services of a higher rank. One that this service must run beside may never come here.
        let awaits_neighbor = (!own_share.is_empty() || !preemptions.is_empty())
            && is_forbidden(&self.env.view, service, self.env.me);
        let mut ended_tasks = Vec::new();
        for slot in open_slots {
            let slot_id = SlotId { service: id, slot: Slot::Index(slot.index) };
            // Most slots of a long queue have no host yet.
            let has_host =
                own_share.contains_key(&slot.index) || preemptions.contains_key(&slot.index);
            if !has_host
                && service.bundles.is_empty()
                && self.env.view.claims().on(slot_id).is_empty()
            {
                continue;
            }
            // A completed claim counts even if its node is gone, so the slot is recorded instead of being run again.
            if let Some(ended_task) = service
                .records_completions()
                .then(|| claimed_completion(self.env, slot_id, spec))
                .flatten()
            {
                ended_tasks.push(ended_task);
                continue;
            }
            // A record that is not applied yet may end the slot, or name another writer of its volumes.
            let has_unapplied_record =
                self.store.has_rejected_completion(slot_id, spec.template, now.at)
                    || self.store.has_unstored_removal(slot_id, self.env.view.registers(), now.at)
                    || has_pending_term(self.store, service, slot_id.slot);
            if awaits_neighbor
                || has_unapplied_record
                || may_have_unknown_term(self.env, pass, slot_id.slot)
                    && !self.store.ensure_caught_up(self.env, self.peers, now)
            {
                self.env.agenda.at(id, next_recheck(now.at));
                continue;
            }
            // Already claimed by this node, but not in the view yet.
            if self.tasks.slots().contains_key(&slot_id) {
                continue;
            }
            let choices = if !has_host && self.must_restart_here(pass, slot_id) {
                Some(vec![self.env.me])
            } else {
                candidates(self.env, self.tasks, service, slot.index, &own_share)
            };
            if (has_host || choices.is_some()) && !self.may_claim_member(pass, slot_id) {
                self.env.agenda.at(id, next_recheck(now.at));
                continue;
            }
            let Some(choices) = choices else {
                if let Some(candidates) = preemptions.get(&slot.index) {
                    self.preempt_when_due(pass, slot_id, slot, candidates);
                }
                continue;
            };
            let Some(rank) = choices.iter().position(|node| *node == self.env.me) else { continue };
            let due = self.takeover_time(pass, slot_id, (rank, choices.len()), slot);
            self.take_when_due(pass, slot_id, slot, due);
        }
        if !ended_tasks.is_empty() {
            self.record_completions(service, spec, ended_tasks, now);
        }
    }
}

/// The candidates of an open slot in rank order, if this node is among them. `own_share` is its part of the plan.
fn candidates(
    env: &Env,
    tasks: &Tasks,
    service: &Service,
    index: u32,
    own_share: &SlotCandidates,
) -> Option<Vec<NodeId>> {
    let slot = Slot::Index(index);
    if service.is_companion_slot(slot) {
        return may_claim_companion(env, tasks, service, index).then(|| vec![env.me]);
    }
    let mut choices = own_share.get(&index)?.clone();
    // A new owner goes to its running companions, so that they need not restart.
    let bundle = service.bundle_of(slot).filter(|bundle| bundle.is_shared);
    if let Some(host) = bundle.and_then(|bundle| env.view.host_of_companions(bundle)) {
        choices.sort_by_key(|node| *node != host);
    }
    Some(choices)
}

/// Whether a record of the service is waiting for the disk. It may remove the slots, which would explain why they
/// have no owner.
fn has_pending_service_write(store: &Records, id: ServiceId) -> bool {
    let is_pending = |kind| store.has_pending(kind, &(id.0..=id.0));
    is_pending(Kind::Service) || is_pending(Kind::Scale)
}

/// Whether a writer term, the record of which host writes a volume of the slot, is waiting for the disk. The view's
/// writer may then be outdated.
fn has_pending_term(store: &Records, service: &Service, slot: Slot) -> bool {
    let mut keys = service.volumes_of(slot).into_iter().map(|volume| WriterTerm::key(&volume));
    keys.any(|key| store.has_pending(key.kind, &(key.id..=key.id)))
}

/// Whether a replicated volume of the slot has no writer term here, although its service is old enough to have begun one.
/// Anti-entropy may deliver the service first, and a task that started then would get an empty volume.
fn may_have_unknown_term(env: &Env, pass: ServicePass, slot: Slot) -> bool {
    let age = Millis(pass.now.wall.0.saturating_sub(pass.service.created.ms));
    let is_unknown = |volume: &String| env.view.registers().get(&WriterTerm::key(volume)).is_none();
    pass.spec.replication.is_some()
        && (age > env.settings.initial_sync_timeout || has_unknown_age(pass.service, pass.now.wall))
        && pass.service.volumes_of(slot).iter().any(is_unknown)
}

/// Whether the service was created after `now`. One of the clocks is then wrong, and the service must count as old.
fn has_unknown_age(service: &Service, now: Wall) -> bool {
    Wall(service.created.ms).since(now) > MAX_AHEAD
}

/// Whether a new task of the service could start here. It cannot if the runtime does not support networks, or if a
/// secret, config or network is gone, which can happen after edits on both sides of a partition. Replicas elsewhere
/// then keep running: a replacement would only wait, and block other replacements meanwhile.
pub(crate) fn has_dependencies(view: &View, peers: &Peers, id: ServiceId) -> bool {
    view.services().get(id).is_some_and(|service| can_start(view, peers, service))
}

/// Like [`has_dependencies`], for one version of a service.
pub(super) fn can_start(view: &View, peers: &Peers, service: &Service) -> bool {
    let Some(spec) = service.active() else { return false };
    let files = service.task_template.files().unwrap_or_default();
    let needs_networks = !spec.networks.is_empty() || spec.uses_routing_mesh();
    let networks = view.networks();
    let is_usable = |id| {
        networks.get(id).is_some_and(|network| network.unusable.is_none())
            || networks.engine_local().contains_key(&id)
    };
    files.iter().all(|file| view.assets().get(file.kind, file.id).is_some())
        && spec.networks.iter().all(|attachment| is_usable(attachment.network))
        && (!needs_networks || peers.profile().has_networks())
}

/// The number of slots that are starting here while another node still serves them.
pub(crate) fn replacements_in_progress(tasks: &Tasks) -> usize {
    // A task can wait for its probes indefinitely, and must not block the replacements of other services.
    let is_starting = |own_slot: &&OwnSlot| {
        !own_slot.is_ready() && own_slot.run.as_ref().is_none_or(|run| run.unready.is_none())
    };
    tasks
        .slots()
        .values()
        .filter(|own_slot| own_slot.replaces.is_some())
        .filter(is_starting)
        .count()
}

/// Whether `node` may no longer run its replicas of the service.
pub(crate) fn must_release(view: &View, service: ServiceId, node: NodeId) -> bool {
    let occupancy = view.occupancy(service);
    occupancy.is_some_and(|occupancy| {
        misplaced(view.cluster(), &occupancy.desired.request, node).is_some()
    })
}

/// Checks whether this node may start slots that other nodes may be running. The error is the reason why not.
pub(super) fn may_take_over(
    env: &Env,
    peers: &Peers,
    service: &Service,
    spec: &ServiceSpec,
    at: Instant,
) -> Result<(), Reason> {
    if peers.in_initial_sync() {
        return Err(Obstacle::InitialSync.into());
    }
    if peers.is_leaving() {
        return Err(Obstacle::Leaving.into());
    }
    if peers.is_failover_suspended(at) {
        return Err(Obstacle::FailoverSuspended.into());
    }
    // A service that predates this process may have claims that have not arrived yet.
    let by_initial_clock = Wall(env.started.wall.0.saturating_add(at.since(env.started.at).0));
    let predates_this_process =
        service.created.ms <= env.started.wall.0 || has_unknown_age(service, by_initial_clock);
    if let Some(unheard_member) = env.view.members().unheard(env.me, at).next()
        && predates_this_process
    {
        let host = env.view.node_name(unheard_member);
        return Err(Wait::MemberReport { host }.into());
    }
    if !env.view.members().has_majority_for(spec) {
        let (alive, all) = env.view.members().quorum();
        return Err(Obstacle::Minority { alive, all }.into());
    }
    let wins_tie = spec.has_tie_breaker && env.view.members().wins_tie();
    if spec.partition != Partition::Available
        && !wins_tie
        && !has_confirmed_majority(env, peers, at)
    {
        return Err(Obstacle::UnconfirmedMajority.into());
    }
    Ok(())
}

/// Whether a majority responds to this node. The member states alone do not show that: verdicts on several dead members
/// arrive one by one, and old reports can revive members that this node cannot reach.
pub(super) fn has_confirmed_majority(env: &Env, peers: &Peers, at: Instant) -> bool {
    let members = env.view.members();
    let is_counted =
        |id: &NodeId| members.holds_claims(*id) && peers.stale_until(*id, at).is_none();
    members.is_majority(peers.confirmed(at).filter(is_counted).chain([env.me]))
}
