//! Forwards a request to a replica and returns the response.
//!
//! Headers are rewritten in `head.rs`, and middlewares run in `middleware.rs`. `attempts.rs` decides whether a request
//! that got no response is retried.
#![allow(clippy::result_large_err, reason = "the error is the response that is sent to the client")]

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::Limited;
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Request, Response, StatusCode, Version};
use shoal_metrics::Requests;
use shoal_metrics::routes::Counted;
use shoal_model::io::network::config::{DesiredNetworkConfig, ServiceRoute};
use shoal_model::spec::routes::path::Path;
use shoal_model::spec::routes::range::IpRange;
use shoal_settings::HttpSettings;
use tokio::sync::watch;
use tokio::time::timeout_at;

use super::access_log::{LogEntry, log_response};
use super::attempts::{Attempts, ReplicaWatch, same_route};
use super::body::{ResponseBody, error_response, text};
use super::head::{MAX_HEAD_BYTES, is_too_large};
use super::head::{join_cookies, prepare, validate};
use super::issued::AcmeCertificates;
use super::maintenance_page;
use super::middleware::{ClientInfo, MiddlewareState, ResponseEdits, set_path};
use super::namespace_shares::Share;
use super::open_requests::{RequestLimiter, RequestPermit};
use super::origin::Origin;
use super::password_files::PasswordFiles;
use super::relay::{Tunnel, relay_response};
use super::replicas::{ReplicaClient, ReplicaFailure};
use super::routing::{self, LoadBalancer, ReplicaGuard, RequestView};
use super::stalls::{Stalled, Upload};
use super::sticky::Session;
use super::subrequest::Subrequests;
use crate::limits::{ConnectionPermit, client_key};

/// How long a request for a service that scales to zero waits for a ready replica.
const MAX_HOLD: Duration = Duration::from_secs(60);
/// How long after the start requests wait for the node's first routes. Later requests fail at once.
pub(super) const STARTUP_HOLD: Duration = Duration::from_secs(10);

pub(super) struct Forwarder {
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    acme: AcmeCertificates,
    balancer: LoadBalancer,
    trusted_proxies: Vec<IpRange>,
    pub(super) limiter: Arc<RequestLimiter>,
    middlewares: Arc<MiddlewareState>,
    pub(super) password_files: Arc<PasswordFiles>,
    replicas: ReplicaClient,
    requests: Arc<Requests>,
    started: Instant,
}

/// The shares of the node's limits that a request holds.
pub(super) struct Permits<'a> {
    pub(super) connection: &'a Arc<ConnectionPermit>,
    /// Set once the request may go to a replica. The caller keeps it until the response is sent.
    pub(super) request: Option<RequestPermit>,
}

/// A request that has a route.
struct RoutedRequest<'a> {
    /// The config that contains `routed`.
    config: &'a Arc<DesiredNetworkConfig>,
    routed: &'a ServiceRoute,
    origin: &'a Origin,
    authority: Option<&'a Authority>,
    /// The normalised path, by which the route was chosen.
    path: Path,
    started: Instant,
}

impl Forwarder {
    pub(super) fn new(
        configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
        acme: AcmeCertificates,
        requests: Arc<Requests>,
        settings: &HttpSettings,
        max_requests: usize,
    ) -> Self {
        let limiter = Arc::new(RequestLimiter::new(max_requests));
        Self {
            replicas: ReplicaClient::new(&limiter),
            password_files: Arc::new(PasswordFiles::new(acme.vault.clone())),
            configs,
            acme,
            balancer: LoadBalancer(requests.replicas.clone()),
            trusted_proxies: settings.trusted_proxies.clone(),
            limiter,
            middlewares: Arc::default(),
            requests,
            started: Instant::now(),
        }
    }

    /// Returns a forwarder that shares all state except the connections to replicas.
    pub(super) fn with_own_pool(&self) -> Self {
        Self {
            balancer: self.balancer.clone(),
            middlewares: self.middlewares.clone(),
            replicas: ReplicaClient::new(&self.limiter),
            limiter: self.limiter.clone(),
            configs: self.configs.clone(),
            password_files: self.password_files.clone(),
            acme: self.acme.clone(),
            trusted_proxies: self.trusted_proxies.clone(),
            requests: self.requests.clone(),
            ..*self
        }
    }

