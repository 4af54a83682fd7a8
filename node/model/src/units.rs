//! Durations and sizes as users write them in flags, settings and labels. No floating point is involved.

use membership::time::Millis;

const SECOND: u64 = 1_000_000_000;
const DAY: u64 = 86_400 * SECOND;
/// Far beyond any use, and small enough to add to a time in milliseconds.
const MAX_NANOS: u128 = u32::MAX as u128 * DAY as u128;

/// Parses a duration in Go's syntax, with `d` for 24 hours, into nanoseconds: `300ms`, `1.5s`, `1h30m`, `7d`. Only `0`
/// needs no unit. Spaces around numbers and units are ignored.
///
/// # Errors
/// Shows the syntax if the text is malformed, negative or too large for `T`.
pub fn parse_nanos<T: TryFrom<u128>>(text: &str) -> Result<T, String> {
    sum_nanos(text)
        .and_then(|nanos| T::try_from(nanos).ok())
        .ok_or_else(|| format!("'{text}' is not a duration: write it like 500ms, 10s, 1m30s or 7d"))
}

/// Like [`parse_nanos`], rounded down to milliseconds.
///
/// # Errors
/// Shows the syntax.
pub fn parse_duration(text: &str) -> Result<Millis, String> {
    parse_nanos(text).map(|nanos: u128| Millis((nanos / 1_000_000) as u64))
}

fn sum_nanos(text: &str) -> Option<u128> {
    let text = text.trim();
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }
    let mut total = 0_u128;
    loop {
        let (number, tail) = split_number(rest);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let nanos = match unit.trim() {
            "ns" => 1,
            // The micro sign and the Greek letter.
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => SECOND,
            "m" => 60 * SECOND,
            "h" => 3_600 * SECOND,
            "d" => DAY,
            _ => return None,
        };
        total = total.checked_add(scale_decimal(number, nanos)?).filter(|sum| *sum <= MAX_NANOS)?;
        if tail.is_empty() {
            return Some(total);
        }
        rest = tail;
    }
}

/// Parses a size into bytes: `1000`, `64m`, `1.5g`, `512MiB`. All units are powers of 1024, as in Docker's flags.
pub fn parse_size<T: TryFrom<u128>>(text: &str) -> Option<T> {
    let (number, unit) = split_number(text.trim());
    let unit = unit.trim().to_ascii_lowercase();
    let prefix = unit.trim_end_matches('b').trim_end_matches('i');
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == prefix)?;
    scale_decimal(number, 1 << (10 * power))
}

/// Formats a size with at most one decimal, rounded down: `1.5 GiB`.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (bytes.max(1).ilog(1024) as usize).min(UNITS.len() - 1);
    match (u128::from(bytes) * 10) >> (10 * unit) {
        tenths if tenths % 10 == 0 => format!("{} {}", tenths / 10, UNITS[unit]),
        tenths => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]),
    }
}

/// Multiplies an unsigned decimal number by `unit` and rounds down. `None` if it is malformed or too large for `T`.
pub fn scale_decimal<T: TryFrom<u128>>(number: &str, unit: u64) -> Option<T> {
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if (integer.is_empty() && fraction.is_empty()) || !is_digits(integer) || !is_digits(fraction) {
        return None;
    }
    let scale = |digits: &str| match digits {
        "" => Some(0),
        _ => digits.parse::<u128>().ok()?.checked_mul(unit.into()),
    };
    // Eighteen digits are finer than any unit.
    let places = fraction.len().min(18);
    let fraction = scale(&fraction[..places])? / 10_u128.pow(places as u32);
    T::try_from(scale(integer)?.checked_add(fraction)?).ok()
}

fn is_numeric(ch: char) -> bool {
    ch.is_ascii_digit() || ch == '.'
}

fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.find(|ch| !is_numeric(ch)).unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax_with_days() {
        for (text, millis) in [
            ("0", 0),
            ("300ms", 300),
            ("1.5s", 1_500),
            ("1.s", 1_000),
            ("1h30m", 5_400_000),
            ("1m 30s", 90_000),
            (" +90 s", 90_000),
            ("2500µs", 2),
            ("30d", 2_592_000_000),
            ("4294967295d", 4_294_967_295 * 86_400_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Millis(millis)), "{text}");
        }
        for text in ["", "30", "1m30", "d", "1..5s", "1 5s", "-1d", "1M", "30 days", "99999999999d"]
        {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_nanos("5ns"), Ok(5_i64));
        assert!(parse_nanos::<i64>("9999999h").is_err());
    }

    #[test]
    fn sizes_are_formatted() {
        assert_eq!(format_size(0), "0 B");
        assert_eq!(format_size(1536), "1.5 KiB");
        assert_eq!(format_size(8 << 30), "8 GiB");
        assert_eq!(format_size(u64::MAX), "16777215.9 TiB");
    }
}
