//! Amounts such as `500m`, `1.5Gi` and `1e3`.

use serde_json::Value;

use crate::json::plain;

const DECIMAL: [&str; 8] = ["m", "", "k", "M", "G", "T", "P", "E"];
const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
/// Keeps every product below within 128 bits.
const MAX_DIGITS: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quantity {
    /// In thousandths, rounded up.
    milli: u128,
    is_binary: bool,
}

impl Quantity {
    /// `None` unless it is an amount of 0 or more.
    pub(crate) fn parse(value: &Value) -> Option<Self> {
        let text = plain(value);
        let text = text.trim().trim_start_matches('+');
        let (number, suffix) = text.split_at(
            text.find(|character: char| !character.is_ascii_digit() && character != '.')
                .unwrap_or(text.len()),
        );
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits =
            Some(format!("{whole}{fraction}")).filter(|digits| digits.len() <= MAX_DIGITS)?;
        let binary = BINARY.iter().position(|known| *known == suffix).unwrap_or(0);
        let exponent: i32 = match DECIMAL.iter().position(|known| *known == suffix) {
            Some(step) => 3 * step as i32,
            None if binary > 0 => 3,
            None if suffix == "u" => -3,
            None if suffix == "n" => -6,
            None => i32::from(suffix.strip_prefix(['e', 'E'])?.parse::<i8>().ok()?) + 3,
        } - fraction.len() as i32;
        let (scaled, power) = (
            digits.parse::<u128>().ok()? << (10 * binary),
            10_u128.checked_pow(exponent.unsigned_abs())?,
        );
        let milli =
            if exponent < 0 { scaled.div_ceil(power) } else { scaled.checked_mul(power)? };
        Some(Self { milli, is_binary: binary > 0 })
    }

    pub(crate) fn milli(self) -> u64 {
        self.milli.min(i64::MAX as u128) as u64
    }

    /// Rounded up.
    pub(crate) fn whole(self) -> u64 {
        self.milli.div_ceil(1_000).min(i64::MAX as u128) as u64
    }
}

/// The form in which Kubernetes returns an amount. Clients that read and write an object produce it too, so any other
/// would look like a change.
impl std::fmt::Display for Quantity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let is_binary =
            self.is_binary && self.milli.is_multiple_of(1_000) && self.milli >= 1_024_000;
        let (mut number, step, suffixes) = match (self.milli, is_binary) {
            (0, _) => return f.write_str("0"),
            (milli, true) => (milli / 1_000, 1_024, &BINARY[..]),
            (milli, false) => (milli, 1_000, &DECIMAL[..]),
        };
        let mut suffix = 0;
        while number.is_multiple_of(step) && suffix + 1 < suffixes.len() {
            (number, suffix) = (number / step, suffix + 1);
        }
        write!(f, "{number}{}", suffixes[suffix])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn amounts_get_their_canonical_form() {
        let canonical = |value: Value| Quantity::parse(&value).map(|quantity| quantity.to_string());
        for (given, expected) in [
            (json!(0.5), "500m"),
            (json!("1000m"), "1"),
            (json!("1.5Gi"), "1536Mi"),
            (json!("1024Mi"), "1Gi"),
            (json!("129e6"), "129M"),
            (json!(".1m"), "1m"),
            (json!(2000), "2k"),
            (json!("0Gi"), "0"),
        ] {
            assert_eq!(canonical(given).as_deref(), Some(expected));
        }
        for text in ["", "-1", "1GB", "Gi", "1.2.3", "9e99", "1e-99"] {
            assert_eq!(canonical(json!(text)), None, "{text}");
        }
    }
}
