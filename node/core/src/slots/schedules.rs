//! Starts the executions of scheduled jobs.
//!
//! Every node watches for a tick that is due and not recorded, and the job's coordinator records it. If the coordinator
//! dies first, the tick stays due until the next coordinator handles it.

use membership::id::ServiceId;
use membership::time::{ClockState, Instant, Millis, Now, Wall};
use shoal_model::slot::TaskState;
use shoal_model::spec::controller::{Concurrency, CronRules};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::desired::derived::Derived;
use crate::desired::schedule::{ScheduleState, TickRecord};
use crate::desired::services::Service;
use crate::slots::takeover::may_take_over;
use crate::slots::{Reconciler, Slots};

/// The polling interval while a tick is due.
const RETRY: Millis = Millis(250);
/// How long a tick waits for the current attempt of a failing execution to end.
const ATTEMPT_WAIT: Millis = Millis(30_000);
/// The wall clock can jump, so it is read again after this long.
const MAX_SLEEP: Millis = Millis(10_000);

impl Slots {
    /// Notes that a scheduled job was created or changed.
    pub(crate) fn note_schedule_change(&mut self) {
        self.schedules_due = Some(Instant::default());
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.schedules_due
    }
}

impl Reconciler<'_> {
    pub(crate) fn advance_schedules(&mut self, now: Now) {
        let view = &self.env.view;
        let due = &mut self.slots.schedules_due;
        let scheduled_jobs = &view.services().index().scheduled;
        // A restricted host, which has a pool, writes no records and so cannot record a tick.
        if scheduled_jobs.is_empty() || view.is_shared_in_simulation() || view.own_pool().is_some()
        {
            *due = None;
            return;
        }
        if due.is_some_and(|due| now.at < due) {
            return;
        }
        let ids: Vec<ServiceId> = scheduled_jobs.iter().copied().collect();
        let wall = self.peers.schedule_time(self.env, now);
        let is_settling = self.peers.schedule_clock(self.env, now) == ClockState::Settling;
        let mut sleep = MAX_SLEEP;
        for id in ids {
            let Some(service) = self.env.view.services().snapshot(id) else { continue };
            let Some(state) = service.active().and(service.schedule()) else { continue };
            // Right after a boot, a wrong clock looks like an outage, and would run the job again.
            if service.body.hold.is_some() || is_settling && state.is_discontinuous(wall) {
                continue;
            }
            let rules = service.active().and_then(ServiceSpec::cron_rules);
            let is_postponed =
                rules.is_some_and(|rules| state.postponed_tick(rules, wall).is_some());
            let is_tick_due = state.is_due(wall) || is_postponed && !self.has_active_run(&service);
            if is_tick_due {
                // The tick stays due, so the job runs once when its data is complete.
                if self.env.view.awaits_restore(&service, wall) {
                    continue;
                }
                self.record_tick(&service, state, wall, now);
                sleep = sleep.min(RETRY);
            } else {
                sleep = state.next.map_or(sleep, |next| sleep.min(next.since(wall)));
            }
        }
        self.slots.schedules_due = Some(now.at + sleep);
    }

    /// On the job's coordinator, records the scheduled time that is due, which starts an execution or skips it.
    fn record_tick(&mut self, service: &Service, state: &ScheduleState, wall: Wall, now: Now) {
        let Some(spec) = service.active() else { return };
        let key = TickRecord::key(service.id);
        // A tick record that is still waiting for the disk would otherwise be written twice.
        if self.env.view.members().coordinator(service.id) != Some(self.env.me)
            || self.store.has_pending(key.kind, &(key.id..=key.id))
        {
            return;
        }
        // A minority that may not run the job must not record ticks either: its record could win after healing.
        if may_take_over(self.env, self.peers, service, spec, now.at).is_err() {
            self.slots.awaits_majority |= spec.partition != Partition::Available;
            self.env.agenda.mark_dirty([service.id]);
        } else if self.store.ensure_caught_up(self.env, self.peers, now) {
            let ticks = if let Some(rules) = spec.cron_rules() {
                self.advance_cron_job(service, rules, state, wall)
            } else {
                let Some(is_skipped) = self.skips_tick(service, state, wall) else { return };
                let mut ticks = state.advance(wall, is_skipped);
                // After an outage a run begins long after its tick, and must still get all of its time.
                if spec.timeout.is_some() && ticks.iteration > state.execution.iteration {
                    ticks.started_ms = Some(wall.0);
                }
                ticks
            };
            let succeeded_ms = self.env.view.last_success(service).map(|at| at.0);
            let ticks = TickRecord { succeeded_ms, ..ticks };
            self.store.write_own_bytes(self.env, self.peers, key, ticks.stored(), now);
        }
    }

    fn has_active_run(&self, service: &Service) -> bool {
        let view = &self.env.view;
        view.overlapping_runs(service.id).chain([service]).any(|run| view.is_executing(run))
    }

    /// Handles a tick by the CronJob's concurrency policy, and drops the overlapping runs that have finished.
    fn advance_cron_job(
        &mut self,
        service: &Service,
        rules: &CronRules,
        state: &ScheduleState,
        wall: Wall,
    ) -> TickRecord {
        let view = &self.env.view;
        let mut overlaps = state.overlaps();
        for (kind, run) in Derived::runs().zip(&mut overlaps) {
            let derived = view.services().get(kind.id(service.id));
            if rules.concurrency == Concurrency::Replace
                || !derived.is_some_and(|derived| view.is_executing(derived))
            {
                *run = None;
            }
        }
        // `vacancy` is a free place in `overlaps`, for a run that overlaps with the next one.
        let (is_running, vacancy) = match rules.concurrency {
            Concurrency::Replace => (false, None),
            Concurrency::Allow => {
                (view.is_executing(service), overlaps.iter().position(Option::is_none))
            }
            Concurrency::Forbid => (self.has_active_run(service), None),
        };
        let ticks = state.advance_cron(rules, wall, is_running, overlaps, vacancy);
        if rules.is_too_late(Wall(ticks.handled_ms), wall) {
            self.env.warn(format!(
                "job {} has missed a run, because its starting deadline had passed",
                service.name()
            ));
        }
        ticks
    }

    /// Whether the current execution displaces the tick that is due; `None` if that is not decided yet. An execution that
    /// is retried without a limit would displace every tick, so it is replaced between two attempts.
    fn skips_tick(&self, service: &Service, state: &ScheduleState, wall: Wall) -> Option<bool> {
        let view = &self.env.view;
        let is_unlimited = service.active().is_some_and(|spec| spec.restart.max_attempts == 0);
        if !is_unlimited || !self.tasks.is_retrying(view, service) {
            return Some(view.is_executing(service));
        }
        let mut claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
        let has_attempt = claims.any(|(node, claim)| {
            view.members().holds_claims(*node)
                && (TaskState::Preparing..=TaskState::Running).contains(&claim.task.state)
        });
        let may_wait =
            state.next.is_some_and(|tick| tick <= wall && wall.since(tick) < ATTEMPT_WAIT);
        if has_attempt && may_wait { None } else { Some(has_attempt) }
    }
}
