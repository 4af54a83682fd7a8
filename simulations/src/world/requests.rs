//! HTTP requests to the nodes' ingresses: long ones, and those for services that have a canary or scale to zero.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use shoal_model::io::{BusyReplicas, Input, RouteCounters};

use super::{Event, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::HostIx;

/// An image that answers every request with an error.
pub const BROKEN_IMAGE: &str = "sim/broken";
/// The requests per second that each ingress gets for a service with a canary.
const CANARY_RATE: u64 = 10;
/// How long an ingress holds a request, as in the daemon.
const MAX_HOLD: Span = Span::secs(60);

#[derive(Debug, Default)]
pub struct Requests {
    /// The counters of each process that has asked for them.
    ingresses: BTreeMap<(HostIx, Boot), BTreeMap<ServiceId, RouteCounters>>,
    held: Vec<(HostIx, Boot, ServiceId, At)>,
    sequence: u64,
    /// The number of single requests that a replica has served.
    pub served: u64,
    /// The replicas to which each host's ingress has a long request open, or that its packet rules still name.
    pub open: BTreeMap<HostIx, BusyReplicas>,
}

impl World {
    /// Sends one request to a host's ingress.
    pub fn request(&mut self, ix: HostIx, service: ServiceId) {
        let Some(boot) = self.hosts[ix.i()].process.as_ref().map(|process| process.boot) else {
            return;
        };
        self.requests
            .ingresses
            .entry((ix, boot))
            .or_default()
            .entry(service)
            .or_default()
            .admitted += 1;
        self.requests.held.push((ix, boot, service, self.now));
        self.report_requests(ix, boot);
    }

    pub(super) fn list_busy_replicas(&mut self, host: HostIx, boot: Boot) {
        let busy = self.requests.open.get(&host).cloned().unwrap_or_default();
        self.later(
            Span::ms(1),
            Event::Input { host, boot, input: Box::new(Input::BusyReplicas(busy)) },
        );
    }

    /// Answers the node's question for the counters, after a second of canary traffic.
    pub(super) fn count_requests(&mut self, ix: HostIx, boot: Boot) {
        let Some(process) = &self.hosts[ix.i()].process else { return };
        let counters = self.requests.ingresses.entry((ix, boot)).or_default();
        for route in &process.core.network_config().routes {
            // Behind a maintenance page, no request reaches a replica.
            let (Some(split), None) = (route.canary, &route.maintenance) else { continue };
            for _ in 0..CANARY_RATE {
                self.requests.sequence += 1;
                let is_canary = split.selects_canary(self.requests.sequence);
                let backend = route
                    .backends
                    .iter()
                    .find(|backend| backend.ready && backend.is_canary == is_canary);
                let mut containers = self.hosts.iter().flat_map(|host| host.engine.containers());
                if let Some(container) = backend
                    .and_then(|backend| containers.find(|container| container.task == backend.task))
                {
                    let has_failed = container.version.contains(BROKEN_IMAGE);
                    counters.entry(route.service).or_default().record_attempt(
                        split.release,
                        is_canary,
                        has_failed,
                    );
                }
            }
        }
        self.report_requests(ix, boot);
    }

    /// Forwards the held requests that have a replica, and sends the counters to the node.
    fn report_requests(&mut self, ix: HostIx, boot: Boot) {
        let Some(process) = &self.hosts[ix.i()].process else { return };
        let config = process.core.network_config();
        let mut counters = self.requests.ingresses.get(&(ix, boot)).cloned().unwrap_or_default();
        let Requests { held, served, .. } = &mut self.requests;
        held.retain(|(host, of, service, since)| {
            if (*host, *of) != (ix, boot) {
                return true;
            }
            let Some(route) = config.routes.iter().find(|route| route.service == *service) else {
                return false;
            };
            let is_served = route.backends.iter().any(|backend| backend.ready);
            *served += u64::from(is_served);
            let waits = !is_served && route.holds_requests && self.now.since(*since) < MAX_HOLD;
            let counters = counters.entry(*service).or_default();
            counters.held += u64::from(waits);
            counters.in_flight = counters.held;
            waits
        });
        self.later(
            Span::ms(1),
            Event::Input { host: ix, boot, input: Box::new(Input::RequestCounters(counters)) },
        );
    }
}