    /// Handles a request. Failures become error responses.
    pub(super) async fn handle(
        &self,
        request: Request<Incoming>,
        peer: &Origin,
        permits: &mut Permits<'_>,
    ) -> Response<ResponseBody> {
        let started = Instant::now();
        let (mut head, body) = request.into_parts();
        if is_too_large(&head) {
            let text = format!("the request head is larger than {MAX_HEAD_BYTES} bytes");
            return error_response(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text);
        }
        if let Some(key_authorization) = self.acme.challenge_response(head.uri.path()) {
            return text(StatusCode::OK, key_authorization);
        }
        let (authority, path) = match read_target(&head) {
            Ok(target) => target,
            Err((status, text)) => return error_response(status, text.to_owned()),
        };
        let Some(config) = self.synced_config().await else {
            let text = "this node has not synced with its engine and its peers yet".to_owned();
            return error_response(StatusCode::SERVICE_UNAVAILABLE, text);
        };
        if head.version == Version::HTTP_2 {
            join_cookies(&mut head.headers);
        }
        let forwarded = peer.forwarded(&head.headers, &self.trusted_proxies);
        let (origin, authority) = (forwarded.as_deref().unwrap_or(peer), authority.as_ref());
        let host = authority.map_or("", Authority::host);
        let view = RequestView { host, path: &path, client: origin.address, parts: &head };
        let Some(routed) = find_route(&config, &view, peer, origin) else {
            let text = format!("no service of this cluster has a route for '{host}' and this path");
            return error_response(StatusCode::NOT_FOUND, text);
        };
        let entry = routed.route.is_logged.then(|| {
            let log = &self.requests.log;
            Box::new(LogEntry::begin(log, routed.service, started, origin, authority, &head))
        });
        let request = RoutedRequest { config: &config, routed, origin, authority, path, started };
        let response = match self.maintenance_response(routed, &head) {
            Some(page) => page,
            None => self.serve_route(&request, &mut head, body, permits).await,
        };
        log_response(entry, response)
    }

    /// Returns the page that answers a request while its service is in maintenance.
    fn maintenance_response(
        &self,
        routed: &ServiceRoute,
        head: &Parts,
    ) -> Option<Response<ResponseBody>> {
        let message = routed.maintenance.as_ref()?;
        if maintenance_page::is_challenge(head) {
            return None;
        }
        // The request keeps an autoscaled service at its size. The response is not counted, because it would raise alerts.
        self.requests.record_request(&routed.name);
        Some(maintenance_page::render(message))
    }

    /// Takes a request through the limits and middlewares of its route to a replica, and edits the response.
    async fn serve_route(
        &self,
        request: &RoutedRequest<'_>,
        head: &mut Parts,
        body: Incoming,
        permits: &mut Permits<'_>,
    ) -> Response<ResponseBody> {
        let &RoutedRequest { config, routed, origin, authority, ref path, started } = request;
        let proxy_authorization = head.headers.remove(header::PROXY_AUTHORIZATION);
        prepare(head, authority, origin);
        if path.as_str() != head.uri.path()
            && let Err(refused) = set_path(head, path.as_str())
        {
            return refused;
        }
        let (client, permit) = (&ClientInfo::new(origin, authority), permits.connection);
        let subrequests =
            Subrequests { forwarder: self, config, permit, origin, client, proxy_authorization };
        // A canary replaces only the replicas. The middlewares are those of the main route.
        let target = routing::select_canary(config, routed, &head.headers).unwrap_or(routed);
        self.requests.record_request(&target.name);
        let mut edits = ResponseEdits::default();
        match self.open_request(routed, origin.address, &mut edits) {
            Ok(opened) => permits.request = Some(opened),
            // An error page would be one more request to a replica.
            Err(refusal) => return self.refuse(target, refusal, started),
        }
        if head.headers.contains_key(header::UPGRADE) {
            edits.tunnel_permit = permits.request.as_mut().map(RequestPermit::share);
        }
        let body = Upload::new(body, &head.headers, target.route.scheme, permits.request.as_mut());
        let mut response = match self.run_middlewares(routed, &subrequests, head, &mut edits).await
        {
            Err(refused) => refused,
            Ok(()) if body.size_hint().lower() > edits.limits.request as u64 => {
                failure_response(routed, ReplicaFailure::BodyTooLarge)
            }
            Ok(()) => self.forward(config, target, head, Some(body), permit, &mut edits).await,
        };
        if !edits.error_pages.is_empty() {
            let pages = std::mem::take(&mut edits.error_pages);
            Box::pin(subrequests.replace_errors(pages, &mut response)).await;
        }
        edits.apply(response.headers_mut());
        if let Some(compression) = edits.compression.take() {
            compression.apply(&mut response);
        }
        self.requests.record_response(&target.name, response.status().as_u16(), started.elapsed());
        response
    }

