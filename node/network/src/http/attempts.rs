//! The attempts to deliver one request, and the rules for retrying it.
//!
//! Any request is retried if no connection could be made. Once it may have been sent, only an idempotent one is.
//!
//! A crashed host does not close its connections, and a timeout would also cut slow requests. An attempt therefore ends
//! when the network config reports the loss of its replica. A mere suspicion is enough only if the request is unsent or
//! read-only: a host that was just paused could otherwise apply a PUT after the client's next one.
//!
//! After an unreachable replica, those on other hosts come next. A request leaves a suspected host only if another host
//! has a ready replica. A write that got an invalid response is not sent again.

use std::future::pending;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use http_body_util::{Either, Limited};
use hyper::Response;
use hyper::body::{Body, Incoming};
use hyper::http::request::Parts;
use membership::id::ServiceId;
use shoal_model::io::network::config::{DesiredNetworkConfig, ServiceRoute};
use shoal_model::io::network::eligible::should_fail_over;
use shoal_model::spec::routes::Scheme;
use tokio::sync::watch;

use super::pool::Outgoing;
use super::replay::{Recording, Replay};
use super::replicas::{Outcome, ReplicaClient, ReplicaFailure, UpstreamError, build_request};
use super::stalls::Upload;

/// Maximum number of attempts per request.
const MAX_ATTEMPTS: usize = 3;

/// A request that no replica has answered yet.
pub(super) struct Attempts<'a> {
    head: &'a mut Parts,
    /// The body for the next attempt. `None` if the request cannot be sent again.
    body: Option<Outgoing>,
    /// Set if the request is idempotent and has a body.
    recording: Option<Recording>,
    remaining: usize,
    needs_fresh_connection: bool,
    /// The replicas that have failed.
    pub(super) tried: Vec<Ipv4Addr>,
    /// Those of them that were reachable, and may be retried if there are no others.
    closed: Vec<Ipv4Addr>,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(
        head: &'a mut Parts,
        body: Option<Limited<Upload>>,
        is_upgrade: bool,
    ) -> Self {
        let (body, recording) = match body {
            Some(body) if !head.method.is_idempotent() => (Some(Either::Left(body)), None),
            Some(body) if !body.is_end_stream() => {
                let recording = Recording::new(body);
                (recording.rewind().map(Either::Right), Some(recording))
            }
            _ => (Some(Either::Right(Replay::default())), None),
        };
        Self {
            head,
            body,
            recording,
            remaining: MAX_ATTEMPTS,
            needs_fresh_connection: is_upgrade,
            tried: Vec::new(),
            closed: Vec::new(),
        }
    }

    pub(super) fn has_next(&self) -> bool {
        self.remaining > 0 && self.body.is_some()
    }

    /// Makes one attempt, and returns the head of the response.
    pub(super) async fn send(
        &mut self,
        client: &ReplicaClient,
        routed: &ServiceRoute,
        watch: &mut ReplicaWatch,
    ) -> Result<Response<Incoming>, UpstreamError> {
        self.remaining -= 1;
        loop {
            match self.send_once(client, routed, watch).await? {
                Outcome::Response(response) => return Ok(response),
                Outcome::Unsent(request) => {
                    let (head, body) = request.into_parts();
                    (self.head.headers, self.body) = (head.headers, Some(body));
                }
            }
        }
    }

    async fn send_once(
        &mut self,
        client: &ReplicaClient,
        routed: &ServiceRoute,
        watch: &mut ReplicaWatch,
    ) -> Result<Outcome, UpstreamError> {
        let (replica, scheme, fresh) =
            (watch.replica, routed.route.scheme, self.needs_fresh_connection);
        let failover = (self.remaining > 0).then_some(Failover { routed, tried: &self.tried });
        let pooled = if fresh { None } else { client.reuse(replica, scheme) };
        let link = match pooled {
            Some(link) => link,
            None => tokio::select! {
                biased;
                // Boxed, so that other requests do not move its large future.
                link = Box::pin(client.open(replica, scheme)) => link?,
                error = watch.wait_until_lost(failover) => return Err(error),
            },
        };
        if scheme == Scheme::H2c && self.recording.is_some() {
            // Other requests share the connection, so it cannot be reset to take this one back.
            self.remaining = 0;
        }
        let headers = if self.remaining > 0 && self.head.method.is_idempotent() {
            self.head.headers.clone()
        } else {
            std::mem::take(&mut self.head.headers)
        };
        let request = self
            .body
            .take()
            .and_then(|body| build_request(self.head, headers, replica, body, scheme));
        let Some(request) = request else {
            return Err(UpstreamError { kind: ReplicaFailure::InvalidUri, reason: String::new() });
        };
        let is_read_only = self.head.method.is_safe() && self.recording.is_none();
        tokio::select! {
            biased;
            sent = client.send(link, replica, request, scheme, fresh) => sent,
            error = watch.wait_until_lost(if is_read_only { failover } else { None }) => Err(error),
        }
    }

    /// Prepares the next attempt, if there can be one.
    pub(super) fn record_failure(
        &mut self,
        replica: Ipv4Addr,
        failure: ReplicaFailure,
        is_sticky: bool,
    ) {
        let has_taken_effect =
            failure == ReplicaFailure::InvalidResponse && !self.head.method.is_safe();
        if self.body.is_none() && self.head.method.is_idempotent() && !has_taken_effect {
            let body = self.recording.as_ref().map_or(Some(Replay::default()), Recording::rewind);
            self.body = body.map(Either::Right);
        }
        if failure == ReplicaFailure::Unreachable {
            self.tried.push(replica);
        } else if is_sticky && !self.needs_fresh_connection {
            // A stale pooled connection is no reason to move a session.
            self.needs_fresh_connection = true;
        } else {
            self.tried.push(replica);
            self.closed.push(replica);
        }
    }

    /// Allows the replicas that closed a pooled connection to be tried on a new one. Returns whether there are any.
    pub(super) fn readmit_closed(&mut self) -> bool {
        if self.needs_fresh_connection || self.closed.is_empty() {
            return false;
        }
        self.needs_fresh_connection = true;
        self.tried.retain(|replica| !self.closed.contains(replica));
        true
    }
}

