//! Limits the number and the duration of the calls to one engine.
//!
//! An engine completes a call that its client has abandoned, so a timeout that is too short only adds load. The limit of
//! each call therefore grows with the time that the engine has recently needed for pings and for calls of the same kind,
//! and a call that timed out gets more time when it is repeated. An engine that has become silent ends all calls at once, and gets no new ones.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bollard::errors::Error as BollardError;
use shoal_system::lock::locked;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use crate::CallError;

/// Maximum number of open calls. Pings, streams and stops do not count, because they mostly wait.
const MAX_OPEN_CALLS: usize = 32;
/// The operation whose waits extend all limits. Any other may hang for a reason of its own, such as a volume plugin.
const PING: &str = "respond to a ping";
/// A limit is extended by this many times the longest recent wait, up to [`MAX_EXTENSION`].
const EXTENSION_FACTOR: u32 = 4;
const MAX_EXTENSION: Duration = Duration::from_secs(240);
/// How long a wait counts as recent.
const MEMORY: Duration = Duration::from_secs(300);
/// How often a call that has passed its usual limit is reported and reconsidered.
const OVERDUE_INTERVAL: Duration = Duration::from_secs(5);

/// The calls of all users of one client. The runtime's heartbeat reads the engine's activity here, and sets its verdict.
#[derive(Debug)]
pub struct Calls {
    permits: Semaphore,
    /// The reason, while the engine is silent.
    silence: watch::Sender<Option<String>>,
    responses: AtomicU64,
    has_overdue_call: AtomicBool,
    /// The longest recent wait for each operation, and when it was recorded.
    longest_waits: Mutex<BTreeMap<&'static str, (Duration, Instant)>>,
}

impl Calls {
    pub(crate) fn new() -> Self {
        Self {
            permits: Semaphore::new(MAX_OPEN_CALLS),
            silence: watch::Sender::new(None),
            responses: AtomicU64::new(0),
            has_overdue_call: AtomicBool::new(false),
            longest_waits: Mutex::default(),
        }
    }

    /// Runs a call when its turn has come. `operation` completes "the Docker engine did not ...", and `limit` is the time
    /// that an engine of normal speed gets. `call` must not use this function itself.
    // Boxed, because an `async fn` would store the call twice, and some calls take several kilobytes.
    pub fn run<T>(
        &self,
        operation: &'static str,
        limit: Duration,
        call: impl Future<Output = Result<T, BollardError>>,
    ) -> impl Future<Output = Result<T, CallError>> {
        let call = Box::pin(call);
        async move {
            // The semaphore is never closed.
            let _permit = self.permits.acquire().await;
            let began = Instant::now();
            let responses_before = self.responses();
            let result = self.supervise(operation, limit, call).await;
            // More time helps only if the engine responds to anything.
            if self.responses() != responses_before {
                self.record_wait(operation, began.elapsed());
            }
            result
        }
    }

    /// Like [`Self::run`], for a call whose duration depends on a container rather than on the engine, such as a stop.
    pub fn run_unqueued<T>(
        &self,
        operation: &'static str,
        limit: Duration,
        call: impl Future<Output = Result<T, BollardError>>,
    ) -> impl Future<Output = Result<T, CallError>> {
        self.supervise(operation, limit, Box::pin(call))
    }

    async fn supervise<T>(
        &self,
        operation: &'static str,
        limit: Duration,
        call: Pin<Box<impl Future<Output = Result<T, BollardError>>>>,
    ) -> Result<T, CallError> {
        let result = tokio::select! {
            biased;
            reason = self.wait_for_silence() => Err(CallError::Unavailable(reason)),
            response = call => response.map_err(CallError::from_bollard),
            deadline = self.expire(operation, limit) => Err(CallError::Timeout { operation, deadline }),
        };
        if !matches!(result, Err(CallError::Unavailable(_) | CallError::Timeout { .. })) {
            self.record_response();
        }
        result
    }

    /// Waits until the extended limit has passed, and returns it. The extension may grow meanwhile.
    async fn expire(&self, operation: &'static str, limit: Duration) -> Duration {
        let began = Instant::now();
        sleep(limit).await;
        loop {
            self.has_overdue_call.store(true, Ordering::Relaxed);
            let extended = limit.saturating_add(self.extension().max(self.extension_of(operation)));
            let left = extended.saturating_sub(began.elapsed());
            if left.is_zero() {
                return extended;
            }
            sleep(left.min(OVERDUE_INTERVAL)).await;
        }
    }

