//! Limits the requests and streams of each user on this node, so that one team cannot use up what serves all. Admins and
//! the clients of sockets are exempt.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::Method;
use membership::id::NodeId;
use shoal_system::lock::locked;
use tokio::time::{Instant, sleep};

/// A leaky bucket: each request adds its cost, and waits while the bucket holds more than `BURST`.
const READ_COST: Duration = Duration::from_millis(5);
const CHANGE_COST: Duration = Duration::from_millis(50);
const BURST: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StreamKind {
    /// A request about a container on another host.
    Session,
    Log,
}

/// Counts as one open stream until it is dropped.
pub(crate) type StreamPermit = Arc<()>;

#[derive(Debug, Default)]
pub(crate) struct UserLimits {
    /// When each user's bucket is empty.
    buckets: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Instant>>>>,
    streams: Mutex<BTreeMap<(String, NodeId, StreamKind), StreamPermit>>,
}

impl UserLimits {
    /// Waits for the user's turn. A delay is better than a 429, which Docker's clients do not retry.
    pub(crate) async fn pace(&self, user: &str, method: &Method) {
        let new = || Arc::new(Instant::now().into());
        let bucket = Arc::clone(locked(&self.buckets).entry(user.to_owned()).or_insert_with(new));
        let mut empty_at = bucket.lock().await;
        if let Some(excess) = empty_at.saturating_duration_since(Instant::now()).checked_sub(BURST)
        {
            sleep(excess).await;
        }
        *empty_at =
            Instant::now().max(*empty_at) + if method.is_safe() { READ_COST } else { CHANGE_COST };
    }

    /// # Errors
    /// The user already has a quarter of the streams that the host accepts.
    pub(crate) fn open_stream(
        &self,
        user: &str,
        host: NodeId,
        kind: StreamKind,
    ) -> Result<StreamPermit, String> {
        let (limit, noun) = match kind {
            StreamKind::Session => (64, "connections to containers"),
            StreamKind::Log => (256, "logs"),
        };
        let mut streams = locked(&self.streams);
        streams.retain(|_, permit| Arc::strong_count(permit) > 1);
        let permit = streams.entry((user.to_owned(), host, kind)).or_default();
        if Arc::strong_count(permit) > limit {
            return Err(format!(
                "user {user} already has {limit} {noun} open on that host: close some"
            ));
        }
        Ok(Arc::clone(permit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_beyond_the_burst_delay_only_their_user() {
        let (limits, started) = (UserLimits::default(), Instant::now());
        for _ in 0..=800 {
            limits.pace("ann", &Method::POST).await;
        }
        for _ in 0..1000 {
            limits.pace("bob", &Method::GET).await;
        }
        assert_eq!(started.elapsed().as_secs(), 10);
    }

    #[test]
    fn streams_are_counted_by_user_and_host_until_they_close() {
        let limits = UserLimits::default();
        let open = |user, host| limits.open_stream(user, NodeId(host), StreamKind::Session);
        let mut held = Vec::from_iter((0..100).flat_map(|_| open("ann", 1)));
        assert_eq!(held.len(), 64);
        assert!(open("bob", 1).is_ok() && open("ann", 2).is_ok());
        held.pop();
        assert!(open("ann", 1).is_ok());
    }
}
