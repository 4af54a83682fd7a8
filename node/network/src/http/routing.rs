//! Route matching and load balancing for HTTP requests.
//!
//! The matching route with the highest priority wins. The request goes to the ready replica with the fewest in-flight
//! requests from this node. A sticky session, a canary's share and a zone preference come first, in that order. An
//! unreachable replica is briefly avoided while there are others. That is rare, because a replica that is stopping or
//! unhealthy is removed from the desired network config first.
//!
//! Rules match a path both with and without its repeated slashes. When its replica is gone during a canary release, a
//! sticky session moves to a replica of the same version. A request leaves its zone if the replicas there do not
//! respond.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::HeaderMap;
use shoal_metrics::replicas::ReplicaTraffic;
use shoal_model::io::network::config::{Backend, DesiredNetworkConfig, ServiceRoute};
use shoal_model::spec::routes::middleware::Middleware;
use shoal_model::spec::routes::{path::Path, rule};

use super::head::cookie_values;
use super::sticky::{Affinity, Session};

/// How long an unreachable replica is avoided.
const UNREACHABLE_PENALTY: Duration = Duration::from_secs(2);

/// The parts of a request that routing rules match on.
pub(super) struct RequestView<'a> {
    pub(super) host: &'a str,
    pub(super) path: &'a Path,
    pub(super) client: IpAddr,
    pub(super) parts: &'a hyper::http::request::Parts,
}

impl rule::Request for RequestView<'_> {
    fn host(&self) -> &str {
        self.host
    }
    fn paths(&self) -> &[String] {
        self.path.readings()
    }
    fn query(&self) -> &str {
        self.parts.uri.query().unwrap_or_default()
    }
    fn method(&self) -> &str {
        self.parts.method.as_str()
    }
    fn has_header(&self, name: &str, fits: &dyn Fn(&str) -> bool) -> bool {
        let mut values = self.parts.headers.get_all(name).iter();
        values.any(|found| fits(&String::from_utf8_lossy(found.as_bytes())))
    }
    fn client(&self) -> IpAddr {
        self.client
    }
}

/// Selects the route for a request. Ties in priority are broken by service name and route name, so that all nodes
/// agree.
pub(super) fn route<'a>(
    config: &'a DesiredNetworkConfig,
    view: &RequestView<'_>,
    secure: bool,
) -> Option<&'a ServiceRoute> {
    config
        .routes
        .iter()
        .filter(|routed| if secure { routed.route.https } else { routed.route.http })
        .filter(|routed| routed.route.rule.matches(view))
        .min_by_key(|routed| {
            (std::cmp::Reverse(routed.route.priority), &routed.name, &routed.route.name)
        })
}

/// Selects the route for a request whose TLS a trusted proxy has terminated: the better of the routes of the two entry points.
/// An HTTP route with a redirect does not count, because it could now forward what its HTTPS counterpart rejects.
pub(super) fn route_offloaded<'a>(
    config: &'a DesiredNetworkConfig,
    view: &RequestView<'_>,
) -> Option<&'a ServiceRoute> {
    let plain = route(config, view, false)
        .filter(|routed| !routed.middlewares.iter().flatten().any(Middleware::is_redirect));
    // Of equal priorities, the last one wins.
    plain.into_iter().chain(route(config, view, true)).max_by_key(|routed| routed.route.priority)
}

/// Returns the route of the canary Ingress, if the request goes there. A sticky session stays on its side, and a canary without
/// a ready replica gets no requests.
pub(super) fn select_canary<'a>(
    config: &'a DesiredNetworkConfig,
    main: &ServiceRoute,
    headers: &HeaderMap,
) -> Option<&'a ServiceRoute> {
    let Middleware::Canary(canary) = main.middlewares.as_ref().ok()?.last()? else { return None };
    let routed = config.internal_route(canary.route.as_ref()?)?;
    let serves = |backend: &Backend| backend.ready && !backend.draining;
    let has_session = |side: &ServiceRoute| {
        let affinity = Session::of(side, headers).and_then(|session| session.affinity);
        affinity.is_some_and(|affinity| {
            side.backends.iter().any(|backend| serves(backend) && affinity.names(backend))
        })
    };
    if !routed.backends.iter().any(serves) || has_session(main) {
        return None;
    }
    let header = canary.header.as_ref().and_then(|name| headers.get(name)?.to_str().ok());
    let cookie = canary
        .cookie
        .as_ref()
        .and_then(|name| std::str::from_utf8(cookie_values(headers, name).next()?).ok());
    (has_session(routed) || canary.selects(header, cookie, rand::random())).then_some(routed)
}

