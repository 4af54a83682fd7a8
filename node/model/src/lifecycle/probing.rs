//! Schedules the post-start hook and the probes of one task, and derives its readiness from their results.
//!
//! The hook runs first, then the startup probe until it passes, then the readiness and liveness probes. One check runs at a
//! time.

use std::sync::Arc;

use membership::time::{Instant, Millis};

use super::Problem;
pub use crate::io::runtime::Outcome;
use crate::reason::{Fault, Unready, Wait};
use crate::spec::lifecycle::{Action, Lifecycle, Probe};

/// Until a task is ready for the first time, it is probed after an eighth of its age, so that a long period does not delay
/// its start. A command costs a process, so it is not repeated as quickly as a request.
const EAGER_DIVISOR: u64 = 8;
const MIN_REQUEST_INTERVAL: Millis = Millis(20);
const MIN_COMMAND_INTERVAL: Millis = Millis(200);
/// The probes of a host are aligned to a tenth of their period, so that many share one wakeup.
const ALIGNMENT_DIVISOR: u64 = 10;
/// The result of a [routine](Prober::is_routine) check may be collected this late.
pub const ROUTINE_DELAY: Millis = Millis(20);
/// With at least this period and timeout, the alignment absorbs the delays of both probes.
const MIN_ROUTINE_TIME: Millis = Millis::from_secs(1);
const HOOK_TIMEOUT: Millis = Millis::from_secs(300);
/// The delay after a check that could not be run.
pub(super) const SKIP_DELAY: Millis = Millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    PostStart,
    Startup,
    Readiness,
    Liveness,
}

/// The part of the state that a runtime keeps for the next shoal process, which must neither repeat the hook nor interrupt
/// the traffic of a ready task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Progress {
    #[default]
    Hook,
    Startup,
    NeverReady,
    Ready,
    Unready,
}

impl Progress {
    /// Whether the post-start hook and the startup probe have passed.
    pub fn has_started(self) -> bool {
        !matches!(self, Self::Hook | Self::Startup)
    }
}

/// The state of one periodic probe.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    due: Instant,
    failures: u32,
    successes: u32,
}

#[derive(Clone, Debug)]
pub struct Prober {
    lifecycle: Arc<Lifecycle>,
    progress: Progress,
    /// When the current step began, not counting the time in which checks were skipped.
    since: Instant,
    /// The hook, the startup probe or the readiness probe, depending on `progress`.
    gate: Streak,
    liveness: Streak,
    problem: Option<Problem>,
}

