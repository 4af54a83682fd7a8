//! The state of a scheduled job: its current execution and its next tick.
//!
//! Ticks are recorded apart from the spec, so that they never conflict with a deploy. Two coordinators that handle the
//! same tick from the same state write the same record, and the job's completions then make it one execution.
//!
//! The coordinator records a tick only once it has caught up with its peers. The template id of an execution is derived
//! from the tick and the iteration alone.

use std::sync::Arc;

use membership::id::ServiceId;
use membership::record::{AUTOMATIC, Digest, Key, Kind, Record};
use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};
use shoal_model::slot::TemplateId;
use shoal_model::spec::controller::CronRules;
use shoal_model::spec::schedule::Schedule;

use crate::desired::service_records::JobBody;

/// As in Vixie cron, a clock that goes back by more has been corrected, and the ticks in between happen again.
const MAX_CLOCK_STEP: Millis = Millis::from_secs(3 * 3_600);
/// A tick that is this late was missed in an outage, or the clock is ahead.
const MAX_DELAY: Millis = Millis::from_secs(60);

/// The number of runs of a CronJob that can be active beside its own execution.
pub(crate) const MAX_OVERLAPS: usize = 9;

/// A run of a CronJob that began while an earlier one was active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlap {
    pub tick_ms: u64,
    pub started_ms: u64,
}

/// The position of a run is the number of the derived service that executes it.
pub type Overlaps = [Option<Overlap>; MAX_OVERLAPS];

fn is_vacant(overlaps: &Overlaps) -> bool {
    overlaps.iter().all(Option::is_none)
}

/// The ticks that were handled. It is stored in the `Kind::Scale` register, which jobs do not otherwise use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickRecord {
    pub v: u16,
    /// The job iteration of the last tick that was executed.
    pub iteration: u64,
    /// The time of that tick; 0 if there was none.
    pub executed_ms: u64,
    /// The last tick that was skipped; 0 if there was none.
    pub skipped_ms: u64,
    /// No tick up to this time is executed any more.
    pub handled_ms: u64,
    /// When the schedule that this record follows was set.
    pub since_ms: u64,
    /// When the latest successful execution before this tick ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded_ms: Option<u64>,
    /// For a CronJob, or a job with a time limit: when the last executed tick was handled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "is_vacant")]
    pub overlaps: Overlaps,
    /// The last tick that was executed before the clock went back and an earlier tick was executed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewound_from_ms: Option<u64>,
}

impl TickRecord {
    /// Records the execution of a tick.
    fn with_execution(self, tick: u64, iteration: u64) -> Self {
        let rewound_from_ms =
            if tick < self.executed_ms { Some(self.executed_ms) } else { self.rewound_from_ms };
        Self { iteration, executed_ms: tick, handled_ms: tick, rewound_from_ms, ..self }
    }

    pub(crate) fn key(service: ServiceId) -> Key {
        Key { kind: Kind::Scale, id: service.0 }
    }

    /// Decodes a record. `None` if it is of another kind.
    pub fn of(record: &Record) -> Option<Self> {
        if record.key.kind != Kind::Scale {
            return None;
        }
        let body = record.body.as_deref()?;
        serde_json::from_slice(body).ok()
    }

