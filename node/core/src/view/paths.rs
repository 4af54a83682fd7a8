//! The paths between members, and the consequences of NAT.
//!
//! Without NAT, an address identifies a host. With it, two sites can use the same private address, and a public address
//! can change at any time or be shared by many sites. A host is then identified by its advertised address together with
//! its [`Fingerprint`]. Fingerprints are always recorded, but compared only in a cluster with NAT, so that elsewhere a
//! new network card or router has no effect.
//!
//! The fingerprint is part of every grant of a lease, and changes under the same rule as the address. Public addresses
//! take no part, because they also differ by observer. A record notes that the cluster has NAT, so that a site that
//! restarts during a partition still compares fingerprints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use membership::id::NodeId;
use membership::member::{Fingerprint, MemberState};
use membership::time::Millis;
use shoal_model::io::network::encryption::is_private;
use shoal_model::io::paths::{Obstacle, PathReport};

use crate::view::View;
use crate::view::members::MemberEntry;

/// How long a live member may lack a connection before that is reported.
pub(crate) const UNREACHABLE_AFTER: Millis = Millis(30_000);
/// The number of pairs without a path that get a warning each.
const MAX_PAIR_WARNINGS: usize = 50;

impl MemberEntry {
    pub(crate) fn recorded_fingerprint(&self) -> Option<Fingerprint> {
        self.admission.as_ref()?.fingerprint
    }

    /// A key that is equal for two entries of the same host.
    pub(crate) fn location(&self, has_nat: bool) -> (Option<SocketAddr>, Option<Fingerprint>) {
        let is_ambiguous = has_nat && self.addr().is_none_or(|addr| is_private(addr.ip()));
        (self.addr(), if is_ambiguous { self.recorded_fingerprint() } else { None })
    }
}

impl View {
    pub(crate) fn set_path_report(&mut self, owner: NodeId, report: PathReport) {
        self.network_facts.set_path_report(owner, report, &mut self.network_changes);
    }

    pub(crate) fn set_reached(&mut self, reached: BTreeSet<NodeId>) {
        self.network_facts.set_reached(reached, &mut self.network_changes);
    }

    pub(crate) fn path_reports(&self) -> &BTreeMap<NodeId, PathReport> {
        self.network_facts.path_reports()
    }

    /// Why `from` does not simply reach `to` at its advertised address; `None` if it has reported no such reason.
    pub(crate) fn obstacle(&self, from: NodeId, to: NodeId) -> Option<Obstacle> {
        self.network_facts.obstacle(from, to)
    }

    /// Whether a member says that it is behind NAT, or this node has seen that it is.
    pub(crate) fn is_behind_nat(&self, id: NodeId) -> bool {
        let seen_obstacle = self.owner.and_then(|me| self.obstacle(me, id));
        self.network_facts.reports_nat(id) || seen_obstacle == Some(Obstacle::Translated)
    }

    /// Whether any member is or was behind NAT. Takes time linear in the number of members.
    pub(crate) fn has_nat(&self) -> bool {
        self.has_recorded_nat() || self.network_facts.has_report_of_nat()
    }

    /// Unlike the reports, the record is also known to a site that restarts while it is cut off.
    pub(crate) fn has_recorded_nat(&self) -> bool {
        let mut admissions =
            self.members().iter().filter_map(|(_, member)| member.admission.as_ref());
        admissions.any(|admission| admission.behind_nat)
    }

    /// Whether a process with the key of `id` and this fingerprint must be treated as a possible clone.
    pub(crate) fn is_other_host(&self, id: NodeId, fingerprint: Option<Fingerprint>) -> bool {
        let Some(recorded) = self.members().get(id).and_then(MemberEntry::recorded_fingerprint)
        else {
            return false;
        };
        let differs = fingerprint.is_none_or(|fingerprint| !fingerprint.matches(recorded));
        // A clone may be the first host behind NAT, and its grant may arrive before its report.
        let is_indirect = self.owner.is_some_and(|me| self.obstacle(me, id).is_some());
        differs && (is_indirect || self.has_nat())
    }

