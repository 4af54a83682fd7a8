//! Reads the reason of a task from the response of a 0.7.0 node, which sends only sentences.

use super::Reason;

/// Reads a task's status in Docker's API: its error, or else its message. There, a health check's output follows the error.
pub fn decode_status(message: &str, error: &str) -> Reason {
    let error = error
        .split_once("last health check: ")
        .map_or(error, |(error, _)| error.trim_end_matches("; "));
    Reason::decode(if error.is_empty() { message } else { error })
}
