//! Collects the facts about this host from which [`refusals`](super::refusals) tells whether Compose could start the project.

use std::collections::BTreeSet;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use shoal_compose::service_name;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_wire::containers::{ListedContainer, PLACEHOLDER_LABEL};

use super::Destination;
use super::plan::{Place, Return, entries};
use super::refusals::{Binding, Host, count_replicas};
use crate::client::docker::Service;
use crate::deploy::directories::marker;
use crate::deploy::down::POLL_INTERVAL;
use crate::deploy::down::plan::Plan;
use crate::deploy::environment::find_mountpoint;
use crate::exit::Failure;
use crate::json::{items, text};

/// How long the ports of a stack that has just been removed may stay in use.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// A path behind a marker returns with its directory.
fn will_exist(path: &str) -> bool {
    let path = Path::new(path);
    path.exists() || path.ancestors().any(marker::is_marker)
}

/// Says why the engine could not listen on a port.
fn probe(binding: &Binding) -> Option<&'static str> {
    let address = (binding.address, binding.port);
    let error = match binding.protocol.as_str() {
        "tcp" => TcpListener::bind(address).err()?,
        "udp" => UdpSocket::bind(address).err()?,
        _ => return None,
    };
    match error.kind() {
        io::ErrorKind::AddrInUse => Some("is in use on this host"),
        io::ErrorKind::AddrNotAvailable => Some("is for an address that this host lacks"),
        _ => None,
    }
}

fn list_published(service: &Service) -> impl Iterator<Item = (Binding, &Value)> {
    let ports = service.endpoint.ports.iter().chain(&service.endpoint.private_ports);
    ports.filter_map(|port| {
        let address = port.host_ip.as_deref().unwrap_or_default();
        Some((Binding::new(address, port.published_port, &port.protocol)?, port.json()))
    })
}

impl Destination<'_> {
    /// The services that Compose will run: those without a profile, and those that the stack has had.
    pub(super) fn list_started(&self, plan: &Plan) -> Vec<(&String, &Value)> {
        let is_started = |(key, service): &(&String, &Value)| {
            let name = service_name(self.stack, key);
            let is_deployed = plan.services.iter().any(|stored| stored.name() == name)
                || plan.ownership.images.values().any(|mount| mount.service == name);
            count_replicas(service) > 0 && (service["profiles"].is_null() || is_deployed)
        };
        entries(&self.model["services"]).filter(is_started).collect()
    }

    pub(super) async fn find_refusals(
        &self,
        plan: &Plan,
        returns: &[Return],
        containers: &[ListedContainer],
    ) -> Result<Vec<String>, Failure> {
        let networks = self.client.networks(None).await?.into_iter();
        let networks =
            networks.filter(|one| one.scope == "local" || one.json()["Attachable"] == true);
        let others = containers.iter().filter(|container| {
            !self.is_of_project(container)
                && container.labels.get(PLACEHOLDER_LABEL) != Some(self.stack)
        });
        let (volumes, ports) =
            (self.list_volumes(returns).await?, self.list_taken_ports(plan).await?);
        let host = Host {
            model: &self.model,
            networks: networks.map(|network| network.name.clone()).collect(),
            volumes,
            names: others.map(|container| container.name().to_owned()).collect(),
            ports,
            has_path: &will_exist,
            has_variable: &|name| self.compose.read_variable(name).is_ok(),
        };
        let started = self.list_started(plan).into_iter();
        Ok(started.flat_map(|(key, service)| host.find_refusals(key, service)).collect())
    }

    /// Those of the project's external volumes that this host has or gets.
    async fn list_volumes(&self, returns: &[Return]) -> Result<BTreeSet<String>, Failure> {
        let mut volumes = BTreeSet::new();
        for (_, volume) in
            entries(&self.model["volumes"]).filter(|(_, own)| own["external"] == true)
        {
            let name = text(&volume["name"]);
            let is_moved = |next: &Return| {
                next.volume == name
                    && next.source.is_some()
                    && matches!(next.place, Place::Named(_))
            };
            if returns.iter().any(is_moved) || find_mountpoint(self.client, name).await?.is_some() {
                volumes.insert(name.to_owned());
            }
        }
        Ok(volumes)
    }

    async fn list_taken_ports(&self, plan: &Plan) -> Result<Vec<(Binding, String)>, Failure> {
        let mut taken: Vec<(Binding, String)> = Vec::new();
        let running = self.client.get("/containers/json").await?;
        for container in items(&running).filter(|one| one["Labels"][STACK_LABEL] != self.stack) {
            let name = text(&container["Names"][0]).trim_start_matches('/');
            let bindings = items(&container["Ports"]).filter_map(|port| {
                Binding::new(text(&port["IP"]), port["PublicPort"].as_u64()?, text(&port["Type"]))
            });
            taken.extend(bindings.map(|binding| (binding, format!("is used by container {name}"))));
        }
        for service in self.client.services().await? {
            if plan.services.iter().all(|own| own.id != service.id) {
                // A port in host mode is taken only where the service has a container.
                let ports =
                    list_published(&service).filter(|(_, port)| port["PublishMode"] != "host");
                let reason = format!("is used by service {}", service.name());
                taken.extend(ports.map(|(binding, _)| (binding, reason.clone())));
            }
        }
        let own = Vec::from_iter(plan.services.iter().flat_map(list_published));
        let patience = if plan.services.is_empty() { RELEASE_TIMEOUT } else { Duration::ZERO };
        let deadline = Instant::now() + patience;
        for binding in self.list_started(plan).into_iter().flat_map(|(_, one)| Binding::list(one)) {
            let mut known =
                taken.iter().map(|(other, _)| other).chain(own.iter().map(|(other, _)| other));
            if known.any(|other| other.overlaps(&binding)) {
                continue;
            }
            while probe(&binding).is_some() && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            taken.extend(probe(&binding).map(|reason| (binding, reason.to_owned())));
        }
        Ok(taken)
    }
}