    /// Whether a fingerprint differs from the member's recorded one only in that its router is unknown.
    pub(crate) fn has_lost_router(&self, id: NodeId, fingerprint: Fingerprint) -> bool {
        let recorded = self.members().get(id).and_then(MemberEntry::recorded_fingerprint);
        recorded.is_some_and(|recorded| {
            recorded.router.is_some() && fingerprint == Fingerprint { router: None, ..recorded }
        })
    }

    /// Like [`Self::is_other_host`], with the fingerprint that the member has published.
    pub(crate) fn reports_other_host(&self, id: NodeId) -> bool {
        let fingerprint = self.path_reports().get(&id).and_then(|report| report.fingerprint);
        fingerprint.is_some() && self.is_other_host(id, fingerprint)
    }

    /// Whether container traffic between two hosts must take the QUIC tunnel. They agree once they have connected.
    pub(crate) fn needs_nat_tunnel(&self, me: NodeId, peer: NodeId) -> bool {
        let obstacles = [self.obstacle(me, peer), self.obstacle(peer, me)];
        // Without NAT, only a pair that is connected through a relay lacks a direct path.
        if !self.network_facts.reports_nat(me) && !self.network_facts.reports_nat(peer) {
            return obstacles.contains(&Some(Obstacle::Relayed));
        }
        // While the path is unknown, plain packets could cross the internet, or reach a stranger with the peer's address.
        obstacles.iter().any(Option::is_some) || !self.network_facts.has_reached(peer)
    }

    /// Whether a member responds to its observers, directly or through others.
    pub(crate) fn is_responding(&self, id: NodeId) -> bool {
        matches!(self.members().state(id), Some(MemberState::Alive | MemberState::Draining))
    }

    pub(crate) fn path_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut pairs = BTreeSet::new();
        for (id, report) in self.path_reports().iter().filter(|(id, _)| self.is_responding(**id)) {
            if self.reports_other_host(*id) {
                let cause = if report
                    .fingerprint
                    .is_some_and(|fingerprint| self.has_lost_router(*id, fingerprint))
                {
                    "its default gateway does not respond, so it cannot be told from a clone at another site. Restore the router"
                } else {
                    "its hardware or router differs from the recorded one, so it may be a clone"
                };
                warnings.push(format!(
                    "{} grants no leases yet: {cause}. A lasting change is recorded once it reaches a majority of the members, not counting itself. If members that are down prevent that, bring them back or replace them",
                    self.node_name(*id)
                ));
            }
            for (peer, obstacle) in &report.obstacles {
                if *obstacle == Obstacle::Unreachable && self.is_responding(*peer) {
                    // Both members may report the same pair, so its ids are sorted.
                    pairs.insert([*id.min(peer), *id.max(peer)]);
                }
            }
        }
        warnings.extend(pairs.iter().take(MAX_PAIR_WARNINGS).map(|pair| self.pair_warning(*pair)));
        if pairs.len() > MAX_PAIR_WARNINGS {
            warnings.push(format!(
                "{} more pairs of members have no path",
                pairs.len() - MAX_PAIR_WARNINGS
            ));
        }
        warnings
    }

    fn pair_warning(&self, pair: [NodeId; 2]) -> String {
        let mut names = pair.map(|id| self.node_name(id));
        names.sort();
        let alternative = if pair.iter().any(|id| self.pool_of(*id).is_some()) {
            "; restricted hosts cannot use relays"
        } else {
            ", or let a member that both can reach act as a relay (--relay)"
        };
        format!(
            "no path between {}: both are alive, but cannot exchange images, volumes or encrypted traffic. Make shoal's UDP port on one of them reachable for the other{alternative}",
            names.join(" and ")
        )
    }
}