    /// Returns the stored form. Of two concurrent records the later one wins, without a conflict record.
    pub fn stored(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).unwrap_or_default();
        bytes.push(AUTOMATIC);
        bytes
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ScheduleState {
    schedule: Arc<Schedule>,
    ticks: TickRecord,
    /// The later of the last tick's execution and the one in the service record.
    pub execution: JobBody,
    /// The first scheduled time (tick) that has not been handled. `None` if there is none, or the CronJob is suspended.
    pub next: Option<Wall>,
}

impl ScheduleState {
    /// `None` if the service record was written by a node that does not know schedules.
    pub(crate) fn new(
        schedule: &Arc<Schedule>,
        job: JobBody,
        record: Option<&Record>,
    ) -> Option<Self> {
        let since_ms = job.scheduled_since_ms?;
        let mut ticks = record.and_then(TickRecord::of).unwrap_or_default();
        // The record is missing or belongs to another schedule. No tick from before this one was set is executed.
        if ticks.since_ms != since_ms {
            (ticks.since_ms, ticks.handled_ms) = (since_ms, ticks.handled_ms.max(since_ms));
        }
        let TickRecord { iteration, executed_ms, started_ms, .. } = ticks;
        let is_later = (iteration, executed_ms) > (job.iteration, job.executed_ms);
        let succeeded_ms = ticks.succeeded_ms.or(job.succeeded_ms);
        let of_tick =
            JobBody { iteration, executed_ms, is_idle: false, succeeded_ms, started_ms, ..job };
        Some(Self {
            schedule: Arc::clone(schedule),
            ticks,
            execution: if is_later { of_tick } else { job },
            next: schedule.next_after(Wall(ticks.handled_ms)),
        })
    }

    /// Identifies the execution. It does not depend on the spec, so that a deploy neither repeats nor interrupts it.
    pub(crate) fn template(&self) -> TemplateId {
        Self::template_of(self.execution.executed_ms)
    }

    pub(super) fn template_of(executed_ms: u64) -> TemplateId {
        TemplateId(Digest::of_bytes(&executed_ms.to_be_bytes()).0 as u64)
    }

    /// Whether [`Self::advance`] has anything to record.
    pub(crate) fn is_due(&self, now: Wall) -> bool {
        self.next.is_some_and(|next| next <= now) || self.is_rewound(now)
    }

    fn is_rewound(&self, now: Wall) -> bool {
        Wall(self.ticks.handled_ms).since(now) > MAX_CLOCK_STEP
    }

    /// Whether `now` does not follow on the handled ticks, as after an outage or with a wrong clock.
    pub(crate) fn is_discontinuous(&self, now: Wall) -> bool {
        self.next.is_some_and(|next| now.since(next) > MAX_DELAY) || self.is_rewound(now)
    }

    /// Whether a clock that was far behind, as after a boot without a hardware clock, has returned to an executed tick.
    fn has_executed(&self, tick: u64) -> bool {
        // If the clock reaches it tick by tick, it was ahead at the first execution.
        let has_jumped = self.next != Some(Wall(tick));
        tick == self.ticks.executed_ms || has_jumped && self.ticks.rewound_from_ms == Some(tick)
    }

    /// Handles the latest tick that is due, and drops the earlier ones. It is skipped if the job `is_running`.
    pub(crate) fn advance(&self, now: Wall, is_running: bool) -> TickRecord {
        let ticks = TickRecord { v: 1, ..self.ticks };
        // If no tick is due, the clock has gone back, and the schedule continues from the present.
        let Some(first) = self.next.filter(|next| *next <= now) else {
            return TickRecord { handled_ms: now.0, ..ticks };
        };
        let tick = self.schedule.last_until(first, now).0;
        if self.has_executed(tick) {
            return TickRecord { handled_ms: tick, ..ticks };
        }
        if is_running {
            return TickRecord { skipped_ms: tick, handled_ms: tick, ..ticks };
        }
        ticks.with_execution(tick, self.execution.iteration.saturating_add(1))
    }

    /// The runs beside the current execution. A change of the spec that ends the execution ends them too.
    pub(crate) fn overlaps(&self) -> Overlaps {
        if self.execution.is_idle { Overlaps::default() } else { self.ticks.overlaps }
    }

    /// The latest tick of a CronJob, if it was skipped and may still start.
    pub(crate) fn postponed_tick(&self, rules: &CronRules, now: Wall) -> Option<u64> {
        let tick = self.ticks.skipped_ms;
        let is_latest = tick == self.ticks.handled_ms && tick > self.execution.executed_ms;
        (is_latest && !rules.is_suspended && !rules.is_too_late(Wall(tick), now)).then_some(tick)
    }

