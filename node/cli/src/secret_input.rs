//! Reads a token or a key from a file or from standard input, which keeps it out of the process list.

use std::io::{IsTerminal, Read};
use std::path::Path;

use shoal_files::TextError;
use zeroize::Zeroizing;

use crate::exit::Failure;
use crate::interrupt::{self, Interrupted};
use crate::output::note;
use crate::session::RawMode;

/// Read limit, far larger than a token with any surrounding whitespace.
const MAX_BYTES: u64 = 64 * 1024;

/// `-` is standard input. `noun` names the secret in the prompt and in errors.
pub(crate) fn read(file: &Path, noun: &str) -> Result<Zeroizing<String>, Failure> {
    let text = if file == Path::new("-") && std::io::stdin().is_terminal() {
        note(format!("Paste the {noun} and press Enter:"));
        let line = interrupt::read_blocking(|| {
            let mut line = String::new();
            std::io::stdin().read_line(&mut line).map(|_| line)
        });
        line?.map_err(TextError::from)
    } else if file == Path::new("-") {
        let bytes = read_input(MAX_BYTES)?;
        bytes.map_err(TextError::from).and_then(|bytes| shoal_files::decode(&bytes))
    } else {
        shoal_files::read_text(file, MAX_BYTES)
    };
    text.map(Zeroizing::new).map_err(|error| {
        Failure::usage(format!("cannot read the {noun} from {}: {error}", file.display()))
    })
}

/// Reads standard input to its end, or up to `limit` bytes.
pub(crate) fn read_input(limit: u64) -> Result<std::io::Result<Zeroizing<Vec<u8>>>, Interrupted> {
    interrupt::read_blocking(move || {
        let mut bytes = Zeroizing::new(Vec::new());
        std::io::stdin().take(limit).read_to_end(&mut bytes).map(|_| bytes)
    })
}

/// Reads one line from the terminal without showing it. The line break is not part of the value.
pub(crate) fn ask_hidden(name: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    note(format!("Type the value of {name}, which is not shown, and press Enter:"));
    // In raw mode Ctrl-C is read as input, so it cannot leave the terminal without its echo.
    let _raw_mode = RawMode::enter();
    let mut value = Zeroizing::new(String::new());
    let failed = |reason: &str| Failure::failed(format!("{reason}; nothing was changed"));
    loop {
        let (length, chunk) = interrupt::read_blocking(|| {
            let mut chunk = Zeroizing::new([0; 4_096]);
            (std::io::stdin().read(&mut *chunk).unwrap_or(0), chunk)
        })?;
        let text = std::str::from_utf8(&chunk[..length]).ok().filter(|text| !text.is_empty());
        let mut keys = text.ok_or_else(|| failed("cannot read the terminal"))?.chars();
        while let Some(key) = keys.next() {
            match key {
                '\r' | '\n' if keys.as_str().trim().is_empty() => {
                    return Ok(Zeroizing::new(value.as_bytes().to_vec()));
                }
                '\r' | '\n' => return Err(failed("a value with several lines needs a file")),
                '\u{7f}' | '\u{8}' => _ = value.pop(),
                '\u{15}' => value.clear(),
                _ if key.is_control() && key != '\t' => return Err(failed("cancelled")),
                _ => value.push(key),
            }
        }
    }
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
