//! Observes where the nodes send connections, and when they learn that a member has returned.

use membership::member::MemberState;
use shoal_model::io::{Effect, Notice};

use super::World;
use crate::models::links::HostIx;
use crate::world::observation::Observation;

impl World {
    pub(super) fn observe_routing(&mut self, host: HostIx, effect: &Effect) {
        match effect {
            Effect::Notice(Notice::Member { id, from: Some(MemberState::Down), .. }) => {
                if let Some(process) = &self.hosts[host.i()].process
                    && !process.core.network_config().networks.is_empty()
                {
                    let incarnation = process.core.node().incarnation_of(*id);
                    self.observations.push(Observation::Returned {
                        host,
                        member: *id,
                        incarnation,
                    });
                }
            }
            Effect::Network(config) => {
                let services =
                    config.networks.values().flat_map(|network| network.services.values());
                let backends = services
                    .flat_map(|service| &service.backends)
                    .chain(config.ingress.iter().flat_map(|port| &port.backends))
                    .chain(config.routes.iter().flat_map(|route| &route.backends));
                let tasks = backends.filter(|backend| backend.ready).map(|backend| backend.task);
                self.observations.push(Observation::Routed { host, tasks: tasks.collect() });
            }
            _ => {}
        }
    }
}
