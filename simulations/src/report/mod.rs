//! The HTML report of a run: a self-contained page with all events on one timeline, the metrics, the checks and the
//! replay command.
//!
//! The page has no scripts and loads no external resources, so it can be mailed, archived and opened years later.
//!
//! The time axis starts after the cluster has formed and its replicas are running. In clusters of more than sixty
//! hosts, one row of the chart of hosts stands for several.

mod baselines;
mod checks;
pub mod compare;
mod fidelity;
pub mod history;
mod hosts;
pub mod orchestrators;
mod replicas;
mod svg;

use std::fmt::Write as _;

use crate::checks::Violation;
use crate::kernel::time::At;
use crate::metrics::{MarkKind, RunMetrics, RunSummary, rows, seconds};
use crate::report::history::History;
use crate::run::snapshot::HostState;

pub use self::fidelity::GossipMode;
use self::svg::{Axis, clock, escape, rate, short};

/// The input to a report.
#[derive(Debug)]
pub struct ReportInput<'a> {
    pub title: &'a str,
    /// A description of the run (`about`) and what to look for (`look_at`). Either may be empty.
    pub about: &'a str,
    pub look_at: &'a str,
    pub summary: &'a RunSummary,
    pub metrics: &'a RunMetrics,
    pub violations: &'a [Violation],
    pub history: &'a History,
    /// When the timeline began.
    pub origin: At,
    /// Minimum and maximum container start time in this run.
    pub start_ms: (u64, u64),
    pub gossip_mode: GossipMode,
    /// The command line that replays the run.
    pub replay: &'a str,
}

const STYLE: &str = include_str!("style.css");
/// Maximum number of marks or violations listed individually.
const MAX_LISTED: usize = 120;

/// Downsamples to at most `max` values by merging adjacent samples, to keep charts small.
fn downsample<T, U>(samples: &[T], max: usize, merge: impl Fn(&[T]) -> U) -> Vec<U> {
    samples.chunks(samples.len().div_ceil(max).max(1)).map(merge).collect()
}

/// Renders the page.
pub fn html(input: &ReportInput<'_>) -> String {
    let history = input.history;
    let from = baselines::chart_start(input.origin);
    let to = history.samples.last().map_or(input.origin, |sample| sample.at);
    let axis = Axis { from, to, origin: input.origin };
    let shown = History {
        samples: history.samples.iter().filter(|s| s.at >= from).copied().collect(),
        hosts: history.hosts.clone(),
    };
    let drawn = ReportInput { history: &shown, ..*input };
    let mut page = head(input);
    page.push_str("<section><h2>Replicas</h2>\n");
    page.push_str(LEGEND);
    page.push_str(&replicas::served(&shown, input.metrics, &axis));
    page.push_str(&replicas::actions(&drawn, &axis));
    page.push_str("</section>\n<section><h2>Hosts</h2>\n");
    page.push_str(&state_legend(&shown));
    page.push_str(&hosts::rows(&shown, &axis));
    page.push_str("</section>\n");
    page.push_str(&timeline_section(input, &axis));
    page.push_str(&metrics_section(input.summary));
    page.push_str(&checks_section(input));
    page.push_str(&baselines::section(input));
    page.push_str(&fidelity::section(input.gossip_mode));
    let _ = write!(
        page,
        "<section><h2>Replay</h2>\n<p>The same binary with the same seed reproduces the trace exactly.</p>\n<pre>{}</pre>\n<pre>seed {} trace {} violations {}</pre></section>\n</main></body></html>\n",
        escape(input.replay),
        input.summary.seed,
        escape(&input.summary.trace),
        input.summary.violations
    );
    page
}

const LEGEND: &str = "<p class=\"legend\"><i class=\"k-wanted\"></i>desired <i class=\"k-served\"></i>served <i class=\"k-doubled\"></i>served twice <i class=\"k-band\"></i>fault active <i class=\"k-command\"></i>command <i class=\"k-heal\"></i>healed; numbers refer to the timeline below</p>\n";

