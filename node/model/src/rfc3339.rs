//! Formats and parses timestamps for the Docker and Kubernetes APIs: RFC 3339 in UTC.

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};
use jiff::fmt::temporal::Pieces;
use membership::time::Wall;

const NANOS: i64 = 1_000_000_000;
/// Times are counted from here, because jiff's `Timestamp` lacks the last day of the year 9999, which stands for "never".
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// Formats a time with up to nine fractional digits. RFC 3339 ends with the year 9999, but a peer may report any time.
fn format(wall: Wall, digits: usize) -> String {
    let millis = i64::try_from(wall.0).unwrap_or(i64::MAX);
    format!("{:.digits$}Z", EPOCH.saturating_add(SignedDuration::from_millis(millis)))
}

/// Formats a time as Kubernetes does: `2026-01-31T12:00:00Z`.
pub fn with_seconds(wall: Wall) -> String {
    format(wall, 0)
}

/// `2026-01-31T12:00:00.123Z`
pub fn from_wall(wall: Wall) -> String {
    format(wall, 3)
}

/// Formats a time as Docker does in logs: always with nine fractional digits, so that the strings sort chronologically.
pub fn with_nanos(wall: Wall) -> String {
    format(wall, 9)
}

/// Parses an RFC 3339 time into seconds since the Unix epoch.
pub fn unix_seconds(text: &str) -> Option<i64> {
    parse_date(text).map(|time| time.as_secs())
}

/// Parses an RFC 3339 time. Returns `None` for a time before 1970.
pub fn to_wall(text: &str) -> Option<Wall> {
    u64::try_from(parse_date(text)?.as_millis()).ok().map(Wall)
}

/// Parses a `since` or `until` value (Unix seconds with an optional fraction, or RFC 3339) into Unix nanoseconds.
pub fn parse(text: &str) -> Option<i64> {
    parse_unix(text).or_else(|| i64::try_from(parse_date(text)?.as_nanos()).ok())
}

fn parse_fraction(digits: &str) -> Option<i64> {
    if digits.is_empty() || digits.len() > 9 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let scale = 10_i64.pow(9 - u32::try_from(digits.len()).ok()?);
    digits.parse::<i64>().ok()?.checked_mul(scale)
}

fn parse_unix(text: &str) -> Option<i64> {
    let (whole, fraction) = match text.split_once('.') {
        Some((whole, fraction)) => (whole, parse_fraction(fraction)?),
        None => (text, 0),
    };
    whole.parse::<i64>().ok()?.checked_mul(NANOS)?.checked_add(fraction)
}

/// Returns the time since the Unix epoch. Clients may omit the offset, or the whole time of day.
fn parse_date(text: &str) -> Option<SignedDuration> {
    // An annotation such as `[Europe/Berlin]` would be ignored.
    if text.contains('[') {
        return None;
    }
    let pieces = Pieces::parse(text).ok()?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let offset = pieces.to_numeric_offset().map_or(0, |offset| offset.seconds());
    Some(local.duration_since(EPOCH) - SignedDuration::from_secs(offset.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_like_go() {
        assert_eq!(from_wall(Wall(0)), "1970-01-01T00:00:00.000Z");
        assert_eq!(from_wall(Wall(1_709_210_096_789)), "2024-02-29T12:34:56.789Z");
        assert_eq!(with_seconds(Wall(1_709_210_096_789)), "2024-02-29T12:34:56Z");
        assert_eq!(from_wall(Wall(u64::MAX)), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn the_first_and_the_last_day_are_parsed() {
        assert_eq!(to_wall("9999-12-31T23:59:59.999Z"), Some(Wall(253_402_300_799_999)));
        assert_eq!(unix_seconds("0001-01-01T00:00:00Z"), Some(-62_135_596_800));
        assert_eq!(to_wall("0001-01-01T00:00:00Z"), None);
    }

    #[test]
    fn parses_all_client_formats() {
        let second = 1_709_210_096 * NANOS;
        for (text, nanos) in [
            ("1709210096", second),
            ("1709210096.5", second + NANOS / 2),
            ("1709210096.000000007", second + 7),
            ("2024-02-29T12:34:56Z", second),
            ("2024-02-29T12:34:56", second),
            ("2024-02-29T14:34:56.25+02:00", second + NANOS / 4),
            ("2024-02-29", 1_709_164_800 * NANOS),
        ] {
            assert_eq!(parse(text), Some(nanos), "{text}");
        }
    }

    #[test]
    fn refuses_garbage_without_a_panic() {
        for text in [
            "",
            "now",
            "1.",
            "-",
            "2024-13-01",
            "2024-02-31",
            "2024-02-29T12:34:56[Europe/Berlin]",
            "2024-02-29Tx",
            "99999999999999999999",
            "2024-02-29T12:34:56+0x:00",
            "ä024-02-29",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn timestamps_match_the_calendar() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000000000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999000000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000000000Z"),
            (1_709_164_800_001, "2024-02-29T00:00:00.001000000Z"),
            (1_735_689_599_000, "2024-12-31T23:59:59.000000000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000000000Z"),
        ] {
            assert_eq!(with_nanos(Wall(ms)), text);
        }
    }

    #[test]
    fn every_day_round_trips() {
        for day in (0..200_000_u32).step_by(17) {
            let text = from_wall(Wall(u64::from(day) * 86_400_000));
            assert_eq!(unix_seconds(&text), Some(i64::from(day) * 86_400), "{text}");
        }
    }
}
