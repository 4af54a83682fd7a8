//! Operator actions on cluster networks: create, attach services, publish ports and remove.

use membership::id::{NetworkId, ServiceId};
use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::spec::private_ports;

use super::{CommandNo, Operators, PendingCommand};
use crate::models::links::HostIx;
use crate::world::World;

/// The target port of every published port.
const TARGET: u16 = 80;

/// A published port with an odd number is open only on the loopback address.
fn is_private(port: u16) -> bool {
    port % 2 == 1
}

fn name_of(network: u32) -> String {
    format!("n{network}")
}

impl Operators {
    pub(super) fn create_network(
        &mut self,
        world: &mut World,
        on: HostIx,
        network: u32,
        subnet: Option<&str>,
    ) -> CommandNo {
        let config: Vec<Value> = subnet.iter().map(|range| json!({ "Subnet": range })).collect();
        let spec = json!({
            "Name": name_of(network), "Driver": "overlay", "IPAM": { "Config": config },
        });
        let command = Command::CreateNetwork { spec };
        self.send(world, on, PendingCommand::CreateNetwork { network }, command)
    }

    pub(super) fn remove_network(
        &mut self,
        world: &mut World,
        on: HostIx,
        network: u32,
    ) -> Option<CommandNo> {
        let id = *self.networks.get(&network)?;
        let pending = PendingCommand::RemoveNetwork { network };
        Some(self.send(world, on, pending, Command::RemoveNetwork { id }))
    }

    /// Adds networks and a published port to a service spec. Returns `None` if a network does not exist, since the
    /// client's lookup by name would fail.
    pub(super) fn attached(
        &self,
        mut spec: Value,
        networks: &[u32],
        port: Option<u16>,
    ) -> Option<Value> {
        let ids = networks.iter().map(|network| self.networks.get(network));
        let ids: Vec<NetworkId> = ids.map(|id| id.copied()).collect::<Option<_>>()?;
        attach_to(&mut spec, &ids, port);
        Some(spec)
    }

    /// Changes the networks and published port of an existing service.
    pub(super) fn attach(
        &mut self,
        world: &mut World,
        on: HostIx,
        id: ServiceId,
        networks: &[u32],
        port: Option<u16>,
    ) -> Option<CommandNo> {
        let ids = networks.iter().map(|network| self.networks.get(network));
        let ids: Vec<NetworkId> = ids.map(|id| id.copied()).collect::<Option<_>>()?;
        self.update(world, on, id, |spec| attach_to(spec, &ids, port))
    }
}

fn attach_to(spec: &mut Value, networks: &[NetworkId], port: Option<u16>) {
    let targets = networks.iter().map(|id| json!({ "Target": id.to_string() }));
    let targets: Vec<Value> = targets.collect();
    if !targets.is_empty() || !spec["TaskTemplate"]["Networks"].is_null() {
        spec["TaskTemplate"]["Networks"] = json!(targets);
    }
    if !spec["EndpointSpec"].is_null() {
        spec["EndpointSpec"] = json!({});
    }
    private_ports::write(spec, Vec::new());
    match port {
        Some(port) if is_private(port) => {
            spec["TaskTemplate"]["ContainerSpec"]["Labels"][private_ports::LABEL] =
                json!(format!("127.0.0.1:{port}:{TARGET}"));
        }
        Some(port) => {
            spec["EndpointSpec"] =
                json!({ "Ports": [{ "TargetPort": TARGET, "PublishedPort": port }] });
        }
        None => {}
    }
}
