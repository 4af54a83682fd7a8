//! The network settings of a service spec: attachments, aliases and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use membership::id::NetworkId;
use serde::{Deserialize, Serialize};

use crate::slot::{PortStatus, Protocol};
use crate::spec::schema::TaskTemplate;
use crate::spec::{SpecError, SubmittedSpec, invalid, private_ports};

/// The container label with a name of the service that leads to the task itself, for its health check. `shoal deploy` sets it.
pub const OWN_NAME_LABEL: &str = "x-shoal.own-name";

/// The container label with the name of the service whose network namespace the task joins. `shoal deploy` sets it for
/// `network_mode: service:NAME`, together with the network `none`, so that a member which ignores it gives the task no network.
pub const PROVIDER_LABEL: &str = "x-shoal.network-of";

/// Maximum number of networks per service. A task's addresses must fit into one fact.
const MAX_NETWORKS: usize = 256;
/// The range from which unspecified published ports are allocated, as in Swarm.
pub const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// A service's attachment to a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attachment {
    pub network: NetworkId,
    /// The service's DNS aliases on the network.
    pub aliases: Vec<String>,
}

/// A port that a service takes on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IngressPort {
    pub protocol: Protocol,
    pub target: u16,
    /// 0 until an unspecified port has been allocated.
    pub published: u16,
    /// The only addresses on which a [private port](private_ports) is open. Empty for any other port.
    pub addresses: BTreeSet<Ipv4Addr>,
    /// For a private port: it leads only to the replicas on the same host.
    pub is_host_mode: bool,
}

impl IngressPort {
    pub fn mapping(&self) -> PortStatus {
        PortStatus { protocol: self.protocol, target: self.target, published: self.published }
    }

    pub fn is_private(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Whether only the hosts' own processes can connect.
    pub fn is_loopback_only(&self) -> bool {
        self.is_private() && self.addresses.iter().all(Ipv4Addr::is_loopback)
    }
}

/// The ports that a service publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ports {
    /// Published on the hosts that run a replica.
    pub host: Vec<PortStatus>,
    pub ingress: Vec<IngressPort>,
}

/// The addresses and ports allocated to a service. They are stored, so that other services cannot change them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointAllocation {
    /// Virtual IPs, by network. For an endpoint, the key is `NETWORK/NAME`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, Ipv4Addr>,
    /// Published ingress ports, by protocol and target port, such as `tcp/80` or `tcp/80/private`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
}

impl EndpointAllocation {
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.ports.is_empty()
    }

    pub fn address(&self, network: NetworkId) -> Option<Ipv4Addr> {
        self.addresses.get(&network.to_string()).copied()
    }

    pub fn endpoint_address(&self, network: NetworkId, name: &str) -> Option<Ipv4Addr> {
        self.addresses.get(&format!("{network}/{name}")).copied()
    }

    /// Fills in the stored allocations for ports that the spec leaves unspecified.
    pub fn fill(&self, ports: &mut [IngressPort]) {
        for port in ports.iter_mut().filter(|port| port.published == 0) {
            port.published = self.ports.get(&port_key(port)).copied().unwrap_or(0);
        }
    }

    /// Allocates the ports that are still unspecified, avoiding those in `taken`.
    pub fn allocate(
        &mut self,
        ports: &mut [IngressPort],
        mut taken: BTreeSet<(Protocol, u16)>,
    ) -> Result<(), String> {
        taken.extend(ports.iter().map(|port| (port.protocol, port.published)));
        for port in ports.iter_mut().filter(|port| port.published == 0) {
            let free = DYNAMIC_PORTS.into_iter().find(|n| !taken.contains(&(port.protocol, *n)));
            let free = free.ok_or_else(|| {
                format!(
                    "no port from {} to {} is free for {}: specify a free port",
                    DYNAMIC_PORTS.start(),
                    DYNAMIC_PORTS.end(),
                    port_key(port)
                )
            })?;
            port.published = free;
            taken.insert((port.protocol, free));
            self.ports.insert(port_key(port), free);
        }
        Ok(())
    }
}

fn port_key(port: &IngressPort) -> String {
    let suffix = if port.is_private() { "/private" } else { "" };
    format!("{}/{}{suffix}", port.protocol.name(), port.target)
}

/// Whether `target` is one of the engine's predefined networks, which are not cluster networks. Clients refer to them
/// by name, or by the name padded to the length of an id.
fn is_predefined(target: &str) -> bool {
    ["host", "bridge", "none"]
        .iter()
        .any(|name| target == *name || target == format!("{name:0<25}"))
}

impl SubmittedSpec {
    /// Whether its tasks use the network namespace of their host.
    pub fn is_on_host_network(&self) -> bool {
        let mut targets = self.task_template.networks.iter().map(|network| network.target.as_str());
        targets.any(|target| is_predefined(target) && target.starts_with("host"))
    }
}

