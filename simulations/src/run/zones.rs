//! The zone preference: each host sends connections to exactly the ready replicas in its zone, or to all if it has none.
//!
//! The expectation comes from the hosts' real zones. The check of networks has already compared the lists of replicas with
//! the running tasks.

use serde_json::Value;
use shoal_model::io::network::config::Backend;
use shoal_model::io::network::eligible::eligible;

use super::Run;
use crate::checks::Invariant;
use crate::world::host::Host;

impl Run {
    /// Judges the virtual IPs and published ports of the services that prefer a zone, on every host.
    pub fn require_zone_preference(&mut self) {
        let mut results = Vec::new();
        // A disagreement is reported by the check of networks.
        for (id, (_, _, text)) in self.agreed_by_active_hosts().unwrap_or_default() {
            let spec: Value = serde_json::from_str(&text).unwrap_or_default();
            if spec["Labels"]["shoal.network.prefer"] != "zone" {
                continue;
            }
            for host in self.world.active_hosts() {
                let Some(core) = host.core() else { continue };
                let config = core.network_config();
                let attached =
                    config.networks.values().filter_map(|network| network.services.get(&id));
                results.extend(attached.map(|service| self.check_targets(host, &service.backends)));
                let ports = config.ingress.iter().filter(|port| port.service == id);
                results.extend(ports.map(|port| self.check_targets(host, &port.backends)));
            }
        }
        for result in results {
            self.verify(Invariant::ZonePreference, result);
        }
    }

    fn check_targets(&self, client: &Host, backends: &[Backend]) -> Result<(), String> {
        let zone = &client.spec.zone;
        let is_near = |backend: &&Backend| {
            let mut hosts = self.world.hosts.iter();
            hosts.any(|host| host.id == backend.node && host.spec.zone.eq_ignore_ascii_case(zone))
        };
        let mut expected = Vec::from_iter(backends.iter().filter(|backend| backend.is_serving()));
        if !zone.is_empty() && expected.iter().any(is_near) {
            expected.retain(is_near);
        }
        let chosen = eligible(backends, false);
        if chosen == expected {
            return Ok(());
        }
        Err(format!(
            "{} in zone '{zone}' connects to {chosen:?} instead of {expected:?}",
            client.ix
        ))
    }
}
