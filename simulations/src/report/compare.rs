//! Compares two runs: which metrics improved, which regressed, and whether by more than a given margin.
//!
//! A baseline is a run's metrics as JSON ([`RunSummary`]), so any saved JSON output can serve as one.
//!
//! Small values must also differ by more than half a second or two replicas. Violations and false verdicts have no
//! margin, and a metric that is missing from the second run counts as worse.

use crate::metrics::{RunSummary, SUMMARY_VERSION};

/// Maximum size of a baseline file, in bytes.
pub const MAX_BASELINE_BYTES: u64 = 4 << 20;

/// One metric in both runs.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricDiff {
    pub name: String,
    pub unit: &'static str,
    pub before: Option<f64>,
    pub now: Option<f64>,
    pub verdict: DiffVerdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiffVerdict {
    Same,
    Better,
    /// Worse, within the margin.
    WithinMargin,
    /// Worse beyond the margin.
    Worse,
}

impl DiffVerdict {
    fn label(self) -> &'static str {
        match self {
            Self::Same => "",
            Self::Better => "better",
            Self::WithinMargin => "within the margin",
            Self::Worse => "WORSE",
        }
    }
}

/// Reads a baseline.
///
/// # Errors
/// Returns a message if the text is not a baseline, or has another version.
pub fn parse_baseline(text: &str) -> Result<RunSummary, String> {
    // A run's output may end with the trace line.
    let end = text.rfind('}').map_or(text.len(), |at| at + 1);
    let value: serde_json::Value = serde_json::from_str(&text[..end]).map_err(|error| {
        format!("is not valid JSON ({error}): create a baseline with --save or --format json")
    })?;
    let version = value["version"].as_u64();
    if version != Some(u64::from(SUMMARY_VERSION)) {
        let version = version.map_or_else(|| "none".to_owned(), |version| version.to_string());
        return Err(format!(
            "has metrics of version {version}, but this binary compares version {SUMMARY_VERSION}: rerun the baseline"
        ));
    }
    serde_json::from_value(value).map_err(|error| format!("does not contain run metrics: {error}"))
}

/// A compared metric: name, unit, accessor and absolute tolerance.
type MetricDef = (&'static str, &'static str, fn(&RunSummary) -> Option<f64>, f64);

const LOWER_IS_BETTER: [MetricDef; 15] = [
    ("violations", "", |s| Some(s.violations as f64), 0.0),
    ("false verdicts", "", |s| Some(s.false_verdicts as f64), 0.0),
    ("loss to first verdict, max", "ms", |s| s.first_detected.max_ms.map(|ms| ms as f64), 250.0),
    ("loss to verdicts, p50", "ms", |s| s.detected.p50_ms.map(|ms| ms as f64), 250.0),
    ("loss to verdicts, p99", "ms", |s| s.detected.p99_ms.map(|ms| ms as f64), 250.0),
    ("first slot recovered, max", "ms", |s| s.first_recovered.max_ms.map(|ms| ms as f64), 500.0),
    ("all slots recovered, p50", "ms", |s| s.recovered.p50_ms.map(|ms| ms as f64), 500.0),
    ("all slots recovered, max", "ms", |s| s.recovered.max_ms.map(|ms| ms as f64), 500.0),
    ("slot downtime, p99", "ms", |s| s.gaps.p99_ms.map(|ms| ms as f64), 500.0),
    ("convergence after healing", "ms", |s| s.settled_ms.map(|ms| ms as f64), 5_000.0),
    ("gap-seconds", "", |s| Some(s.gap_seconds as f64), 2.0),
    ("duplicate-seconds", "", |s| Some(s.duplicate_seconds as f64), 2.0),
    ("starts above the minimum", "", |s| Some((s.moves.total() - s.moves.minimum()) as f64), 2.0),
    ("replicas per host, max minus min", "", |s| Some((s.balance.max - s.balance.min) as f64), 1.0),
    (
        "bytes per node per second",
        "",
        |s| s.wire.get("all").map(|all| all.bytes_per_node_second),
        10.0,
    ),
];

const HIGHER_IS_BETTER: [MetricDef; 1] =
    [("minimum ready replicas, per mille", "", |s| Some(s.running.least_per_mille as f64), 5.0)];

/// Compares two runs. `margin` is the tolerated regression, in per mille.
///
/// # Errors
/// Returns a message if the runs differ in scenario, command or host count.
pub fn compare(
    before: &RunSummary,
    now: &RunSummary,
    margin: u32,
) -> Result<Vec<MetricDiff>, String> {
    if before.name != now.name || before.hosts != now.hosts {
        return Err(format!(
            "cannot be compared: the baseline is '{}' on {} hosts, this run is '{}' on {}",
            before.name, before.hosts, now.name, now.hosts
        ));
    }
    let margin = 1.0 + f64::from(margin) / 1000.0;
    let lower = LOWER_IS_BETTER.into_iter().map(|metric| line(metric, before, now, margin, 1.0));
    let higher = HIGHER_IS_BETTER.into_iter().map(|metric| line(metric, before, now, margin, -1.0));
    Ok(lower.chain(higher).collect())
}

