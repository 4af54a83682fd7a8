//! Ports that are published on one address of the hosts, such as `127.0.0.1:5432:5432`.
//!
//! They are stored in a container label, and not in `EndpointSpec.Ports`. The Docker CLI drops an unknown field of a port in every
//! update, which would open the port on all addresses. The label is part of the task template, so a change replaces the tasks.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use serde_json::{Value, json};

use super::networks::IngressPort;
use super::schema::{Port, SubmittedSpec};
use super::{SpecError, invalid, proxy_protocol};
use crate::slot::Protocol;

/// Container label: [Private ports](docs/reference/networking.md#private-ports), as comma-separated
/// `ADDRESS:[PUBLISHED]:TARGET[/PROTOCOL][/host]`. `shoal deploy` and `--publish` set it for a port with an address.
pub const LABEL: &str = "shoal.publish";

/// Written as `ADDRESS:[PUBLISHED]:TARGET[/PROTOCOL][/host]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PrivatePort {
    pub address: Ipv4Addr,
    /// 0 lets the cluster choose.
    pub published: u16,
    pub target: u16,
    pub protocol: Protocol,
    /// It leads only to the replicas on the same host.
    pub is_host_mode: bool,
}

/// The meaning of the address in a user's port mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostAddress {
    All,
    One(Ipv4Addr),
    /// Private ports have only IPv4.
    Unsupported,
}

impl HostAddress {
    /// `::1` stands for 127.0.0.1, which `localhost` reaches too. Returns `None` if the text is not a host's address.
    pub fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::All);
        }
        match text.trim_matches(['[', ']']).parse::<IpAddr>().ok()?.to_canonical() {
            any if any.is_unspecified() => Some(Self::All),
            IpAddr::V4(address) if address.is_multicast() || address.is_broadcast() => None,
            IpAddr::V4(address) => Some(Self::One(address)),
            IpAddr::V6(address) if address.is_loopback() => Some(Self::One(Ipv4Addr::LOCALHOST)),
            IpAddr::V6(_) => Some(Self::Unsupported),
        }
    }
}

impl FromStr for PrivatePort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (rest, is_host_mode) =
                text.strip_suffix("/host").map_or((text, false), |rest| (rest, true));
            let (mapping, protocol) = rest.split_once('/').unwrap_or((rest, "tcp"));
            let [address, published, target] = Vec::from_iter(mapping.split(':'))[..] else {
                return None;
            };
            let HostAddress::One(address) = HostAddress::parse(address)? else { return None };
            Some(Self {
                address,
                published: if published.is_empty() { 0 } else { published.parse().ok()? },
                target: target.parse().ok().filter(|target| *target != 0)?,
                protocol: Protocol::from_name(protocol)?,
                is_host_mode,
            })
        };
        parse().ok_or_else(|| {
            format!("'{}' is not a port such as 127.0.0.1:5432:5432/tcp", text.escape_debug())
        })
    }
}

impl fmt::Display for PrivatePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, target, protocol, .. } = self;
        let published =
            if self.published == 0 { String::new() } else { self.published.to_string() };
        let mode = if self.is_host_mode { "/host" } else { "" };
        write!(f, "{address}:{published}:{target}/{}{mode}", protocol.name())
    }
}

/// Reads [`LABEL`].
///
/// # Errors
/// Names the invalid entry.
pub fn read(spec: &SubmittedSpec) -> Result<Vec<PrivatePort>, SpecError> {
    let list = spec.container().labels.get(LABEL).map_or("", String::as_str);
    let entries = list.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    let ports: Result<_, String> = entries.map(str::parse).collect();
    ports.map_err(|reason| invalid(format!("label {LABEL}: {reason}")))
}

/// Replaces [`LABEL`] in a spec's JSON. The order of the ports does not matter.
pub fn write(spec: &mut Value, mut ports: Vec<PrivatePort>) {
    ports.sort();
    ports.dedup();
    if !ports.is_empty() {
        let list = Vec::from_iter(ports.iter().map(ToString::to_string)).join(",");
        spec["TaskTemplate"]["ContainerSpec"]["Labels"][LABEL] = json!(list);
    } else if let Some(Value::Object(labels)) =
        spec.pointer_mut("/TaskTemplate/ContainerSpec/Labels")
    {
        labels.retain(|name, _| name != LABEL);
    }
}

