//! Watches the new tasks of an update until their version has shown that it works.
//!
//! A check can pass in a version's first moments and fail soon after. Each host therefore checks its new tasks often, until the version
//! has been ready for the monitor period and a later check has passed. The period counts from the first new task on any host, so it
//! overlaps the rollout. Until then the update does not complete, and its last old task is kept. If that runs beside its replacement, it gets
//! no traffic, but serves again as soon as a check fails.
//!
//! A loss of readiness fails the update for as long as that is running, unless this host is to blame. The members of a group are watched
//! one after the other, each for the whole period and no longer, because a later member's stop may cause an election.

use membership::id::{NodeId, TaskId};
use membership::time::{Instant, Millis, Wall};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::reason::{Reason, Unready};
use shoal_model::slot::SlotId;
use shoal_model::spec::ServiceSpec;

use crate::desired::rollout::Rollout;
use crate::slots::Reconciler;
use crate::slots::context::ServicePass;
use crate::slots::rollout::{BestClaims, is_periodic};
use crate::tasks::checks::CompletedCheck;
use crate::tasks::own_slot::TaskRun;
use crate::tasks::watch::{Watch, WatchState, has_failed_watch, is_watched};
use crate::view::member_groups::Departure;
use crate::view::occupancy::serves;

/// The pause between two checks is a tenth of the period, within these bounds.
const MIN_INTERVAL: Millis = Millis::from_secs(1);
const MAX_INTERVAL: Millis = Millis::from_secs(5);
/// This many failed checks in a row count as a loss of readiness, as with the default of a probe.
const MAX_FAILURES: u32 = 3;
/// A check that takes this much longer than the last one counts like a failed one, because its timeout may be half a minute.
const HANG_TIME: Millis = Millis::from_secs(5);
/// The time that a task gets to recover after its host has.
const RECOVERY_TIME: Millis = Millis::from_secs(10);

/// What a host knows about a watched task, apart from its own state.
#[derive(Clone, Copy, Debug)]
struct Circumstances {
    at: Instant,
    /// Another task has shown that the version works.
    is_version_proven: bool,
    is_host_impaired: bool,
    is_update_failing: bool,
}

/// Whether a task of the update has passed its watch, both by its claim and by its age.
pub(super) fn is_version_proven(
    spec: &ServiceSpec,
    rollout: &Rollout,
    best_claims: &BestClaims,
    now: Wall,
) -> bool {
    rollout.permitted.iter().filter_map(|slot| best_claims.get(slot)).any(|(_, claim)| {
        claim.task.template == spec.template
            && claim.is_running()
            && !is_watched(&claim.task)
            && !has_failed_watch(&claim.task)
            && now.since(claim.task.since.max(Wall(rollout.started_ms))) >= spec.update.monitor
    })
}

/// Whether the check in progress has taken this much longer than the last one.
fn is_check_late(run: &TaskRun, delay: Millis, at: Instant) -> bool {
    let usual = run.checks.last.as_ref().map_or(Millis::ZERO, CompletedCheck::duration);
    run.checks.running_since.is_some_and(|since| at >= since + usual + delay)
}

/// Why the task does not work at the moment. Checks that began before `since` belong to an earlier watch.
fn find_problem(run: &TaskRun, since: Instant, at: Instant) -> Option<Reason> {
    if !run.is_ready() {
        return Some(run.unready.clone().unwrap_or_else(|| Unready::NoLongerReady.into()));
    }
    // A first check has nothing to be compared with.
    if run.checks.last.is_some() && is_check_late(run, HANG_TIME * u64::from(MAX_FAILURES), at) {
        return Some(Unready::CheckHangs.into());
    }
    match &run.checks.last.as_ref().filter(|last| last.began >= since)?.result.outcome {
        Outcome::Failed(reason) if run.checks.failures >= MAX_FAILURES => {
            Some(Unready::ChecksFail { count: run.checks.failures, result: reason.clone() }.into())
        }
        _ => None,
    }
}

