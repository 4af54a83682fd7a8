//! Formats run metrics as a human-readable table.

use super::{DurationStats, RunSummary};

/// Formats milliseconds as seconds with two decimals.
pub fn seconds(ms: u64) -> String {
    format!("{}.{:02} s", ms / 1000, ms % 1000 / 10)
}

fn times(times: &DurationStats) -> String {
    match (times.p50_ms, times.p99_ms, times.max_ms) {
        (Some(p50), Some(p99), Some(max)) => format!(
            "p50 {}, p99 {}, max {} ({})",
            seconds(p50),
            seconds(p99),
            seconds(max),
            times.count
        ),
        _ => "no samples".to_owned(),
    }
}

/// Formats thousandths as a percentage with one decimal.
pub fn percent(share: u64) -> String {
    format!("{}.{}%", share / 10, share % 10)
}

/// Returns metric names and values in display order.
pub fn rows(summary: &RunSummary) -> Vec<(String, String)> {
    let mut rows: Vec<(String, String)> = Vec::new();
    let mut row = |name: &str, value: String| rows.push((name.to_owned(), value));
    row("hosts, desired replicas", format!("{}, {}", summary.hosts, summary.desired));
    row("simulated", seconds(summary.simulated_ms));
    row("loss to first verdict", times(&summary.first_detected));
    row("loss to each observer's verdict", times(&summary.detected));
    row("outage to first slot recovered", times(&summary.first_recovered));
    row("outage to all slots recovered", times(&summary.recovered));
    row("downtime per slot", times(&summary.gaps));
    let settled = summary.settled_ms.map_or_else(|| "not measured".to_owned(), seconds);
    row("convergence after healing", settled);
    row(
        "ready share of desired replicas",
        format!("{} at least", percent(summary.running.least_per_mille)),
    );
    row(
        "gap-seconds, duplicate-seconds",
        format!("{}, {}", summary.gap_seconds, summary.duplicate_seconds),
    );
    row("starts, stops", format!("{}, {}", summary.starts, summary.stops));
    let moves = summary.moves;
    row(
        "starts vs. minimum",
        format!(
            "{} vs. {} ({} new, {} lost, {} updated, {} drained; extra: {} retried, {} served elsewhere)",
            moves.total(),
            moves.minimum(),
            moves.created,
            moves.lost,
            moves.updated,
            moves.drained,
            moves.again,
            moves.elsewhere
        ),
    );
    row("false verdicts", summary.false_verdicts.to_string());
    let balance = summary.balance;
    row(
        "replicas per host at the end",
        format!("{} to {} on {} hosts", balance.min, balance.max, balance.hosts),
    );
    row("commands acknowledged, refused", format!("{}, {}", summary.acknowledged, summary.refused));
    if let Some(volumes) = summary.volumes {
        let (all, lost) = (volumes.entries, volumes.lost);
        row("volume entries written, lost in failover", format!("{all}, {lost}"));
        let (sum, longest) = (seconds(volumes.unwritten_ms), seconds(volumes.longest_ms));
        row("volumes without a writer", format!("{sum}, longest {longest}"));
    }
    let faults: Vec<String> =
        summary.faults.iter().map(|(kind, n)| format!("{kind} {n}")).collect();
    row("faults", if faults.is_empty() { "none".to_owned() } else { faults.join(", ") });
    for (kind, wire) in &summary.wire {
        row(
            &format!("sent: {kind}"),
            format!(
                "{:.2} messages, {:.0} bytes per node per second",
                wire.messages_per_node_second, wire.bytes_per_node_second
            ),
        );
    }
    if let Some(speed) = summary.speed {
        row(
            "speed",
            format!(
                "{} for {}: {} simulated hours per second",
                seconds(speed.real_ms),
                seconds(summary.simulated_ms),
                speed.hours_per_second
            ),
        );
    }
    rows
}

/// Renders the rows in two columns.
pub fn table(summary: &RunSummary) -> String {
    let rows = rows(summary);
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let lines: Vec<String> =
        rows.iter().map(|(name, value)| format!("  {name:<width$}  {value}")).collect();
    lines.join("\n")
}
