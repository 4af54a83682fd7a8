//! Waits for members whose engines or disks are slow, without letting them delay the others or repeat their work.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use shoal_core::images::ImageDigest;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::time::{Instant, sleep, timeout};

use super::engine::ImageInfo;

/// A member that is not slow responds to a query within this time.
pub(super) const PROMPT_RESPONSE: Duration = Duration::from_secs(2);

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

/// Runs all queries at once. Yields the index and the response of the prompt ones in the given order, and then those of the others
/// as they arrive.
pub(super) async fn prompt_first<F: Future>(
    queries: Vec<F>,
) -> impl Stream<Item = (usize, F::Output)> + Unpin {
    let mut pending = FuturesUnordered::new();
    for (index, query) in queries.into_iter().enumerate() {
        pending.push(async move { (index, query.await) });
    }
    let prompt: BTreeMap<_, _> =
        pending.by_ref().take_until(sleep(PROMPT_RESPONSE)).collect().await;
    stream::iter(prompt).chain(pending)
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
        sleep(Duration::from_secs(seconds))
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
        let mut responses = prompt_first(Vec::from([60, 1, 12, 0].map(after))).await;
        let mut order = Vec::new();
        while let Some((index, ())) = responses.next().await {
            order.push(index);
        }
        assert_eq!(order, [1, 3, 2, 0]);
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