/// Returns the private ports of a spec, each with all its addresses.
///
/// # Errors
/// The label is invalid, or contradicts itself or the rest of the spec.
pub fn parse(spec: &SubmittedSpec) -> Result<Vec<IngressPort>, SpecError> {
    let mut ports: Vec<IngressPort> = Vec::new();
    for port in read(spec)? {
        let PrivatePort { address, published, target, protocol, is_host_mode } = port;
        let refuse = |reason: &str| Err(invalid(format!("port {port}: {reason}")));
        let is_public = |other: &Port| {
            other.published_port == i64::from(published)
                && Protocol::from_name(&other.protocol).unwrap_or(Protocol::Tcp) == protocol
        };
        if published != 0 && spec.endpoint_spec.ports.iter().any(is_public) {
            return refuse("the service also publishes it on all addresses. Remove one of them");
        }
        if protocol == Protocol::Tcp && proxy_protocol::parse(spec)?.is_some() {
            return refuse("a TCP port with an address cannot use the PROXY protocol");
        }
        let same = ports.iter_mut().find(|other| {
            (other.protocol, other.published) == (protocol, published)
                && (published != 0 || other.target == target)
        });
        match same {
            Some(other) if (other.target, other.is_host_mode) != (target, is_host_mode) => {
                return refuse("it needs the same target and mode on each of its addresses");
            }
            Some(other) => _ = other.addresses.insert(address),
            None => {
                let addresses = [address].into();
                ports.push(IngressPort { protocol, target, published, addresses, is_host_mode });
            }
        }
    }
    Ok(ports)
}

impl SubmittedSpec {
    /// The ports in `EndpointSpec`, and then the private ones. Those count as ingress ports, because they take their number on
    /// every host and use the ingress network.
    pub fn all_ports(&self) -> Vec<Port> {
        let private = parse(self).unwrap_or_default().into_iter().map(|port| Port {
            protocol: port.protocol.name().to_owned(),
            target_port: port.target.into(),
            published_port: port.published.into(),
            ..Port::default()
        });
        self.endpoint_spec.ports.iter().cloned().chain(private).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(label: &str) -> Value {
        json!({
            "TaskTemplate": {"ContainerSpec": {"Labels": {LABEL: label}}},
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
        })
    }

    #[test]
    fn the_label_has_one_spelling() {
        let mut spec = spec("127.0.0.1::53/udp/host, 10.0.0.1:81:80,10.0.0.1:81:80/tcp");
        let ports = read(&SubmittedSpec::of(&spec)).unwrap();
        write(&mut spec, ports);
        let label = &spec["TaskTemplate"]["ContainerSpec"]["Labels"][LABEL];
        assert_eq!(label, "10.0.0.1:81:80/tcp,127.0.0.1::53/udp/host");
    }

    #[test]
    fn the_addresses_of_a_port_are_merged_unless_they_disagree() {
        let parse = |label| parse(&SubmittedSpec::of(&spec(label)));
        let ports = parse("127.0.0.1:81:80,10.0.0.1:81:80,10.0.0.1:8080:80/udp").unwrap();
        assert_eq!(Vec::from_iter(ports.iter().map(|port| port.addresses.len())), [2, 1]);
        for (label, expected) in [
            ("127.0.0.1:81:80,10.0.0.1:81:82", "same target"),
            ("127.0.0.1:8080:80", "all addresses"),
            ("0.0.0.0:81:80", "not a port"),
            (":81:80", "not a port"),
            ("127.0.0.1:81:0", "not a port"),
            ("127.0.0.1:81:80/dccp", "not a port"),
        ] {
            assert!(parse(label).unwrap_err().to_string().contains(expected), "{label}");
        }
    }
}
