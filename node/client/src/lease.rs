//! The leases that a command holds on its locks. A command that has lost one changes nothing more, not even to undo.
//!
//! The [client](crate::Client) sends a change, and each part of an upload, only while the node's latest confirmation of every lease
//! is recent. Otherwise it renews the lease first, and fails if that fails. A change outside the API calls [`confirm_blocking`].
//!
//! A lease that has expired can be renewed until another command takes the work over, so a command outlasts a brief loss of its
//! network.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use serde_json::Value;
use shoal_model::io::operations::LEASE;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::Refusal;
use crate::error::ClientError;
use crate::interrupt;
use crate::transport::{BoxError, Client, RequestBody};

pub const RENEWAL_INTERVAL: Duration = Duration::from_millis(LEASE.0 / 4);
/// How long a confirmation counts. The rest of the lease is left for a change to reach the node.
const VALIDITY: Duration = Duration::from_millis(LEASE.0 * 3 / 4);
const MAX_RENEWALS: usize = 3;

#[derive(Default)]
struct State {
    /// The leases that the command's changes depend on.
    locks: Vec<Arc<Renewal>>,
    /// Why one of them was lost.
    loss: Option<String>,
    /// A confirmation counts only in the epoch in which it was requested.
    epoch: u64,
}

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
/// Setting it ends the epoch. The handler of SIGCONT does so, because the node's clock decides whether a lease has expired.
pub(crate) static IS_IN_DOUBT: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

tokio::task_local! {
    /// Set for a request about a lease itself, which the node checks.
    static IS_ABOUT_LEASE: ();
}

fn lock_state() -> MutexGuard<'static, State> {
    let mut state = STATE.lock().unwrap_or_else(PoisonError::into_inner);
    state.epoch += u64::from(IS_IN_DOUBT.swap(false, Ordering::SeqCst));
    state
}

/// When a renewal was requested. It has both clocks, because the monotonic one stops while the machine sleeps.
#[derive(Clone, Copy, Debug)]
struct Moment {
    instant: Instant,
    wall: SystemTime,
    epoch: u64,
}

impl Moment {
    fn now(epoch: u64) -> Self {
        Self { instant: Instant::now(), wall: SystemTime::now(), epoch }
    }

    fn is_recent(self, now: Self) -> bool {
        self.epoch == now.epoch
            && now.instant.duration_since(self.instant) < VALIDITY
            && now.wall.duration_since(self.wall).is_ok_and(|age| age < VALIDITY)
    }
}

#[derive(Debug)]
struct Renewal {
    client: Client,
    path: String,
    body: Value,
    confirmed: Mutex<Option<Moment>>,
}

impl Renewal {
    fn lock_confirmed(&self) -> MutexGuard<'_, Option<Moment>> {
        self.confirmed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn post(&self, path: &str, body: &Value) -> Result<Value, ClientError> {
        check_loss()?;
        interrupt::exempt(IS_ABOUT_LEASE.scope((), self.client.post(path, body))).await
    }

    async fn renew(self: &Arc<Self>) -> Result<(), ClientError> {
        let requested = Moment::now(lock_state().epoch);
        let response = self.post(&self.path, &self.body).await;
        // The command may have ended the lease itself meanwhile.
        if lock_state().locks.iter().any(|lock| Arc::ptr_eq(lock, self)) {
            record_loss(&response)?;
        }
        response?;
        *self.lock_confirmed() = Some(requested);
        Ok(())
    }
}

/// It is renewed until it is ended or dropped, also after a signal.
#[derive(Debug)]
pub struct Lease {
    renewal: Arc<Renewal>,
    task: JoinHandle<()>,
}

