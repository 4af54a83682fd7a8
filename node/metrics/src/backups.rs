//! Scheduled backups, according to the records. Every member reports the same values.

use shoal_model::io::backups::{SeriesInfo, SeriesState};

use super::text::{Kind, Page};

/// `outages` also counts the services that have no series, because their target is missing.
pub(super) fn write(page: &mut Page, all: &[SeriesInfo], outages: usize) {
    page.family(
        Kind::Gauge,
        "shoal_backup_outages",
        "The backup problems that `shoal status` lists.",
    )
    .sample(&[], outages);
    let mut write = |name, help, value: fn(&SeriesInfo) -> Option<f64>| {
        let mut family = page.family(Kind::Gauge, name, help);
        for info in all {
            if let Some(value) = value(info) {
                family.sample(&[("target", &info.target), ("series", &info.series)], value);
            }
        }
    };
    write(
        "shoal_backup_problem{target,series}",
        "1 if the backup has failed, was missed or is paused.",
        |info| Some((info.problem.is_some() || info.state == SeriesState::Paused).into()),
    );
    write(
        "shoal_backup_last_success_timestamp_seconds{target,series}",
        "When the last complete backup began, or 0.",
        |info| Some(info.last.as_ref().map_or(0, |last| last.started.0 / 1_000) as f64),
    );
    write(
        "shoal_backup_size_bytes{target,series}",
        "Size of the last complete backup before compression.",
        |info| Some(info.last.as_ref()?.bytes as f64),
    );
}