/// The alternatives of a request that may leave a suspected host: the replicas of its route that it has not tried.
#[derive(Clone, Copy)]
struct Failover<'a> {
    routed: &'a ServiceRoute,
    tried: &'a [Ipv4Addr],
}

/// Watches the network config for the loss of the replica that has a request.
pub(super) struct ReplicaWatch {
    pub(super) configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    /// The config from which the replica was picked. It need not be searched.
    pub(super) picked_from: Arc<DesiredNetworkConfig>,
    pub(super) service: ServiceId,
    pub(super) replica: SocketAddrV4,
}

impl ReplicaWatch {
    /// Waits until the replica is removed from its service's backends, and is not awaited either. A response that has begun
    /// cannot be retried, so it waits for a host that may return.
    pub(super) async fn wait_until_removed(mut self) {
        let (service, replica) = (self.service, *self.replica.ip());
        let is_gone = |config: &Arc<DesiredNetworkConfig>| {
            !Arc::ptr_eq(config, &self.picked_from)
                && is_removed(config, service, replica)
                && !config.is_awaited(replica)
        };
        if self.configs.wait_for(is_gone).await.is_err() {
            pending::<()>().await;
        }
    }

    async fn wait_until_lost(&mut self, failover: Option<Failover<'_>>) -> UpstreamError {
        let (service, replica, picked_from) = (self.service, *self.replica.ip(), &self.picked_from);
        let is_lost = move |config: &Arc<DesiredNetworkConfig>| {
            if Arc::ptr_eq(config, picked_from) {
                return false;
            }
            is_removed(config, service, replica)
                || failover.is_some_and(|Failover { routed, tried }| {
                    same_route(config, routed)
                        .is_some_and(|latest| should_fail_over(&latest.backends, replica, tried))
                })
        };
        // Without config updates, assume that the replica still exists.
        if self.configs.wait_for(is_lost).await.is_err() {
            pending::<()>().await;
        }
        UpstreamError::unreachable("the replica exited, or its host is silent or down")
    }
}

fn is_removed(config: &DesiredNetworkConfig, service: ServiceId, replica: Ipv4Addr) -> bool {
    let mut routes = config.routes.iter().filter(|routed| routed.service == service).peekable();
    // The backends of a service without routes are unknown, so let in-flight requests continue.
    routes.peek().is_some()
        && !routes.flat_map(|routed| &routed.backends).any(|backend| backend.address == replica)
}

/// Finds a route in a later config.
pub(super) fn same_route<'a>(
    config: &'a DesiredNetworkConfig,
    routed: &ServiceRoute,
) -> Option<&'a ServiceRoute> {
    let mut routes = config.routes.iter();
    routes.find(|other| other.service == routed.service && other.route.name == routed.route.name)
}
