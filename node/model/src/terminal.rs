//! Makes users' text safe to print. Other clients than shoal's own, such as the docker CLI, print what they receive.

use std::fmt::Write;

/// Escapes every control character except tabs as JSON does, which leaves a single line.
pub fn escape_line(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            _ if character.is_control() && character != '\t' => {
                let _ = write!(escaped, "\\u{:04x}", u32::from(character));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}
