//! Decoding of user-written text: UTF-8 or UTF-16, with or without a byte-order mark, with any line endings.
//!
//! A byte-order mark is honoured. Encodings that cannot be detected (legacy code pages) are rejected with the cause,
//! because a wrong guess would silently change names.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// An error reading a text file. The message is phrased to follow a mention of the file.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is larger than {limit} bytes")]
    TooLong { limit: u64 },
    #[error("it is saved as {encoding}: save it as UTF-8")]
    Encoding { encoding: &'static str },
    #[error(
        "line {line} is not UTF-8 (byte {byte:#04x}): it uses a legacy code page. Save it as UTF-8"
    )]
    CodePage { line: usize, byte: u8 },
    #[error("line {line} contains a NUL byte: the file is corrupt or is not text")]
    NotText { line: usize },
}

/// Reads a text file of at most `limit` bytes.
///
/// # Errors
/// See [`TextError`].
pub fn read_text(path: &Path, limit: u64) -> Result<String, TextError> {
    let mut bytes = Vec::new();
    File::open(path)?.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(TextError::TooLong { limit });
    }
    decode(&bytes)
}

/// Reads a PEM file. Text is decoded as by [`read_text`] and passed through [`unindent`]; other
/// content is returned unchanged, since arbitrary bytes may appear between the relevant parts.
///
/// # Errors
/// Returns any IO error.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    Ok(decode(&bytes).map(|text| unindent(&text).into_bytes()).unwrap_or(bytes))
}

/// Removes the white space around each line. A PEM block that was copied from YAML or a web page is often indented.
pub fn unindent(text: &str) -> String {
    Vec::from_iter(text.split('\n').map(str::trim)).join("\n")
}

/// Decodes text, strips the byte-order mark and normalises line endings to `\n`.
///
/// # Errors
/// See [`TextError`].
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let text = match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => utf8(rest)?,
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => {
            return Err(TextError::Encoding { encoding: "UTF-32" });
        }
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        // UTF-16 without a byte-order mark: valid input never contains NUL.
        [1..=255, 0, 1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=255, 0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    if let Some(at) = text.find('\0') {
        return Err(TextError::NotText { line: line_of(&text.as_bytes()[..at]) });
    }
    // The DOS end-of-file marker.
    let text = text.strip_suffix('\u{1a}').unwrap_or(&text);
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Appends a hint to a parse error at byte `at` if that line contains a hard-to-see character, typically pasted from a
/// web page or a document.
pub fn with_hidden_char_hint(message: &str, text: &str, at: Option<usize>) -> String {
    let message = message.trim_end();
    let Some((before, after)) = at.and_then(|at| text.split_at_checked(at)) else {
        return message.to_owned();
    };
    let line = before.rsplit('\n').take(1).chain(after.split('\n').take(1));
    let cause = line.flat_map(str::chars).find_map(|ch| match ch {
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => {
            Some((ch, "an invisible character: remove it"))
        }
        '\u{2018}'..='\u{201f}' => Some((ch, "a typographic quote: use an ASCII quote")),
        _ if ch.is_whitespace() && !ch.is_ascii() => {
            Some((ch, "a no-break or other special space: use an ASCII space"))
        }
        _ => None,
    });
    let Some((ch, description)) = cause else { return message.to_owned() };
    format!(
        "{message}\nLine {} has U+{:04X}, {description}.",
        line_of(before.as_bytes()),
        u32::from(ch)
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
    let malformed = TextError::Encoding { encoding: "malformed UTF-16" };
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(malformed) };
    let units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
    String::from_utf16(&units).map_err(|_| malformed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests should panic at the point of failure")]

    use super::*;

    #[test]
    fn decodes_every_supported_encoding() {
        let text = "name = \"höst\"\nzone = \"a\"\n";
        let units = || text.encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        let encodings = [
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
        for bytes in encodings {
            assert_eq!(decode(&bytes).unwrap(), text, "{bytes:?}");
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn unsupported_encoding_is_rejected_with_cause() {
        let error_for = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        let latin = error_for(b"zone = 'a'\nname = 'h\xF6st'\n");
        assert!(latin.contains("line 2") && latin.contains("Save it as UTF-8"), "{latin}");
        assert!(error_for(b"\xFF\xFE\0\0a\0\0\0").contains("UTF-32"));
        assert!(error_for(b"\xFF\xFEa\0b").contains("malformed"));
        assert!(error_for(b"a\nb\0c").contains("line 2 contains a NUL byte"));
    }

    #[test]
    fn oversized_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("text");
        std::fs::write(&path, "12345").unwrap();
        assert_eq!(read_text(&path, 5).unwrap(), "12345");
        assert!(matches!(read_text(&path, 4), Err(TextError::TooLong { limit: 4 })));
    }

    #[test]
    fn parse_error_names_hidden_character_on_its_line() {
        let text = "a = 1\nb =\u{a0}2\nc = \u{201c}x\u{201d}\n";
        let hint_at = |at| with_hidden_char_hint("wrong\n", text, at);
        assert!(hint_at(Some(7)).starts_with("wrong\nLine 2 has U+00A0, a no-break"));
        assert!(hint_at(Some(13)).contains("Line 3 has U+201C"));
        assert_eq!([None, Some(2), Some(10), Some(99)].map(hint_at), ["wrong"; 4]);
    }
}