impl Lease {
    /// Posts `body` to `path` for each renewal. The command's changes do not depend on it.
    pub fn keep(client: &Client, path: String, body: Value) -> Self {
        let renewal =
            Arc::new(Renewal { client: client.clone(), path, body, confirmed: Mutex::default() });
        let shared = Arc::clone(&renewal);
        let task = tokio::spawn(async move {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                // After a failure, the next change tries again, and reports the error.
                let _ = timeout(RENEWAL_INTERVAL, shared.renew()).await;
            }
        });
        Self { renewal, task }
    }

    /// Like [`Self::keep`], for a lock: all changes of this process need the lease from now on.
    pub fn lock(client: &Client, path: String, body: Value) -> Self {
        let lease = Self::keep(client, path, body);
        lock_state().locks.push(Arc::clone(&lease.renewal));
        lease
    }

    /// Posts a request that the node accepts only from the holder of the lease. It is also sent after a signal.
    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, ClientError> {
        let response = interrupt::shield(self.renewal.post(path, body)).await;
        record_loss(&response)?;
        response
    }

    /// Like [`Self::post`], for the request that gives the lease up.
    pub async fn end(&self, path: &str, body: &Value) -> Result<Value, ClientError> {
        self.stop();
        self.post(path, body).await
    }

    fn stop(&self) {
        self.task.abort();
        lock_state().locks.retain(|lock| !Arc::ptr_eq(lock, &self.renewal));
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Fails once this process has lost a lock, even if that lease has been dropped since.
pub fn check_loss() -> Result<(), ClientError> {
    lock_state().loss.clone().map_or(Ok(()), |reason| Err(ClientError::LockLost(reason)))
}

fn record_loss(response: &Result<Value, ClientError>) -> Result<(), ClientError> {
    let Err(ClientError::Refused { reason: Refusal::Conflict, message }) = response else {
        return Ok(());
    };
    lock_state().loss.get_or_insert_with(|| message.clone());
    check_loss()
}

/// Makes the next change renew the leases first.
pub(crate) fn doubt() {
    IS_IN_DOUBT.store(true, Ordering::SeqCst);
}

/// Returns a lease that has to be renewed before a change.
fn find_unconfirmed() -> Result<Option<Arc<Renewal>>, ClientError> {
    check_loss()?;
    let state = lock_state();
    let is_confirmed = |lock: &&Arc<Renewal>| {
        let confirmed = *lock.lock_confirmed();
        confirmed.is_some_and(|moment| moment.is_recent(Moment::now(state.epoch)))
    };
    Ok(state.locks.iter().find(|lock| !is_confirmed(lock)).cloned())
}

/// Whether a change may be made right now.
pub(crate) fn is_confirmed() -> bool {
    IS_ABOUT_LEASE.try_with(|()| ()).is_ok() || matches!(find_unconfirmed(), Ok(None))
}

type Confirmation = Pin<Box<dyn Future<Output = Result<(), ClientError>> + Send>>;

/// Renews the leases that need it. A response may itself be outdated by the time that it is read.
pub(crate) fn confirm() -> Confirmation {
    Box::pin(async {
        let mut reason = "the node responds too slowly".to_owned();
        let attempts = MAX_RENEWALS * lock_state().locks.len();
        for _ in 0..attempts {
            let Some(lock) = find_unconfirmed()? else { return Ok(()) };
            match lock.renew().await {
                Ok(()) => {}
                Err(error) if error.is_unsent() => return Err(error),
                Err(ClientError::Refused { message, .. }) => reason = message,
                Err(_) => "the node does not respond".clone_into(&mut reason),
            }
        }
        find_unconfirmed()?.map_or(Ok(()), |_| Err(ClientError::LockUnconfirmed(reason)))
    })
}

/// Call it right before a change that does not go through the node, such as the move of a directory.
pub fn confirm_blocking() -> io::Result<()> {
    if is_confirmed() {
        return Ok(());
    }
    let runtime = tokio::runtime::Handle::current();
    tokio::task::block_in_place(|| runtime.block_on(confirm())).map_err(io::Error::other)
}

/// The body of an upload, which may outlast a lease. An error in it aborts the request, so the node discards what it has received.
pub(crate) struct GuardedBody<B> {
    body: Pin<Box<B>>,
    confirmation: Option<Confirmation>,
}

impl<B> GuardedBody<B> {
    pub(crate) fn new(body: B) -> Self {
        Self { body: Box::pin(body), confirmation: None }
    }
}

impl<B: RequestBody> Body for GuardedBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.confirmation.is_some() || !is_confirmed() {
            let confirmed =
                ready!(self.confirmation.get_or_insert_with(confirm).as_mut().poll(context));
            self.confirmation = None;
            if let Err(error) = confirmed {
                return Poll::Ready(Some(Err(error.into())));
            }
        }
        self.body.as_mut().poll_frame(context).map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_ends_with_either_clock_and_with_its_epoch() {
        let then = Moment::now(0);
        let soon =
            Moment { instant: then.instant + VALIDITY / 2, wall: then.wall + VALIDITY / 2, ..then };
        assert!(then.is_recent(soon));
        for now in [
            Moment { instant: then.instant + VALIDITY, ..soon },
            Moment { wall: then.wall + VALIDITY, ..soon },
            Moment { wall: then.wall - VALIDITY, ..soon },
            Moment { epoch: 1, ..soon },
        ] {
            assert!(!then.is_recent(now));
        }
    }
}
