//! Joins the pieces into which the engine splits a long log line, while the lines of other tasks arrive between them.

use std::collections::BTreeMap;

/// The size of the engine's pieces. A shorter one without a line break is the last output of its task.
const MIN_PIECE_BYTES: usize = 16 * 1024;
/// The limit for all unfinished lines together. Beyond it, a line is passed on in parts.
const MAX_PENDING_BYTES: usize = 256 * 1024 * 1024;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct LogLine {
    /// 1 for standard output, and 2 for standard error.
    pub(super) stream: u8,
    pub(super) timestamp: Option<String>,
    /// `NAME=VALUE` pairs, separated by commas, which identify the task.
    details: String,
    pub(super) text: Vec<u8>,
}

impl LogLine {
    pub(super) fn detail(&self, name: &str) -> &str {
        let mut pairs = self.details.split(',');
        pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }
}

pub(super) struct LogLines {
    has_timestamps: bool,
    /// By stream and details.
    unfinished: BTreeMap<(u8, String), LogLine>,
}

impl LogLines {
    pub(super) fn new(has_timestamps: bool) -> Self {
        Self { has_timestamps, unfinished: BTreeMap::new() }
    }

    /// Takes a frame's `[TIMESTAMP ]DETAILS TEXT`, and returns the line that it completes.
    pub(super) fn push(&mut self, stream: u8, mut payload: &[u8]) -> Option<LogLine> {
        let timestamp = self.has_timestamps.then(|| take_word(&mut payload));
        let key = (stream, take_word(&mut payload));
        let mut line = self.unfinished.remove(&key).unwrap_or_else(|| LogLine {
            stream,
            timestamp,
            details: key.1.clone(),
            text: Vec::new(),
        });
        line.text.extend_from_slice(payload);
        let continues = payload.len() >= MIN_PIECE_BYTES && !payload.ends_with(b"\n");
        if continues && self.pending_bytes() + line.text.len() < MAX_PENDING_BYTES {
            self.unfinished.insert(key, line);
            return None;
        }
        Some(line)
    }

    fn pending_bytes(&self) -> usize {
        self.unfinished.values().map(|line| line.text.len()).sum()
    }

    pub(super) fn into_unfinished(self) -> impl Iterator<Item = LogLine> {
        self.unfinished.into_values()
    }
}

/// Removes the bytes up to the first space, and the space.
fn take_word(bytes: &mut &[u8]) -> String {
    let mut parts = bytes.splitn(2, |byte| *byte == b' ');
    let word = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
    *bytes = parts.next().unwrap_or_default();
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_stays_whole_among_those_of_other_tasks_and_streams() {
        let (mut lines, piece) = (LogLines::new(true), "x ".repeat(MIN_PIECE_BYTES / 2));
        let mut push = |stream, payload: &str| {
            let line = lines.push(stream, payload.as_bytes())?;
            let text = String::from_utf8_lossy(&line.text).replace(&piece, "P");
            Some(format!("{} {} {text}", line.timestamp.as_ref()?, line.detail("task")))
        };
        assert_eq!(push(1, &format!("t1 task=a {piece}")), None);
        assert_eq!(push(1, "t2 node=n,task=b other\n").unwrap(), "t2 b other\n");
        assert_eq!(push(2, "t3 task=a error\n").unwrap(), "t3 a error\n");
        assert_eq!(push(1, &format!("t4 task=a {piece}")), None);
        assert_eq!(push(1, "t5 task=a end\n").unwrap(), "t1 a PPend\n");
        assert_eq!(push(1, "t6 task=a last words").unwrap(), "t6 a last words");
        assert_eq!(push(1, &format!("t7 task=b {piece}")), None);
        assert_eq!(
            Vec::from_iter(lines.into_unfinished().map(|line| line.text)),
            [piece.as_bytes()]
        );
    }
}
