//! Parsers for the quantities in a scenario file: durations (`30s`, `1h30m`), percentages (`5%`), bytes (`2GiB`) and
//! cores (`0.5`).
//!
//! All are parsed into integers, so that a run does not depend on floating-point rounding.

use shoal_model::units::{parse_nanos, scale_decimal};

use crate::kernel::time::Span;

/// Unlike in Docker's flags, a size needs a unit, and `MB` and `GB` are decimal.
const BYTES: [(&str, u64); 7] = [
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("B", 1),
];

/// The maximum duration.
const LONGEST: Span = Span::secs(400 * 86_400);

/// Parses a duration such as `500ms`, `30s`, `1h30m` or `2.5s`.
///
/// # Errors
/// A message that explains the expected format.
pub fn span(text: &str) -> Result<Span, String> {
    match u64::try_from(parse_nanos::<u128>(text)? / 1_000).map(Span) {
        Ok(span) if span <= LONGEST => Ok(span),
        _ => Err(format!("'{text}' is longer than 400 days")),
    }
}

/// Parses a percentage such as `30%` or `0.5%` into thousandths.
///
/// # Errors
/// A message that explains the expected format.
pub fn share(text: &str) -> Result<u32, String> {
    let number =
        text.trim().strip_suffix('%').and_then(|number| scale_decimal::<u64>(number.trim(), 10));
    match number {
        Some(share) if share <= 1000 => Ok(share as u32),
        Some(_) => Err(format!("'{text}' is more than 100%")),
        None => Err(format!("'{text}' is not a percentage: expected a value such as 30% or 0.5%")),
    }
}

/// Parses a memory size such as `512MiB` or `2GiB`.
///
/// # Errors
/// A message that explains the expected format.
pub fn bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let found = BYTES.iter().find_map(|(unit, size)| Some((text.strip_suffix(unit)?, *size)));
    found.and_then(|(number, size)| scale_decimal(number.trim(), size)).ok_or_else(|| {
        format!("'{text}' is not a memory size: expected a value such as 512MiB or 2GiB")
    })
}

/// Converts a number of cores such as `0.5` or `4` into millicores.
///
/// # Errors
/// A message that explains the expected format.
pub fn cores(value: f64) -> Result<u64, String> {
    // Format with three decimal places, which is exact for realistic input, and parse that as an integer.
    (value.is_finite() && (0.0..=100_000.0).contains(&value))
        .then(|| scale_decimal(&format!("{value:.3}"), 1000))
        .flatten()
        .ok_or_else(|| {
            format!("{value} is not a valid number of cores: expected a value such as 0.5 or 4")
        })
}

/// Parses a clock offset such as `-1h` or `+90s` into milliseconds.
///
/// # Errors
/// A message that explains the expected format.
pub fn offset_ms(text: &str) -> Result<i64, String> {
    let (sign, rest) = match text.trim().strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.trim().trim_start_matches('+')),
    };
    let off = span(rest)?;
    i64::try_from(off.as_ms())
        .map(|ms| sign * ms)
        .map_err(|_| format!("'{text}' is too large an offset"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        assert_eq!(span("30s"), Ok(Span::secs(30)));
        assert_eq!(span("1h30m"), Ok(Span::secs(5400)));
        assert_eq!(span("2.5s"), Ok(Span::ms(2500)));
        assert_eq!(span("100us"), Ok(Span::us(100)));
        assert_eq!(span("0"), Ok(Span::ZERO));
        for invalid in
            ["", "30", "s", "soon", "-3s", "1..s", "3 parsecs", "99999999999h", "500d", "ä1s"]
        {
            assert!(span(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn shares_bytes_cores_and_offsets() {
        assert_eq!(share("30%"), Ok(300));
        assert_eq!(share("0.5%"), Ok(5));
        assert!(share("101%").is_err() && share("30").is_err() && share("x%").is_err());
        assert_eq!(bytes("2GiB"), Ok(2 << 30));
        assert_eq!(bytes("1.5KiB"), Ok(1536));
        assert!(bytes("2").is_err() && bytes("GiB").is_err());
        assert_eq!(cores(0.5), Ok(500));
        assert!(cores(-1.0).is_err() && cores(f64::NAN).is_err());
        assert_eq!(offset_ms("-1h"), Ok(-3_600_000));
        assert_eq!(offset_ms("+20s"), Ok(20_000));
    }
}
