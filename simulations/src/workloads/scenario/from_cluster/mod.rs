//! Imports a running cluster's nodes and services from a node's Docker-compatible API as the starting point of a
//! scenario.
//!
//! The real hosts and services replace the scenario's own. Names in the timeline that the cluster lacks are mapped to a
//! counterpart, and each mapping is reported: `rack-2` to the second rack (or the second third of the hosts if there
//! are no racks), and a service to the largest service.

use std::collections::{BTreeMap, BTreeSet};

use membership::member::Resources;
use serde_json::{Value, json};
use shoal_model::spec::ServiceSpec;

use crate::models::links::HostIx;
use crate::workloads::scenario::layout::{Layout, MAX_HOSTS, RACK};
use crate::world::host::HostSpec;

/// API responses from a node.
#[derive(Clone, Debug, Default)]
pub struct ClusterResponses {
    /// `GET /nodes`, `/services` and `/tasks`.
    pub nodes: Value,
    pub services: Value,
    pub tasks: Value,
    /// `GET /shoal/v1/status`, for zones, which the Docker API lacks.
    pub status: Value,
}

/// An imported cluster.
#[derive(Clone, Debug, Default)]
pub struct ImportedCluster {
    pub layout: Layout,
    /// Docker service specs.
    pub services: Vec<Value>,
    /// Notes for the user about omissions and name mappings.
    pub notes: Vec<String>,
}

fn list<'a>(value: &'a Value, path: &str) -> Result<&'a [Value], String> {
    value.as_array().map(Vec::as_slice).ok_or_else(|| {
        format!(
            "the node's response to GET {path} is not a list: is this the socket of a shoal node?"
        )
    })
}

fn string_map(value: &Value) -> BTreeMap<String, String> {
    let pairs = value.as_object().into_iter().flatten();
    pairs.filter_map(|(key, text)| Some((key.clone(), text.as_str()?.to_owned()))).collect()
}

fn text<'a>(value: &'a Value, path: &str) -> &'a str {
    value.pointer(path).and_then(Value::as_str).unwrap_or_default()
}

impl ImportedCluster {
    /// Reads a cluster.
    ///
    /// # Errors
    /// Returns a message explaining why the cluster cannot be simulated.
    pub fn read(responses: &ClusterResponses) -> Result<Self, String> {
        let mut cluster = Self::default();
        let zones = zones(&responses.status);
        for node in list(&responses.nodes, "/nodes")? {
            cluster.import_node(node, &zones);
        }
        let hosts = cluster.layout.hosts.len();
        if hosts < 2 {
            return Err(format!(
                "the cluster has {hosts} node that can be simulated; simulating failures requires at least two nodes that are up"
            ));
        }
        if hosts > MAX_HOSTS {
            return Err(format!(
                "the cluster has {hosts} nodes: at most {MAX_HOSTS} can be simulated"
            ));
        }
        for service in list(&responses.services, "/services")? {
            cluster.import_service(&service["Spec"]);
        }
        // Nodes that are down are skipped, along with their last known tasks.
        let down = |node: &&Value| text(node, "/Status/State") == "down";
        let down: BTreeSet<&str> = list(&responses.nodes, "/nodes")?
            .iter()
            .filter(down)
            .map(|node| text(node, "/ID"))
            .collect();
        let running = |task: &&Value| {
            text(task, "/Status/State") == "running" && !down.contains(text(task, "/NodeID"))
        };
        let running_count = list(&responses.tasks, "/tasks")?.iter().filter(running).count();
        let services = cluster.services.len();
        cluster.notes.insert(
            0,
            format!(
                "imported from the cluster: {hosts} nodes, {services} service{}; {running_count} replica{} now",
                if services == 1 { "" } else { "s" },
                if running_count == 1 { " runs there" } else { "s run there" },
            ),
        );
        Ok(cluster)
    }

    fn import_node(&mut self, node: &Value, zones: &BTreeMap<String, String>) {
        let name = text(node, "/Description/Hostname").to_owned();
        if text(node, "/Status/State") == "down" {
            self.notes.push(format!("{name} is down and was skipped"));
            return;
        }
        let number = |path: &str| node.pointer(path).and_then(Value::as_u64).unwrap_or(0);
        let capacity = Resources {
            cpu_milli: number("/Description/Resources/NanoCPUs") / 1_000_000,
            memory_bytes: number("/Description/Resources/MemoryBytes"),
        };
        let mut engine_labels = string_map(&node["Description"]["Engine"]["Labels"]);
        let node_labels = string_map(&node["Spec"]["Labels"]);
        let rack = engine_labels.get(RACK).or(node_labels.get(RACK)).cloned();
        let zone =
            zones.get(text(node, "/ID")).cloned().or_else(|| engine_labels.get("zone").cloned());
        engine_labels.retain(|key, _| !key.is_empty());
        let ix = HostIx(self.layout.hosts.len() as u32);
        let host =
            HostSpec { name, zone: zone.unwrap_or_default(), labels: engine_labels, capacity };
        self.layout.push(host, None, None);
        if let Some(rack) = rack {
            self.layout.rack(&rack, ix);
        }
        let (role, availability) = (text(node, "/Spec/Role"), text(node, "/Spec/Availability"));
        let plain = matches!(role, "" | "manager") && matches!(availability, "" | "active");
        if !node_labels.is_empty() || !plain {
            let spec = json!({ "Labels": node_labels, "Role": role, "Availability": availability });
            self.layout.node_specs.insert(ix, spec);
        }
    }

