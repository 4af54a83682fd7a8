//! Image names that recently failed to resolve. They distinguish a failed lookup from `--no-resolve-image`, which sends
//! the same spec.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use shoal_system::lock::locked;

/// A client sends its update right after the lookup.
const TTL: Duration = Duration::from_secs(30);
const MAX_ENTRIES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct FailedLookups(Mutex<VecDeque<(String, Instant)>>);

impl FailedLookups {
    pub(crate) fn add(&self, name: &str) {
        let mut failed = locked(&self.0);
        failed.push_front((name.to_owned(), Instant::now()));
        failed.truncate(MAX_ENTRIES);
    }

    /// Each failure accounts for one request.
    pub(crate) fn take(&self, name: &str) -> bool {
        let mut failed = locked(&self.0);
        failed.retain(|(_, at)| at.elapsed() < TTL);
        let position = failed.iter().position(|(failed, _)| failed == name);
        position.and_then(|position| failed.remove(position)).is_some()
    }
}
