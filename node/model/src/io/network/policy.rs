//! The [network policies](crate::spec::network_policy) that one host enforces, resolved to addresses and port numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use membership::id::{NetworkId, TaskId};

use crate::slot::Protocol;
use crate::spec::network_policy::{AddressSet, PortRange};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyRules {
    /// Filters the connections to its isolated addresses.
    pub ingress: Filter,
    /// Filters the connections from its isolated addresses.
    pub egress: Filter,
    /// The addresses of all tasks on this host, isolated or not.
    pub local: BTreeMap<Ipv4Addr, TaskId>,
    /// This host's networks that have an isolated task on any host. Source addresses are verified on them.
    pub guarded: BTreeSet<NetworkId>,
    /// The addresses of other hosts' tasks on the guarded networks.
    pub remote: BTreeSet<Ipv4Addr>,
}

/// The rules for one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub isolated: BTreeSet<Ipv4Addr>,
    pub grants: Vec<Grant>,
}

/// Allows new connections. Neither set is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub sources: AddressSet,
    pub destinations: AddressSet,
    /// `None` allows all ports and protocols.
    pub ports: Option<PortRange>,
}

impl Filter {
    pub fn grant(&mut self, from: &AddressSet, to: &AddressSet, ports: Option<PortRange>) {
        if !from.is_empty() && !to.is_empty() {
            self.grants.push(Grant { sources: from.clone(), destinations: to.clone(), ports });
        }
    }
}

impl PolicyRules {
    /// Whether the rules were built after this local task had got its addresses.
    pub fn covers(&self, task: TaskId) -> bool {
        self.local.values().any(|holder| *holder == task)
    }

    /// Whether this local task is isolated in either direction.
    pub fn isolates(&self, task: TaskId) -> bool {
        let mut isolated = self.ingress.isolated.iter().chain(&self.egress.isolated);
        isolated.any(|address| self.local.get(address) == Some(&task))
    }

    /// Whether a task accepts a TCP connection from an IPv6 client. Policies hold only IPv4 addresses, so the rule must
    /// admit all of them.
    pub fn allows_ipv6_client(&self, to: Ipv4Addr, port: u16) -> bool {
        let has_port =
            |ports: &PortRange| ports.protocol == Protocol::Tcp && ports.numbers.contains(&port);
        let matches = |grant: &Grant| {
            grant.destinations.contains(to)
                && grant.ports.as_ref().is_none_or(has_port)
                && grant.sources == AddressSet::all()
        };
        !self.ingress.isolated.contains(&to) || self.ingress.grants.iter().any(matches)
    }

    /// Whether this host forwards a new connection. The destination is the one after address translation.
    pub fn allows(&self, from: Ipv4Addr, to: Ipv4Addr, protocol: Protocol, port: u16) -> bool {
        let has_port =
            |ports: &PortRange| ports.protocol == protocol && ports.numbers.contains(&port);
        let matches = |grant: &Grant| {
            grant.sources.contains(from)
                && grant.destinations.contains(to)
                && grant.ports.as_ref().is_none_or(has_port)
        };
        let passes = |filter: &Filter, subject: Ipv4Addr| {
            !filter.isolated.contains(&subject) || filter.grants.iter().any(matches)
        };
        from == to || passes(&self.egress, from) && passes(&self.ingress, to)
    }
}
