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
                self.observations.push(Observation::Routed { host, config: config.clone() });
            }
            _ => {}
        }
    }
}