/// Returns the next state of a task's watch, which goes from `Running` through `Ending` to `Passed` unless it fails.
fn advance(mut watch: Watch, run: &TaskRun, spec: &ServiceSpec, given: Circumstances) -> Watch {
    let at = given.at;
    if given.is_host_impaired {
        watch.excused_until = at + RECOVERY_TIME;
    }
    let is_period_over = at >= watch.since + spec.update.monitor || given.is_version_proven;
    let problem = find_problem(run, watch.since, at);
    watch.state = match (watch.state, problem) {
        // The spec tolerates the failure. A member of a group would otherwise never grant the turns that the update needs.
        (WatchState::Failed(_), None) if !given.is_update_failing => {
            watch.since = at;
            WatchState::Running
        }
        (state @ WatchState::Failed(_), _) => state,
        (WatchState::Passed, _) if spec.is_member_group => WatchState::Passed,
        (_, Some(reason)) if at >= watch.excused_until => WatchState::Failed(reason),
        // The problem is blamed on the host, so the period starts again.
        (_, Some(_)) => {
            watch.since = at;
            WatchState::Running
        }
        (WatchState::Running, None) if is_period_over => WatchState::Ending(at),
        (WatchState::Ending(end), None) if run.checks.passed_since(end).is_some() => {
            WatchState::Passed
        }
        (state, None) => state,
    };
    watch.is_trusted = run.checks.failures == 0
        && !is_check_late(run, HANG_TIME, at)
        && run.freeze_reason().is_none()
        && !given.is_update_failing;
    watch
}

/// When the task is checked next, or `None` if its watch needs no further check.
fn next_check(watch: &Watch, run: &TaskRun, monitor: Millis) -> Option<Instant> {
    let interval = Millis(monitor.0 / 10).clamp(MIN_INTERVAL, MAX_INTERVAL);
    let last = run.checks.last.as_ref();
    match watch.state {
        WatchState::Passed => None,
        WatchState::Ending(end) if last.is_none_or(|last| last.began < end) => Some(end),
        _ => Some(last.map_or(watch.since, |last| last.ended) + interval),
    }
}

/// The service's rollout, if it is a watched update that is running.
fn watched_update<'a>(pass: ServicePass<'a>) -> Option<&'a Rollout> {
    if pass.service.is_being_watched() { pass.service.rollout.as_ref() } else { None }
}

