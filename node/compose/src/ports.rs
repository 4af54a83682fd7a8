//! Translates published ports.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_model::slot::Protocol;
use shoal_model::spec::private_ports::{self, HostAddress, PrivatePort};

use crate::Service;
use crate::json::{items, push, scalar, text};
use crate::translator::Translator;

impl Translator<'_> {
    /// The cluster compares a service's ports only with those of stored services.
    pub(crate) fn check_ports(&mut self) {
        let mut owners = BTreeMap::new();
        for service in &self.stack.services {
            for port in service.fields().all_ports() {
                let (number, is_ingress) = (port.published_port, port.publish_mode != "host");
                if let Some((other, was_ingress)) =
                    owners.insert((number, port.protocol), (&service.key, is_ingress))
                    && number != 0
                    && (is_ingress || was_ingress)
                {
                    self.refusals.push(format!("services.{}.ports: service {other} already publishes port {number}. Choose another", service.key));
                }
            }
        }
    }
}

/// Returns the refusals.
pub(crate) fn publish(source: &Value, service: &mut Service) -> Vec<String> {
    if source["network_mode"] == "host" {
        // The engine ignores them too: the container listens on the host's own ports.
        return Vec::new();
    }
    let (mut public, mut refusals) = (Vec::new(), Vec::new());
    let Ok(mut private) = private_ports::read(&service.fields()) else {
        return vec![format!("labels: {} is invalid. Use `ports` instead", private_ports::LABEL)];
    };
    for port in items(&source["ports"]) {
        let (given, published) = (text(&port["host_ip"]), scalar(&port["published"]));
        let number = if published.is_empty() { Ok(0) } else { published.parse::<u16>() };
        let Ok(number) = number else {
            refusals.push(format!("ports: all replicas share one published port, so replace {published} with one number"));
            continue;
        };
        match HostAddress::parse(given) {
            Some(HostAddress::All) => {
                let translated = json!({
                    "Protocol": protocol_of(port),
                    "TargetPort": port["target"],
                    "PublishedPort": number,
                    "PublishMode": port["mode"].as_str().unwrap_or("ingress"),
                });
                if !public.contains(&translated) {
                    public.push(translated);
                }
            }
            Some(HostAddress::One(address)) => {
                let target = scalar(&port["target"]).parse().ok();
                let Some((target, protocol)) = target.zip(Protocol::from_name(protocol_of(port)))
                else {
                    refusals.push(format!("ports: the port on {given} needs a target, and the protocol tcp, udp or sctp"));
                    continue;
                };
                let is_host_mode = port["mode"] == "host";
                private.push(PrivatePort { address, published: number, target, protocol, is_host_mode });
                let hosts = if address.is_loopback() { "each host" } else { "the host that has it" };
                let note = format!("publishes port {target} only on {address} of {hosts}");
                if !service.notes.contains(&note) {
                    service.notes.push(note);
                }
            }
            Some(HostAddress::Unsupported) if has_ipv4_twin(source, port) => service
                .notes
                .push(format!("publishes nothing on {given}, because private ports have only IPv4")),
            Some(HostAddress::Unsupported) | None => refusals.push(format!(
                "ports: private ports have only IPv4, so replace {given} with an IPv4 address of a host"
            )),
        }
    }
    public.sort_by_key(|port| port["PublishedPort"].as_u64());
    // An empty list would give the template another id than a missing one.
    public.into_iter().for_each(|port| push(&mut service.spec["EndpointSpec"]["Ports"], port));
    private_ports::write(&mut service.spec, private);
    if let Err(error) = private_ports::parse(&service.fields()) {
        refusals.push(format!("ports: {error}"));
    }
    refusals.dedup();
    refusals
}

fn protocol_of(port: &Value) -> &str {
    port["protocol"].as_str().unwrap_or("tcp")
}

/// Whether the service publishes the same container port on IPv4 too.
fn has_ipv4_twin(source: &Value, port: &Value) -> bool {
    items(&source["ports"]).any(|other| {
        (&other["target"], protocol_of(other)) == (&port["target"], protocol_of(port))
            && HostAddress::parse(text(&other["host_ip"])) != Some(HostAddress::Unsupported)
    })
}
