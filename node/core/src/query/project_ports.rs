//! Lists the [public ports of Compose projects](crate::view::project_ports) that await a confirmation.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::public_ports::{self, PublicPort};

use crate::desired::confirmed_ports::ConfirmedPorts;
use crate::node::Node;
use crate::view::View;

/// Ports of one stack that are not open on any of these hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedPorts {
    pub stack: String,
    pub ports: BTreeSet<PublicPort>,
    /// With their names.
    pub hosts: BTreeMap<NodeId, String>,
}

type PortsByHost = BTreeMap<NodeId, BTreeSet<PublicPort>>;

impl Node {
    /// The ports that hosts serve only on loopback.
    pub fn closed_ports(&self) -> Vec<ClosedPorts> {
        let view = &self.env.view;
        let mut by_stack: BTreeMap<&str, PortsByHost> = BTreeMap::new();
        for service in view.services().iter().filter(|service| service.origin.is_none()) {
            let Some(stack) = service.submitted.stack() else { continue };
            let ports = service.submitted.public_ports();
            if !ports.is_empty()
                && let Some(confirmed) = view.confirmations_for(&service.submitted)
            {
                let hosts = if service.submitted.is_on_host_network() {
                    view.hosts_closed_to(service.id)
                } else {
                    view.hosts_serving(service.pool()).collect()
                };
                for host in hosts {
                    let closed = view.closed_among(&ports, &confirmed, host);
                    by_stack.entry(stack).or_default().entry(host).or_default().extend(closed);
                }
            }
        }
        by_stack.into_iter().flat_map(|(stack, by_host)| group(view, stack, by_host)).collect()
    }

    /// The ports that a deploy of these specs opens: those that are new, and those that are still closed on a host.
    pub fn ports_to_confirm(&self, stack: &str, specs: &[ServiceSpec]) -> Vec<ClosedPorts> {
        let view = &self.env.view;
        let confirmed = ConfirmedPorts::read(view.registers(), stack).unwrap_or_default();
        let mut by_host = PortsByHost::new();
        for spec in specs {
            let ports = spec.submitted.public_ports();
            let stored = view.services().named(&spec.name);
            let before = stored.map(|service| service.submitted.public_ports()).unwrap_or_default();
            for host in view.hosts_serving(spec.submitted.pool()) {
                let listed = by_host.entry(host).or_default();
                listed.extend(view.closed_among(&ports, &confirmed, host));
                listed.extend(ports.difference(&before).cloned());
            }
        }
        group(view, stack, by_host)
    }

    pub(super) fn closed_port_warnings(&self) -> impl Iterator<Item = Problem> {
        self.closed_ports().into_iter().map(|ClosedPorts { stack, ports, hosts }| {
            let names = Vec::from_iter(hosts.into_values());
            let mut summary = format!(
                "these ports of stack {stack} are open only on loopback on {}, because nobody has confirmed them there: {}",
                names.join(", "),
                public_ports::list(&ports)
            );
            if ports.iter().any(PublicPort::is_all) {
                summary.push_str(". A service on the host's network cannot run there");
            }
            let remedy = format!(
                "Check the firewall there, and then run `shoal deploy` for the stack, or `shoal node add {}`",
                names.join(" ")
            );
            Problem::new(ProblemKind::Network, Subject::Other(stack), summary).with_remedy(remedy)
        })
    }
}

/// Joins the hosts that have the same ports.
fn group(view: &View, stack: &str, by_host: PortsByHost) -> Vec<ClosedPorts> {
    let mut groups: BTreeMap<BTreeSet<PublicPort>, BTreeMap<NodeId, String>> = BTreeMap::new();
    for (host, ports) in by_host.into_iter().filter(|(_, ports)| !ports.is_empty()) {
        groups.entry(ports).or_default().insert(host, view.node_name(host));
    }
    let describe = |(ports, hosts)| ClosedPorts { stack: stack.to_owned(), ports, hosts };
    groups.into_iter().map(describe).collect()
}
