//! Summaries of the lists that Kubernetes clients have read lately, from which their watches start.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use shoal_system::lock::locked;
use tokio::time::Instant;

const MAX_AGE: Duration = Duration::from_secs(60);
/// In all lists but the latest. A list counts as one object more than it has.
const MAX_OBJECTS: usize = 20_000;

/// The namespace, the name and the uid of an object.
pub(crate) type Identity = [String; 3];

#[derive(Debug)]
struct Summary {
    version: String,
    query: String,
    at: Instant,
    hashes: Vec<(Identity, u128)>,
}

/// Newest first.
#[derive(Debug, Default)]
pub(crate) struct RecentLists(Mutex<VecDeque<Summary>>);

impl RecentLists {
    /// Returns the list's version, which no record and no other process has.
    pub(crate) fn add(&self, query: String, hashes: Vec<(Identity, u128)>) -> String {
        let version = rand::random_range(1_u64 << 62..1 << 63).to_string();
        let (mut lists, mut total) = (locked(&self.0), 0);
        lists.retain(|list| {
            total += list.hashes.len() + 1;
            total <= MAX_OBJECTS && list.at.elapsed() < MAX_AGE
        });
        lists.push_front(Summary { version: version.clone(), query, at: Instant::now(), hashes });
        version
    }

    pub(crate) fn find(&self, query: &str, version: &str) -> Option<Vec<(Identity, u128)>> {
        locked(&self.0)
            .iter()
            .find(|list| list.version == version && list.query == query)
            .map(|list| list.hashes.clone())
    }
}