    /// Counts a request against the limits of its namespace and of this node.
    ///
    /// # Errors
    /// The status and the text of the refusal.
    fn open_request(
        &self,
        routed: &ServiceRoute,
        client: IpAddr,
        edits: &mut ResponseEdits,
    ) -> Result<RequestPermit, (StatusCode, String)> {
        if let Some(namespace) = &routed.namespace {
            let shares =
                [Share::Client(client_key(client)), Share::Service(routed.service), Share::Whole];
            for share in shares {
                let guard =
                    self.middlewares.charge(namespace, share, share.of(self.limiter.limit()));
                edits.in_flight.push(guard.ok_or_else(|| share.refusal())?);
            }
        }
        let opened = self.limiter.acquire(routed.service, client);
        opened.map_err(|refusal| (StatusCode::SERVICE_UNAVAILABLE, refusal.to_string()))
    }

    /// Counts a refusal, and builds its response. That closes an HTTP/1 connection, which makes room for another visitor.
    fn refuse(
        &self,
        routed: &ServiceRoute,
        (status, text): (StatusCode, String),
        started: Instant,
    ) -> Response<ResponseBody> {
        self.requests.record_refused_request(&routed.name);
        self.requests.record_response(&routed.name, status.as_u16(), started.elapsed());
        let mut response = error_response(status, text);
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        response
    }

    /// Runs the middlewares of a route.
    ///
    /// # Errors
    /// The response to send instead of forwarding the request.
    async fn run_middlewares(
        &self,
        routed: &ServiceRoute,
        subrequests: &Subrequests<'_>,
        head: &mut Parts,
        edits: &mut ResponseEdits,
    ) -> Result<(), Response<ResponseBody>> {
        let chain = routed.middlewares.as_ref().map_err(|reason| route_disabled(routed, reason))?;
        if !chain.is_empty() {
            // Boxed, so that other requests do not move its large future.
            Box::pin(self.middlewares.run(routed, chain, subrequests, head, edits)).await?;
        }
        routed.route.blocked.as_ref().map_or(Ok(()), |reason| Err(route_disabled(routed, reason)))
    }

    /// The number of open requests that every client may have, in a namespace or outside.
    pub(super) fn smallest_client_share(&self) -> u64 {
        Share::of_client(self.limiter.limit())
    }

    /// Returns the current config, or `None` if a node that has just started gets none in time.
    async fn synced_config(&self) -> Option<Arc<DesiredNetworkConfig>> {
        let config = self.configs.borrow().clone();
        if config.is_synced {
            return Some(config);
        }
        // Boxed, so that other requests do not move its large future.
        Box::pin(self.wait_for_routes()).await
    }

    /// Waits for the first config. A 404 in the meantime would be wrong, and clients and caches do not retry it.
    async fn wait_for_routes(&self) -> Option<Arc<DesiredNetworkConfig>> {
        let mut configs = self.configs.clone();
        let synced = configs.wait_for(|config| config.is_synced);
        let config = timeout_at((self.started + STARTUP_HOLD).into(), synced).await.ok()?.ok()?;
        Some(Arc::clone(&config))
    }