/// Parses the cluster networks that a spec attaches to.
///
/// # Errors
/// Fails for an invalid or duplicate network, an incompatible combination, or too many networks.
pub(crate) fn attachments(spec: &SubmittedSpec) -> Result<Vec<Attachment>, SpecError> {
    // As in Swarm, the deprecated top-level field is ignored if both are set.
    let of_task = &spec.task_template.networks;
    let listed = if of_task.is_empty() { &spec.networks } else { of_task };
    let mut attachments: Vec<Attachment> = Vec::new();
    let mut predefined = None;
    for network in listed {
        let target = network.target.as_str();
        if is_predefined(target) {
            predefined = Some(target.trim_end_matches('0'));
            continue;
        }
        let id = target.parse().map_err(|_| invalid(format!("network {target} not found")))?;
        if attachments.iter().any(|known| known.network == id) {
            return Err(invalid(format!("network {target} is named twice")));
        }
        attachments.push(Attachment { network: id, aliases: network.aliases.clone() });
    }
    match predefined {
        Some(predefined @ ("host" | "none")) if !attachments.is_empty() => Err(invalid(format!(
            "a service on the network {predefined} cannot be on another network too: leave one of them out"
        ))),
        _ if attachments.len() > MAX_NETWORKS => Err(invalid(format!(
            "a service can be on at most {MAX_NETWORKS} networks, but this one has {}",
            attachments.len()
        ))),
        _ => Ok(attachments),
    }
}

/// Returns the service whose network namespace the tasks of `service` join.
///
/// # Errors
/// It belongs to another stack, and so perhaps to another team, or the task would have a network of its own.
pub fn provider<'t>(service: &str, task: &'t TaskTemplate) -> Result<Option<&'t str>, SpecError> {
    let Some(provider) = task.container().labels.get(PROVIDER_LABEL) else { return Ok(None) };
    let is_in_stack = provider.split_once('_').is_some_and(|(stack, _)| {
        service.split_once('_').is_some_and(|(own, _)| own == stack) && service != provider
    });
    let is_none = |target: &str| is_predefined(target) && target.starts_with("none");
    if !is_in_stack {
        Err(invalid(format!(
            "label {PROVIDER_LABEL}: {provider:?} is not another service of its stack"
        )))
    } else if !matches!(&task.networks[..], [only] if is_none(&only.target)) {
        Err(invalid(format!(
            "the service uses the network of {provider}, so its only network must be none"
        )))
    } else {
        Ok(Some(provider))
    }
}

/// Parses the name servers in a task template.
///
/// # Errors
/// Fails if an entry is not an IP address.
pub(crate) fn resolvers(servers: &[String]) -> Result<Vec<IpAddr>, SpecError> {
    let read = |server: &String| {
        server.parse().map_err(|_| {
            invalid(format!("ContainerSpec.DNSConfig.Nameservers: {server:?} is not an IP address"))
        })
    };
    servers.iter().map(read).collect()
}

impl SubmittedSpec {
    /// Returns the target port of the first published port.
    pub fn first_port(&self) -> Option<u16> {
        self.all_ports().first()?.target_port.try_into().ok()
    }
}

/// Parses the ports that a spec publishes.
///
/// # Errors
/// Names the invalid field.
pub(crate) fn ports(spec: &SubmittedSpec) -> Result<Ports, SpecError> {
    let mut ports = Ports::default();
    for raw in &spec.endpoint_spec.ports {
        let number = |number: i64, field: &str| {
            u16::try_from(number)
                .map_err(|_| invalid(format!("EndpointSpec.Ports: {field} is above 65535")))
        };
        let target = number(raw.target_port, "TargetPort")?;
        if target == 0 {
            return Err(invalid("EndpointSpec.Ports: TargetPort is missing"));
        }
        let protocol = match raw.protocol.as_str() {
            "" | "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            "sctp" => Protocol::Sctp,
            other => {
                return Err(invalid(format!(
                    "EndpointSpec.Ports: protocol '{other}' is not one of tcp, udp, sctp"
                )));
            }
        };
        let published = number(raw.published_port, "PublishedPort")?;
        match raw.publish_mode.as_str() {
            "host" => ports.host.push(PortStatus { protocol, target, published }),
            "" | "ingress" => ports.ingress.push(IngressPort {
                protocol,
                target,
                published,
                addresses: BTreeSet::new(),
                is_host_mode: false,
            }),
            other => {
                return Err(invalid(format!(
                    "EndpointSpec.Ports: publish mode '{other}' is not one of ingress, host"
                )));
            }
        }
    }
    if spec.endpoint_spec.mode == "dnsrr" && !ports.ingress.is_empty() {
        return Err(invalid(
            "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
        ));
    }
    // Commands refuse an invalid label. An older version may have stored one, which then publishes nothing.
    ports.ingress.extend(private_ports::parse(spec).unwrap_or_default());
    Ok(ports)
}

