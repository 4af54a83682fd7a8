//! Text as people save it: with a byte-order mark or without, in UTF-8 or in UTF-16, with the line ends of any system.
//!
//! What a file says of itself is heeded. What cannot be told (a code page of one country) is refused with its cause:
//! a guess would turn a name into another one.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Why a text file cannot be read, as the end of a sentence about it.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it has more than {most} bytes")]
    TooLong { most: u64 },
    #[error("it is saved as {what}: save it as UTF-8")]
    Encoding { what: &'static str },
    #[error(
        "line {line} is not UTF-8 (byte {byte:#04x}): it is saved in an older code page. Save it as UTF-8"
    )]
    CodePage { line: usize, byte: u8 },
    #[error("line {line} has a zero byte in it: it is damaged, or no text")]
    NotText { line: usize },
}

/// Reads a text file of at most `most` bytes.
///
/// # Errors
/// See [`TextError`].
pub fn read_text(path: &Path, most: u64) -> Result<String, TextError> {
    let mut bytes = Vec::new();
    File::open(path)?.take(most.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > most {
        return Err(TextError::TooLong { most });
    }
    decode(&bytes)
}

/// Reads a file for a parser of bytes, such as that of certificates: as [`read_text`] where it is text, else as it is,
/// since there may be anything between the parts that count.
///
/// # Errors
/// What the system says.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    Ok(decode(&bytes).map(String::into_bytes).unwrap_or(bytes))
}

/// The text in these bytes, without a byte-order mark and with `\n` at the end of each line.
///
/// # Errors
/// See [`TextError`].
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let text = match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => utf8(rest)?,
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => {
            return Err(TextError::Encoding { what: "UTF-32" });
        }
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        // Without a mark: no text that people write for shoal has a zero byte in it.
        [1..=255, 0, 1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=255, 0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    if let Some(at) = text.find('\0') {
        return Err(TextError::NotText { line: line_of(&text.as_bytes()[..at]) });
    }
    // What editors of old systems put at the end of a file.
    let text = text.strip_suffix('\u{1a}').unwrap_or(&text);
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// A parser's complaint about the byte `at`, with its likely cause where that cannot be seen: a character that came along when the
/// line was copied from a page or a document.
pub fn with_unseen_cause(complaint: &str, text: &str, at: Option<usize>) -> String {
    let complaint = complaint.trim_end();
    let Some((before, after)) = at.and_then(|at| text.split_at_checked(at)) else {
        return complaint.to_owned();
    };
    let line = before.rsplit('\n').take(1).chain(after.split('\n').take(1));
    let cause = line.flat_map(str::chars).find_map(|letter| match letter {
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => {
            Some((letter, "an invisible character: remove it"))
        }
        '\u{2018}'..='\u{201f}' => Some((letter, "a typographic quote: write a plain one")),
        _ if letter.is_whitespace() && !letter.is_ascii() => {
            Some((letter, "a no-break or other special space: write a plain one"))
        }
        _ => None,
    });
    let Some((letter, what)) = cause else { return complaint.to_owned() };
    format!(
        "{complaint}\nLine {} has U+{:04X}, {what}.",
        line_of(before.as_bytes()),
        u32::from(letter)
    )
}

fn line_of(before: &[u8]) -> usize {
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

fn utf8(bytes: &[u8]) -> Result<String, TextError> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(error) => {
            let (before, rest) = bytes.split_at(error.valid_up_to());
            let byte = rest.first().copied().unwrap_or_default();
            Err(TextError::CodePage { line: line_of(before), byte })
        }
    }
}

fn utf16(bytes: &[u8], unit: impl Fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let cut = TextError::Encoding { what: "UTF-16, and damaged" };
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(cut) };
    let units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
    String::from_utf16(&units).map_err(|_| cut)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test that cannot go on shall say where")]

    use super::*;

    #[test]
    fn one_text_in_every_dress() {
        let text = "name = \"höst\"\nzone = \"a\"\n";
        let units = || text.encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        let dressed = [
            text.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
            text.replace('\n', "\r\n").into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            [text.as_bytes(), b"\x1A"].concat(),
            [b"\xFF\xFE", little.as_slice()].concat(),
            [b"\xFE\xFF", big.as_slice()].concat(),
            little,
            big,
        ];
        for bytes in dressed {
            assert_eq!(decode(&bytes).unwrap(), text, "{bytes:?}");
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn what_cannot_be_told_is_refused_with_its_cause() {
        let says = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        let latin = says(b"zone = 'a'\nname = 'h\xF6st'\n");
        assert!(latin.contains("line 2") && latin.contains("Save it as UTF-8"), "{latin}");
        assert!(says(b"\xFF\xFE\0\0a\0\0\0").contains("UTF-32"));
        assert!(says(b"\xFF\xFEa\0b").contains("damaged"));
        assert!(says(b"a\nb\0c").contains("line 2 has a zero byte"));
    }

    #[test]
    fn a_file_that_is_too_long_is_not_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("text");
        std::fs::write(&path, "12345").unwrap();
        assert_eq!(read_text(&path, 5).unwrap(), "12345");
        assert!(matches!(read_text(&path, 4), Err(TextError::TooLong { most: 4 })));
    }

    #[test]
    fn what_cannot_be_seen_in_the_line_of_a_complaint_is_named() {
        let text = "a = 1\nb =\u{a0}2\nc = \u{201c}x\u{201d}\n";
        let said = |at| with_unseen_cause("wrong\n", text, at);
        assert!(said(Some(7)).starts_with("wrong\nLine 2 has U+00A0, a no-break"));
        assert!(said(Some(13)).contains("Line 3 has U+201C"));
        assert_eq!([None, Some(2), Some(10), Some(99)].map(said), ["wrong"; 4]);
    }
}
