//! Times as objects and tables show them.

use membership::time::Wall;

/// RFC 3339 in UTC, to the second.
pub(crate) fn format(wall: Wall) -> String {
    let (days, second) = (wall.0 / 86_400_000, wall.0 / 1_000 % 86_400);
    // Howard Hinnant's `civil_from_days`, whose years begin in March.
    let (era, day_of_era) = ((days + 719_468) / 146_097, (days + 719_468) % 146_097);
    let year = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year + year / 4 - year / 100);
    let month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month + 2) / 5 + 1;
    let (year, month) = (era * 400 + year + u64::from(month >= 10), (month + 2) % 12 + 1);
    format!(
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z",
        second / 3_600,
        second / 60 % 60,
        second % 60
    )
}

/// The reverse of [`format`].
pub fn parse(text: &str) -> Option<Wall> {
    let numbers: Option<Vec<u64>> = text
        .split(['-', 'T', ':', 'Z'])
        .take(6)
        .map(|it| it.parse::<u16>().ok().map(u64::from))
        .collect();
    let [year, month, day, hour, minute, second] = numbers?[..] else { return None };
    let year = year.checked_sub(u64::from(month <= 2))?;
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day;
    let days =
        (year * 365 + year / 4 - year / 100 + year / 400 + day_of_year).checked_sub(719_469)?;
    Some(Wall((((days * 24 + hour) * 60 + minute) * 60 + second) * 1_000))
}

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
            [95, 185, 3_600, 200_000].map(|it| age(Wall(0), Wall(it * 1_000))),
            ["95s", "3m5s", "60m", "2d7h"]
        );
    }
}