fn head(input: &ReportInput<'_>) -> String {
    let summary = input.summary;
    let verdict = match summary.violations {
        0 => "<span class=\"good\">all checks passed</span>".to_owned(),
        1 => "<span class=\"bad\">1 violation</span>".to_owned(),
        n => format!("<span class=\"bad\">{n} violations</span>"),
    };
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<title>{title}</title>\n<style>{STYLE}</style></head>\n<body><main>\n<header><p class=\"over\">shoal simulation <b>{name}</b> seed {seed} {verdict}</p>\n<h1>{title}</h1>\n",
        title = escape(input.title),
        name = escape(&summary.name),
        seed = summary.seed,
    );
    if !input.about.is_empty() {
        let _ = writeln!(page, "<p>{}</p>", escape(input.about));
    }
    if !input.look_at.is_empty() {
        let _ = writeln!(page, "<p><b>Look at:</b> {}</p>", escape(input.look_at));
    }
    let time = |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), seconds);
    let on_wire = summary.wire.get("all").map_or(0.0, |all| all.bytes_per_node_second);
    let cards = [
        ("failure detected", time(summary.first_detected.max_ms), "worst case"),
        ("all slots recovered", time(summary.recovered.max_ms), "longest outage"),
        (
            "replicas ready",
            format!("{}%", summary.running.least_per_mille / 10),
            "of desired, minimum",
        ),
        (
            "starts",
            format!("{} / {}", short(summary.moves.total()), short(summary.moves.minimum())),
            "actual / minimum",
        ),
        ("false verdicts", summary.false_verdicts.to_string(), "on healthy hosts"),
        ("network traffic", rate(on_wire.round() as u64), "per node"),
    ];
    page.push_str("<div class=\"cards\">");
    for (name, value, description) in cards {
        let _ = write!(
            page,
            "<div><small>{name}</small><strong>{value}</strong><small>{description}</small></div>"
        );
    }
    page.push_str("</div></header>\n");
    page
}

fn state_legend(history: &History) -> String {
    let shown: Vec<String> = HostState::ALL
        .into_iter()
        .filter(|state| history.hosts.iter().any(|row| row.states.iter().any(|(_, s)| s == state)))
        .map(|state| format!("<i class=\"{}\"></i>{}", hosts::class(state), state.name()))
        .collect();
    let share = hosts::hosts_per_row(history.hosts.len());
    let merged = if share > 1 {
        format!("; {share} hosts share a row, which shows the worst state and the sum of replicas")
    } else {
        String::new()
    };
    format!(
        "<p class=\"legend\">{} <i class=\"k-load\"></i>replicas{merged}</p>\n",
        shown.join(" ")
    )
}

fn timeline_section(input: &ReportInput<'_>, axis: &Axis) -> String {
    let marks = &input.metrics.marks;
    if marks.is_empty() {
        return String::new();
    }
    let mut page = "<section><h2>Timeline</h2>\n<div class=\"wide\"><table><thead><tr><th>no.</th><th>at</th><th>until</th><th>event</th></tr></thead><tbody>\n".to_owned();
    for (n, mark) in marks.iter().take(MAX_LISTED).enumerate() {
        let kind = match mark.kind {
            MarkKind::Fault => "fault",
            MarkKind::Command => "command",
            MarkKind::Heal => "heal",
            MarkKind::Note => "note",
        };
        let until = mark.until.map(|until| clock(axis.seconds(until))).unwrap_or_default();
        let _ = writeln!(
            page,
            "<tr class=\"m-{kind}\"><td>{}</td><td>{}</td><td>{until}</td><td>{}</td></tr>",
            n + 1,
            clock(axis.seconds(mark.at)),
            escape(&mark.text)
        );
    }
    page.push_str("</tbody></table></div>\n");
    if marks.len() > MAX_LISTED {
        let _ = writeln!(page, "<p>and {} more.</p>", marks.len() - MAX_LISTED);
    }
    page.push_str("</section>\n");
    page
}

fn metrics_section(summary: &RunSummary) -> String {
    let mut page =
        "<section><h2>Metrics</h2>\n<div class=\"wide\"><table class=\"figures\"><tbody>\n"
            .to_owned();
    for (name, value) in rows(summary) {
        let _ = writeln!(page, "<tr><th>{}</th><td>{}</td></tr>", escape(&name), escape(&value));
    }
    page.push_str("</tbody></table></div></section>\n");
    page
}

fn checks_section(input: &ReportInput<'_>) -> String {
    let mut page = "<section><h2>Checks</h2>\n<p>Safety is checked after every step, time bounds once per second, and the rest after all faults are healed.</p>\n<ul class=\"checks\">\n".to_owned();
    for (check, count) in checks::tally(input.gossip_mode, input.violations) {
        let (class, mark) = if count == 0 { ("good", "passed") } else { ("bad", "violated") };
        let times = if count > 1 { format!(" {count} times") } else { String::new() };
        let _ = writeln!(
            page,
            "<li><span class=\"{class}\">{mark}{times}</span> <b>{}</b> {}</li>",
            escape(check.name()),
            escape(check.description())
        );
    }
    page.push_str("</ul>\n");
    if !input.violations.is_empty() {
        page.push_str("<ol class=\"violations\">\n");
        for violation in input.violations.iter().take(MAX_LISTED) {
            let _ = writeln!(page, "<li>{}</li>", escape(&violation.to_string()));
        }
        page.push_str("</ol>\n");
    }
    page.push_str("</section>\n");
    page
}

#[cfg(test)]
mod tests;
