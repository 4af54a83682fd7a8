//! Reads a token or a key from a file or from standard input, which keeps it out of the process list.

use std::io::{IsTerminal, Read};
use std::path::Path;

use shoal_files::TextError;
use zeroize::Zeroizing;

use crate::exit::Failure;
use crate::output::note;

/// Read limit, far larger than a token with any surrounding whitespace.
const MAX_BYTES: u64 = 64 * 1024;

/// `-` is standard input. `noun` names the secret in the prompt and in errors.
pub(crate) fn read(file: &Path, noun: &str) -> Result<Zeroizing<String>, Failure> {
    let text = if file == Path::new("-") && std::io::stdin().is_terminal() {
        note(format!("Paste the {noun} and press Enter:"));
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map(|_| line).map_err(TextError::from)
    } else if file == Path::new("-") {
        let mut bytes = Vec::new();
        let read = std::io::stdin().take(MAX_BYTES).read_to_end(&mut bytes);
        read.map_err(TextError::from).and_then(|_| shoal_files::decode(&bytes))
    } else {
        shoal_files::read_text(file, MAX_BYTES)
    };
    text.map(Zeroizing::new).map_err(|error| {
        Failure::usage(format!("cannot read the {noun} from {}: {error}", file.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_file_may_be_utf16_with_crlf() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let saved: Vec<u8> =
            "\u{feff}SHOAL-1-x\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(file.path(), saved).unwrap();
        assert_eq!(*read(file.path(), "token").unwrap(), "SHOAL-1-x\n");
        std::fs::write(file.path(), b"SHOAL-1-\0").unwrap();
        assert!(read(file.path(), "token").unwrap_err().to_string().contains("not text"));
    }
}
