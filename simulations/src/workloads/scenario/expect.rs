//! A scenario's expectations about its metrics. An unmet expectation counts as a violation.

use super::amount;
use super::file::Expect as Raw;
use super::problem::Problems;
use crate::kernel::time::Span;
use crate::metrics::{RunSummary, ScalingMetrics, percent, seconds};

/// Validated expectations. `None` means no expectation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expect {
    pub detected_within: Option<Span>,
    pub recovered_within: Option<Span>,
    pub gap_at_most: Option<Span>,
    pub settled_within: Option<Span>,
    pub no_false_verdict: bool,
    pub moves_at_most: Option<u64>,
    pub needless_moves_at_most: Option<u64>,
    pub duplicate_seconds_at_most: Option<u64>,
    pub gap_seconds_at_most: Option<u64>,
    pub running_at_least: Option<u32>,
    pub running_at_end: Option<u32>,
    pub refused_at_most: Option<u64>,
    pub enough_within: Option<Span>,
    /// In thousandths.
    pub excess_at_most: Option<u32>,
    pub turns_at_most: Option<u64>,
    pub ordered_within: Option<Span>,
}

/// The state at the end of the timeline, before healing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndState {
    pub running_per_mille: u64,
    /// How long the oldest desired slot without a ready replica has been unserved.
    pub open_gap: Option<Span>,
    pub starts: u64,
    pub stops: u64,
    pub followed: ScalingMetrics,
    /// The time from the first pending replica until a host was requested.
    pub ordered: Option<Span>,
}

impl Expect {
    pub(super) fn check(raw: &Raw, problems: &mut Problems) -> Self {
        let mut span = |key: &str, text: &Option<String>| {
            text.as_ref().map(|text| problems.take("expect", key, amount::span(text)))
        };
        let spans = Self {
            detected_within: span("detected_within", &raw.detected_within),
            recovered_within: span("recovered_within", &raw.recovered_within),
            gap_at_most: span("gap_at_most", &raw.gap_at_most),
            settled_within: span("settled_within", &raw.settled_within),
            enough_within: span("enough_within", &raw.enough_within),
            ordered_within: span("ordered_within", &raw.ordered_within),
            ..Self::default()
        };
        let mut share = |key: &str, text: &Option<String>| {
            text.as_ref().map(|text| problems.take("expect", key, amount::share(text)))
        };
        Self {
            running_at_least: share("running_at_least", &raw.running_at_least),
            running_at_end: share("running_at_end", &raw.running_at_end),
            no_false_verdict: raw.no_false_verdict.unwrap_or(false),
            moves_at_most: raw.moves_at_most,
            needless_moves_at_most: raw.needless_moves_at_most,
            duplicate_seconds_at_most: raw.duplicate_seconds_at_most,
            gap_seconds_at_most: raw.gap_seconds_at_most,
            refused_at_most: raw.refused_at_most,
            excess_at_most: share("excess_at_most", &raw.excess_at_most),
            turns_at_most: raw.turns_at_most,
            ..spans
        }
    }

    /// Keeps only the expectations that do not depend on the cluster's size.
    #[must_use]
    pub(super) fn size_independent(self) -> Self {
        Self {
            detected_within: self.detected_within,
            no_false_verdict: self.no_false_verdict,
            running_at_end: self.running_at_end,
            ..Self::default()
        }
    }

