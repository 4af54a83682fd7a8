//! Decides what `docker compose up` would refuse on this host. This module does no IO.
//!
//! Compose's own dry run would not do: it asks the engine for no container, name or port, and some versions build during it.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;

use super::plan::entries;
use crate::json::{items, text};

/// A port of the host.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Binding {
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) protocol: String,
}

impl Binding {
    /// Anything but an address stands for all addresses.
    pub(super) fn new(address: &str, port: u64, protocol: &str) -> Option<Self> {
        Some(Self {
            address: address.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            port: u16::try_from(port).ok().filter(|port| *port > 0)?,
            protocol: if protocol.is_empty() { "tcp" } else { protocol }.to_owned(),
        })
    }

    /// Leaves out the ranges, of which the engine takes any free port.
    pub(super) fn list(service: &Value) -> impl Iterator<Item = Self> {
        items(&service["ports"]).filter_map(|port| {
            let published = &port["published"];
            let number = published.as_u64().or_else(|| text(published).parse().ok())?;
            Self::new(text(&port["host_ip"]), number, text(&port["protocol"]))
        })
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let (one, two) = (self.address, other.address);
        (self.port, &self.protocol) == (other.port, &other.protocol)
            && (one == two || one.is_unspecified() || two.is_unspecified())
    }
}

impl fmt::Display for Binding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "port {}/{}", self.port, self.protocol)
    }
}

pub(super) fn count_replicas(service: &Value) -> u64 {
    service["scale"].as_u64().or(service["deploy"]["replicas"].as_u64()).unwrap_or(1)
}

/// The host as it will be once the stack is gone and its data is in place.
pub(super) struct Host<'a> {
    /// Compose's description of the project.
    pub(super) model: &'a Value,
    /// The networks that Compose's containers can join.
    pub(super) networks: BTreeSet<String>,
    pub(super) volumes: BTreeSet<String>,
    /// The names of the containers of others.
    pub(super) names: BTreeSet<String>,
    /// The ports that are not available, each with the reason.
    pub(super) ports: Vec<(Binding, String)>,
    pub(super) has_path: &'a dyn Fn(&str) -> bool,
    pub(super) has_variable: &'a dyn Fn(&str) -> bool,
}