    /// Like [`Self::advance`], for a CronJob. `overlaps` are the runs that stay. While the current execution `is_running`, the
    /// new run takes the position `vacancy`, or else is postponed.
    pub(crate) fn advance_cron(
        &self,
        rules: &CronRules,
        now: Wall,
        is_running: bool,
        overlaps: Overlaps,
        vacancy: Option<usize>,
    ) -> TickRecord {
        let mut ticks = TickRecord { v: 1, overlaps, ..self.ticks };
        let due = self.next.filter(|next| *next <= now);
        let tick = match due {
            Some(first) => Some(self.schedule.last_until(first, now).0),
            // The clock has gone back, so the schedule continues from the present.
            None if self.is_due(now) => None,
            None => self.postponed_tick(rules, now),
        };
        let Some(tick) = tick else { return TickRecord { handled_ms: now.0, ..ticks } };
        ticks.handled_ms = tick;
        let has_run = self.has_executed(tick)
            || self.ticks.overlaps.iter().flatten().any(|run| run.tick_ms == tick);
        if has_run || rules.is_too_late(Wall(tick), now) {
            return ticks;
        }
        if !is_running {
            let iteration = self.execution.iteration.saturating_add(1);
            return TickRecord { started_ms: Some(now.0), ..ticks.with_execution(tick, iteration) };
        }
        ticks.skipped_ms = if vacancy.is_some() { 0 } else { tick };
        if let Some(position) = vacancy {
            ticks.overlaps[position] = Some(Overlap { tick_ms: tick, started_ms: now.0 });
        }
        ticks
    }

    /// Says which tick the current execution has displaced, if any.
    pub(crate) fn describe_skip(&self) -> Option<String> {
        let skipped = Some(self.ticks.skipped_ms).filter(|at| *at > self.execution.executed_ms)?;
        let [skipped, executed] =
            [skipped, self.execution.executed_ms].map(|at| self.schedule.format(Wall(at)));
        Some(format!(
            "the run at {skipped} was skipped, because that of {executed} had not finished"
        ))
    }

    /// Lists the last, the skipped and the next tick.
    pub(crate) fn describe(&self) -> String {
        let format = |at| self.schedule.format(at);
        let last = (!self.execution.is_idle).then(|| format(Wall(self.execution.executed_ms)));
        let last = last.map(|at| format!("last run at {at}"));
        let next = self.next.map(|at| format!("next run at {}", format(at)));
        Vec::from_iter([next, last, self.describe_skip()].into_iter().flatten()).join("; ")
    }
}

#[cfg(test)]
mod tests {
    use membership::id::{CellId, NodeId};
    use serde_json::json;
    use shoal_model::spec::schedule::{LABEL, parse};
    use shoal_model::spec::schema::SubmittedSpec;

    use super::*;
    use crate::desired::service_records::ScaleBody;

    const HOUR: u64 = 3_600_000;

    /// An hourly job that was created at `created_ms`.
    fn state(created_ms: u64, ticks: Option<TickRecord>) -> ScheduleState {
        let spec = json!({ "Labels": { LABEL: "@hourly" }, "Mode": { "GlobalJob": {} } });
        let schedule = Arc::new(parse(&SubmittedSpec::of(&spec)).unwrap().unwrap());
        let job = JobBody {
            iteration: 0,
            executed_ms: created_ms,
            scheduled_since_ms: Some(created_ms),
            is_idle: true,
            succeeded_ms: None,
            started_ms: None,
        };
        let record = ticks.map(|ticks| Record {
            key: TickRecord::key(ServiceId(1)),
            ..Record::immutable(CellId(0), NodeId(1), ticks.stored())
        });
        ScheduleState::new(&schedule, job, record.as_ref()).unwrap()
    }

