//! Times as objects and tables show them.

use membership::time::Wall;
pub(crate) use shoal_model::rfc3339::{to_wall as parse, with_seconds as format};

/// A duration with about two digits of precision, such as `95s`, `3m5s` or `12d`.
pub(crate) fn age(from: Wall, to: Wall) -> String {
    let seconds = to.since(from).0 / 1_000;
    let (minutes, hours, days) = (seconds / 60, seconds / 3_600, seconds / 86_400);
    let both = |large, unit, small, small_unit| match small {
        0 => format!("{large}{unit}"),
        _ => format!("{large}{unit}{small}{small_unit}"),
    };
    match () {
        () if seconds < 120 => format!("{seconds}s"),
        () if minutes < 10 => both(minutes, 'm', seconds % 60, 's'),
        () if hours < 3 => format!("{minutes}m"),
        () if hours < 8 => both(hours, 'h', minutes % 60, 'm'),
        () if hours < 48 => format!("{hours}h"),
        () if days < 8 => both(days, 'd', hours % 24, 'h'),
        () => format!("{days}d"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_round_trip_around_leap_days() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_868_799, "2000-02-29T23:59:59Z"),
            (1_798_761_600, "2027-01-01T00:00:00Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(
                (format(Wall(seconds * 1_000)).as_str(), parse(text)),
                (text, Some(Wall(seconds * 1_000)))
            );
        }
        assert_eq!(
            [95, 185, 3_600, 200_000].map(|seconds| age(Wall(0), Wall(seconds * 1_000))),
            ["95s", "3m5s", "60m", "2d7h"]
        );
    }
}