    fn import_service(&mut self, spec: &Value) {
        match ServiceSpec::parse(spec) {
            Ok(_) => {
                let spec = self.strip_references(spec);
                self.services.push(spec);
            }
            Err(error) => {
                let name = spec["Name"].as_str().unwrap_or("a service");
                self.notes.push(format!("{name} was skipped: {error}"));
            }
        }
    }

    /// Removes secrets, configs and networks, which are not imported: their contents should not be exposed for a
    /// simulation, and placement does not depend on them. A task that referenced them would wait forever.
    fn strip_references(&mut self, spec: &Value) -> Value {
        let mut spec = spec.clone();
        let name = spec["Name"].as_str().unwrap_or_default().to_owned();
        let locations = [
            ("/TaskTemplate/ContainerSpec", "Secrets"),
            ("/TaskTemplate/ContainerSpec", "Configs"),
        ];
        let locations =
            locations.into_iter().chain([("/TaskTemplate", "Networks"), ("", "Networks")]);
        let mut dropped = BTreeSet::new();
        for (path, key) in locations {
            let found = spec.pointer_mut(path).and_then(Value::as_object_mut);
            let taken = found.and_then(|object| object.remove(key));
            if taken.as_ref().and_then(Value::as_array).is_some_and(|list| !list.is_empty()) {
                dropped.insert(key.to_lowercase());
            }
        }
        if !dropped.is_empty() {
            let dropped: Vec<String> = dropped.into_iter().collect();
            self.notes.push(format!("{name} is simulated without its {}", dropped.join(", ")));
        }
        spec
    }

    /// Maps the host and group names used by a scenario to hosts of this cluster.
    pub fn map_names(&mut self, scenario: &Layout) {
        self.assign_failure_domains(scenario);
        let (theirs, ours) = (scenario.hosts.len().max(1), self.layout.hosts.len());
        let missing: Vec<(String, Vec<HostIx>)> = scenario
            .groups()
            .filter(|(name, _)| self.layout.group(name).is_none())
            .map(|(name, hosts)| (name.to_owned(), hosts.to_vec()))
            .collect();
        for (name, hosts) in missing {
            let nth = |names: Vec<&str>| names.iter().position(|known| *known == name);
            let same = |known: Vec<&str>, nth: usize| -> Option<Vec<HostIx>> {
                let name = known.get(nth % known.len().max(1))?;
                self.layout.group(name).map(<[HostIx]>::to_vec)
            };
            let mapped = nth(scenario.zones())
                .and_then(|nth| same(self.layout.zones(), nth))
                .or_else(|| nth(scenario.racks()).and_then(|nth| same(self.layout.racks(), nth)))
                .unwrap_or_else(|| {
                    let first = hosts.first().map_or(0, |host| host.i() * ours / theirs);
                    let count = (hosts.len() * ours / theirs).max(1);
                    (first..(first + count).min(ours)).map(|n| HostIx(n as u32)).collect()
                });
            let names: Vec<&str> =
                mapped.iter().map(|host| self.layout.hosts[host.i()].name.as_str()).collect();
            self.notes.push(format!("'{name}' in the scenario maps to {}", names.join(", ")));
            mapped.into_iter().for_each(|host| self.layout.name(&name, host));
        }
    }

    /// Splits the cluster into thirds if the scenario uses zones or racks and the cluster has none.
    fn assign_failure_domains(&mut self, scenario: &Layout) {
        let hosts = self.layout.hosts.len();
        let parts = hosts.min(3);
        let part = |n: usize| n * parts / hosts + 1;
        if self.layout.racks().is_empty() && !scenario.racks().is_empty() {
            self.notes.push(
                "no node has a 'rack' label; splitting the cluster into simulated racks".to_owned(),
            );
            for n in 0..hosts {
                self.layout.rack(&format!("rack-{}", part(n)), HostIx(n as u32));
            }
        }
        if self.layout.zones().is_empty() && !scenario.zones().is_empty() {
            self.notes.push(
                "no node is in a zone; splitting the cluster into simulated zones".to_owned(),
            );
            for n in 0..hosts {
                self.layout.zone(&format!("zone-{}", part(n)), HostIx(n as u32));
            }
        }
    }

    /// Returns the name and replica count of the largest replicated service.
    pub fn largest(&self) -> Option<(String, u64)> {
        let replicated = self.services.iter().filter_map(|spec| {
            let replicas = spec["Mode"]["Replicated"]["Replicas"].as_u64()?;
            Some((replicas, spec["Name"].as_str()?.to_owned()))
        });
        replicated.max_by_key(|(replicas, _)| *replicas).map(|(replicas, name)| (name, replicas))
    }
}

/// Returns the zone of each node, by node ID.
fn zones(status: &Value) -> BTreeMap<String, String> {
    let members = status["members"].as_array().into_iter().flatten();
    members
        .filter_map(|member| Some((member["id"].as_str()?, member["zone"].as_str()?)))
        .filter(|(_, zone)| !zone.is_empty())
        .map(|(id, zone)| (id.to_owned(), zone.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests;
