//! Decoding of user-written text, with any line endings. It is UTF-8, unless a byte-order mark says UTF-16.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::UTF_8;

/// An error reading a text file. The message is phrased to follow a mention of the file.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is larger than {limit} bytes")]
    TooLong { limit: u64 },
    #[error("line {line} is not valid {encoding}. Save it as UTF-8")]
    Malformed { line: usize, encoding: &'static str },
    #[error(
        "line {line} contains a NUL byte, so the file is not text or has another encoding. Save it as UTF-8"
    )]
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

/// Reads a PEM file, which may have comments in any encoding between its blocks, and passes it through [`unindent`].
///
/// # Errors
/// Returns any IO error.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    Ok(unindent(&decode_lossy(&std::fs::read(path)?)).into_bytes())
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
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    let text = normalise_line_endings(&text);
    let line_of = |wanted: char| 1 + text.lines().take_while(|line| !line.contains(wanted)).count();
    if is_malformed {
        let line = line_of(char::REPLACEMENT_CHARACTER);
        return Err(TextError::Malformed { line, encoding: encoding.name() });
    }
    if text.contains('\0') {
        return Err(TextError::NotText { line: line_of('\0') });
    }
    Ok(text)
}

/// Like [`decode`], but replaces what is malformed with U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> String {
    normalise_line_endings(&UTF_8.decode(bytes).0)
}

fn normalise_line_endings(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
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
            [b"\xFF\xFE", little.as_slice()].concat(),
            [b"\xFE\xFF", big.as_slice()].concat(),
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
        assert!(error_for(b"\xFF\xFEa\0b").contains("not valid UTF-16LE"));
        // UTF-32, and UTF-16 without a byte-order mark.
        for bytes in [&b"\xFF\xFE\0\0a\0\0\0"[..], b"a\0b\0"] {
            assert!(error_for(bytes).contains("Save it as UTF-8"));
        }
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
    fn a_pem_file_may_have_a_comment_in_another_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pem");
        std::fs::write(&path, b"\xEF\xBB\xBF  block\r\nh\xF6st").unwrap();
        assert_eq!(read_pem(&path).unwrap(), "block\nh\u{fffd}st".as_bytes());
    }
}
