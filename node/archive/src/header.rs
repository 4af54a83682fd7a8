//! The 512-byte tar header, and the records of pax extended headers.

use std::ops::Range;

pub const BLOCK: usize = 512;

pub const NAME: Range<usize> = 0..100;
pub const MODE: Range<usize> = 100..108;
pub const UID: Range<usize> = 108..116;
pub const GID: Range<usize> = 116..124;
pub const SIZE: Range<usize> = 124..136;
pub const MTIME: Range<usize> = 136..148;
const CHECKSUM: Range<usize> = 148..156;
const TYPE: usize = 156;
pub const LINK: Range<usize> = 157..257;
const MAGIC: Range<usize> = 257..265;
const PREFIX: Range<usize> = 345..500;
const USTAR: &[u8; 8] = b"ustar\x0000";

/// The key prefix of extended attributes.
pub const XATTR: &[u8] = b"SCHILY.xattr.";

/// Returns the number of padding bytes after `len` bytes of data.
pub fn padding(len: u64) -> usize {
    (BLOCK - (len % BLOCK as u64) as usize) % BLOCK
}

pub fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

#[derive(Debug)]
pub struct Header(pub [u8; BLOCK]);

impl Header {
    pub fn new(kind: u8, name: &[u8], size: u64) -> Self {
        let mut header = Self([0; BLOCK]);
        header.0[TYPE] = kind;
        header.0[MAGIC].copy_from_slice(USTAR);
        header.set_text(NAME, name);
        for field in [MODE, UID, GID, MTIME] {
            header.set_number(field, 0);
        }
        header.set_number(SIZE, size);
        header
    }

    /// Truncates text that is too long.
    pub fn set_text(&mut self, field: Range<usize>, text: &[u8]) {
        let len = text.len().min(field.len());
        self.0[field][..len].copy_from_slice(&text[..len]);
    }

    /// Returns whether the number fits in octal. If not it is stored in base 256, for readers that ignore the pax record.
    pub fn set_number(&mut self, field: Range<usize>, number: u64) -> bool {
        let field = &mut self.0[field];
        let octal = format!("{number:0width$o}\0", width = field.len() - 1);
        let fits = octal.len() == field.len();
        if fits {
            field.copy_from_slice(octal.as_bytes());
        } else {
            field.copy_from_slice(&u128::from(number).to_be_bytes()[16 - field.len()..]);
            field[0] |= 0x80;
        }
        fits
    }

    pub fn finish(mut self) -> [u8; BLOCK] {
        let checksum = format!("{:06o}\0 ", self.sum(i64::from));
        self.0[CHECKSUM].copy_from_slice(checksum.as_bytes());
        self.0
    }

    fn sum(&self, value: impl Fn(u8) -> i64) -> i64 {
        let bytes = self.0.iter().enumerate();
        bytes.map(|(at, byte)| value(if CHECKSUM.contains(&at) { b' ' } else { *byte })).sum()
    }

    /// Also accepts a sum of signed bytes, which some old tar implementations write.
    pub fn has_valid_checksum(&self) -> bool {
        let sums = [self.sum(i64::from), self.sum(|byte| byte.cast_signed().into())];
        number(&self.0[CHECKSUM]).is_some_and(|stored| sums.contains(&stored))
    }

    pub fn is_zeros(&self) -> bool {
        self.0 == [0; BLOCK]
    }

    pub fn kind(&self) -> u8 {
        self.0[TYPE]
    }

    pub fn name(&self) -> Vec<u8> {
        let (prefix, name) = (until_nul(&self.0[PREFIX]), until_nul(&self.0[NAME]));
        // GNU's format keeps other fields in place of the prefix.
        if self.0[MAGIC][..6] == USTAR[..6] && !prefix.is_empty() {
            return [prefix, b"/", name].concat();
        }
        name.to_vec()
    }
}

