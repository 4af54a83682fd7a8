//! The states behind the lists that Kubernetes clients have read lately. Further pages and watches continue from them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use shoal_kubernetes::view::State;
use shoal_system::lock::locked;
use tokio::time::Instant;

/// Since the last use.
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_BYTES: usize = 32 * 1024 * 1024;
/// This many earlier lists stay whatever their size, so that the clients of a large cluster can still start their watches.
const MIN_LISTS: usize = 2;

#[derive(Debug)]
struct List {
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
    /// Returns the list's version, which no record and no other process has.
    pub(crate) fn add(&self, query: String, state: Arc<State>) -> String {
        self.expiry.call_once(|| self.start_expiry());
        let version = rand::random_range(1_u64 << 62..1 << 63).to_string();
        let bytes = query.len() + state.estimate_bytes();
        let mut lists = locked(&self.lists);
        let mut total = bytes;
        let fits = |list: &&List| {
            total += list.bytes;
            total <= MAX_BYTES
        };
        let kept = lists.iter().take_while(fits).count();
        lists.truncate(kept.max(MIN_LISTS));
        lists.push_front(List {
            version: version.clone(),
            query,
            used: Instant::now(),
            bytes,
            state,
        });
        version
    }

    pub(crate) fn find(&self, query: &str, version: &str) -> Option<Arc<State>> {
        let mut lists = locked(&self.lists);
        let at = lists.iter().position(|list| list.version == version && list.query == query)?;
        let list = lists.remove(at)?;
        let state = Arc::clone(&list.state);
        lists.push_front(List { used: Instant::now(), ..list });
        Some(state)
    }

    /// A state may hold decrypted Secrets, so it must also expire when no further request comes.
    fn start_expiry(&self) {
        let lists = Arc::downgrade(&self.lists);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(MAX_AGE).await;
                let Some(lists) = lists.upgrade() else { return };
                locked(&lists).retain(|list| list.used.elapsed() < MAX_AGE);
            }
        });
    }
}