/// Service label: `any` (the default), or prefer replicas on the client's host
/// ([`local`](docs/reference/networking.md#load-balancing)) or in its
/// [`zone`](docs/reference/networking.md#zone-preference).
pub const PREFER_LABEL: &str = "shoal.network.prefer";

/// The replicas that get new connections for as long as one of them is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locality {
    Any,
    /// Those in the zone of the client's host.
    Zone,
    /// Those on the client's host.
    Host,
}

/// Reads [`PREFER_LABEL`].
///
/// # Errors
/// Fails if the label has an unknown value.
pub(crate) fn locality(spec: &SubmittedSpec) -> Result<Locality, SpecError> {
    match spec.label(PREFER_LABEL) {
        None | Some("" | "any") => Ok(Locality::Any),
        Some("zone") => Ok(Locality::Zone),
        Some("local") => Ok(Locality::Host),
        Some(other) => {
            Err(invalid(format!("label {PREFER_LABEL}: '{other}' is not one of any, local, zone")))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn task_networks_override_the_deprecated_field() {
        let id = NetworkId(77).to_string();
        let of = |spec: Value| attachments(&SubmittedSpec::of(&spec));
        let both = json!({
            "Networks": [{"Target": NetworkId(5).to_string()}],
            "TaskTemplate": {"Networks": [{"Target": id, "Aliases": ["db", "store"]}]},
        });
        let aliases = vec!["db".to_owned(), "store".to_owned()];
        assert_eq!(of(both), Ok(vec![Attachment { network: NetworkId(77), aliases }]));
        let older = of(json!({"Networks": [{"Target": id}], "TaskTemplate": {"Networks": []}}));
        assert_eq!(older.unwrap()[0].network, NetworkId(77));
        for predefined in ["host", "none", "bridge0000000000000000000"] {
            assert_eq!(
                of(json!({"Networks": [{"Target": predefined}]})),
                Ok(Vec::new()),
                "{predefined}"
            );
        }
    }

    #[test]
    fn invalid_networks_and_ports_are_reported() {
        let id = NetworkId(77).to_string();
        let many: Vec<Value> =
            (0..257).map(|n| json!({"Target": NetworkId(n).to_string()})).collect();
        for (networks, expected) in [
            (json!([{"Target": "web"}]), "network web not found"),
            (json!([{"Target": id}, {"Target": id}]), "named twice"),
            (json!([{"Target": id}, {"Target": "host"}]), "network host cannot"),
            (json!(many), "256 networks"),
        ] {
            let spec = SubmittedSpec::of(&json!({"Networks": networks}));
            let error = attachments(&spec).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        for (endpoint, expected) in [
            (json!({"Ports": [{"TargetPort": 80}], "Mode": "dnsrr"}), "dnsrr"),
            (json!({"Ports": [{"TargetPort": 80, "Protocol": "dccp"}]}), "tcp, udp, sctp"),
            (json!({"Ports": [{"TargetPort": 80, "PublishMode": "some"}]}), "'some'"),
            (json!({"Ports": [{"PublishedPort": 80}]}), "TargetPort"),
        ] {
            let spec = SubmittedSpec::of(&json!({"EndpointSpec": endpoint}));
            let error = ports(&spec).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn name_servers_are_addresses() {
        assert_eq!(resolvers(&["9.9.9.9".into(), "fd00::1".into()]).unwrap().len(), 2);
        let error = resolvers(&["dns.example".into()]).unwrap_err();
        assert!(error.to_string().contains("\"dns.example\""));
    }

    #[test]
    fn allocated_port_is_stable() {
        let spec = SubmittedSpec::of(&json!({"EndpointSpec": {"Ports": [
            {"TargetPort": 80}, {"TargetPort": 81, "PublishedPort": 30_001},
        ]}}));
        let mut open = ports(&spec).unwrap().ingress;
        let mut chosen = EndpointAllocation::default();
        chosen.allocate(&mut open, BTreeSet::from([(Protocol::Tcp, 30_000)])).unwrap();
        assert_eq!(open[0].published, 30_002);
        let mut again = ports(&spec).unwrap().ingress;
        chosen.fill(&mut again);
        assert_eq!(again, open);
        assert_eq!(serde_json::to_string(&chosen).unwrap(), r#"{"ports":{"tcp/80":30002}}"#);
    }

    #[test]
    fn the_label_has_three_values() {
        use Locality::{Any, Host, Zone};
        let of = |value: &str| {
            locality(&SubmittedSpec::of(&json!({ "Labels": { PREFER_LABEL: value } })))
        };
        assert_eq!(["local", "zone", "any", ""].map(of), [Host, Zone, Any, Any].map(Ok));
        assert_eq!(locality(&SubmittedSpec::default()), Ok(Any));
        assert!(of("near").unwrap_err().to_string().contains("'near' is not one of any, local"));
    }
}
