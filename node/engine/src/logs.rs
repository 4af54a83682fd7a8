//! Task logs, as the runtimes produce them and as peers and the API pass them on.

use futures_util::stream::BoxStream;
use membership::time::Wall;
use serde::{Deserialize, Serialize};

/// Selects part of a task's log. Part of the peer wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogOptions {
    pub stdout: bool,
    pub stderr: bool,
    pub follow: bool,
    /// Only lines written at this time or later.
    pub since: Option<Wall>,
    /// Only lines written up to this time.
    pub until: Option<Wall>,
    /// The number of trailing lines; `None` means all.
    pub tail: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogSource {
    Stdout,
    Stderr,
    /// A service with a terminal has one stream of raw bytes, not of lines.
    Console,
}

/// Maximum payload of one [`LogFrame`], in bytes. A longer line continues in the next frame.
pub const MAX_LOG_FRAME_BYTES: usize = 64 * 1024;

/// One log line including its line feed, or a chunk of raw bytes for a service with a terminal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFrame {
    pub source: LogSource,
    /// RFC 3339 with nine digits, by the clock of the node that ran it.
    pub timestamp: String,
    /// At most [`MAX_LOG_FRAME_BYTES`].
    pub line: Vec<u8>,
}

pub type LogStream = BoxStream<'static, Result<LogFrame, LogsUnavailable>>;

/// A task's log cannot be opened or read further. The message is meant for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct LogsUnavailable(pub String);
