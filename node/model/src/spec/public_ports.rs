//! Ports that are published on all addresses of the hosts, as a plan lists them and an operator confirms them.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::networks::{self, IngressPort};
use super::schema::SubmittedSpec;
use crate::slot::{PortStatus, Protocol};

/// A port in ingress mode or in host mode, or all ports of a service on the host's network. It is stored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicPort {
    pub service: String,
    /// 0 if the cluster or the engine chooses it.
    pub published: u16,
    /// 0 stands for all ports.
    pub target: u16,
    pub protocol: Protocol,
}

impl PublicPort {
    /// Stands for whatever a service on the host's network listens on.
    pub fn all_of(service: &str) -> Self {
        Self { service: service.to_owned(), published: 0, target: 0, protocol: Protocol::Tcp }
    }

    pub fn is_all(&self) -> bool {
        self.target == 0
    }

    /// Whether a service's mapping, whose number may have been chosen since, is this port.
    pub fn describes(&self, service: &str, mapping: &PortStatus) -> bool {
        self.service == service
            && (self.protocol, self.target) == (mapping.protocol, mapping.target)
            && [0, mapping.published].contains(&self.published)
    }
}

impl fmt::Display for PublicPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { service, target, .. }, protocol) = (self, self.protocol.name());
        match self.published {
            _ if self.is_all() => write!(f, "all ports of {service} (network_mode: host)"),
            0 => write!(f, "a random port for {target}/{protocol} of {service}"),
            published => write!(f, "{published}/{protocol} of {service}"),
        }
    }
}

/// Joins the ports with commas.
pub fn list<'a>(ports: impl IntoIterator<Item = &'a PublicPort>) -> String {
    Vec::from_iter(ports.into_iter().map(ToString::to_string)).join(", ")
}

impl SubmittedSpec {
    /// A spec with an invalid port publishes none.
    pub fn public_ports(&self) -> BTreeSet<PublicPort> {
        if self.is_on_host_network() {
            return [PublicPort::all_of(&self.name)].into();
        }
        let ports = networks::ports(self).unwrap_or_default();
        let ingress = ports.ingress.iter().filter(|port| !port.is_private());
        let describe = |PortStatus { protocol, target, published }| PublicPort {
            service: self.name.clone(),
            published,
            target,
            protocol,
        };
        ingress.map(IngressPort::mapping).chain(ports.host).map(describe).collect()
    }
}