impl Prober {
    /// Returns `None` if the task has nothing to check.
    pub fn new(lifecycle: &Arc<Lifecycle>, progress: Progress, at: Instant) -> Option<Self> {
        let probes =
            [&lifecycle.startup, &lifecycle.readiness, &lifecycle.liveness, &lifecycle.primary];
        if lifecycle.post_start.is_none() && probes.iter().all(|probe| probe.is_none()) {
            return None;
        }
        let (gate, liveness) = Default::default();
        let mut prober = Self {
            lifecycle: Arc::clone(lifecycle),
            progress,
            since: at,
            gate,
            liveness,
            problem: None,
        };
        prober.enter(progress, at);
        Some(prober)
    }

    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// `None` if the task is ready.
    pub fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref()
    }

    /// Begins a step, or the first later one that the task has.
    fn enter(&mut self, progress: Progress, at: Instant) {
        let Lifecycle { post_start, startup, readiness, liveness, .. } = &*self.lifecycle;
        let delay =
            |probe: &Option<Probe>| probe.as_ref().map_or(Millis::ZERO, |probe| probe.delay);
        let (awaited, delay_before) = match progress {
            Progress::Hook if post_start.is_none() => return self.enter(Progress::Startup, at),
            Progress::Hook => (Some(Wait::PostStartHook), Millis::ZERO),
            Progress::Startup if startup.is_none() => return self.enter(Progress::NeverReady, at),
            Progress::Startup => {
                let ports = startup.as_ref().and_then(wait_for_ports);
                (ports.or(Some(Wait::StartupProbe)), delay(startup))
            }
            Progress::NeverReady if readiness.is_none() => return self.enter(Progress::Ready, at),
            Progress::NeverReady => (Some(Wait::ReadinessProbe), delay(readiness)),
            Progress::Unready => (Some(Wait::ReadinessProbe), Millis::ZERO),
            Progress::Ready => (None, Millis::ZERO),
        };
        let first_liveness =
            liveness.as_ref().map_or(Millis::ZERO, |probe| probe.delay.max(probe.period));
        self.liveness = Streak { due: at + first_liveness, ..Streak::default() };
        self.gate = Streak { due: at + delay_before, ..Streak::default() };
        self.problem = awaited.map(Problem::unready);
        (self.progress, self.since) = (progress, self.gate.due);
    }

    /// The next check and its time. `None` if there will be no other.
    pub fn next(&self) -> Option<(Instant, Check)> {
        match self.progress {
            _ if matches!(self.problem, Some(Problem::Failed(_))) => None,
            Progress::Hook => Some((self.gate.due, Check::PostStart)),
            Progress::Startup => Some((self.gate.due, Check::Startup)),
            _ => {
                let readiness =
                    self.lifecycle.readiness.as_ref().map(|_| (self.gate.due, Check::Readiness));
                let liveness =
                    self.lifecycle.liveness.as_ref().map(|_| (self.liveness.due, Check::Liveness));
                readiness.into_iter().chain(liveness).min_by_key(|(due, _)| *due)
            }
        }
    }

    /// Whether the task is ready and stays so even if each probe fails next time, so that no result is urgent.
    pub fn is_routine(&self) -> bool {
        let has_slack = |probe: &Option<Probe>, streak: Streak| {
            probe.as_ref().is_none_or(|probe| {
                streak.failures == 0
                    && probe.failures > 1
                    && probe.period.min(probe.timeout) >= MIN_ROUTINE_TIME
            })
        };
        self.progress == Progress::Ready
            && has_slack(&self.lifecycle.readiness, self.gate)
            && has_slack(&self.lifecycle.liveness, self.liveness)
    }

    /// Applies the result of the check that [`Self::next`] returned.
    pub fn record(&mut self, check: Check, outcome: Outcome, at: Instant) {
        let lifecycle = Arc::clone(&self.lifecycle);
        let streak = if check == Check::Liveness { &mut self.liveness } else { &mut self.gate };
        let failure = match outcome {
            Outcome::Skipped => {
                self.since = self.since + at.since(streak.due) + SKIP_DELAY;
                streak.due = at + SKIP_DELAY;
                return;
            }
            Outcome::Passed => None,
            Outcome::Failed(reason) => Some(reason),
        };
        let Some(probe) = check.probe(&lifecycle) else {
            match failure {
                None => self.enter(Progress::Startup, at),
                Some(result) => {
                    self.problem = Some(Problem::failed(Fault::PostStartHook { result }))
                }
            }
            return;
        };
        let age = at.since(self.since);
        let is_eager = check != Check::Liveness
            && failure.is_some()
            && matches!(self.progress, Progress::Startup | Progress::NeverReady);
        *streak = Streak {
            due: if is_eager { at + eager_interval(probe, age) } else { aligned(at, probe.period) },
            failures: if failure.is_some() { streak.failures.saturating_add(1) } else { 0 },
            successes: if failure.is_none() { streak.successes.saturating_add(1) } else { 0 },
        };
        let (has_failed, has_passed) =
            (streak.failures >= probe.failures, streak.successes >= probe.successes);
        let limit = probe.period * u64::from(probe.failures);
        match (check, failure) {
            (Check::Startup, None) if has_passed => self.enter(Progress::NeverReady, at),
            (Check::Startup, Some(result)) if age >= limit => {
                self.problem =
                    Some(Problem::failed(Fault::StartupProbe { limit: limit.to_string(), result }));
            }
            (Check::Startup, Some(result)) => {
                let wait = wait_for_ports(probe).unwrap_or(Wait::FailingStartupProbe { result });
                self.problem = Some(Problem::unready(wait));
            }
            (Check::Readiness, None) if has_passed => {
                (self.progress, self.problem) = (Progress::Ready, None)
            }
            (Check::Readiness, Some(result)) if self.progress == Progress::NeverReady => {
                self.problem = Some(Problem::unready(Wait::FailingReadinessProbe { result }));
            }
            (Check::Readiness, Some(result)) if has_failed => {
                self.progress = Progress::Unready;
                self.problem = Some(Problem::unready(Unready::ReadinessProbe { result }));
            }
            (Check::Liveness, Some(result)) if has_failed => {
                self.problem = Some(Problem::failed(Fault::LivenessProbe { result }));
            }
            _ => {}
        }
    }
}