fn line(
    metric: MetricDef,
    before: &RunSummary,
    now: &RunSummary,
    margin: f64,
    sign: f64,
) -> MetricDiff {
    let (name, unit, read, tolerance) = metric;
    let (before, now) = (read(before), read(now));
    let verdict = match (before, now) {
        (Some(before), Some(now)) => {
            let worse_by = (now - before) * sign;
            let allowed = before.abs() * (margin - 1.0) + tolerance;
            if worse_by == 0.0 {
                DiffVerdict::Same
            } else if worse_by < 0.0 {
                DiffVerdict::Better
            } else if worse_by <= allowed {
                DiffVerdict::WithinMargin
            } else {
                DiffVerdict::Worse
            }
        }
        // A metric that is now missing means that the event did not occur or did not finish in this run.
        (Some(_), None) => DiffVerdict::Worse,
        (None, _) => DiffVerdict::Same,
    };
    MetricDiff { name: name.to_owned(), unit, before, now, verdict }
}

/// Whether anything is worse beyond the margin.
pub fn is_worse(lines: &[MetricDiff]) -> bool {
    lines.iter().any(|line| line.verdict == DiffVerdict::Worse)
}

fn format_value(value: Option<f64>, unit: &str) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value.fract() == 0.0 => format!("{value:.0} {unit}").trim_end().to_owned(),
        Some(value) => format!("{value:.2} {unit}").trim_end().to_owned(),
    }
}

/// Formats the comparison as a table.
pub fn table(lines: &[MetricDiff]) -> String {
    let width = lines.iter().map(|line| line.name.len()).max().unwrap_or(0);
    let mut text = format!("  {:<width$}  {:>14}  {:>14}\n", "", "baseline", "now");
    for line in lines {
        let (before, now) =
            (format_value(line.before, line.unit), format_value(line.now, line.unit));
        let row =
            format!("  {:<width$}  {before:>14}  {now:>14}  {}", line.name, line.verdict.label());
        text.push_str(row.trim_end());
        text.push('\n');
    }
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{DurationStats, StartCounts};

    fn summary() -> RunSummary {
        let times =
            DurationStats { count: 3, p50_ms: Some(2000), p99_ms: Some(3000), max_ms: Some(3000) };
        RunSummary {
            version: SUMMARY_VERSION,
            name: "rack-loss".to_owned(),
            hosts: 9,
            detected: times,
            recovered: times,
            moves: StartCounts { created: 10, elsewhere: 2, ..StartCounts::default() },
            ..RunSummary::default()
        }
    }

    fn verdict_of(lines: &[MetricDiff], name: &str) -> DiffVerdict {
        lines.iter().find(|line| line.name == name).unwrap().verdict
    }

    #[test]
    fn only_changes_beyond_the_margin_are_regressions() {
        let lines = compare(&summary(), &summary(), 100).unwrap();
        assert!(lines.iter().all(|line| line.verdict == DiffVerdict::Same));
        let mut later = summary();
        later.recovered.max_ms = Some(3_700);
        let lines = compare(&summary(), &later, 100).unwrap();
        assert_eq!(verdict_of(&lines, "all slots recovered, max"), DiffVerdict::WithinMargin);
        assert!(!is_worse(&lines));
        later.recovered.max_ms = Some(3_801);
        assert!(is_worse(&compare(&summary(), &later, 100).unwrap()));
        later.recovered.max_ms = Some(2_000);
        let lines = compare(&summary(), &later, 100).unwrap();
        assert_eq!(verdict_of(&lines, "all slots recovered, max"), DiffVerdict::Better);
    }

    #[test]
    fn violations_and_missing_metrics_ignore_the_margin() {
        let mut later = summary();
        later.violations = 1;
        assert!(is_worse(&compare(&summary(), &later, 500).unwrap()));
        let mut later = summary();
        later.recovered = DurationStats::default();
        assert!(is_worse(&compare(&summary(), &later, 500).unwrap()));
        let mut later = summary();
        later.running.least_per_mille = 900;
        assert!(is_worse(&compare(&summary(), &later, 0).unwrap()));
    }

    #[test]
    fn other_runs_and_other_versions_are_refused() {
        let other = RunSummary { hosts: 10, ..summary() };
        assert!(compare(&summary(), &other, 100).unwrap_err().contains("cannot be compared"));
        assert!(parse_baseline("{\"version\": 99}").unwrap_err().contains("version 99"));
        assert!(parse_baseline("nonsense").unwrap_err().contains("--save"));
        assert!(parse_baseline("{}").unwrap_err().contains("none"));
        let text = serde_json::to_string_pretty(&summary()).unwrap();
        assert_eq!(parse_baseline(&text), Ok(summary()));
        assert_eq!(
            parse_baseline(&format!("{text}\nseed 1 trace 00 violations 0\n")),
            Ok(summary())
        );
    }

    /// Baselines stay on disk for months, so their format must not change by accident.
    #[test]
    fn a_baseline_of_version_1_is_still_read() {
        let golden = include_str!("../metrics/golden-v1.json");
        assert_eq!(parse_baseline(golden), Ok(summary()));
        assert_eq!(serde_json::to_string_pretty(&summary()).unwrap(), golden.trim_end());
    }

    #[test]
    fn table_marks_regressions() {
        let mut later = summary();
        later.violations = 2;
        let text = table(&compare(&summary(), &later, 100).unwrap());
        let row = text.lines().find(|line| line.contains("violations")).unwrap();
        assert!(row.ends_with("WORSE"), "{text}");
    }
}
