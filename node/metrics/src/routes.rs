//! The request counters that the core reads, for services that scale to zero or have a canary.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use membership::id::ServiceId;
use shoal_model::io::RouteCounters;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_system::lock::locked;
use tokio::sync::Notify;

/// Maximum number of requests that a node holds for one service.
const MAX_HELD: u64 = 1_000;

#[derive(Debug, Default)]
pub struct RouteTraffic {
    counters: Mutex<BTreeMap<ServiceId, RouteCounters>>,
    held: Notify,
}

/// Counts a request as in flight, or as held, until it is dropped.
#[derive(Debug)]
pub struct Counted {
    traffic: Arc<RouteTraffic>,
    service: ServiceId,
    gauge: fn(&mut RouteCounters) -> &mut u64,
}

impl RouteTraffic {
    pub fn update<T>(&self, service: ServiceId, change: impl FnOnce(&mut RouteCounters) -> T) -> T {
        change(locked(&self.counters).entry(service).or_default())
    }

    pub fn admit(self: &Arc<Self>, service: ServiceId) -> Counted {
        self.update(service, |counters| {
            (counters.admitted, counters.in_flight) =
                (counters.admitted + 1, counters.in_flight + 1)
        });
        Counted { traffic: Arc::clone(self), service, gauge: |counters| &mut counters.in_flight }
    }

    /// Returns `None` if too many requests are held already.
    pub fn hold(self: &Arc<Self>, service: ServiceId) -> Option<Counted> {
        let held = self.update(service, |counters| {
            counters.held += 1;
            counters.held
        });
        let counted =
            Counted { traffic: Arc::clone(self), service, gauge: |counters| &mut counters.held };
        if held == 1 {
            self.held.notify_one();
        }
        (held <= MAX_HELD).then_some(counted)
    }

    /// Completes when the first request for a service is held.
    pub async fn wait_for_held(&self) {
        self.held.notified().await;
    }

    /// Returns the counters, without those of services that no longer have a route.
    pub fn read(&self, config: &DesiredNetworkConfig) -> BTreeMap<ServiceId, RouteCounters> {
        let mut counters = locked(&self.counters);
        counters.retain(|id, counters| {
            counters.in_flight > 0 || config.routes.iter().any(|route| route.service == *id)
        });
        counters.clone()
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.traffic.update(self.service, |counters| {
            let gauge = (self.gauge)(counters);
            *gauge = gauge.saturating_sub(1);
        });
    }
}