impl Lifecycle {
    /// The probe that shows whether a task that has started still works. Of the startup probes, only an open port is meant to stay so.
    pub fn readiness_check(&self) -> Option<&Probe> {
        let is_port =
            |probe: &&Probe| matches!(probe.action, Action::Tcp { .. } | Action::AnyPort { .. });
        let port = self.startup.as_ref().filter(is_port);
        self.readiness.as_ref().or(port)
    }
}

impl Check {
    fn probe(self, lifecycle: &Lifecycle) -> Option<&Probe> {
        match self {
            Self::PostStart => None,
            Self::Startup => lifecycle.startup.as_ref(),
            Self::Readiness => lifecycle.readiness.as_ref(),
            Self::Liveness => lifecycle.liveness.as_ref(),
        }
    }

    /// The action to run and its timeout.
    pub fn action(self, lifecycle: &Lifecycle) -> Option<(&Action, Millis)> {
        match self {
            Self::PostStart => Some((lifecycle.post_start.as_ref()?, HOOK_TIMEOUT)),
            _ => self.probe(lifecycle).map(|probe| (&probe.action, probe.timeout)),
        }
    }
}

/// The user has written no such probe, so the reason does not mention one.
fn wait_for_ports(probe: &Probe) -> Option<Wait> {
    probe.describe_awaited_ports().map(|subject| Wait::Other { subject })
}

fn eager_interval(probe: &Probe, age: Millis) -> Millis {
    let min = if matches!(probe.action, Action::Exec(_)) {
        MIN_COMMAND_INTERVAL
    } else {
        MIN_REQUEST_INTERVAL
    };
    Millis(age.0 / EAGER_DIVISOR).max(min).min(probe.period)
}

