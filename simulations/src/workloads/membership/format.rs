//! Formats the results of a membership run as a table.

use std::fmt::Write as _;

use super::{NO_FALSE_VERDICT_UP_TO, PerClass, Report, TimeStats};
use crate::metrics::percent;

/// Renders the reports side by side, with explanatory notes.
pub fn table(reports: &[Report]) -> String {
    let mut out = String::new();
    let Some(first) = reports.first() else { return out };
    let _ = writeln!(
        out,
        "{} nodes, lan timing, seed {}, {} virtual seconds each; times are virtual: median / worst",
        first.nodes, first.seed, first.virtual_seconds
    );
    let mut row = |name: &str, cell: &dyn Fn(&Report) -> String| {
        let _ = write!(out, "{name:<44}");
        for report in reports {
            let _ = write!(out, "{:>20}", cell(report));
        }
        out.push('\n');
    };
    row("messages lost", &|r| format!("{}%", r.loss_percent));
    row("start to full membership", &|r| r.joined_ms.map_or_else(|| "never".to_owned(), seconds));
    row("update reaches all (push, chitchat)", &|r| format_stats(r.convergence));
    row("  reached by pushes", &|r| percent(r.pushed_per_mille));
    row("update reaches all, chitchat alone", &|r| format_stats(r.convergence_chitchat));
    row("crash detected by the first node", &|r| format_stats(r.detected_first));
    row("crash detected by the median node", &|r| format_stats(r.detected_median));
    row("crash detected by the last node", &|r| format_stats(r.detected_last));
    row("crashes not detected by all", &|r| r.undetected.to_string());
    row("idle bytes/s sent by a node", &|r| r.bytes_per_node_second.sum().to_string());
    for (name, of) in CLASSES {
        row(&format!("  {name}"), &|r| of(&r.bytes_per_node_second).to_string());
    }
    row("idle messages/s sent by a node", &|r| r.messages_per_node_second.sum().to_string());
    row("false verdicts", &|r| r.false_verdicts.to_string());
    row("unstable verdicts on live nodes", &|r| r.doubts.to_string());
    row("wall ms per virtual second", &|r| r.wall_ms_per_virtual_second.to_string());
    let _ = write!(out, "{NOTES}");
    for report in reports.iter().filter(|report| report.is_failure()) {
        let _ = write!(
            out,
            "\nFAILED: {} false verdicts at {}% loss; up to {NO_FALSE_VERDICT_UP_TO}% none is allowed",
            report.false_verdicts, report.loss_percent
        );
    }
    out
}

type Class = (&'static str, fn(&PerClass) -> u64);

const CLASSES: [Class; 4] = [
    ("probes", |c| c.probes),
    ("pushed facts", |c| c.facts),
    ("records", |c| c.records),
    ("chitchat", |c| c.chitchat),
];

const NOTES: &str = "\
Messages are lost independently and never resent, except for the core's messages that are larger than
a packet. Byte counts include frame tags and signatures; QUIC, UDP and IP overhead is
not counted. chitchat uses OS randomness, so results vary slightly between runs.";

fn seconds(ms: u64) -> String {
    format!("{}.{:03} s", ms / 1000, ms % 1000)
}

fn format_stats(stats: Option<TimeStats>) -> String {
    stats.map_or_else(
        || "never".to_owned(),
        |s| format!("{} / {}", seconds(s.median_ms), seconds(s.worst_ms)),
    )
}
