//! Escapes control characters in user-supplied text, to prevent terminal escape injection and forged log lines.
//!
//! All of shoal's own output passes through here: via [`crate::output`] for commands, via `logging::LogFields` for the node's
//! log.
//! The escapes are those of JSON, so JSON output keeps its meaning.

pub(crate) use shoal_model::terminal::escape_line as line;

/// As [`line`], but keeps line breaks.
pub(crate) fn lines(text: &str) -> String {
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

/// As [`lines`], but keeps colours, which end with the text, and accepts CRLF as a line break.
pub(crate) fn task_output(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes).replace("\r\n", "\n");
    let mut parts = text.split("\x1b[");
    let mut escaped = lines(parts.next().unwrap_or_default());
    let mut has_colour = false;
    for part in parts {
        // A Select Graphic Rendition sequence (ECMA-48) has only numbers before its final `m`.
        let is_colour = part
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == ';' || c == ':')
            .starts_with('m');
        has_colour |= is_colour;
        escaped += if is_colour { "\x1b[" } else { "\\u001b[" };
        escaped += &lines(part);
    }
    if has_colour {
        escaped += "\x1b[0m";
    }
    escaped
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HOSTILE: &str = "a\x1b[7m\u{9b}2J\x07\x7f\r\nb\tü";

    #[test]
    fn control_characters_become_visible() {
        assert_eq!(line(HOSTILE), "a\\u001b[7m\\u009b2J\\u0007\\u007f\\r\\nb\tü");
        assert_eq!(lines("a\x08\nb\n"), "a\\u0008\nb\n");
    }

    #[test]
    fn a_task_may_only_colour_its_own_output() {
        assert_eq!(task_output(b"\x1b[1;31mred\r\n"), "\x1b[1;31mred\n\x1b[0m");
        assert_eq!(
            task_output("a\r\x1b[2K\x1b]0;title\x07\u{9b}A\x1b[>4;2m\x1b[".as_bytes()),
            "a\\r\\u001b[2K\\u001b]0;title\\u0007\\u009bA\\u001b[>4;2m\\u001b["
        );
        assert_eq!(task_output(b"\x9b"), "\u{fffd}");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let value = json!({ "error": HOSTILE });
        let printed = lines(&serde_json::to_string_pretty(&value).unwrap());
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), value);
    }

    #[cfg(feature = "node")]
    #[test]
    fn a_log_event_is_one_line_without_control_characters() {
        use std::io::{Read, Seek};

        use crate::logging::LogFields;

        let mut file = tempfile::tempfile().unwrap();
        let log = tracing_subscriber::fmt().with_ansi(false).fmt_fields(LogFields);
        let log = log.with_writer(file.try_clone().unwrap()).finish();
        tracing::subscriber::with_default(
            log,
            || tracing::warn!(error = %HOSTILE, "failed: {HOSTILE}"),
        );
        let mut text = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
        assert!(text.contains("error=a\\u001b[7m"), "{text}");
        assert!(!text.trim_end().contains(|c: char| c.is_control() && c != '\t'), "{text:?}");
    }
}