    /// Returns a description of each unmet expectation.
    pub fn evaluate(&self, sheet: &RunSummary, end: &EndState) -> Vec<String> {
        let mut unmet = Vec::new();
        let mut within = |key: &str, limit: Option<Span>, actual: Option<u64>| {
            if let (Some(limit), Some(actual)) = (limit, actual)
                && actual > limit.as_ms()
            {
                unmet.push(format!(
                    "{key} = {}: it took {}",
                    seconds(limit.as_ms()),
                    seconds(actual)
                ));
            }
        };
        let open = end.open_gap.map(Span::as_ms);
        within("detected_within", self.detected_within, sheet.detected.max_ms);
        within("recovered_within", self.recovered_within, sheet.recovered.max_ms.max(open));
        within("gap_at_most", self.gap_at_most, sheet.gaps.max_ms.max(open));
        within("settled_within", self.settled_within, sheet.settled_ms);
        within("ordered_within", self.ordered_within, end.ordered.map(Span::as_ms));
        within(
            "enough_within",
            self.enough_within,
            end.followed.longest_shortfall.map(Span::as_ms),
        );
        let needless = sheet.moves.total() - sheet.moves.minimum();
        let mut at_most = |key: &str, limit: Option<u64>, actual: u64| {
            if let Some(limit) = limit
                && actual > limit
            {
                unmet.push(format!("{key} = {limit}: there were {actual}"));
            }
        };
        at_most("no_false_verdict", self.no_false_verdict.then_some(0), sheet.false_verdicts);
        at_most("moves_at_most", self.moves_at_most, sheet.moves.total() - sheet.moves.created);
        at_most("needless_moves_at_most", self.needless_moves_at_most, needless);
        at_most(
            "duplicate_seconds_at_most",
            self.duplicate_seconds_at_most,
            sheet.duplicate_seconds,
        );
        at_most("gap_seconds_at_most", self.gap_seconds_at_most, sheet.gap_seconds);
        at_most("refused_at_most", self.refused_at_most, sheet.refused);
        at_most("turns_at_most", self.turns_at_most, end.followed.reversals);
        let excess = u64::from(end.followed.overshoot);
        if let Some(limit) = self.excess_at_most.map(u64::from).filter(|limit| excess > *limit) {
            unmet.push(format!("excess_at_most = {}: it was {}", percent(limit), percent(excess)));
        }
        let mut at_least = |key: &str, limit: Option<u32>, actual: u64| {
            if let Some(limit) = limit
                && actual < u64::from(limit)
            {
                unmet.push(format!(
                    "{key} = {}: it was {}",
                    percent(u64::from(limit)),
                    percent(actual)
                ));
            }
        };
        at_least("running_at_least", self.running_at_least, sheet.running.least_per_mille);
        at_least("running_at_end", self.running_at_end, end.running_per_mille);
        unmet
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{DurationStats, ReadyRatio, StartCounts};

    const END: EndState = EndState {
        running_per_mille: 1000,
        open_gap: None,
        starts: 0,
        stops: 0,
        ordered: Some(Span::secs(20)),
        followed: ScalingMetrics { longest_shortfall: None, overshoot: 100, reversals: 1 },
    };

    #[test]
    fn each_unmet_expectation_is_reported() {
        let expect = Expect {
            detected_within: Some(Span::secs(3)),
            recovered_within: Some(Span::secs(5)),
            gap_at_most: Some(Span::secs(5)),
            settled_within: Some(Span::secs(60)),
            no_false_verdict: true,
            moves_at_most: Some(4),
            needless_moves_at_most: Some(0),
            duplicate_seconds_at_most: Some(0),
            gap_seconds_at_most: Some(10),
            running_at_least: Some(500),
            running_at_end: Some(1000),
            refused_at_most: Some(0),
            enough_within: Some(Span::secs(5)),
            excess_at_most: Some(100),
            turns_at_most: Some(1),
            ordered_within: Some(Span::secs(20)),
        };
        let good = RunSummary {
            moves: StartCounts { created: 9, lost: 4, ..StartCounts::default() },
            gap_seconds: 10,
            ..RunSummary::default()
        };
        assert_eq!(expect.evaluate(&good, &END), Vec::<String>::new());
        let late =
            DurationStats { count: 1, p50_ms: Some(9000), p99_ms: Some(9000), max_ms: Some(9000) };
        let bad = RunSummary {
            detected: late,
            recovered: late,
            gaps: late,
            settled_ms: Some(61_000),
            false_verdicts: 1,
            moves: StartCounts { lost: 4, elsewhere: 1, ..StartCounts::default() },
            duplicate_seconds: 1,
            gap_seconds: 11,
            running: ReadyRatio { least_per_mille: 499, latest_per_mille: 1000 },
            refused: 1,
            ..RunSummary::default()
        };
        let followed =
            ScalingMetrics { longest_shortfall: Some(Span::secs(6)), overshoot: 101, reversals: 2 };
        let ordered = Some(Span::secs(21));
        let end = EndState { running_per_mille: 999, followed, ordered, ..END };
        let unmet = expect.evaluate(&bad, &end);
        assert_eq!(unmet.len(), 16, "{unmet:#?}");
        assert!(unmet[0].contains("3.00 s") && unmet[0].contains("9.00 s"), "{unmet:?}");
        let still_open = EndState { open_gap: Some(Span::secs(6)), ..END };
        assert_eq!(
            expect.evaluate(&good, &still_open).len(),
            2,
            "a slot that never recovered counts"
        );
        assert!(Expect::default().evaluate(&bad, &still_open).is_empty());
    }
}
