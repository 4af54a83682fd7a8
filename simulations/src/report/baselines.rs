//! The report section that compares shoal's recovery in this run with models of other orchestrators.

use std::fmt::Write as _;

use super::ReportInput;
use super::svg::{Drawing, LEFT, WIDTH, escape};
use crate::kernel::time::At;
use crate::metrics::{Mark, MarkKind, seconds};
use crate::report::orchestrators::{Forecast, Outage, Window, forecasts};

/// Returns the largest host outage in the run. Only crashes and freezes count, because the models cover only those.
pub(super) fn outage(input: &ReportInput<'_>) -> Option<Outage> {
    let lost = |mark: &&Mark| {
        mark.kind == MarkKind::Fault
            && ["crash", "freeze", "rack-loss", "zone-loss"].contains(&mark.action())
            && mark.hosts.len() < input.history.hosts.len()
            && !mark.hosts.is_empty()
    };
    let mark = input.metrics.marks.iter().filter(lost).max_by_key(|mark| mark.hosts.len())?;
    let ran = |host: &crate::models::links::HostIx| {
        let replicas = &input.history.hosts.get(host.i())?.replicas;
        replicas.iter().rev().find(|(at, _)| *at < mark.at).map(|(_, count)| *count)
    };
    Some(Outage {
        hosts: input.history.hosts.len() as u64,
        lost: mark.hosts.len() as u64,
        replicas: mark.hosts.iter().filter_map(ran).sum(),
        start_ms: input.start_ms,
    })
}

fn window(window: Option<Window>) -> String {
    match window {
        None => "never".to_owned(),
        Some((min, max)) => format!("{} to {}", short(min), short(max)),
    }
}

fn short(ms: u64) -> String {
    if ms < 10_000 { seconds(ms) } else { format!("{} s", (ms + 500) / 1000) }
}

fn bars(input: &ReportInput<'_>, forecasts: &[Forecast]) -> String {
    let max = forecasts.iter().filter_map(|f| f.all_ms).map(|(_, max)| max).max().unwrap_or(0);
    let own = input.summary.recovered.max_ms.unwrap_or(0);
    let scale = (WIDTH - LEFT - 130.0) / max.max(own).max(1) as f64;
    let x = |ms: u64| LEFT + ms as f64 * scale;
    let mut drawing =
        Drawing::new(30.0 * (forecasts.len() + 1) as f64 + 6.0, "time to full recovery");
    drawing.text(LEFT - 8.0, 19.0, "end", "name", "shoal, this run");
    drawing.rect(x(0), 5.0, own as f64 * scale, 20.0, "own", "shoal");
    drawing.text(x(own) + 8.0, 19.0, "start", "tick", &short(own));
    for (n, forecast) in forecasts.iter().enumerate() {
        let y = 30.0 * (n + 1) as f64 + 5.0;
        drawing.text(LEFT - 8.0, y + 14.0, "end", "name", forecast.name);
        let Some((min, max)) = forecast.all_ms else {
            drawing.text(x(0) + 4.0, y + 14.0, "start", "never", "never");
            continue;
        };
        let (detected, _) = forecast.noticed_ms.unwrap_or_default();
        drawing.rect(x(0), y, (x(detected) - x(0)).max(0.0), 20.0, "unnoticed", "not yet detected");
        drawing.rect(
            x(detected),
            y,
            x(min) - x(detected),
            20.0,
            "waiting",
            "detected, not recovered",
        );
        drawing.rect(x(min), y, x(max) - x(min), 20.0, "maybe", "recovery window");
        drawing.text(x(max) + 8.0, y + 14.0, "start", "tick", &window(forecast.all_ms));
    }
    drawing.finish()
}

pub(super) fn section(input: &ReportInput<'_>) -> String {
    let Some(outage) = outage(input) else { return String::new() };
    let forecasts = forecasts(&outage);
    let mut page = format!(
        "<section id=\"peers\"><h2>Comparison with other orchestrators</h2>\n<p>The largest loss of hosts in this run, {} of {} with {} replicas, under the published rules of other orchestrators. <strong>These rows are models of documented settings, not measurements</strong>; they omit image pulls and control plane load, and use this simulation's container start times. shoal's row shows the slowest outage in this run.</p>\n",
        outage.lost, outage.hosts, outage.replicas
    );
    page.push_str(&bars(input, &forecasts));
    page.push_str("<div class=\"wide\"><table><thead><tr><th></th><th>detected</th><th>first replacement running</th><th>all running</th></tr></thead><tbody>\n");
    let own = |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), seconds);
    let summary = input.summary;
    // Writing into a string cannot fail.
    let _ = writeln!(
        page,
        "<tr class=\"ours\"><td>shoal, this run</td><td>{}</td><td>{}</td><td>{}</td></tr>",
        own(summary.first_detected.max_ms),
        own(summary.first_recovered.max_ms),
        own(summary.recovered.max_ms)
    );
    for forecast in &forecasts {
        let _ = writeln!(
            page,
            "<tr><td>{} (model)</td><td>{}</td><td>{}</td><td>{}</td></tr>",
            escape(forecast.name),
            window(forecast.noticed_ms),
            window(forecast.first_ms),
            window(forecast.all_ms)
        );
    }
    page.push_str("</tbody></table></div>\n<dl class=\"models\">\n");
    for forecast in &forecasts {
        let sources: Vec<String> = forecast.sources.iter().map(|source| escape(source)).collect();
        let _ = writeln!(
            page,
            "<dt>{}</dt><dd>{}.<br>{}.<br><span class=\"source\">Sources: {}.</span></dd>",
            escape(forecast.name),
            escape(forecast.rule),
            escape(&forecast.remarks.join("; ")),
            sources.join("; ")
        );
    }
    page.push_str("</dl></section>\n");
    page
}

/// Returns the start of the charts: shortly before the timeline begins.
pub(super) fn chart_start(origin: At) -> At {
    At(origin.0.saturating_sub(15_000_000))
}
