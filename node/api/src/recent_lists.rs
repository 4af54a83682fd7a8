//! The states behind the lists that Kubernetes clients have read lately. Further pages and watches continue from them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use shoal_kubernetes::view::State;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::time::Instant;

/// Since the last use.
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_BYTES: usize = 32 * 1024 * 1024;
/// This many of the latest lists do not count, so that the clients of a large cluster can still start their watches.
const EXEMPT_LISTS: usize = 3;

#[derive(Debug)]
struct List {
    user: String,
    version: String,
    query: String,
    used: Instant,
    bytes: usize,
    state: Arc<State>,
}

#[derive(Debug)]
pub(crate) struct RecentLists {
    /// The most recently used comes first.
    lists: Arc<Mutex<VecDeque<List>>>,
    expiry: Once,
}

impl Default for RecentLists {
    fn default() -> Self {
        Self { lists: Arc::default(), expiry: Once::new() }
    }
}

impl RecentLists {
    pub(crate) fn add(&self, user: &str, query: String, version: &str, state: Arc<State>) {
        self.expiry.call_once(|| self.start_expiry());
        let bytes = query.len() + state.estimate_bytes();
        let mut lists = locked(&self.lists);
        lists.push_front(List {
            user: user.to_owned(),
            version: version.to_owned(),
            query,
            used: Instant::now(),
            bytes,
            state,
        });
        while let Some(at) = find_excess(&lists) {
            lists.remove(at);
        }
    }

    pub(crate) fn find(&self, query: &str, version: &str) -> Option<Arc<State>> {
        let mut lists = locked(&self.lists);
        let at = lists.iter().position(|list| list.version == version && list.query == query)?;
        let list = lists.remove(at)?;
        let state = Arc::clone(&list.state);
        lists.push_front(List { used: Instant::now(), ..list });
        Some(state)
    }

    /// Removes the state of a query, and returns it with the time since its last use.
    pub(crate) fn take(&self, query: &str) -> Option<(Arc<State>, Duration)> {
        let mut lists = locked(&self.lists);
        let at = lists.iter().position(|list| list.query == query)?;
        lists.remove(at).map(|list| (list.state, list.used.elapsed()))
    }

    /// A state may hold decrypted Secrets, so it must also expire when no further request comes.
    fn start_expiry(&self) {
        let lists = Arc::downgrade(&self.lists);
        spawn_task(async move {
            loop {
                tokio::time::sleep(MAX_AGE).await;
                let Some(lists) = lists.upgrade() else { return };
                locked(&lists).retain(|list| list.used.elapsed() < MAX_AGE);
            }
        });
    }
}

/// If the lists take too much memory, returns the oldest one of the user who takes the most.
fn find_excess(lists: &VecDeque<List>) -> Option<usize> {
    let mut by_user = BTreeMap::<&str, (usize, usize)>::new();
    let mut total = 0;
    for (at, list) in lists.iter().enumerate().skip(EXEMPT_LISTS) {
        let (bytes, oldest) = by_user.entry(&list.user).or_default();
        *bytes += list.bytes;
        *oldest = at;
        total += list.bytes;
    }
    let (_, oldest) = by_user.into_values().max()?;
    (total > MAX_BYTES).then_some(oldest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_lists_evict_those_of_their_own_user() {
        let lists = RecentLists::default();
        lists.add("ann", String::new(), "small", Arc::default());
        let state = Arc::new(State { namespaces: vec![String::new(); 20_000], ..State::default() });
        for version in 0..6 {
            lists.add("bob", String::new(), &version.to_string(), Arc::clone(&state));
        }
        assert!(lists.find("", "small").is_some());
        assert!(lists.find("", "0").is_none() && lists.find("", "5").is_some());
    }
}
