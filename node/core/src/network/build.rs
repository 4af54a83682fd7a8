//! Builds the desired network config for this host's network driver and name server from the view.
//!
//! The entries of unchanged services are copied from the previous config, which is much faster than deriving them.
//!
//! The replicas of a host that was down get connections again once it reports that they run. If the same shoal process
//! returns, as after a network partition, they get them within two takeover delays.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use membership::fact::FactKey;
use membership::id::{NetworkId, NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Millis, Now};
use shoal_model::io::Effect;
use shoal_model::io::network::config::{
    AttachedEndpoint, AttachedService, Backend, DesiredNetworkConfig, Ingress, MappedPort, Network,
    Peer,
};
use shoal_model::slot::{Protocol, Slot, SlotId};
use shoal_model::spec::document::DOMAIN_LABEL;
use shoal_model::spec::networks::Locality;
use shoal_model::spec::template::expand;

use crate::desired::attached::endpoint_id;
use crate::desired::derived::Derived;
use crate::desired::ipv6_ingress;
use crate::desired::services::Service;
use crate::env::Env;
use crate::network::canaries::add_canaries;
use crate::network::confinement;
use crate::network::documents::{add_documents, task_versions};
use crate::network::exposure::Exposure;
use crate::network::host_mode;
use crate::network::networking::Networking;
use crate::network::pod_api;
use crate::network::primaries::primary_endpoints;
use crate::network::routed::{add_upstream_services, config_for_routes};
use crate::network::zones::{mark_zone, prefers_zone};
use crate::tasks::Tasks;
use crate::tasks::placeholders::template_context;
use crate::tasks::start::NodeContext;
use crate::view::View;
use crate::view::network_changes::OutdatedEntries;
use crate::view::networks::{Endpoint, EndpointPhase};

/// Minimum interval between rebuilds, so that a burst of changes produces one config.
const MIN_REBUILD_INTERVAL: Millis = Millis(20);
/// Debug builds compare each config with one from scratch, unless the cluster has more services than this.
const MAX_VERIFIED_SERVICES: usize = 100;

impl Networking {
    /// Rebuilds the config if it is stale, and emits it if it changed.
    pub(crate) fn emit_config(&mut self, env: &mut Env, tasks: &Tasks, now: Now) {
        if !self.stale || !self.is_synced {
            return;
        }
        // Adopted tasks are in the view only after the next pass. A config without them would end their connections.
        if !self.config.is_synced
            && (!tasks.changed().is_empty() || host_mode::awaits_containers(env, tasks))
        {
            return;
        }
        let next = self.built_at + MIN_REBUILD_INTERVAL;
        if now.at < next {
            self.wake_at(Some(next));
            return;
        }
        self.stale = false;
        self.built_at = now.at;
        let outdated = env.view.take_outdated_services();
        let mut config = self.build_network_config(env, tasks, &outdated);
        debug_assert!(
            outdated == OutdatedEntries::All
                || env.view.services().ids().nth(MAX_VERIFIED_SERVICES).is_some()
                || config == self.build_network_config(env, tasks, &OutdatedEntries::All),
            "a service's network entry changed without being invalidated"
        );
        config.policies = self.build_policy_rules(env, tasks, &config);
        config.absences = self.absences.update(env, &config.networks, now.at);
        self.wake_at(self.absences.next_change());
        if config != *self.config {
            let config = Arc::new(config);
            self.config = Arc::clone(&config);
            env.out.push(Effect::Network(config));
        }
    }

    /// Rebuilds the config soon, also on a host without networks.
    pub(crate) fn invalidate_config(&mut self) {
        self.stale = true;
    }

    /// The most recently emitted network config.
    pub(crate) fn config(&self) -> Arc<DesiredNetworkConfig> {
        Arc::clone(&self.config)
    }

    fn build_network_config(
        &self,
        env: &Env,
        tasks: &Tasks,
        outdated: &OutdatedEntries,
    ) -> DesiredNetworkConfig {
        let here = self.own_blocks.keys();
        let networks: BTreeMap<NetworkId, Network> = here
            .filter_map(|id| Some((*id, self.config_for_network(env, *id, outdated)?)))
            .collect();
        let ingress = env.view.networks().ingress().map(|network| network.id);
        let ingress = ingress.filter(|id| networks.contains_key(id));
        let mut config = DesiredNetworkConfig {
            is_synced: true,
            accepts_ipv6: ipv6_ingress::is_enabled(env.view.registers(), env.cluster_id),
            ingress_network: ingress,
            ingress: ingress.map(|id| self.config_for_ports(env, id, outdated)).unwrap_or_default(),
            host_mode_tasks: host_mode::closed_ports(env, tasks, &self.config),
            routes: config_for_routes(env, ingress),
            standalone: self.config_for_containers(env, &networks),
            confinement: Arc::new(confinement::build(env, tasks, &networks)),
            policies: None,
            absences: BTreeMap::new(),
            networks,
        };
        pod_api::add_names(&mut config);
        add_documents(env, &mut config);
        add_upstream_services(env, &mut config);
        config
    }

