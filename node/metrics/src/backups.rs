//! Scheduled backups, according to the records. Every member reports the same values.

use shoal_model::io::backups::{SeriesInfo, SeriesState};

use super::text::{Kind, Page};

/// `outages` also counts the services that have no series, because their target is missing.
pub(super) fn write(page: &mut Page, all: &[SeriesInfo], outages: usize) {
    let help = "Number of backup problems that shoal status lists.";
    page.family(Kind::Gauge, "shoal_backup_outages", help).sample(&[], outages);
    let mut write = |name, help, value: fn(&SeriesInfo) -> Option<f64>| {
        let mut family = page.family(Kind::Gauge, name, help);
        for info in all {
            if let Some(value) = value(info) {
                family.sample(&[("target", &info.target), ("series", &info.series)], value);
            }
        }
    };
    write(
        "shoal_backup_problem",
        "Whether a backup has failed, was missed or is paused (1) or not (0).",
        |info| Some((info.problem.is_some() || info.state == SeriesState::Paused).into()),
    );
    write(
        "shoal_backup_last_success_timestamp_seconds",
        "When the last complete backup began, or 0 if there is none.",
        |info| Some(info.last.as_ref().map_or(0, |last| last.started.0 / 1_000) as f64),
    );
    write(
        "shoal_backup_size_bytes",
        "Size of the last complete backup before compression.",
        |info| Some(info.last.as_ref()?.bytes as f64),
    );
}
