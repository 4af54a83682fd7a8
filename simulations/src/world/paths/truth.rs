//! The network as the checks must judge it when there is NAT.
//!
//! Two hosts that cannot dial each other depend on a punched hole or on a relay. Without either their link counts as
//! cut, so the loss of the only relay is a partition. While any relay could serve them the link counts as intact,
//! whether or not their routers have found it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::models::links::{HostIx, Links};
use crate::world::World;
use crate::world::net::Pair;
use crate::world::observation::Observation;

impl World {
    /// Returns the links with the effects of NAT and relays.
    pub fn effective_links(&self) -> Cow<'_, Links> {
        let mut links = Cow::Borrowed(&self.links);
        for ((a, b), relays) in &self.paths.detours {
            if relays.is_empty() || self.links.has_faults() {
                links.to_mut().add_detour((*a, *b), relays);
            }
        }
        links
    }

    /// Reports the partitions after a fault has begun or ended.
    pub(in crate::world) fn report_partitions(&mut self) {
        self.update_detours();
        self.paths.partitions = self.partitions();
        self.observations.push(Observation::Partitions(self.paths.partitions.clone()));
    }

    /// Reports the partitions if a mapping or a connection has changed them.
    pub(in crate::world) fn sample_paths(&mut self) {
        self.paths.nat.expire_unused(self.now);
        if self.update_detours() && self.partitions() != self.paths.partitions {
            self.report_partitions();
        }
    }

    fn partitions(&self) -> Vec<Vec<HostIx>> {
        let active: Vec<HostIx> = self.active_hosts().map(|host| host.ix).collect();
        self.effective_links().components(&active)
    }

    /// Returns true if they have changed.
    fn update_detours(&mut self) -> bool {
        if !self.has_nat() {
            return false;
        }
        let indirect = self.active_pairs().into_iter().filter(|(a, b)| !self.is_adjacent(*a, *b));
        let detours: BTreeMap<_, _> =
            indirect.map(|(a, b)| ((a, b), self.possible_relays(a, b))).collect();
        if detours == self.paths.detours {
            return false;
        }
        self.log(format_args!("possible relays {detours:?}"));
        self.paths.detours = detours;
        self.report_losses();
        true
    }

    pub fn active_pairs(&self) -> Vec<Pair> {
        let hosts = self.active_hosts().map(|host| host.ix);
        hosts
            .clone()
            .flat_map(|a| hosts.clone().filter(move |b| a < *b).map(move |b| (a, b)))
            .collect()
    }

    /// Whether two hosts need no third one.
    fn is_adjacent(&self, a: HostIx, b: HostIx) -> bool {
        self.has_direct_path(a, b) || (self.paths.nat.can_connect(a, b) && self.may_connect(a, b))
    }

    /// Whether a handshake would succeed. A peer talks to only one of two clones.
    fn may_connect(&self, a: HostIx, b: HostIx) -> bool {
        let has_clone = self.clone_of(a).or(self.clone_of(b)).is_some();
        self.is_connected(a, b) || (!has_clone && self.accept_each_other(a, b))
    }

    /// Returns the hosts that relay, and have a direct connection to both.
    fn possible_relays(&self, a: HostIx, b: HostIx) -> Vec<HostIx> {
        let has_leg = |host, relay| {
            self.is_connected(host, relay)
                && self.end(host, relay).is_some_and(|end| end.link.source.is_some())
                && self.links.both_ways(host, relay)
                && self.is_adjacent(host, relay)
        };
        let serves = |relay: &HostIx| {
            self.is_relaying(*relay)
                && has_leg(a, *relay)
                && has_leg(b, *relay)
                && self.may_connect(a, b)
        };
        self.active_hosts().map(|host| host.ix).filter(serves).collect()
    }

    /// Whether some pair of hosts has no other path than through this one.
    pub fn is_only_relay(&self, host: HostIx) -> bool {
        self.paths.detours.values().any(|relays| *relays == [host])
    }

    /// Returns the host through which `from` sends to `to`, if their connection is relayed.
    pub fn relay_between(&self, from: HostIx, to: HostIx) -> Option<HostIx> {
        let end = self.end(from, to).filter(|end| end.link.source.is_none())?;
        self.relayed_route(from, end.peer).map(|(relay, _)| relay)
    }
}