    fn config_for_network(
        &self,
        env: &Env,
        id: NetworkId,
        outdated: &OutdatedEntries,
    ) -> Option<Network> {
        let network = env.view.networks().get(id)?;
        let engine = self.engine_network(&env.view, id)?;
        let is_ingress = network.is_ingress();
        let on = if is_ingress { None } else { env.view.attached().by_network.get(&id) };
        let services = on.map(|on| self.config_for_services(env, id, on, outdated));
        Some(Network {
            name: network.name.clone(),
            subnet: network.subnet,
            vni: network.vni,
            internal: engine.internal,
            encrypted: network.encrypted,
            mtu: network.mtu,
            virtual_range: network.layout.virtual_range(),
            gateway: engine.gateway,
            standalone_range: engine.standalone_range,
            peers: config_for_peers(env, id),
            services: services.unwrap_or_default(),
            endpoints: config_for_endpoints(env, id),
            domain: network
                .spec
                .fields()
                .labels
                .get(DOMAIN_LABEL)
                .map(|name| name.to_ascii_lowercase()),
        })
    }

    fn config_for_services(
        &self,
        env: &Env,
        network: NetworkId,
        attached: &BTreeSet<ServiceId>,
        outdated: &OutdatedEntries,
    ) -> BTreeMap<ServiceId, AttachedService> {
        let entry = |id: &ServiceId| {
            Some((*id, config_for_service(env, network, env.view.services().get(*id)?)?))
        };
        let (Some(previous), OutdatedEntries::Only(outdated)) =
            (self.config.networks.get(&network), outdated)
        else {
            return attached.iter().filter_map(entry).collect();
        };
        // Only the outdated entries are derived again. The others are copied from the previous config.
        let mut services = previous.services.clone();
        for id in outdated {
            services.remove(id);
        }
        services.extend(outdated.intersection(attached).filter_map(entry));
        services
    }

    fn config_for_ports(
        &self,
        env: &Env,
        ingress: NetworkId,
        outdated: &OutdatedEntries,
    ) -> Vec<Ingress> {
        let outdated = if self.config.ingress_network == Some(ingress) {
            outdated
        } else {
            &OutdatedEntries::All
        };
        // Both lists are sorted by port, so one pass finds all entries.
        let mut previous = self.config.ingress.iter();
        let ports = env.view.attached().published.iter().filter_map(|(port, id)| {
            if !outdated.contains(*id)
                && let Some(entry) =
                    previous.find(|entry| (entry.protocol, entry.published) == *port)
            {
                return Some(entry.clone());
            }
            config_for_port(env, ingress, env.view.services().get(*id)?, *port)
        });
        ports.collect()
    }
}

/// The other hosts that have a block of the network's addresses, and how to tunnel to each.
fn config_for_peers(env: &Env, id: NetworkId) -> BTreeMap<NodeId, Peer> {
    let Some(network) = env.view.networks().get(id) else { return BTreeMap::new() };
    let is_open_to_choice = !network.encrypted && !network.encryption_disabled;
    let exposure = is_open_to_choice.then(|| Exposure::of(env.view.members()));
    let blocks_by_node = env.view.blocks().get(&id).into_iter().flatten();
    blocks_by_node
        .filter(|(node, _)| **node != env.me)
        .filter_map(|(node, blocks)| {
            let member = env.view.members().get(*node).filter(|member| member.belongs())?;
            let address: IpAddr = member.addr()?.ip();
            let first = blocks.first().filter(|block| block.since.is_some());
            let gateway = first.and_then(|block| network.layout.gateway(block.index));
            let wireguard = env.view.wireguards().get(node).copied();
            let needs_quic = env.view.needs_nat_tunnel(env.me, *node)
                || exposure.as_ref().is_some_and(|exposure| exposure.separates(env.me, *node));
            Some((*node, Peer { address, gateway, wireguard, needs_quic }))
        })
        .collect()
}