/// A least-requests load balancer that tracks this node's in-flight requests per replica.
#[derive(Clone)]
pub(super) struct LoadBalancer(pub(super) Arc<ReplicaTraffic>);

/// Counts a request as in flight until dropped.
pub(super) struct ReplicaGuard {
    traffic: Arc<ReplicaTraffic>,
    pub(super) replica: SocketAddrV4,
    pub(super) is_canary: bool,
    pub(super) affinity: Affinity,
    is_endless: bool,
}

impl LoadBalancer {
    /// Picks a ready replica that is not in `tried`, or returns `None` if there is none.
    pub(super) fn pick(
        &self,
        routed: &ServiceRoute,
        tried: &[Ipv4Addr],
        affinity: Option<Affinity>,
    ) -> Option<ReplicaGuard> {
        let mut counts = self.0.counts();
        counts.unreachable.retain(|_, until| *until > Instant::now());
        let ready = routed
            .backends
            .iter()
            .filter(|backend| backend.ready && !backend.draining)
            .filter(|backend| !tried.contains(&backend.address))
            .map(|backend| (SocketAddrV4::new(backend.address, routed.route.port), backend));
        counts.turn = counts.turn.wrapping_add(usize::from(affinity.is_none()));
        let to_canary = routed.canary.map(|split| match affinity {
            Some(affinity) => affinity.is_on_canary(split),
            None => split.selects_canary(counts.turn as u64),
        });
        let first =
            first_in_turn(ready.clone().map(|(_, backend)| backend), counts.turn, to_canary);
        let rotated = ready.clone().skip(first).chain(ready.take(first));
        // Until its crash is detected, a host with several replicas could use up all attempts of a request.
        let mut failed_hosts = Vec::new();
        for address in tried {
            if counts.unreachable.contains_key(&SocketAddrV4::new(*address, routed.route.port)) {
                let failed = routed.backends.iter().find(|backend| backend.address == *address);
                failed_hosts.extend(failed.map(|backend| backend.node));
            }
        }
        let (replica, backend) = rotated.min_by_key(|(replica, backend)| {
            let in_flight = counts.requests.get(replica).map_or(0, |open| open.all);
            let breaks_session = affinity.is_some_and(|affinity| !affinity.names(backend));
            (
                backend.is_suspected || counts.unreachable.contains_key(replica),
                breaks_session,
                to_canary == Some(!backend.is_canary),
                failed_hosts.contains(&backend.node),
                !backend.in_preferred_zone,
                in_flight,
            )
        })?;
        // The sessions of a lost replica are spread like new ones.
        if affinity.is_some_and(|affinity| !affinity.names(backend)) {
            counts.turn = counts.turn.wrapping_add(1);
        }
        counts.requests.entry(replica).or_default().all += 1;
        drop(counts);
        Some(ReplicaGuard {
            traffic: self.0.clone(),
            replica,
            is_canary: backend.is_canary,
            affinity: Affinity::to(backend, routed.canary),
            is_endless: false,
        })
    }

    /// Marks a replica as unreachable for a short time.
    pub(super) fn mark_unreachable(&self, replica: SocketAddrV4) {
        self.0.counts().unreachable.insert(replica, Instant::now() + UNREACHABLE_PENALTY);
    }
}

/// Returns the position of the replica that wins a tie. If the zone has replicas of the wanted version, only they take turns.
/// Each would otherwise also get the turns of the remote replicas before it.
fn first_in_turn<'a>(
    ready: impl Iterator<Item = &'a Backend> + Clone,
    turn: usize,
    to_canary: Option<bool>,
) -> usize {
    let is_near =
        |backend: &Backend| backend.in_preferred_zone && to_canary != Some(!backend.is_canary);
    let (mut all, mut near) = (0_usize, 0_usize);
    for backend in ready.clone() {
        all += 1;
        near += usize::from(is_near(backend));
    }
    if near == 0 {
        return turn % all.max(1);
    }
    let mut positions = ready.enumerate().filter(|(_, backend)| is_near(backend));
    positions.nth(turn % near).map_or(0, |(position, _)| position)
}