impl Reconciler<'_> {
    /// Begins, advances or ends the watches of a slot's tasks.
    pub(super) fn review_watches(&mut self, pass: ServicePass, slot_id: SlotId) {
        let Some(own_slot) = self.tasks.slots().get(&slot_id) else { return };
        // A member that an earlier attempt of the update has replaced must prove itself too, because its turn is needed.
        let rollout = watched_update(pass).filter(|rollout| {
            pass.spec.is_member_group || rollout.permitted.contains(&slot_id.slot)
        });
        if rollout.is_none() && own_slot.runs().all(|run| run.watch.is_none()) {
            return;
        }
        let mut changes = Vec::new();
        for run in own_slot.runs() {
            let watch = rollout.and_then(|rollout| self.next_watch(pass, rollout, slot_id, run));
            let check_at =
                watch.as_ref().and_then(|watch| next_check(watch, run, pass.spec.update.monitor));
            changes.push((run.id(), watch, check_at));
        }
        for (task, watch, check_at) in changes {
            self.apply_watch(pass, (slot_id, task), watch, check_at);
        }
    }

    /// Advances the task's watch, or begins one when a task of the new version is first ready. `None` if it has no
    /// watch.
    fn next_watch(
        &self,
        pass: ServicePass,
        rollout: &Rollout,
        slot_id: SlotId,
        run: &TaskRun,
    ) -> Option<Watch> {
        let ServicePass { spec, now, .. } = pass;
        let current = run.watch.clone().filter(|watch| watch.release == rollout.release());
        if run.task_spec.template != spec.template || current.is_none() && !run.is_ready() {
            return None;
        }
        let watch = current.unwrap_or(Watch {
            release: rollout.release(),
            since: now.at,
            excused_until: now.at,
            state: WatchState::Running,
            is_trusted: true,
        });
        let is_replacement = self.tasks.run(slot_id).is_some_and(|old| old.id() != run.id());
        let given = Circumstances {
            at: now.at,
            is_version_proven: watch.state == WatchState::Running
                && !spec.is_member_group
                && is_version_proven(spec, rollout, &self.rollout_slots(pass).0, now.wall),
            is_host_impaired: self.tasks.is_engine_impaired(now.at)
                || self.peers.slowdown(now.at) > 1
                || run.freeze_reason().is_some(),
            is_update_failing: (is_replacement || matches!(watch.state, WatchState::Failed(_)))
                && self.is_update_failing(pass, slot_id.slot),
        };
        Some(advance(watch, run, spec, given))
    }

    /// Stores the watch and arranges its next check at `check_at`, or ends a replacement that has failed it.
    fn apply_watch(
        &mut self,
        ServicePass { spec, now, .. }: ServicePass,
        (slot_id, task): (SlotId, TaskId),
        watch: Option<Watch>,
        check_at: Option<Instant>,
    ) {
        let is_replacement = self.tasks.run(slot_id).is_some_and(|old| old.id() != task);
        // A slot's only task keeps running. It may have data, and may recover before the update is repeated.
        if let Some(Watch { state: WatchState::Failed(reason), .. }) = &watch
            && is_replacement
        {
            return self.tasks.fail_replacement(slot_id, reason, self.env.view.services(), now);
        }
        if let Some((watch, check_at)) = watch.as_ref().zip(check_at) {
            if check_at <= now.at {
                self.tasks.request_check(slot_id, task, now.at);
            }
            let times = [check_at, watch.since + spec.update.monitor];
            let next = times
                .into_iter()
                .filter(|at| *at > now.at)
                .fold(now.at + MIN_INTERVAL, Instant::min);
            self.env.agenda.at(slot_id.service, next);
        }
        self.tasks.set_watch(slot_id, task, watch);
    }

    /// Whether the drain of `host` has to wait, because moving the slot would also stop the old task that is kept there.
    pub(super) fn watch_delays_drain(
        &self,
        pass: ServicePass,
        slot_id: SlotId,
        host: NodeId,
    ) -> bool {
        let view = &self.env.view;
        let mut claims = view.claims().on(slot_id).iter();
        pass.spec.update.start_first
            && view.departure(host) == Departure::Drained
            && claims.any(|(owner, claim)| *owner == host && is_watched(&claim.task))
    }

    /// Whether the slot's old task has to stay beside its ready replacement. It does until the watch is over, unless a slot that the
    /// update has not reached still serves the old version. Two hosts thus never rely on each other's old task.
    pub(super) fn awaits_watch(&self, pass: ServicePass, slot_id: SlotId) -> bool {
        let next = self.tasks.slots().get(&slot_id).and_then(|own_slot| own_slot.next.as_ref());
        let (Some(next), Some(rollout)) = (next, watched_update(pass)) else { return false };
        let (Some(watch), true) = (&next.watch, next.is_unproven()) else { return false };
        let has_other_old_task = self.rollout_slots(pass).0.iter().any(|(slot, (_, claim))| {
            !rollout.permitted.contains(slot)
                && claim.task.template != pass.spec.template
                && serves(claim)
        });
        // A periodic task is meant to exit, so it cannot prove itself by running. A server is none, whatever its restart delay.
        let exits =
            is_periodic(pass.spec, pass.spec.update.monitor) && !pass.spec.uses_routing_mesh();
        !(has_other_old_task && watch.is_trusted || exits)
    }
}