/// Returns `None` if the service has no active spec, or is not attached to the network `id`.
fn config_for_service(env: &Env, id: NetworkId, service: &Service) -> Option<AttachedService> {
    let spec = service.active()?;
    let attachment = spec.networks.iter().find(|attachment| attachment.network == id)?;
    let is_internal =
        |id| env.view.networks().get(id).is_some_and(|network| network.spec.fields().internal);
    let is_external = spec.networks.iter().any(|other| !is_internal(other.network));
    let owner =
        env.view.networks().name_of(id).and_then(|name| env.view.access().namespaces.owner(name));
    // A service is a guest on a network outside its namespace. Its aliases there resolve only for that namespace.
    let guest_of = service.namespace.as_ref().filter(|own| owner != Some(own));
    Some(AttachedService {
        namespace: service.namespace.as_ref().map(|namespace| namespace.name.clone()),
        guest_of: guest_of.map(|namespace| namespace.name.clone()),
        name: service.name().to_owned(),
        aliases: attachment.aliases.clone(),
        address: env.view.attached().address(id, service.id),
        backends: backends(env, id, service),
        prefer_local: spec.locality == Locality::Host,
        resolvers: spec.resolvers.clone(),
        has_egress: is_external || spec.uses_routing_mesh(),
    })
}

/// The names on a network that are not those of services: endpoints that select services by label, and primaries.
fn config_for_endpoints(env: &Env, network: NetworkId) -> Vec<AttachedEndpoint> {
    let (attached, services) = (env.view.attached(), env.view.services());
    let endpoint = |(name, definer): (&str, ServiceId)| {
        let definer = services.get(definer)?;
        let endpoint =
            definer.active()?.endpoints().iter().find(|endpoint| endpoint.name == name)?;
        // A label must not let another team's service take the traffic.
        let is_selected = |service: &&Service| {
            service.origin.is_none()
                && (&service.namespace, service.pool()) == (&definer.namespace, definer.pool())
                && endpoint.selects(&service.submitted.labels)
        };
        let on = attached.by_network.get(&network)?.iter().filter_map(|id| services.get(*id));
        let mut backends: Vec<_> =
            on.filter(is_selected).flat_map(|service| backends(env, network, service)).collect();
        // With their own preferences, one of the selected services could take all traffic from the others.
        mark_zone(env, prefers_zone(definer), &mut backends);
        let ports = endpoint.ports.iter().map(|port| MappedPort {
            name: String::new(),
            protocol: port.protocol,
            port: port.published,
            target: port.target,
            backends: backends.clone(),
        });
        let serving = backends.iter().filter(|backend| backend.ready && !backend.draining);
        Some(AttachedEndpoint {
            members: serving.map(|backend| (backend.address, backend.hostname.clone())).collect(),
            name: name.to_owned(),
            address: attached.address(network, endpoint_id(name)),
            ports: ports.collect(),
            backends,
            alias_of: None,
            primary_of: None,
        })
    };
    let selectors = attached.endpoints_on(network).filter_map(endpoint);
    selectors.chain(primary_endpoints(env, network)).collect()
}

fn config_for_port(
    env: &Env,
    ingress: NetworkId,
    service: &Service,
    (protocol, published): (Protocol, u16),
) -> Option<Ingress> {
    let spec = service.active()?;
    let mut ports = spec.ingress_ports.iter();
    let port = ports.find(|port| (port.protocol, port.published) == (protocol, published))?;
    let mut backends = backends(env, ingress, service);
    // A port in host mode is never forwarded to another host.
    if port.is_host_mode {
        backends.retain(|backend| backend.local);
    }
    let is_unconfirmed =
        !port.is_private() && env.view.is_port_closed(service, &port.mapping(), env.me);
    Some(Ingress {
        service: service.id,
        protocol,
        published,
        addresses: if is_unconfirmed {
            [Ipv4Addr::LOCALHOST].into()
        } else {
            port.addresses.clone()
        },
        is_unconfirmed,
        target: port.target,
        prefer_local: spec.locality == Locality::Host,
        on_other_networks: !spec.networks.is_empty(),
        proxy: if protocol == Protocol::Tcp { spec.proxy } else { None },
        backends,
    })
}