pub(super) fn aligned(at: Instant, period: Millis) -> Instant {
    let (due, step) = ((at + period).0, (period.0 / ALIGNMENT_DIVISOR).max(1));
    Instant(due - due % step)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prober(labels: &[(&str, &str)], progress: Progress) -> Prober {
        let labels =
            labels.iter().map(|(name, value)| (format!("shoal.{name}"), (*value).to_owned()));
        let lifecycle = Lifecycle::parse(&labels.collect()).unwrap().unwrap();
        Prober::new(&Arc::new(lifecycle), progress, Instant(0)).unwrap()
    }

    /// Runs all checks that are due before `until`, and returns them.
    fn run(prober: &mut Prober, until: u64, outcome: impl Fn(Check) -> Outcome) -> Vec<Check> {
        let mut checks = Vec::new();
        while let Some((at, check)) = prober.next().filter(|(at, _)| at.0 < until) {
            prober.record(check, outcome(check), at);
            checks.push(check);
        }
        checks
    }

    fn failing(failed: Check) -> impl Fn(Check) -> Outcome {
        move |check| if check == failed { Outcome::Failed("no".into()) } else { Outcome::Passed }
    }

    const ALL: [(&str, &str); 4] = [
        ("hook.started", "true"),
        ("probe.start", "tcp://:1"),
        ("probe.ready", "tcp://:1"),
        ("probe.live", "tcp://:1"),
    ];

    #[test]
    fn the_hook_and_the_startup_probe_come_first_and_only_once() {
        let mut prober = prober(&ALL, Progress::Hook);
        let checks = run(&mut prober, 6_000, |_| Outcome::Passed);
        use Check::*;
        assert_eq!(checks, [PostStart, Startup, Readiness, Readiness, Liveness]);
        let resumed = self::prober(&ALL, prober.progress());
        assert_eq!((resumed.problem(), resumed.next()), (None, Some((Instant(0), Readiness))));
    }

    #[test]
    fn a_wait_for_a_port_is_not_called_a_probe() {
        let labels = [("probe.start", "tcp://:80"), ("probe.start.failures", "100000")];
        let mut prober = prober(&labels, Progress::Hook);
        let waiting =
            Problem::unready(Wait::Other { subject: "port 80 to accept connections".into() });
        assert_eq!(prober.problem(), Some(&waiting));
        run(&mut prober, 10_000, failing(Check::Startup));
        assert_eq!(prober.problem(), Some(&waiting));
    }

    #[test]
    fn failed_readiness_never_ends_a_task_and_failed_liveness_does() {
        let mut prober = prober(&ALL, Progress::Ready);
        run(&mut prober, 10_000, failing(Check::Readiness));
        assert_eq!(prober.problem(), None);
        run(&mut prober, 3_600_000, failing(Check::Readiness));
        assert_eq!(
            prober.problem(),
            Some(&Problem::unready(Unready::ReadinessProbe { result: "no".into() }))
        );
        run(&mut prober, 3_610_000, failing(Check::Liveness));
        assert_eq!(prober.problem(), None);
        run(&mut prober, u64::MAX, failing(Check::Liveness));
        assert_eq!(
            prober.problem(),
            Some(&Problem::failed(Fault::LivenessProbe { result: "no".into() }))
        );
    }

    #[test]
    fn late_results_of_routine_checks_do_not_delay_a_verdict() {
        for setting in [
            ("probe.ready.period", "1s"),
            ("probe.ready.period", "100ms"),
            ("probe.ready.failures", "1"),
            ("probe.live.failures", "1"),
        ] {
            let verdict_time = |delay: Millis| {
                let mut prober = prober(&[ALL[2], ALL[3], setting], Progress::Ready);
                let mut at = Instant(0);
                while let (None, Some((due, check))) = (prober.problem(), prober.next()) {
                    at = at.max(due) + if prober.is_routine() { delay } else { Millis::ZERO };
                    let outcome =
                        if due.0 < 20_000 { Outcome::Passed } else { Outcome::Failed("no".into()) };
                    prober.record(check, outcome, at);
                }
                at
            };
            assert_eq!(verdict_time(ROUTINE_DELAY), verdict_time(Millis::ZERO), "{setting:?}");
        }
        assert!(prober(&ALL, Progress::Ready).is_routine());
        assert!(!prober(&ALL, Progress::Unready).is_routine());
    }

    #[test]
    fn quick_retries_and_skipped_checks_do_not_shorten_the_time_to_start() {
        let mut prober = prober(&ALL[1..], Progress::Hook);
        assert_eq!(run(&mut prober, 100, failing(Check::Startup)).len(), 5);
        run(&mut prober, 1_000_000, |_| Outcome::Skipped);
        assert!(!run(&mut prober, 1_290_000, failing(Check::Startup)).contains(&Check::Liveness));
        assert!(matches!(prober.problem(), Some(Problem::Unready(_))));
        run(&mut prober, 1_310_000, failing(Check::Startup));
        assert!(matches!(prober.problem(), Some(Problem::Failed(_))));
    }
}
