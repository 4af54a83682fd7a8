//! The subnets and link MTUs that the members report, and the warnings about networks that contain such a subnet.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::encryption;
use shoal_model::io::network::subnets::{HostSubnets, WIDEST_PREFIX, overlapping};
use shoal_model::spec::objects::NetworkSpec;

use crate::desired::networks::{INGRESS, Network};
use crate::view::View;
use crate::view::members::MemberEntry;

impl View {
    pub(crate) fn set_subnets(&mut self, owner: NodeId, subnets: HostSubnets) {
        self.network_facts.set_subnets(owner, Some(subnets));
    }

    /// Includes the members that are down, because they may return.
    fn subnet_reports(&self) -> impl Iterator<Item = (NodeId, &HostSubnets)> {
        let reports = self.network_facts.host_subnets().iter().map(|(id, report)| (*id, report));
        reports.filter(|(id, _)| {
            self.members().get(*id).is_some_and(MemberEntry::belongs) && !self.is_foreign(*id)
        })
    }

    /// The subnets and routes of all members.
    pub(crate) fn member_subnets(&self) -> BTreeSet<Subnet> {
        self.subnet_reports().flat_map(|(_, report)| &report.subnets).copied().collect()
    }

    /// The MTU of a new encrypted network. `None` if the default fits every member's link.
    pub(crate) fn encrypted_mtu(&self) -> Option<u32> {
        encryption::reduced_mtu(self.subnet_reports().filter_map(|(_, report)| report.mtu).min()?)
    }

    /// Names a route that a new network's range overlaps, with the hosts that have it.
    ///
    /// A route for all of 10.0.0.0/8 does not say which parts are in use. It is named only if there is no other, and
    /// unless the operator has chosen the range.
    pub(crate) fn describe_overlap(&self, range: Subnet, spec: &NetworkSpec) -> Option<String> {
        let routes = self.member_subnets();
        let is_widest = |route: &Subnet| route.prefix <= WIDEST_PREFIX;
        let route =
            overlapping(&routes, range).min_by_key(|route| (is_widest(route), route.prefix))?;
        let is_chosen = spec.ipam.config.iter().any(|config| config.subnet.parse() == Ok(range));
        if is_widest(&route) && is_chosen {
            return None;
        }
        self.describe_route(route)
    }

    fn describe_route(&self, route: Subnet) -> Option<String> {
        let owners = self.subnet_reports().filter(|(_, report)| report.subnets.contains(&route));
        let names = Vec::from_iter(owners.map(|(id, _)| self.node_name(id)));
        let hosts = match (names.iter().min()?, names.len()) {
            (name, 1) => name.clone(),
            (name, count) => format!("{name} and {} more", count - 1),
        };
        Some(format!("{route}, a subnet or route of {hosts}"))
    }

    /// Warns of the networks that contain a member's subnet or route. A route that is wider than the network does not
    /// count: providers and VPNs route whole private ranges, of which most parts are unused.
    pub(super) fn subnet_warnings(&self) -> Vec<String> {
        // The built-in ingress network gets its range at its first use.
        let is_decided =
            |network: &&Network| network.id != INGRESS || self.attached().uses_routing_mesh();
        let routes = self.member_subnets();
        let mut by_route: BTreeMap<String, Vec<&Network>> = BTreeMap::new();
        for network in self.networks().iter().filter(is_decided) {
            let range = network.subnet;
            let inside = overlapping(&routes, range).find(|route| route.prefix >= range.prefix);
            if let Some(route) = inside.and_then(|route| self.describe_route(route)) {
                by_route.entry(route).or_default().push(network);
            }
        }
        let warning = |(route, networks): (String, Vec<&Network>)| {
            let ingress = if networks.iter().any(|network| network.is_ingress()) {
                ". For the ingress network, remove all published ports and routes, and run `docker network create -d overlay --ingress --subnet RANGE ingress`"
            } else {
                ""
            };
            format!(
                "{route}, overlaps {}: packets to the addresses in both can take the wrong path. Remove the route, or create each network again with a --subnet that your site does not use{ingress}",
                list(&networks)
            )
        };
        by_route.into_iter().map(warning).collect()
    }
}

fn list(networks: &[&Network]) -> String {
    let described =
        networks.iter().map(|network| format!("network {} ({})", network.name, network.subnet));
    Vec::from_iter(described).join(", ")
}