    #[test]
    fn format_is_stable_and_no_replica_count() {
        let ticks = state(5, None).advance(Wall(HOUR), false).stored();
        let json = r#"{"v":1,"iteration":1,"executed_ms":3600000,"skipped_ms":0,"handled_ms":3600000,"since_ms":5}"#;
        assert_eq!(ticks, [json.as_bytes(), &[AUTOMATIC]].concat());
        assert!(serde_json::from_slice::<ScaleBody>(&ticks).is_err());
        let job = r#"{"iteration":0,"executed_ms":5,"scheduled_since_ms":5,"idle":true}"#;
        assert_eq!(serde_json::to_string(&state(5, None).execution).unwrap(), job);
        let unscheduled = serde_json::to_string(&JobBody::default()).unwrap();
        assert_eq!(unscheduled, r#"{"iteration":0,"executed_ms":0}"#);
    }

    #[test]
    fn the_format_of_overlapping_runs_is_stable() {
        let advance = |state: ScheduleState, now, is_running| {
            state.advance_cron(
                &CronRules::default(),
                Wall(now),
                is_running,
                Overlaps::default(),
                Some(0),
            )
        };
        let first = advance(state(5, None), HOUR + 1, false);
        let second =
            serde_json::to_string(&advance(state(5, Some(first)), 2 * HOUR + 2, true)).unwrap();
        let end = r#""started_ms":3600001,"overlaps":[{"tick_ms":7200000,"started_ms":7200002},null,null,null,null,null,null,null,null]}"#;
        assert!(second.ends_with(end), "{second}");
    }

    #[test]
    fn coordinators_agree_on_the_latest_missed_tick() {
        let created = state(5, None);
        assert!(!created.is_due(Wall(HOUR - 1)) && created.is_due(Wall(HOUR)));
        let ticks = created.advance(Wall(9 * HOUR), false);
        assert_eq!(ticks, created.advance(Wall(10 * HOUR - 1), false));
        let after = state(5, Some(ticks));
        assert_eq!((after.execution.executed_ms, after.next), (9 * HOUR, Some(Wall(10 * HOUR))));
    }

    #[test]
    fn a_clock_that_is_briefly_far_behind_repeats_no_tick() {
        let executed = state(5, None).advance(Wall(900 * HOUR), false);
        let behind = state(5, Some(executed)).advance(Wall(0), false);
        assert_eq!(state(5, Some(behind)).advance(Wall(900 * HOUR + 1), false), executed);
    }

    #[test]
    fn only_a_large_clock_correction_repeats_ticks() {
        let ahead = state(5, Some(state(5, None).advance(Wall(900 * HOUR), false)));
        assert!(!ahead.is_due(Wall(898 * HOUR)));
        // The job may also have been created while the clock was wrong.
        for (created_ms, wrong) in [(5, ahead), (900 * HOUR, state(900 * HOUR, None))] {
            assert!(wrong.is_due(Wall(HOUR)));
            let corrected = state(created_ms, Some(wrong.advance(Wall(HOUR), false)));
            assert_eq!(corrected.next, Some(Wall(2 * HOUR)));
            assert_eq!(corrected.execution, wrong.execution);
        }
    }

    #[test]
    fn a_tick_is_not_repeated_although_others_ran_while_the_clock_was_behind() {
        let advance = |ticks, now| state(5, Some(ticks)).advance(Wall(now), false);
        let executed = state(5, None).advance(Wall(900 * HOUR), false);
        let behind = [HOUR + 1, 2 * HOUR, 3 * HOUR].into_iter().fold(executed, advance);
        assert_eq!((behind.iteration, behind.executed_ms), (3, 3 * HOUR));
        let corrected = advance(behind, 900 * HOUR + 1);
        assert_eq!((corrected.iteration, corrected.handled_ms), (3, 900 * HOUR));
        assert_eq!(advance(corrected, 901 * HOUR).iteration, 4);
        // If the first time was the wrong one, its tick is executed when it really comes.
        assert_eq!(advance(advance(behind, 899 * HOUR), 900 * HOUR).iteration, 5);
    }
}