impl ReplicaGuard {
    /// Notes that the request will not end by itself, so that the replica's stop does not wait for it.
    pub(super) fn mark_endless(&mut self) {
        if !std::mem::replace(&mut self.is_endless, true) {
            self.traffic.counts().requests.entry(self.replica).or_default().endless += 1;
        }
    }
}

impl Drop for ReplicaGuard {
    fn drop(&mut self) {
        let mut counts = self.traffic.counts();
        if let Some(open) = counts.requests.get_mut(&self.replica) {
            open.all -= 1;
            open.endless -= usize::from(self.is_endless);
            if open.all == 0 {
                counts.requests.remove(&self.replica);
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use membership::id::{NodeId, ServiceId, TaskId};
    use shoal_model::spec::routes::routes;

    use super::*;

    pub(in crate::http) fn routed(
        name: &str,
        rule: &str,
        priority: i64,
        replicas: u8,
    ) -> ServiceRoute {
        let label = format!("traefik.http.routers.{name}.rule");
        let (mut found, _) = routes([("traefik.enable", "true"), (label.as_str(), rule)], Some(80));
        let backends = (1..=replicas).map(|last| Backend {
            address: Ipv4Addr::new(10, 0, 0, last),
            node: NodeId(1),
            local: true,
            task: TaskId(u128::from(last)),
            slot_name: format!("{name}.{last}"),
            hostname: None,
            ready: true,
            draining: false,
            is_canary: false,
            is_suspected: false,
            in_preferred_zone: false,
        });
        let mut route = found.pop().unwrap();
        route.priority = priority;
        let (name, through, backends) = (name.to_owned(), Ok(Vec::new()), backends.collect());
        ServiceRoute {
            service: ServiceId(1),
            name,
            namespace: None,
            route,
            middlewares: through,
            backends,
            canary: None,
            holds_requests: false,
            maintenance: None,
        }
    }

    fn chosen(config: &DesiredNetworkConfig, path: &str) -> Option<String> {
        let request = hyper::Request::get(path).body(()).unwrap();
        let (parts, ()) = request.into_parts();
        let (path, client) = (Path::of(path).unwrap(), Ipv4Addr::LOCALHOST.into());
        let view = RequestView { host: "a", path: &path, client, parts: &parts };
        route(config, &view, false).map(|one| one.name.clone())
    }

    #[test]
    fn highest_priority_wins_and_names_break_ties() {
        let all =
            [("c", "Host(`a`)", 5), ("b", "PathPrefix(`/x`)", 7), ("d", "PathPrefix(`/x`)", 7)];
        let routes = all.map(|(name, rule, priority)| routed(name, rule, priority, 1)).to_vec();
        let mut config = DesiredNetworkConfig { routes, ..DesiredNetworkConfig::default() };
        assert_eq!(chosen(&config, "/x").unwrap(), "b");
        assert_eq!(chosen(&config, "/y").unwrap(), "c");
        config.routes.reverse();
        assert_eq!(chosen(&config, "/x").unwrap(), "b");
        config.routes.retain(|one| one.name != "c");
        assert_eq!(chosen(&config, "/y"), None);
    }

    #[test]
    fn least_loaded_replica_is_picked() {
        let balancer = LoadBalancer(Arc::default());
        let mut routed = routed("web", "Host(`a`)", 1, 3);
        let three: Vec<ReplicaGuard> =
            (0..3).map(|_| balancer.pick(&routed, &[], None).unwrap()).collect();
        let mut taken: Vec<_> = three.iter().map(|guard| guard.replica).collect();
        taken.sort();
        taken.dedup();
        assert_eq!(taken.len(), 3);
        // The replica that becomes idle is picked next...
        let free = three[1].replica;
        let held: Vec<ReplicaGuard> =
            three.into_iter().filter(|guard| guard.replica != free).collect();
        assert_eq!(balancer.pick(&routed, &[], None).unwrap().replica, free);
        // ...unless it is unreachable, draining or already tried.
        balancer.mark_unreachable(free);
        assert_ne!(balancer.pick(&routed, &[], None).unwrap().replica, free);
        drop(held);
        for backend in &mut routed.backends {
            backend.draining = backend.address != *free.ip();
        }
        // An unreachable replica is still picked if it is the only one.
        assert_eq!(balancer.pick(&routed, &[], None).unwrap().replica, free);
        assert!(balancer.pick(&routed, &[*free.ip()], None).is_none());
        assert!(balancer.0.counts().requests.is_empty());
    }
}
