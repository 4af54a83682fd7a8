//! Builds the desired network config for this host's network driver and name server from the view.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use membership::id::{NetworkId, NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Millis, Now};

use crate::desired::services::Service;
use crate::io::Effect;
use crate::io::network::config::{
    AttachedService, Backend, DesiredNetworkConfig, Ingress, Network, Peer,
};
use crate::node::Node;
use crate::slot::{Protocol, Slot, SlotId};
use crate::spec::template::expand;
use crate::tasks::placeholders::template_context;
use crate::tasks::start::NodeContext;
use crate::view::networks::{Endpoint, EndpointPhase};

/// Minimum interval between rebuilds, so that a burst of changes produces one config.
const MIN_REBUILD_INTERVAL: Millis = Millis(20);

impl Node {
    /// Rebuilds the config if it is stale, and emits it if it changed.
    pub(crate) fn emit_network_config(&mut self, now: Now) {
        if !self.networking.stale || self.networking.engine_networks.is_none() {
            return;
        }
        let next = self.networking.built_at + MIN_REBUILD_INTERVAL;
        if now.at < next {
            let wake = self.networking.wake.map_or(next, |wake| wake.min(next));
            self.networking.wake = Some(wake);
            return;
        }
        self.networking.stale = false;
        self.networking.built_at = now.at;
        let config = self.build_network_config();
        if config != *self.networking.config {
            let config = Arc::new(config);
            self.networking.config = Arc::clone(&config);
            self.out.push(Effect::Network(config));
        }
    }

    /// The most recently emitted network config.
    pub fn network_config(&self) -> Arc<DesiredNetworkConfig> {
        Arc::clone(&self.networking.config)
    }

    fn build_network_config(&self) -> DesiredNetworkConfig {
        let here = self.networking.own_blocks.keys();
        let networks: BTreeMap<NetworkId, Network> =
            here.filter_map(|id| Some((*id, self.config_for_network(*id)?))).collect();
        let ingress = self.view.networks().ingress().map(|network| network.id);
        let ingress = ingress.filter(|id| networks.contains_key(id));
        DesiredNetworkConfig {
            ingress_network: ingress,
            ingress: ingress.map(|id| self.config_for_ports(id)).unwrap_or_default(),
            routes: ingress.map(|id| self.config_for_routes(id)).unwrap_or_default(),
            standalone: self.config_for_containers(&networks),
            networks,
        }
    }

    fn config_for_network(&self, id: NetworkId) -> Option<Network> {
        let network = self.view.networks().get(id)?;
        let engine = self.engine_network(id)?;
        let is_ingress = network.flag("Ingress");
        let on = self.view.attached().by_network.get(&id).filter(|_| !is_ingress);
        let services = on.into_iter().flatten().filter_map(|service| {
            let service = self.view.services().get(*service)?;
            Some((service.id, self.config_for_service(id, service)?))
        });
        Some(Network {
            name: network.name.clone(),
            subnet: network.subnet,
            vni: network.vni,
            internal: engine.internal,
            encrypted: network.encrypted,
            encryption_disabled: network.encryption_disabled,
            mtu: network.mtu,
            virtual_range: network.layout.virtual_range(),
            gateway: engine.gateway,
            standalone_range: engine.standalone_range,
            peers: self.config_for_peers(id),
            services: services.collect(),
        })
    }

    fn config_for_peers(&self, id: NetworkId) -> BTreeMap<NodeId, Peer> {
        let Some(network) = self.view.networks().get(id) else { return BTreeMap::new() };
        let blocks_by_node = self.view.blocks().get(&id).into_iter().flatten();
        blocks_by_node
            .filter(|(node, _)| **node != self.me)
            .filter_map(|(node, blocks)| {
                let member = self.view.members().get(*node).filter(|member| member.is_member())?;
                let address: IpAddr = member.addr()?.ip();
                let first = blocks.first().filter(|block| block.since.is_some());
                let gateway = first.and_then(|block| network.layout.gateway(block.index));
                let wireguard = self.view.wireguards().get(node).copied();
                Some((*node, Peer { address, gateway, wireguard }))
            })
            .collect()
    }

