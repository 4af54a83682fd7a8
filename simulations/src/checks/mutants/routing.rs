//! A bug in the choice of the tasks that get traffic.

use std::collections::BTreeMap;

use membership::id::{ServiceId, TaskId};
use shoal_model::io::network::config::{Backend, DesiredNetworkConfig};

use crate::models::node_core::Core;

/// All tasks that have been ready.
#[derive(Debug, Default)]
pub(super) struct KnownBackends(BTreeMap<ServiceId, BTreeMap<TaskId, Backend>>);

impl KnownBackends {
    /// Adds the earlier tasks of the members that are up.
    pub(super) fn revive(&mut self, core: &dyn Core, config: &mut DesiredNetworkConfig) {
        let members = core.members();
        let is_up =
            |node| members.iter().any(|member| member.id == node && member.state.holds_claims());
        let networks = config.networks.values_mut();
        for (id, service) in networks.flat_map(|network| &mut network.services) {
            let known = self.0.entry(*id).or_default();
            let ready = service.backends.iter().filter(|backend| backend.ready);
            known.extend(ready.map(|backend| (backend.task, backend.clone())));
            service.backends =
                known.values().filter(|backend| is_up(backend.node)).cloned().collect();
        }
    }
}