/// The tasks of `id`, which is the service or its canary, on live nodes. Sorted by slot and node.
fn own_backends(env: &Env, network: NetworkId, id: ServiceId, service: &Service) -> Vec<Backend> {
    let name = if id == service.id {
        service.name().to_owned()
    } else {
        Derived::Canary.name(service.name())
    };
    let versions = task_versions(&env.view, service);
    let mut backends: Vec<(Slot, Backend)> = live_endpoints(env, id)
        .filter_map(|(node, endpoint)| {
            let on = endpoint.addresses.iter().find(|(id, _)| *id == network)?;
            let version = versions.get(&endpoint.task).copied().unwrap_or(service);
            let backend = Backend {
                address: on.1,
                node,
                local: node == env.me,
                task: endpoint.task,
                slot_name: format!("{name}.{}", endpoint.slot),
                hostname: (id == service.id)
                    .then(|| hostname_of(env, version, endpoint, node))
                    .flatten(),
                ready: endpoint.phase == EndpointPhase::Ready,
                draining: endpoint.phase == EndpointPhase::Draining,
                is_canary: id != service.id,
                in_preferred_zone: false,
                is_suspected: env.view.suspect() == Some(node),
            };
            Some((endpoint.slot, backend))
        })
        .collect();
    backends.sort_by_key(|(slot, backend)| (*slot, backend.node, backend.task));
    backends.into_iter().map(|(_, backend)| backend).collect()
}

/// The replicas that a service's name, ports and routes lead to: its own, and those of its canary.
pub(super) fn backends(env: &Env, network: NetworkId, service: &Service) -> Vec<Backend> {
    let mut backends = own_backends(env, network, service.id, service);
    // A service with an origin is itself derived from another, as a canary is, and has no canary of its own.
    if service.origin.is_none() {
        let canaries = own_backends(env, network, Derived::Canary.id(service.id), service);
        add_canaries(&env.view, service, &mut backends, canaries);
    }
    mark_zone(env, prefers_zone(service), &mut backends);
    // Replicas on a suspected host keep their connections, and get new ones only if there is no other replica.
    if let Some(suspect) = env.view.suspect()
        && backends.iter().any(|backend| backend.ready && backend.node != suspect)
    {
        for backend in
            backends.iter_mut().filter(|backend| backend.ready && backend.node == suspect)
        {
            (backend.ready, backend.draining) = (false, true);
        }
    }
    backends
}

/// The hostname of a task's container. A template is expanded with the values of the node that runs the task.
fn hostname_of(env: &Env, service: &Service, endpoint: &Endpoint, node: NodeId) -> Option<String> {
    let text = service.task_template.container().hostname.as_str();
    if !text.contains("{{") {
        return (!text.is_empty()).then(|| text.to_owned());
    }
    // This runs for every task at every change, and most hostnames need no template engine.
    let simple = text.replace("{{.Task.Slot}}", &service.slot_text(endpoint.slot, endpoint.task));
    let simple = simple.replace("{{.Task.Index}}", &endpoint.slot.index().to_string());
    if !simple.contains("{{") {
        return Some(simple);
    }
    let profile = env.view.members().get(node)?.profile.as_ref()?;
    let node_context = NodeContext {
        cluster: env.cluster_id,
        node,
        hostname: profile.name.clone(),
        address: profile.addr.ip(),
        os: profile.os.clone(),
        arch: profile.arch.clone(),
    };
    let slot_id = SlotId { service: service.id, slot: endpoint.slot };
    let name = format!("{}.{}.{}", service.name(), endpoint.slot, endpoint.task);
    let context = template_context(&node_context, service, slot_id, endpoint.task, &name);
    expand(text, &context).ok()
}

/// Whether the containers in one of the facts of `node` can be assumed to be running.
pub(super) fn may_serve(env: &Env, node: NodeId, key: FactKey) -> bool {
    node == env.me
        || env.view.members().get(node).is_some_and(|member| {
            member.belongs()
                && !matches!(member.state, MemberState::Down | MemberState::Left)
                && !env.view.predates_outage(node, key)
        })
}

/// The endpoints of a service's tasks that can be assumed to be running.
pub(crate) fn live_endpoints(
    env: &Env,
    service: ServiceId,
) -> impl Iterator<Item = (NodeId, &Endpoint)> {
    let all = (service, NodeId(0), 0)..=(service, NodeId(u128::MAX), u16::MAX);
    let parts = env.view.endpoints().range(all).filter(move |((_, node, part), _)| {
        may_serve(env, *node, FactKey::Endpoints { service, part: *part })
    });
    parts.flat_map(|((_, node, _), endpoints)| {
        endpoints.iter().map(move |endpoint| (*node, endpoint))
    })
}

/// The endpoints of a service's tasks on all nodes.
pub(crate) fn endpoints_of(
    view: &View,
    service: ServiceId,
) -> impl Iterator<Item = (NodeId, &Endpoint)> {
    let all = (service, NodeId(0), 0)..=(service, NodeId(u128::MAX), u16::MAX);
    let parts = view.endpoints().range(all);
    parts.flat_map(|((_, node, _), endpoints)| endpoints.iter().map(move |e| (*node, e)))
}
