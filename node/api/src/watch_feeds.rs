//! Feeds, which compute the changes of a resource once for all its watches. A feed runs while it has subscribers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use shoal_handle::Changes;
use shoal_kubernetes::ApiFailure;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::view::{Change, Selection, State};
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, broadcast};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// A computation rests this many times as long as it worked, so that it takes a bounded part of a core.
pub(crate) const REST_FACTOR: u32 = 9;
const MIN_REST: Duration = Duration::from_millis(50);
/// Work is measured by the clock, so a stalled process must not delay all watches by a multiple of the stall.
const MAX_REST: Duration = Duration::from_secs(5);
/// Some conditions change with the time alone.
const TICK: Duration = Duration::from_secs(2);
/// The address of a pod may arrive just after its task, and does not count as a change of the core's state.
const TICK_AFTER_CHANGE: Duration = Duration::from_millis(400);
/// A subscriber that is more updates behind than this compares the states itself.
const QUEUE: usize = 8;
const MAX_SHARED_BYTES: usize = 8 * 1024 * 1024;

pub(crate) struct Update {
    /// When the feed began to read the state.
    started: Instant,
    pub(crate) state: Arc<State>,
    before: Weak<State>,
    /// `None` if they are too large to keep.
    changes: Option<Vec<Change>>,
}

impl Update {
    /// `None` if the subscriber must compute them.
    pub(crate) fn changes_since(&self, known: &Arc<State>) -> Option<&[Change]> {
        if self.before.as_ptr() == Arc::as_ptr(known) { self.changes.as_deref() } else { None }
    }
}

type Message = Result<Arc<Update>, ApiFailure>;

struct Feed {
    /// Weak, so that subscribers learn of the end of the task.
    sender: broadcast::WeakSender<Message>,
    has_new_subscriber: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
pub(crate) struct Feeds(Mutex<BTreeMap<String, Weak<Feed>>>);

pub(crate) struct Subscription {
    since: Instant,
    updates: broadcast::Receiver<Message>,
    _feed: Arc<Feed>,
}

impl Feeds {
    /// Subscribes to all objects of a target. The other arguments are used if it has no feed yet.
    pub(crate) fn subscribe<F: Future<Output = Result<State, ApiFailure>> + Send + 'static>(
        &self,
        target: &Target,
        revisions: Changes,
        load: impl Fn() -> F + Send + Sync + 'static,
    ) -> Subscription {
        let Target { resource, namespace, name, .. } = target;
        let key = format!("{resource}/{}/{namespace}/{name}", resource.version);
        let (mut feeds, since) = (locked(&self.0), Instant::now());
        if let Some(feed) = feeds.get(&key).and_then(Weak::upgrade)
            && let Some(sender) = feed.sender.upgrade()
        {
            let updates = sender.subscribe();
            feed.has_new_subscriber.notify_one();
            return Subscription { since, updates, _feed: feed };
        }
        let ((sender, updates), notify) = (broadcast::channel(QUEUE), Arc::new(Notify::new()));
        let selection = Selection::named(resource, name);
        let feed = Arc::new(Feed {
            sender: sender.downgrade(),
            has_new_subscriber: Arc::clone(&notify),
            _task: AbortOnDropHandle::new(spawn_task(run(
                selection, revisions, load, sender, notify,
            ))),
        });
        feeds.retain(|_, feed| feed.strong_count() > 0);
        feeds.insert(key, Arc::downgrade(&feed));
        Subscription { since, updates, _feed: feed }
    }
}

impl Subscription {
    /// Skips a state that was read before the subscription, because the client's list may be newer.
    pub(crate) async fn next(&mut self) -> Message {
        loop {
            match self.updates.recv().await {
                Ok(Ok(update)) if update.started < self.since => {}
                Ok(message) => return message,
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => {
                    return Err(ApiFailure::new(500, "the watch has failed: list again"));
                }
            }
        }
    }

    pub(crate) fn is_behind(&self) -> bool {
        !self.updates.is_empty()
    }
}

async fn run<F: Future<Output = Result<State, ApiFailure>>>(
    selection: Selection,
    mut revisions: Changes,
    load: impl Fn() -> F,
    sender: broadcast::Sender<Message>,
    has_new_subscriber: Arc<Notify>,
) {
    let mut known: Option<Arc<State>> = None;
    let mut tick = TICK;
    loop {
        let started = Instant::now();
        let state = match load().await {
            Ok(state) => Arc::new(state),
            Err(failure) => return drop(sender.send(Err(failure))),
        };
        let (before, changes) = match known.replace(Arc::clone(&state)) {
            Some(before) => (Arc::downgrade(&before), compare(&selection, &before, &state).await),
            None => (Weak::new(), None),
        };
        let rest = (started.elapsed() * REST_FACTOR).clamp(MIN_REST, MAX_REST);
        let _ = sender.send(Ok(Arc::new(Update { started, state, before, changes })));
        sleep(rest).await;
        tick = tokio::select! {
            () = revisions.next(Duration::ZERO) => TICK_AFTER_CHANGE,
            () = has_new_subscriber.notified() => tick,
            () = sleep(tick.saturating_sub(rest)) => TICK,
        };
    }
}

async fn compare(selection: &Selection, before: &State, after: &State) -> Option<Vec<Change>> {
    let (mut changes, mut bytes) = (Vec::new(), 0);
    for change in selection.changes(Some(before), after, &|_| true) {
        bytes += change.as_ref().map_or(0, Change::estimate_bytes);
        if bytes > MAX_SHARED_BYTES {
            return None;
        }
        changes.extend(change);
        tokio::task::coop::consume_budget().await;
    }
    Some(changes)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use shoal_handle::CoreHandle;
    use shoal_kubernetes::Resource;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn subscribers_share_each_computation_and_the_last_one_ends_the_feed() {
        static LOADS: AtomicUsize = AtomicUsize::new(0);
        let load = || async {
            let namespaces = vec![format!("n{}", LOADS.fetch_add(1, Ordering::Relaxed))];
            Ok(State { namespaces, ..State::default() })
        };
        let revisions = tokio::sync::watch::Sender::default();
        let (core, _requests) = CoreHandle::new(revisions.subscribe());
        let (feeds, target) = (Feeds::default(), Target::new(Resource::known("Namespace"), "", ""));
        let mut all =
            Vec::from_iter((0..20).map(|_| feeds.subscribe(&target, core.changes(), load)));
        for subscription in &mut all {
            let first = subscription.next().await.unwrap();
            let second = subscription.next().await.unwrap();
            assert_eq!(second.changes_since(&first.state).map(<[_]>::len), Some(2));
            assert!(second.changes_since(&Arc::default()).is_none());
        }
        drop(all);
        sleep(10 * TICK).await;
        assert_eq!(LOADS.load(Ordering::Relaxed), 2);
    }
}