    /// Counts a request for a service that scales to zero, and holds it until a replica is ready. If the time is up or too many
    /// requests wait, it proceeds and gets a 503.
    async fn admit(&self, routed: &ServiceRoute) -> Counted {
        let counted = self.requests.routes.admit(routed.service);
        let may_proceed = |config: &Arc<DesiredNetworkConfig>| {
            let mut routes = config
                .routes
                .iter()
                .filter(|other| other.service == routed.service && other.holds_requests);
            routes.all(|other| other.backends.iter().any(|backend| backend.ready))
        };
        let mut configs = self.configs.clone();
        if !may_proceed(&configs.borrow())
            && let Some(_held) = self.requests.routes.hold(routed.service)
        {
            let _ =
                timeout_at(tokio::time::Instant::now() + MAX_HOLD, configs.wait_for(may_proceed))
                    .await;
        }
        counted
    }

    /// Counts an attempt during a canary release. `status` is `None` if the replica did not respond.
    fn count_attempt(
        &self,
        routed: &ServiceRoute,
        guard: &ReplicaGuard,
        status: Option<StatusCode>,
    ) {
        let Some(split) = routed.canary else { return };
        // The loss of a host says nothing about the version that ran on it.
        let is_ready = |config: &DesiredNetworkConfig| {
            let routes = config.routes.iter().filter(|other| other.service == routed.service);
            routes
                .flat_map(|other| &other.backends)
                .any(|backend| backend.ready && backend.address == *guard.replica.ip())
        };
        if status.is_some() || is_ready(&self.configs.borrow()) {
            let has_failed = status.is_none_or(|status| status.is_server_error());
            self.requests.routes.update(routed.service, |counters| {
                counters.record_attempt(split.release, guard.is_canary, has_failed)
            });
        }
    }

    pub(super) async fn forward(
        &self,
        routed_by: &Arc<DesiredNetworkConfig>,
        routed: &ServiceRoute,
        head: &mut Parts,
        body: Option<Upload>,
        permit: &Arc<ConnectionPermit>,
        response_edits: &mut ResponseEdits,
    ) -> Response<ResponseBody> {
        let upgrade = head.headers.contains_key(header::UPGRADE);
        let client_side = upgrade.then(|| head.extensions.remove::<hyper::upgrade::OnUpgrade>());
        let client_side = client_side.flatten().map(|upgrade| Tunnel {
            upgrade,
            permits: (permit.clone(), response_edits.tunnel_permit.take()),
        });
        let body = body.map(|body| Limited::new(body, response_edits.limits.request));
        let session = Session::of(routed, &head.headers);
        let mut last_failure = None;
        // Boxed, so that other requests do not move its large future.
        let counted =
            if routed.holds_requests { Some(Box::pin(self.admit(routed)).await) } else { None };
        let mut attempts = Attempts::new(head, body, upgrade);
        while attempts.has_next() {
            // The replicas may have changed during the previous attempt.
            let config = self.configs.borrow().clone();
            let latest =
                if Arc::ptr_eq(&config, routed_by) { None } else { same_route(&config, routed) };
            let (config, latest) = latest.map_or((routed_by, routed), |latest| (&config, latest));
            let affinity = session.as_ref().and_then(|session| session.affinity);
            let guard = match self.balancer.pick(latest, &attempts.tried, affinity) {
                Some(guard) => guard,
                None if attempts.readmit_closed() => continue,
                None => break,
            };
            let replica = guard.replica;
            let mut watch = ReplicaWatch {
                configs: self.configs.clone(),
                picked_from: config.clone(),
                service: routed.service,
                replica,
            };
            let sent = attempts.send(&self.replicas, latest, &mut watch).await;
            // The client's fault must not count against a canary.
            if let Err(error) = &sent
                && matches!(
                    error.kind,
                    ReplicaFailure::BodyTooLarge
                        | ReplicaFailure::InvalidBody
                        | ReplicaFailure::StalledBody
                        | ReplicaFailure::InvalidUri
                )
            {
                return failure_response(routed, error.kind);
            }
            self.count_attempt(latest, &guard, sent.as_ref().ok().map(Response::status));
            match sent {
                Ok(mut response) => {
                    if let Some(session) = &session {
                        session.set_cookie(guard.affinity, response.headers_mut());
                    }
                    let guards = (guard, std::mem::take(&mut response_edits.in_flight), counted);
                    return relay_response(
                        response,
                        guards,
                        Box::pin(watch.wait_until_removed()),
                        client_side,
                        response_edits.limits.response,
                    );
                }
                Err(failure) => {
                    tracing::debug!(
                        service = routed.name,
                        %replica,
                        error = failure.reason,
                        "a replica did not respond to a request"
                    );
                    last_failure = Some(failure.kind);
                    if failure.kind == ReplicaFailure::Unreachable {
                        self.balancer.mark_unreachable(replica);
                    }
                    attempts.record_failure(*replica.ip(), failure.kind, session.is_some());
                }
            }
        }
        let Some(failure) = last_failure else {
            let text = format!("service '{}' has no ready replica", routed.name);
            return error_response(StatusCode::SERVICE_UNAVAILABLE, text);
        };
        failure_response(routed, failure)
    }
}