    fn config_for_service(&self, id: NetworkId, service: &Service) -> Option<AttachedService> {
        let spec = service.active()?;
        let attachment = spec.networks.iter().find(|attachment| attachment.network == id)?;
        let is_internal = |id| self.view.networks().get(id).is_some_and(|it| it.flag("Internal"));
        let is_external = spec.networks.iter().any(|other| !is_internal(other.network));
        Some(AttachedService {
            name: service.name().to_owned(),
            aliases: attachment.aliases.clone(),
            address: self.view.attached().address(id, service.id),
            backends: self.backends(id, service),
            prefer_local: spec.prefer_local,
            resolvers: spec.resolvers.clone(),
            has_egress: is_external || spec.uses_routing_mesh(),
        })
    }

    fn config_for_ports(&self, ingress: NetworkId) -> Vec<Ingress> {
        let published = self.view.attached().published.iter();
        published
            .filter_map(|((protocol, published), id)| {
                let service = self.view.services().get(*id)?;
                let spec = service.active()?;
                let port = spec
                    .ingress_ports
                    .iter()
                    .find(|port| (port.protocol, port.published) == (*protocol, *published))?;
                Some(Ingress {
                    service: *id,
                    protocol: *protocol,
                    published: *published,
                    target: port.target,
                    prefer_local: spec.prefer_local,
                    on_other_networks: !spec.networks.is_empty(),
                    proxy: spec.proxy.filter(|_| *protocol == Protocol::Tcp),
                    backends: self.backends(ingress, service),
                })
            })
            .collect()
    }

    /// The replicas on live nodes, sorted by slot and node.
    pub(super) fn backends(&self, network: NetworkId, service: &Service) -> Vec<Backend> {
        let mut backends: Vec<(Slot, Backend)> = self
            .endpoints_of(service.id)
            .filter(|(node, _)| self.may_serve(*node))
            .filter_map(|(node, endpoint)| {
                let on = endpoint.addresses.iter().find(|(id, _)| *id == network)?;
                let backend = Backend {
                    address: on.1,
                    node,
                    local: node == self.me,
                    task: endpoint.task,
                    slot_name: format!("{}.{}", service.name(), endpoint.slot),
                    hostname: self.hostname_of(service, endpoint, node),
                    ready: endpoint.phase == EndpointPhase::Ready,
                    draining: endpoint.phase == EndpointPhase::Draining,
                };
                Some((endpoint.slot, backend))
            })
            .collect();
        backends.sort_by_key(|(slot, backend)| (*slot, backend.node, backend.task));
        backends.into_iter().map(|(_, backend)| backend).collect()
    }

    /// The hostname of a task's container. A template is expanded with the values of the node that runs the task.
    fn hostname_of(&self, service: &Service, endpoint: &Endpoint, node: NodeId) -> Option<String> {
        let text = service.task_template.pointer("/ContainerSpec/Hostname")?.as_str()?;
        if !text.contains("{{") {
            return (!text.is_empty()).then(|| text.to_owned());
        }
        let profile = self.view.members().get(node)?.profile.as_ref()?;
        let node_context = NodeContext {
            cluster: self.cluster_id,
            node,
            hostname: profile.name.clone(),
            os: profile.os.clone(),
            arch: profile.arch.clone(),
        };
        let slot_id = SlotId { service: service.id, slot: endpoint.slot };
        let name = format!("{}.{}.{}", service.name(), endpoint.slot, endpoint.task);
        let context =
            template_context(&node_context, service, slot_id, &endpoint.task.to_string(), &name);
        expand(text, &context).ok()
    }

    /// Whether the endpoints that `node` publishes can be assumed to be running.
    pub(crate) fn may_serve(&self, node: NodeId) -> bool {
        node == self.me
            || self.view.members().get(node).is_some_and(|member| {
                member.is_member() && !matches!(member.state, MemberState::Down | MemberState::Left)
            })
    }

    /// The endpoints of a service's tasks on all nodes.
    pub(crate) fn endpoints_of(
        &self,
        service: ServiceId,
    ) -> impl Iterator<Item = (NodeId, &Endpoint)> {
        let all = (service, NodeId(0), 0)..=(service, NodeId(u128::MAX), u16::MAX);
        let parts = self.view.endpoints().range(all);
        parts.flat_map(|((_, node, _), endpoints)| endpoints.iter().map(move |e| (*node, e)))
    }
}
