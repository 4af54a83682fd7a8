//! Durations in Go's syntax, as Docker's flags take them.

use membership::time::Millis;

/// Like [`parse_nanos`], rounded down to milliseconds.
pub(crate) fn parse_millis(text: &str) -> Option<Millis> {
    Some(Millis(parse_nanos(text).ok()?.unsigned_abs() / 1_000_000))
}

/// Parses a Go duration (`300ms`, `1.5s`, `1h30m`) into nanoseconds.
///
/// # Errors
/// Shows the syntax.
pub fn parse_nanos(text: &str) -> Result<i64, String> {
    const UNITS: [(&str, i64); 7] = [
        ("ns", 1),
        ("us", 1_000),
        ("µs", 1_000),
        ("ms", 1_000_000),
        ("s", 1_000_000_000),
        ("m", 60_000_000_000),
        ("h", 3_600_000_000_000),
    ];
    let invalid = || format!("'{text}' is not a duration: write it like 500ms, 10s or 1m30s");
    if text == "0" {
        return Ok(0);
    }
    let (mut rest, mut total) = (text, 0_i64);
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(invalid)?;
        let (number, tail) = rest.split_at(digits);
        let end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let unit = UNITS.iter().find(|(name, _)| *name == &tail[..end]).ok_or_else(invalid)?.1;
        let part = scale_decimal(number, unit).ok_or_else(invalid)?;
        total = total.checked_add(part).ok_or_else(invalid)?;
        rest = &tail[end..];
    }
    Ok(total)
}

/// Multiplies a decimal number by `unit` and truncates the result, without floating point.
pub fn scale_decimal(number: &str, unit: i64) -> Option<i64> {
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    if (integer.is_empty() && fraction.is_empty()) || !digits(integer) || !digits(fraction) {
        return None;
    }
    let integer: i128 = if integer.is_empty() { 0 } else { integer.parse().ok()? };
    let mut value = integer.checked_mul(i128::from(unit))?;
    // Eighteen digits are finer than any unit.
    let fraction = fraction.get(..fraction.len().min(18))?;
    if !fraction.is_empty() {
        let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
        value += fraction.parse::<i128>().ok()? * i128::from(unit) / scale;
    }
    i64::try_from(value).ok()
}
