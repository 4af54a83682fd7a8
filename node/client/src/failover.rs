//! Moves a running command to another member when its node falls silent.
//!
//! A read is repeated there. A change never is: it fails as [unconfirmed](ClientError::Unconfirmed), and the command may look its
//! result up. A node may be only slow, so the response to a change is awaited until its connection breaks or the cluster has declared
//! the node down.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::Response;
use hyper::body::Incoming;
use shoal_wire::v1::Member;
use tokio::time::{sleep, timeout};

use crate::error::ClientError;
use crate::interrupt;
use crate::login::SILENCE;
use crate::search::{MEMBERS, Search};
use crate::transport::{Call, Endpoint, PING, PendingResponse};

/// How often a node is checked while its response is awaited.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a search that has found no member. Firewalls limit the rate of logins.
const SEARCH_BACKOFF: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) endpoint: Endpoint,
    /// The id of the node.
    member: String,
    /// The number of connections that it has replaced.
    generation: u64,
}

#[derive(Debug)]
pub(crate) struct Failover {
    search: Search,
    current: Mutex<Connection>,
    /// When a search has last failed. It is locked during a search.
    failed_search: tokio::sync::Mutex<Option<Instant>>,
}

impl Failover {
    pub(crate) fn new(search: Search, endpoint: Endpoint, member: String) -> Self {
        let current = Mutex::new(Connection { endpoint, member, generation: 0 });
        Self { search, current, failed_search: tokio::sync::Mutex::new(None) }
    }

    fn lock_current(&self) -> MutexGuard<'_, Connection> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn current(&self) -> Connection {
        self.lock_current().clone()
    }

    fn is_current(&self, connection: &Connection) -> bool {
        self.lock_current().generation == connection.generation
    }

    pub(crate) fn send<'a>(self: &'a Arc<Self>, call: &'a Call<'a>) -> PendingResponse<'a> {
        Box::pin(async move {
            if !call.method.is_safe() {
                // The host may have died during a question or a build, and a change that is sent to it would have an unknown
                // result. After an error, the change gets its own.
                let _ = self.deliver(&Call::get(PING)).await;
            }
            self.deliver(call).await
        })
    }

    async fn deliver(self: &Arc<Self>, call: &Call<'_>) -> Result<Response<Incoming>, ClientError> {
        let is_read = call.method.is_safe();
        loop {
            let used = self.current();
            let result = tokio::select! {
                biased;
                result = used.endpoint.send(call) => Some(result),
                () = Box::pin(self.wait_for_loss(&used, is_read)) => None,
            };
            let is_unsent = match result {
                Some(Ok(response)) => return Ok(response),
                Some(Err(error)) => {
                    if error == ClientError::Cancelled || !self.replace_if_silent(&used).await {
                        return Err(error);
                    }
                    error.is_unsent()
                }
                None => false,
            };
            if !is_read && !is_unsent {
                let address = used.endpoint.address();
                return Err(ClientError::Unconfirmed { address, member: used.member });
            }
        }
    }

    /// Returns when another connection has replaced this one, and the response is no longer worth waiting for.
    async fn wait_for_loss(self: &Arc<Self>, used: &Connection, is_read: bool) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.replace_if_silent(used).await && (is_read || self.is_down(&used.member).await) {
                return;
            }
        }
    }

    /// Whether the current node reports that the member with this id is down or has gone.
    pub(crate) async fn is_down(&self, id: &str) -> bool {
        let endpoint = self.current().endpoint;
        let request = interrupt::exempt(endpoint.get::<Vec<Member>>(MEMBERS));
        let Ok(Ok(members)) = timeout(SILENCE, request).await else { return false };
        let member = members.iter().find(|member| member.id == id);
        // A node that is stopping lists no members at all.
        member
            .map_or(!members.is_empty(), |member| matches!(member.state.as_str(), "down" | "left"))
    }

    /// Returns whether another connection has replaced this one, now or before.
    async fn replace_if_silent(self: &Arc<Self>, used: &Connection) -> bool {
        if self.is_current(used) && interrupt::exempt(used.endpoint.ping()).await != Some(Ok(())) {
            // The search outlasts a request that times out, and also goes on while an interrupted command goes back.
            let search = interrupt::exempt(Arc::clone(self).replace(used.clone()));
            let _ = tokio::spawn(search).await;
        }
        !self.is_current(used)
    }

    async fn replace(self: Arc<Self>, lost: Connection) {
        let mut failed = self.failed_search.lock().await;
        if !self.is_current(&lost) || failed.is_some_and(|at| at.elapsed() < SEARCH_BACKOFF) {
            return;
        }
        (self.search.report)(&format!("warning: {} does not respond", lost.endpoint.address()));
        match self.search.find_successor(&lost.member).await {
            Some((endpoint, member)) => {
                let generation = lost.generation + 1;
                *self.lock_current() = Connection { endpoint, member, generation };
            }
            None => *failed = Some(Instant::now()),
        }
    }
}
