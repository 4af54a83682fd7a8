//! Limits the entries that cost a client nothing, such as refusals, so that they cannot displace the rest of the log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(60);
/// Beyond this many keys the counts start again, which admits more entries and drops none.
const MAX_KEYS: usize = 4096;

/// Counts entries by key in a fixed window.
#[derive(Debug, Default)]
pub(super) struct Limiter(BTreeMap<String, Window>);

#[derive(Debug)]
struct Window {
    since: Instant,
    admitted: u32,
    skipped: u64,
}

impl Limiter {
    /// Returns `None` if the entry must be dropped, or else how many were dropped before it.
    pub(super) fn admit(&mut self, key: &str, limit: u32, now: Instant) -> Option<u64> {
        if self.0.len() >= MAX_KEYS {
            self.0.clear();
        }
        let window =
            self.0.entry(key.to_owned()).or_insert(Window { since: now, admitted: 0, skipped: 0 });
        if now.duration_since(window.since) >= WINDOW {
            (window.since, window.admitted) = (now, 0);
        }
        if window.admitted >= limit {
            window.skipped += 1;
            return None;
        }
        window.admitted += 1;
        Some(std::mem::take(&mut window.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_entries_are_counted_and_do_not_affect_other_keys() {
        let (mut limiter, now) = (Limiter::default(), Instant::now());
        assert_eq!([(); 4].map(|()| limiter.admit("a", 2, now)), [Some(0), Some(0), None, None]);
        assert_eq!(limiter.admit("b", 2, now), Some(0));
        assert_eq!(limiter.admit("a", 2, now + WINDOW), Some(2));
    }
}