/// Validates a request head, and returns the requested authority and the normalised path.
///
/// # Errors
/// The status and the text of the response.
fn read_target(head: &Parts) -> Result<(Option<Authority>, Path), (StatusCode, &'static str)> {
    const AMBIGUOUS: &str =
        "the request path is ambiguous: remove '..' and follow each % with two hex digits";
    let authority = validate(head)?;
    Ok((authority, Path::of(head.uri.path()).ok_or((StatusCode::BAD_REQUEST, AMBIGUOUS))?))
}

/// Finds the route of a request that `peer` has sent for `origin`. The two differ if the peer is a trusted proxy.
fn find_route<'a>(
    config: &'a DesiredNetworkConfig,
    request: &RequestView<'_>,
    peer: &Origin,
    origin: &Origin,
) -> Option<&'a ServiceRoute> {
    if origin.secure && !peer.secure {
        routing::route_offloaded(config, request)
    } else {
        routing::route(config, request, peer.secure)
    }
}

fn failure_response(routed: &ServiceRoute, failure: ReplicaFailure) -> Response<ResponseBody> {
    let replica = |fault: &str| {
        (StatusCode::BAD_GATEWAY, format!("a replica of service '{}' {fault}", routed.name))
    };
    let (status, text) = match failure {
        ReplicaFailure::Unreachable | ReplicaFailure::Closed => replica("did not respond"),
        ReplicaFailure::Handshake => replica("did not complete the TLS handshake"),
        ReplicaFailure::InvalidResponse => replica("sent a response that is not valid HTTP"),
        ReplicaFailure::BodyTooLarge => {
            (StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large".to_owned())
        }
        ReplicaFailure::StalledBody => (StatusCode::REQUEST_TIMEOUT, Stalled.to_string()),
        ReplicaFailure::InvalidUri => {
            (StatusCode::BAD_REQUEST, "the request URI cannot be forwarded".to_owned())
        }
        ReplicaFailure::InvalidBody => {
            (StatusCode::BAD_REQUEST, "the request body is malformed".to_owned())
        }
    };
    error_response(status, text)
}

/// Builds the 503 response for a disabled route. The reason is only logged.
pub(super) fn route_disabled(routed: &ServiceRoute, reason: &str) -> Response<ResponseBody> {
    let (service, route) = (&routed.name, &routed.route.name);
    tracing::debug!(%service, %route, reason, "rejected a request to a disabled route");
    let text = format!(
        "route '{route}' of service '{service}' is disabled: run shoal status on any node for the reason"
    );
    error_response(StatusCode::SERVICE_UNAVAILABLE, text)
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::Ipv4Addr;

    use shoal_secrets::vault::Vault;

    use super::*;
    use crate::http::routing::tests::routed;
    use shoal_model::spec::routes::Scheme;

    /// Returns a forwarder that routes the host `a` to a local port.
    pub(in crate::http) fn forwarder_to(port: u16, scheme: Scheme) -> Forwarder {
        let mut route = routed("web", "Host(`a`)", 1, 1);
        (route.route.port, route.route.scheme) = (port, scheme);
        route.backends[0].address = Ipv4Addr::LOCALHOST;
        let config =
            DesiredNetworkConfig { is_synced: true, routes: vec![route], ..Default::default() };
        let vault = Arc::new(Vault::new(&[0; 32]));
        let acme =
            AcmeCertificates::new(watch::channel(Arc::default()).1, vault, Default::default());
        let configs = watch::channel(Arc::new(config)).1;
        Forwarder::new(configs, acme, Arc::default(), &HttpSettings::default(), 1_000)
    }
}
