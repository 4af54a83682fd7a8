//! Bugs in the choice of the tasks that get traffic.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::{ServiceId, TaskId};
use shoal_model::io::network::config::{Absence, Backend, DesiredNetworkConfig};

use crate::models::node_core::Core;

pub(super) fn expose_private_ports(
    mut config: Arc<DesiredNetworkConfig>,
) -> Arc<DesiredNetworkConfig> {
    Arc::make_mut(&mut config).ingress.iter_mut().for_each(|port| port.addresses.clear());
    config
}

pub(super) fn open_unready_tasks(
    mut config: Arc<DesiredNetworkConfig>,
) -> Arc<DesiredNetworkConfig> {
    let ready = config.balanced_backends().filter(|backend| backend.ready);
    let ready = Vec::from_iter(ready.map(|backend| backend.address));
    if let Some(rules) = &mut Arc::make_mut(&mut config).policies {
        Arc::make_mut(rules).ingress.isolated.retain(|address| ready.contains(address));
    }
    config
}

pub(super) fn ignore_zones(mut config: Arc<DesiredNetworkConfig>) -> Arc<DesiredNetworkConfig> {
    for port in &mut Arc::make_mut(&mut config).ingress {
        port.backends.iter_mut().for_each(|backend| backend.in_preferred_zone = false);
    }
    config
}

pub(super) fn set_absences(config: &mut Arc<DesiredNetworkConfig>, to: Absence) {
    Arc::make_mut(config).absences.values_mut().for_each(|absence| *absence = to);
}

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