impl Host<'_> {
    pub(super) fn find_refusals(&self, key: &str, service: &Value) -> Vec<String> {
        let found = [
            self.check_assets(service, "secret"),
            self.check_assets(service, "config"),
            self.check_networks(service),
            self.check_mounts(service),
            self.check_names(key, service),
            self.check_ports(service),
        ];
        found
            .iter()
            .flatten()
            .map(|reason| format!("Compose cannot start {key}: {reason}"))
            .collect()
    }

    fn check_assets(&self, service: &Value, kind: &str) -> Vec<String> {
        let section = format!("{kind}s");
        let check = |reference: &Value| {
            let name = reference.as_str().unwrap_or(text(&reference["source"]));
            let asset = &self.model[&section][name];
            let (file, variable) = (text(&asset["file"]), text(&asset["environment"]));
            let has_driver = ["driver", "template_driver"].iter().any(|key| !asset[key].is_null());
            let reason = if asset["external"] == true || has_driver {
                "is external or has a driver, which only a cluster supports. Give it a `file`"
                    .to_owned()
            } else if !file.is_empty() {
                (!(self.has_path)(file)).then(|| format!("needs the missing file {file}"))?
            } else if service["read_only"] == true {
                "cannot be written into a read-only container. Give it a `file`".to_owned()
            } else if !variable.is_empty() && !(self.has_variable)(variable) {
                format!("needs the variable {variable}. Set it in the environment or in .env")
            } else {
                return None;
            };
            Some(format!("{kind} {name} {reason}"))
        };
        items(&service[&section]).filter_map(check).collect()
    }

    fn check_networks(&self, service: &Value) -> Vec<String> {
        let check = |(key, _): (&String, &Value)| {
            let network = &self.model["networks"][key];
            let name = network["name"].as_str().unwrap_or(key);
            if network["external"] != true {
                let reason =
                    format!("network {name} needs a cluster. Remove its `driver: overlay`");
                return (network["driver"] == "overlay").then_some(reason);
            }
            (!self.networks.contains(name)).then(|| {
                format!("the external network {name} is not on this host, or is not attachable")
            })
        };
        entries(&service["networks"]).filter_map(check).collect()
    }

    fn check_mounts(&self, service: &Value) -> Vec<String> {
        let check = |mount: &Value| {
            let source = text(&mount["source"]);
            if mount["type"] == "bind" {
                let is_missing =
                    mount["bind"]["create_host_path"] == false && !(self.has_path)(source);
                return is_missing.then(|| format!("{source} is not on this host"));
            }
            let volume = &self.model["volumes"][source];
            let name = text(&volume["name"]);
            if name.contains("{{") {
                return Some(format!("the name of volume {name} is a template. Name one volume"));
            }
            let is_missing = volume["external"] == true && !self.volumes.contains(name);
            is_missing.then(|| format!("the external volume {name} is not on this host"))
        };
        let devices = items(&service["devices"]).map(|device| text(&device["source"]));
        let missing = devices.filter(|path| path.starts_with('/') && !(self.has_path)(path));
        let missing = missing.map(|path| format!("the device {path} is not on this host"));
        items(&service["volumes"]).filter_map(check).chain(missing).collect()
    }

    fn check_names(&self, key: &str, service: &Value) -> Vec<String> {
        let project = text(&self.model["name"]);
        let mut names = Vec::from_iter(service["container_name"].as_str().map(str::to_owned));
        if names.is_empty() {
            names.extend(
                (1..=count_replicas(service)).map(|slot| format!("{project}-{key}-{slot}")),
            );
        }
        names.retain(|name| self.names.contains(name));
        names.iter().map(|name| format!("another container has the name {name}")).collect()
    }

    fn check_ports(&self, service: &Value) -> Vec<String> {
        let check = |binding: Binding| {
            if count_replicas(service) > 1 {
                return Some(format!("its replicas cannot share {binding}. Give it one replica"));
            }
            let (_, reason) = self.ports.iter().find(|(taken, _)| taken.overlaps(&binding))?;
            Some(format!("{binding} {reason}"))
        };
        Binding::list(service).filter_map(check).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn find(service: &Value) -> String {
        let model = json!({
            "name": "shop",
            "secrets": {"shared": {"external": true}, "own": {"file": "/key"}, "lost": {"file": "/lost"}},
            "configs": {"inline": {"content": "x"}, "unset": {"environment": "UNSET"}},
            "networks": {
                "proxy": {"name": "proxy", "external": true},
                "gone": {"name": "gone", "external": true},
                "wide": {"name": "shop_wide", "driver": "overlay"},
            },
            "volumes": {
                "media": {"name": "media", "external": true},
                "gone": {"name": "gone", "external": true},
                "slots": {"name": "db{{.Task.Slot}}"},
            },
        });
        let host = Host {
            model: &model,
            networks: ["proxy".to_owned()].into(),
            volumes: ["media".to_owned()].into(),
            names: ["db".to_owned(), "shop-web-2".to_owned()].into(),
            ports: vec![(Binding::new("127.0.0.1", 80, "tcp").unwrap(), "is taken".to_owned())],
            has_path: &|path| path == "/key",
            has_variable: &|_| false,
        };
        host.find_refusals("web", service).concat()
    }

    #[test]
    fn a_service_that_compose_can_start_has_no_refusal() {
        let service = json!({
            "secrets": [{"source": "own"}], "configs": [{"source": "inline"}], "networks": {"proxy": null},
            "volumes": [{"type": "volume", "source": "media"}, {"type": "bind", "source": "/new", "bind": {}}],
            "ports": [{"published": "80", "protocol": "udp"}, {"published": "80", "host_ip": "10.0.0.1"}],
        });
        assert_eq!(find(&service), "");
    }

    #[test]
    fn each_refusal_of_compose_is_found() {
        let volume = |source| json!({"volumes": [{"type": "volume", "source": source}]});
        let bind = json!({"type": "bind", "source": "/new", "bind": {"create_host_path": false}});
        for (service, expected) in [
            (json!({"secrets": [{"source": "shared"}]}), "secret shared is external"),
            (json!({"secrets": [{"source": "lost"}]}), "missing file /lost"),
            (json!({"configs": [{"source": "inline"}], "read_only": true}), "read-only"),
            (json!({"configs": [{"source": "unset"}]}), "variable UNSET"),
            (json!({"networks": {"gone": null}}), "external network gone"),
            (json!({"networks": {"wide": null}}), "needs a cluster"),
            (volume("gone"), "external volume gone"),
            (volume("slots"), "template"),
            (json!({"volumes": [bind]}), "/new is not on this host"),
            (json!({"devices": [{"source": "/dev/dri"}]}), "device /dev/dri"),
            (json!({"container_name": "db"}), "the name db"),
            (json!({"scale": 2}), "the name shop-web-2"),
            (json!({"ports": [{"published": "80"}]}), "port 80/tcp is taken"),
            (json!({"ports": [{"published": "81"}], "deploy": {"replicas": 2}}), "cannot share"),
        ] {
            assert!(find(&service).contains(expected), "{service}: {}", find(&service));
        }
    }
}