/// A numeric field: octal, or base 256 in two's complement if the first bit is set.
pub fn number(field: &[u8]) -> Option<i64> {
    let (first, rest) = field.split_first()?;
    if first & 0x80 != 0 {
        let top = i128::from((first << 1).cast_signed() >> 1);
        return rest.iter().fold(top, |sum, byte| sum << 8 | i128::from(*byte)).try_into().ok();
    }
    match str::from_utf8(until_nul(field)).ok()?.trim() {
        "" => Some(0),
        digits => u64::from_str_radix(digits, 8).ok()?.try_into().ok(),
    }
}

pub fn decimal<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Appends `LENGTH KEY=VALUE\n`, where the length counts its own digits.
pub fn push_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + 3;
    let digits = |number: usize| number.ilog10() as usize + 1;
    let len = rest + digits(rest + digits(rest));
    records.extend([len.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat());
}

/// Keys and values in their order; None if malformed. Values may contain any bytes.
pub fn parse_records(mut bytes: &[u8]) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut records = Vec::new();
    while bytes.first().is_some_and(|byte| *byte != 0) {
        let space = bytes.iter().position(|byte| *byte == b' ')?;
        let (record, rest) = bytes.split_at_checked(decimal(&bytes[..space])?)?;
        let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = record.iter().position(|byte| *byte == b'=')?;
        records.push((record[..equals].to_vec(), record[equals + 1..].to_vec()));
        bytes = rest;
    }
    Some(records)
}

pub fn format_time((seconds, nanoseconds): (i64, u32)) -> String {
    let total = i128::from(seconds) * 1_000_000_000 + i128::from(nanoseconds);
    let sign = if total < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", total.abs() / 1_000_000_000, total.abs() % 1_000_000_000)
}

pub fn parse_time(text: &[u8]) -> Option<(i64, u32)> {
    let text = str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let total: i128 = format!("{whole}{fraction:0<9.9}").parse().ok()?;
    Some((total.div_euclid(1_000_000_000).try_into().ok()?, total.rem_euclid(1_000_000_000) as u32))
}

/// Escapes the two characters that a key cannot contain, as GNU tar does.
pub fn escape_key(name: &[u8]) -> Vec<u8> {
    let escaped = name.iter().flat_map(|byte| match byte {
        b'%' => b"%25",
        b'=' => b"%3D",
        _ => std::slice::from_ref(byte),
    });
    escaped.copied().collect()
}

pub fn unescape_key(mut key: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    loop {
        let (byte, rest) = match key {
            [] => return name,
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [byte, rest @ ..] => (*byte, rest),
        };
        name.push(byte);
        key = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_beyond_octal_round_trip() {
        for (size, fits) in [(0, true), ((8 << 30) - 1, true), (8 << 30, false), (1 << 50, false)] {
            let mut header = Header::new(b'0', b"file", 0);
            assert_eq!(header.set_number(SIZE, size), fits);
            let header = Header(header.finish());
            assert!(header.has_valid_checksum());
            assert_eq!(number(&header.0[SIZE]), Some(size.cast_signed()));
        }
        assert_eq!(number(&[0xff; 12]), Some(-1));
    }

    #[test]
    fn records_of_every_length_round_trip() {
        for len in 0..1_100 {
            let (mut records, value) = (Vec::new(), vec![b'\n'; len]);
            push_record(&mut records, b"key", &value);
            assert_eq!(parse_records(&records), Some(vec![(b"key".to_vec(), value)]));
        }
        for malformed in ["0 a=b\n", "99 a=b\n", "6 abc\n", "x a=b\n", "6 a=bc"] {
            assert_eq!(parse_records(malformed.as_bytes()), None, "{malformed:?}");
        }
    }

    #[test]
    fn times_before_1970_round_trip() {
        assert_eq!(format_time((-1, 750_000_000)), "-0.250000000");
        assert_eq!(parse_time(b"-0.25"), Some((-1, 750_000_000)));
        assert_eq!(parse_time(b"7.1234567891"), Some((7, 123_456_789)));
        assert_eq!(parse_time(b"7"), Some((7, 0)));
    }
}
