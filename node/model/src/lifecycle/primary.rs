//! Schedules the primary probe of one task, and derives from its results whether the task is a primary.
//!
//! It is separate from the [other probes](super::probing), which run one at a time. A slow check of either kind therefore
//! never delays the other.

use membership::time::{Instant, Millis};

use super::probing::{Outcome, SKIP_DELAY, aligned};
use crate::spec::lifecycle::{Lifecycle, Probe};

#[derive(Clone, Debug)]
pub struct PrimaryProber {
    probe: Probe,
    /// `None` before the first result.
    verdict: Option<bool>,
    /// The number of consecutive results that contradict the verdict.
    contradictions: u32,
    due: Instant,
}

impl PrimaryProber {
    /// `verdict` is that of an earlier shoal process, and holds until a check contradicts it. Returns `None` if the task has
    /// no primary probe.
    pub fn new(lifecycle: &Lifecycle, verdict: Option<bool>, at: Instant) -> Option<Self> {
        let probe = lifecycle.primary.clone()?;
        let delay = if verdict.is_some() { Millis::ZERO } else { probe.delay };
        Some(Self { probe, verdict, contradictions: 0, due: at + delay })
    }

    pub fn probe(&self) -> &Probe {
        &self.probe
    }

    /// The time of the next check.
    pub fn due(&self) -> Instant {
        self.due
    }

    /// The state that a runtime keeps for the next shoal process.
    pub fn verdict(&self) -> Option<bool> {
        self.verdict
    }

    pub fn is_primary(&self) -> bool {
        self.verdict == Some(true)
    }

    pub fn record(&mut self, outcome: &Outcome, at: Instant) {
        let has_passed = match outcome {
            Outcome::Passed => true,
            Outcome::Failed(_) => false,
            Outcome::Skipped => {
                self.due = at + SKIP_DELAY;
                return;
            }
        };
        self.due = aligned(at, self.probe.period);
        let is_primary = *self.verdict.get_or_insert(false);
        self.contradictions = if has_passed == is_primary { 0 } else { self.contradictions + 1 };
        let threshold = if is_primary { self.probe.failures } else { self.probe.successes };
        if self.contradictions >= threshold {
            (self.verdict, self.contradictions) = (Some(has_passed), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::lifecycle::probing::{Prober, Progress};
    use crate::spec::lifecycle::PRIMARY;

    fn lifecycle(options: &[(&str, &str)]) -> Lifecycle {
        let labels = [("", "tcp://:1")].into_iter().chain(options.iter().copied());
        let labels = labels.map(|(name, value)| (format!("{PRIMARY}{name}"), value.to_owned()));
        Lifecycle::parse(&labels.collect()).unwrap().unwrap()
    }

    /// Applies a result for each character: `+` passes, `-` fails and `?` is skipped. Returns the verdict after each.
    fn verdicts(options: &[(&str, &str)], saved: Option<bool>, results: &str) -> String {
        let mut prober = PrimaryProber::new(&lifecycle(options), saved, Instant(0)).unwrap();
        let apply = |result: char| {
            let outcome = match result {
                '+' => Outcome::Passed,
                '-' => Outcome::Failed("status 503".to_owned()),
                _ => Outcome::Skipped,
            };
            prober.record(&outcome, prober.due());
            if prober.is_primary() { '+' } else { '-' }
        };
        results.chars().map(apply).collect()
    }

    #[test]
    fn by_default_one_success_or_three_failures_decide_and_a_skipped_check_does_not() {
        assert_eq!(verdicts(&[], None, "?-+-+--?-?+"), "--++++++--+");
        let mut prober = PrimaryProber::new(&lifecycle(&[]), None, Instant(0)).unwrap();
        prober.record(&Outcome::Passed, Instant(0));
        assert_eq!(prober.due(), Instant(1_000));
    }

    #[test]
    fn thresholds_count_consecutive_results() {
        let options = [(".failures", "2"), (".successes", "2")];
        assert_eq!(verdicts(&options, None, "+-++-+--"), "---++++-");
    }

    #[test]
    fn a_saved_verdict_holds_and_is_checked_without_the_delay() {
        assert_eq!(verdicts(&[], Some(true), "?---"), "+++-");
        let delayed = lifecycle(&[(".delay", "1m")]);
        let due = |saved| PrimaryProber::new(&delayed, saved, Instant(0)).unwrap().due().0;
        assert_eq!([None, Some(false), Some(true)].map(due), [60_000, 0, 0]);
    }

    #[test]
    fn a_task_is_ready_without_passing_its_primary_probe() {
        let prober = Prober::new(&Arc::new(lifecycle(&[])), Progress::Hook, Instant(0)).unwrap();
        assert_eq!(
            (prober.progress(), prober.problem(), prober.next()),
            (Progress::Ready, None, None)
        );
    }
}
