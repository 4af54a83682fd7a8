//! Waits for members whose engines or disks are slow, without letting them delay the others or repeat their work.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use membership::id::NodeId;
use shoal_core::images::ImageDigest;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::time::{Instant, timeout, timeout_at};

use super::engine::ImageInfo;

/// A member that is not slow responds to a query within this time.
pub(super) const PROMPT_RESPONSE: Duration = Duration::from_secs(2);
/// How long the other members may take to respond once one has the image.
const GRACE: Duration = Duration::from_secs(10);

/// Waits for a member's `response` for `limits.start`, and then until `limits.end` while the member is up.
pub(super) async fn wait_while_up<T, F: Future<Output = bool>>(
    limits: Range<Duration>,
    is_up: impl Fn() -> F,
    response: impl Future<Output = T>,
) -> Option<T> {
    let (started, mut response, mut step) = (Instant::now(), pin!(response), limits.start);
    loop {
        if let Ok(response) = timeout(step, &mut response).await {
            return Some(response);
        }
        if started.elapsed() >= limits.end || !is_up().await {
            return None;
        }
        step = PROMPT_RESPONSE;
    }
}

/// The unanswered queries of one search, which continues with other members meanwhile.
pub(super) struct OpenQueries<'a, T> {
    members: BTreeSet<NodeId>,
    responses: FuturesUnordered<BoxFuture<'a, (NodeId, T)>>,
}

impl<'a, T: Send + 'a> OpenQueries<'a, T> {
    pub(super) fn new() -> Self {
        Self { members: BTreeSet::new(), responses: FuturesUnordered::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn contains(&self, member: NodeId) -> bool {
        self.members.contains(&member)
    }

    pub(super) fn push(&mut self, member: NodeId, query: BoxFuture<'a, T>) {
        self.members.insert(member);
        self.responses.push(Box::pin(async move { (member, query.await) }));
    }

    /// Waits for the next response, unless no query is open.
    pub(super) async fn receive(&mut self) -> Option<(NodeId, T)> {
        let (member, response) = self.responses.next().await?;
        self.members.remove(&member);
        Some((member, response))
    }

    /// Returns the prompt responses of `batch` in its order, followed by the late responses to earlier queries.
    pub(super) async fn receive_prompt(&mut self, batch: &[NodeId]) -> Vec<(NodeId, T)> {
        let deadline = Instant::now() + PROMPT_RESPONSE;
        let mut responses: Vec<(NodeId, T)> = Vec::new();
        while batch.iter().any(|member| self.contains(*member)) {
            let Ok(Some(response)) = timeout_at(deadline, self.receive()).await else { break };
            responses.push(response);
        }
        responses.sort_by_key(|(member, _)| {
            batch.iter().position(|other| other == member).unwrap_or(usize::MAX)
        });
        responses
    }
}

/// Runs all queries at once, and returns what they find in their order. After the first result, the others get only [`GRACE`].
pub(super) async fn gather<T, F: Future<Output = Option<T>>>(queries: Vec<F>) -> Vec<T> {
    let mut pending = FuturesUnordered::new();
    for (index, query) in queries.into_iter().enumerate() {
        pending.push(async move { (index, query.await) });
    }
    let mut found: BTreeMap<usize, T> = BTreeMap::new();
    let mut deadline: Option<Instant> = None;
    loop {
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, pending.next()).await.ok().flatten(),
            None => pending.next().await,
        };
        let Some((index, response)) = next else { return found.into_values().collect() };
        if let Some(response) = response {
            found.insert(index, response);
            deadline = deadline.or(Some(Instant::now() + GRACE));
        }
    }
}

type Found = Result<Option<ImageInfo>, String>;

/// The open lookups in the local engine. Members ask about an image once for each layer, and all of them at the same time.
#[derive(Clone, Default)]
pub(super) struct OpenLookups(Arc<Mutex<BTreeMap<ImageDigest, Shared<BoxFuture<'static, Found>>>>>);

impl OpenLookups {
    /// Returns the result of the open lookup of `image`, or else of `lookup`, which completes even if nobody waits for it.
    pub(super) async fn join(
        &self,
        image: ImageDigest,
        lookup: BoxFuture<'static, Found>,
    ) -> Found {
        let start = || {
            let open = self.clone();
            let task = spawn_task(async move {
                let found = lookup.await;
                locked(&open.0).remove(&image);
                found
            });
            task.map(|joined| joined.map_err(|error| error.to_string())?).boxed().shared()
        };
        let result = locked(&self.0).entry(image).or_insert_with(start).clone();
        result.await
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    fn after(seconds: u64) -> tokio::time::Sleep {
        tokio::time::sleep(Duration::from_secs(seconds))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_member_is_waited_for_only_while_it_is_up() {
        let responds = async |seconds, is_up| {
            let limits = Duration::from_secs(10)..Duration::from_secs(100);
            wait_while_up(limits, || ready(is_up), after(seconds)).await.is_some()
        };
        assert!(responds(9, false).await && responds(99, true).await);
        assert!(!responds(11, false).await && !responds(101, true).await);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_members_come_last_and_the_others_in_the_order_of_preference() {
        let (mut queries, batch) = (OpenQueries::new(), [0, 1, 2, 3].map(NodeId));
        for (member, seconds) in batch.into_iter().zip([60, 1, 12, 0]) {
            queries.push(member, after(seconds).boxed());
        }
        assert_eq!(queries.receive_prompt(&batch).await, [(batch[1], ()), (batch[3], ())]);
        let started = Instant::now();
        queries.push(batch[1], after(0).boxed());
        assert_eq!(queries.receive_prompt(&batch[1..2]).await, [(batch[1], ())]);
        assert!(started.elapsed() < PROMPT_RESPONSE, "the slow members delay no later batch");
        assert_eq!(queries.receive().await, Some((batch[2], ())));
        assert_eq!(queries.receive().await, Some((batch[0], ())));
        assert!(queries.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_member_is_waited_for_only_while_no_other_has_the_image() {
        let query =
            |(seconds, has): (u64, bool)| after(seconds).map(move |()| has.then_some(seconds));
        assert_eq!(gather(Vec::from([(0, false), (99, true)].map(query))).await, [99]);
        assert_eq!(gather(Vec::from([(5, true), (99, true), (0, true)].map(query))).await, [5, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_is_shared_while_it_is_open_and_not_afterwards() {
        let lookups = OpenLookups::default();
        let find = async |image: u8, result: &'static str| {
            let lookup = after(12).map(move |()| Err(result.to_owned()));
            lookups.join(ImageDigest([image; 32]), lookup.boxed()).await.unwrap_err()
        };
        assert!(timeout(PROMPT_RESPONSE, find(1, "first")).await.is_err());
        let (same, other) = tokio::join!(find(1, "second"), find(2, "other"));
        assert_eq!([same, other, find(1, "third").await], ["first", "other", "third"]);
    }
}