    async fn wait_for_silence(&self) -> String {
        let mut silence = self.silence.subscribe();
        // The sender lives as long as `self`.
        let reason = silence.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().unwrap_or_default()
    }

    /// Waits while the engine is silent.
    pub async fn wait_for_response(&self) {
        // The sender lives as long as `self`.
        drop(self.silence.subscribe().wait_for(Option::is_none).await);
    }

    /// With a reason, fails all open and future calls. `None` admits calls again.
    pub fn set_silence(&self, reason: Option<String>) {
        self.silence.send_if_modified(|current| {
            let has_changed = current.is_some() != reason.is_some();
            *current = reason;
            has_changed
        });
    }

    /// The time to add to any limit that covers the work of the engine.
    pub fn extension(&self) -> Duration {
        self.extension_of(PING)
    }

    fn extension_of(&self, operation: &str) -> Duration {
        match locked(&self.longest_waits).get(operation) {
            Some((wait, at)) if at.elapsed() < MEMORY => {
                (*wait * EXTENSION_FACTOR).min(MAX_EXTENSION)
            }
            _ => Duration::ZERO,
        }
    }

    /// Records that a ping has waited this long for the engine.
    pub fn record_ping_wait(&self, wait: Duration) {
        self.record_wait(PING, wait);
    }

    fn record_wait(&self, operation: &'static str, wait: Duration) {
        let mut longest = locked(&self.longest_waits);
        if longest.get(operation).is_none_or(|(known, at)| wait >= *known || at.elapsed() >= MEMORY)
        {
            longest.insert(operation, (wait, Instant::now()));
        }
    }

    /// Records a response or an event.
    pub fn record_response(&self) {
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of responses and events so far.
    pub fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }

    /// Whether a call has exceeded its usual limit since this was last asked.
    pub fn take_overdue(&self) -> bool {
        self.has_overdue_call.swap(false, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures_util::future::join_all;

    use super::*;
    use crate::READ_TIMEOUT;

    async fn read(calls: &Calls, takes_secs: u64) -> Result<(), CallError> {
        let call = async {
            sleep(Duration::from_secs(takes_secs)).await;
            Ok(())
        };
        calls.run("read", READ_TIMEOUT, call).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_timed_out_gets_more_time_if_the_engine_answers_others() {
        let calls = Calls::new();
        for _ in 0..2 {
            let timeout = CallError::Timeout { operation: "read", deadline: READ_TIMEOUT };
            assert_eq!(read(&calls, 60).await, Err(timeout));
        }
        let (slow, quick) = tokio::join!(read(&calls, 60), read(&calls, 1));
        assert!(slow.is_err() && quick.is_ok());
        assert_eq!(read(&calls, 60).await, Ok(()));
        assert!(calls.take_overdue());
        assert!(read(&calls, 600).await.is_err(), "the extension has a bound");
        assert_eq!(calls.extension(), Duration::ZERO, "other operations keep their limits");
        sleep(MEMORY).await;
        assert_eq!(calls.extension_of("read"), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_call_benefits_from_a_wait_that_is_recorded_later() {
        let calls = Calls::new();
        let late_ping = async {
            sleep(Duration::from_secs(12)).await;
            calls.record_ping_wait(Duration::from_secs(10));
        };
        assert_eq!(tokio::join!(read(&calls, 40), late_ping).0, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_take_turns_and_their_limit_begins_with_their_turn() {
        let (calls, open, most) = (Calls::new(), AtomicUsize::new(0), AtomicUsize::new(0));
        let call = || async {
            most.fetch_max(open.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
            sleep(Duration::from_secs(1)).await;
            open.fetch_sub(1, Ordering::Relaxed);
            Ok(())
        };
        let results = join_all((0..1_000).map(|_| calls.run("read", READ_TIMEOUT, call()))).await;
        assert!(results.iter().all(Result::is_ok));
        assert_eq!(most.into_inner(), MAX_OPEN_CALLS);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_ends_open_calls_and_keeps_new_ones_from_the_engine() {
        let calls = Calls::new();
        let verdict = async {
            sleep(Duration::from_secs(1)).await;
            calls.set_silence(Some("silent".to_owned()));
        };
        let silent = Err(CallError::Unavailable("silent".to_owned()));
        assert_eq!(tokio::join!(read(&calls, 5), verdict).0, silent);
        assert_eq!(calls.run("read", READ_TIMEOUT, async { panic!("it was sent") }).await, silent);
        calls.set_silence(None);
        assert_eq!(read(&calls, 5).await, Ok(()));
    }
}
