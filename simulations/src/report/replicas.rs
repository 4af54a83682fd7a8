//! The first two charts: desired, served and duplicate replicas over time with faults overlaid; and starts, stops and
//! verdicts.

use membership::member::MemberState;

use super::svg::{Axis, Drawing, LEFT, short};
use super::{ReportInput, downsample};
use crate::kernel::time::{At, Span};
use crate::metrics::{MarkKind, RunMetrics};
use crate::report::history::History;
use crate::run::snapshot::Sample;

const TOP: f64 = 22.0;
const CHART_HEIGHT: f64 = 190.0;
const BARS: f64 = 64.0;
const LANE: f64 = 16.0;

/// Draws faults as full-height bands and commands and notes as lines, each with its number.
fn bands(drawing: &mut Drawing, axis: &Axis, metrics: &RunMetrics, bottom: f64) {
    let mut last_label = f64::MIN;
    for (n, mark) in metrics.marks.iter().enumerate() {
        let (x, number) = (axis.x(mark.at), (n + 1).to_string());
        let until = mark.until.map(|until| axis.x(until));
        match mark.kind {
            MarkKind::Fault => {
                if let Some(until) = until {
                    drawing.rect(x, TOP, until - x, bottom - TOP, "band", &mark.text);
                }
                drawing.line((x, TOP - 6.0), (x, bottom), "fault");
            }
            MarkKind::Heal => drawing.line((x, TOP - 6.0), (x, bottom), "heal"),
            MarkKind::Command | MarkKind::Note => {
                drawing.line((x, TOP - 6.0), (x, bottom), "command");
            }
        }
        if x > last_label + 14.0 {
            drawing.text(x, TOP - 9.0, "middle", "number", &number);
            last_label = x;
        }
    }
}

/// Downsamples to about one sample per pixel, keeping the minimum served and the maximum desired and duplicate counts.
fn columns(samples: &[Sample]) -> Vec<Sample> {
    downsample(samples, 1000, |chunk| Sample {
        at: chunk[0].at,
        desired: chunk.iter().map(|s| s.desired).max().unwrap_or(0),
        ready: chunk.iter().map(|s| s.ready).min().unwrap_or(0),
        duplicates: chunk.iter().map(|s| s.duplicates).max().unwrap_or(0),
        ..chunk[chunk.len() - 1]
    })
}

pub(super) fn served(history: &History, metrics: &RunMetrics, axis: &Axis) -> String {
    let samples = columns(&history.samples);
    let max =
        samples.iter().map(|s| s.desired.max(s.ready + s.duplicates)).max().unwrap_or(0).max(1);
    let bottom = TOP + CHART_HEIGHT;
    let y = |value: u64| bottom - value as f64 / (max as f64 * 1.06) * CHART_HEIGHT;
    let mut drawing = Drawing::new(bottom + 20.0, "replicas over time");
    drawing.grid(axis, bottom, true);
    for part in [0, max / 2, max] {
        drawing.text(LEFT - 8.0, y(part) + 4.0, "end", "tick", &short(part));
        drawing.line((LEFT, y(part)), (axis.x(axis.to), y(part)), "grid");
    }
    let points = |value: &dyn Fn(&Sample) -> u64| -> Vec<(f64, f64)> {
        samples.iter().map(|s| (axis.x(s.at), y(value(s)))).collect()
    };
    drawing.steps(&points(&|s| s.ready + s.duplicates), Some(bottom), "doubled");
    drawing.steps(&points(&|s| s.ready), Some(bottom), "served");
    bands(&mut drawing, axis, metrics, bottom);
    drawing.steps(&points(&|s| s.desired), None, "wanted");
    drawing.text(12.0, TOP + 10.0, "start", "name", "replicas");
    drawing.finish()
}

pub(super) fn actions(input: &ReportInput<'_>, axis: &Axis) -> String {
    let (history, metrics) = (input.history, input.metrics);
    let middle = 8.0 + BARS / 2.0;
    let mut drawing =
        Drawing::new(8.0 + BARS + 2.0 * LANE + 26.0, "starts, stops and verdicts over time");
    let bottom = 8.0 + BARS + 2.0 * LANE;
    drawing.grid(axis, bottom, true);
    let every: Vec<(At, u64, u64)> = history
        .samples
        .windows(2)
        .map(|pair| (pair[0].at, pair[1].starts - pair[0].starts, pair[1].stops - pair[0].stops))
        .collect();
    let bars = downsample(&every, 400, |chunk| {
        (chunk[0].0, chunk.iter().map(|b| b.1).sum::<u64>(), chunk.iter().map(|b| b.2).sum::<u64>())
    });
    let from = axis.from;
    let bars: Vec<_> = bars.into_iter().filter(|(at, ..)| *at >= from).collect();
    let max = bars.iter().map(|(_, starts, stops)| *starts.max(stops)).max().unwrap_or(0).max(1);
    let width = (axis.x(axis.to) - LEFT) / bars.len().max(1) as f64;
    for (at, starts, stops) in bars {
        let (x, high) = (axis.x(at), |n: u64| n as f64 / max as f64 * (BARS / 2.0));
        if starts > 0 {
            let title = format!("{starts} starts");
            drawing.rect(x, middle - high(starts), width - 0.4, high(starts), "starts", &title);
        }
        if stops > 0 {
            drawing.rect(x, middle, width - 0.4, high(stops), "stops", &format!("{stops} stops"));
        }
    }
    drawing.line((LEFT, middle), (axis.x(axis.to), middle), "grid");
    drawing.text(12.0, middle - 8.0, "start", "name", "starts");
    drawing.text(12.0, middle + 18.0, "start", "name", "stops");
    drawing.text(LEFT - 8.0, 18.0, "end", "tick", &short(max));
    for (lane, (state, class, name)) in [
        (MemberState::Down, "down", "declared down"),
        (MemberState::Unstable, "unstable", "unstable"),
    ]
    .into_iter()
    .enumerate()
    {
        let y = 8.0 + BARS + LANE * lane as f64;
        drawing.text(12.0, y + 11.0, "start", "name", name);
        let mut before: Option<(u64, u64)> = None;
        let times: Vec<At> =
            metrics.verdicts.iter().filter(|(.., to)| *to == state).map(|(at, ..)| *at).collect();
        for at in times {
            // Draw one mark per pixel, however many nodes reached the verdict.
            let slot = axis.x(at) as u64;
            before = match before {
                Some((last, n)) if last == slot => Some((last, n + 1)),
                _ => {
                    drawing.rect(
                        axis.x(at),
                        y + 2.0,
                        1.4,
                        LANE - 5.0,
                        class,
                        &tooltip(axis, at, name),
                    );
                    Some((slot, 1))
                }
            };
        }
    }
    drawing.finish()
}

fn tooltip(axis: &Axis, at: At, label: &str) -> String {
    let since = at.since(axis.origin);
    format!("{label} {since} after the start", since = Span(since.0))
}
