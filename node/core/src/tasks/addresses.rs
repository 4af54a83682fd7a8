//! Assigns a starting task an address on each of its networks, and its name servers.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;

use membership::id::NetworkId;
use shoal_model::access::namespace::Namespace;
use shoal_model::io::network::confinement::namespace_network;
use shoal_model::io::network::engine::{EngineLocalNetwork, EngineNetwork, TaskNetwork};

use crate::tasks::start::TaskSpec;

/// The network settings of a task.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TaskNetworking {
    pub networks: Vec<TaskNetwork>,
    /// Networks on which the engine assigns the address.
    pub engine_local: Vec<EngineLocalNetwork>,
    /// The task's name servers, in order. Empty means the engine's default.
    pub name_servers: Vec<Ipv4Addr>,
    /// The name of the task's namespace, if that confines its traffic.
    pub confined_in: Option<String>,
    pub awaits_policies: bool,
    pub awaits_closed_ports: bool,
}

/// The addresses available to one pass.
#[derive(Debug, Default)]
pub(crate) struct AddressAllocator {
    /// The addresses of each cluster network, or the reason why this node has none there.
    pub(crate) pools: BTreeMap<NetworkId, Result<AddressPool, String>>,
    pub(crate) ingress: Option<NetworkId>,
    pub(crate) engine_local: BTreeMap<NetworkId, EngineLocalNetwork>,
    /// Set, with the reason, if this node does not support networks.
    pub(crate) unsupported: Option<String>,
    pub(crate) has_policies: bool,
}

#[derive(Debug)]
pub(crate) struct AddressPool {
    pub(crate) engine: EngineNetwork,
    pub(crate) free: VecDeque<Ipv4Addr>,
    /// Set, with the reason, if no further addresses can be allocated.
    pub(crate) exhausted: Option<String>,
    /// Another host's name server, as a fallback for this host's.
    pub(crate) fallback_dns: Option<Ipv4Addr>,
}

impl AddressAllocator {
    /// Allocates an address on each of a task's networks. `previous` holds the addresses of an earlier start request,
    /// which are reused.
    ///
    /// # Errors
    /// Returns the reason if an address is unavailable. Nothing is allocated in that case.
    pub(crate) fn allocate(
        &mut self,
        task_spec: &TaskSpec,
        namespace: Option<&Namespace>,
        previous: &[(NetworkId, Ipv4Addr)],
    ) -> Result<TaskNetworking, String> {
        let mut networking = self.allocate_addresses(task_spec, previous)?;
        networking.awaits_policies = self.has_policies && !networking.networks.is_empty();
        if let Some(namespace) = namespace
            && namespace.is_confined()
            && self.unsupported.is_none()
        {
            networking.confined_in = Some(namespace.name.clone());
            if task_spec.has_no_network() {
                networking.engine_local.push(namespace_network(&namespace.name));
            }
        }
        Ok(networking)
    }

    fn allocate_addresses(
        &mut self,
        task_spec: &TaskSpec,
        previous: &[(NetworkId, Ipv4Addr)],
    ) -> Result<TaskNetworking, String> {
        if task_spec.networks.is_empty() && !task_spec.published {
            return Ok(TaskNetworking::default());
        }
        if let Some(reason) = &self.unsupported {
            return Err(reason.clone());
        }
        let ingress = if task_spec.published { self.ingress } else { None };
        let engine_local =
            task_spec.networks.iter().filter_map(|id| self.engine_local.get(id).cloned()).collect();
        let managed =
            task_spec.networks.iter().filter(|id| !self.engine_local.contains_key(id)).copied();
        let required: Vec<NetworkId> = managed.chain(ingress).collect();
        let previous_on =
            |id: NetworkId| previous.iter().find(|(had, _)| *had == id).map(|(_, a)| *a);
        // Check every network first, so that a failure takes no address.
        for id in &required {
            match self.pools.get(id) {
                Some(Ok(pool)) if previous_on(*id).is_none() && pool.free.is_empty() => {
                    return Err(pool.exhausted.clone().unwrap_or_else(|| {
                        let name = &pool.engine.name;
                        format!(
                            "network {name} has no free address on this node yet: more are being allocated"
                        )
                    }));
                }
                Some(Ok(_)) => {}
                Some(Err(reason)) => return Err(reason.clone()),
                None => return Err(format!("network {id} not found")),
            }
        }
        let mut networking = TaskNetworking { engine_local, ..TaskNetworking::default() };
        for id in required {
            let Some(Ok(pool)) = self.pools.get_mut(&id) else { continue };
            let Some(address) = previous_on(id).or_else(|| pool.free.pop_front()) else { continue };
            // Use the name servers of the first network. The ingress network has none.
            if networking.name_servers.is_empty() && Some(id) != self.ingress {
                networking.name_servers =
                    std::iter::once(pool.engine.gateway).chain(pool.fallback_dns).collect();
            }
            networking.networks.push(TaskNetwork { network: pool.engine.clone(), address });
        }
        Ok(networking)
    }
}
