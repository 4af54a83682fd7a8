//! Chooses the standby hosts of a replication group.
//!
//! A standby copy stays where it is, unless a host that suits the group's companions better is free or rebalancing needs the copy
//! on its target. A new copy goes to another zone first, then to the host with the fewest standby copies, then by the slot's hash.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Millis, Now};
use placement::{Cluster, misplaced, race};

use crate::desired::groups::Group;
use crate::desired::services::Service;
use crate::desired::tenures::Tenure;
use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::spec::ServiceSpec;
use crate::view::affinity::suits;
use crate::view::to_placement::{request, weight_of};

/// A member with a copy may be away for so long before another one gets a whole new copy.
const AWAY: Millis = Millis(600_000);
/// So many members are asked for a newer copy, beside those that keep one now.
const ASKED: usize = 15;
/// A member whose disk was full is asked again after this.
const FULL: Millis = Millis(3_600_000);

impl Node {
    /// Whether this node holds the leases that tasks of `spec` need to write the group.
    pub(crate) fn is_leased(&self, group: &Group, spec: &ServiceSpec, now: Now) -> bool {
        group.volumes.iter().all(|volume| self.may_write(volume, spec, now.at))
    }

    /// Members that can be reached and are not among `known`. Who kept a copy until a moment ago has it still, and may have more than
    /// those that keep one now: nothing says who that was, and the hash puts the likely ones first.
    pub(super) fn may_have_kept(&self, place: Place, known: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let Slot::Index(index) = place.slot else { return Vec::new() };
        let cluster = self.view.cluster();
        let others = cluster.hosts().map(|host| host.id).filter(|id| {
            *id != self.me && !known.contains(id) && self.view.members().holds_claims(*id)
        });
        let mut others: Vec<NodeId> = others.collect();
        others.sort_by_key(|id| race(place.service, index, *id, weight_of(cluster, *id)));
        others.truncate(ASKED);
        others
    }

    /// Who is to keep copies of what this node writes.
    pub(super) fn copies_of(
        &mut self,
        place: Place,
        service: &Service,
        spec: &ServiceSpec,
        tenure: &Tenure,
        now: Now,
    ) -> BTreeSet<NodeId> {
        let (Some(follows), Slot::Index(index)) = (&spec.follows, place.slot) else {
            return BTreeSet::new();
        };
        self.volumes.full.retain(|_, since| now.at < *since + FULL);
        let request = request(service.id, spec);
        let cluster = self.view.cluster();
        let open: BTreeSet<NodeId> = cluster
            .hosts()
            .map(|host| host.id)
            .filter(|id| *id != self.me && misplaced(cluster, &request, *id).is_none())
            // Nothing is misplaced on a host that is gone.
            .filter(|id| self.view.members().holds_claims(*id))
            .collect();
        let away: BTreeMap<NodeId, _> = tenure
            .copies
            .iter()
            .filter_map(|id| Some((*id, self.view.members().get(*id)?)))
            .filter(|(_, known)| known.belongs() && known.state == MemberState::Down)
            .map(|(id, known)| (id, known.since + AWAY))
            .filter(|(_, until)| now.at < *until)
            .collect();
        let full = self.volumes.full.keys().filter(|(volume, _)| *volume == tenure.volume);
        let full = full.map(|(_, id)| *id).collect();
        let order = |id: NodeId| race(service.id, index, id, weight_of(cluster, id));
        let group = service.group_of(place.slot);
        let companions = group.map(|it| self.view.companion_requests(it)).unwrap_or_default();
        let unsuited = |id: NodeId| companions.iter().filter(|it| !suits(cluster, it, id)).count();
        let is_drained =
            |id: &NodeId| self.view.members().state(*id) == Some(MemberState::Draining);
        let choice = Choice {
            drained: tenure.copies.iter().copied().filter(is_drained).collect(),
            unsuited: cluster.hosts().map(|host| (host.id, unsuited(host.id))).collect(),
            standbys: self.standbys_beside(place),
            target: self.rebalancing_target(place, now),
            open,
            full,
            away: away.keys().copied().collect(),
            writer: self.me,
            tenure,
        };
        let chosen = choose(follows.copies as usize, &choice, cluster, order);
        let full = self.volumes.full.values().map(|since| *since + FULL);
        if let Some(until) = away.into_values().chain(full).min() {
            self.agenda.at(service.id, until);
        }
        chosen
    }

    /// For each host, the other groups that have a standby copy there: those written on this host, and all.
    fn standbys_beside(&self, place: Place) -> BTreeMap<NodeId, (usize, usize)> {
        let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
        for service in self.view.services().iter() {
            let owned = service.tenures.iter().filter(|(index, _)| {
                let slot = Slot::Index(**index);
                !service.is_companion_slot(slot) && place != Place { service: service.id, slot }
            });
            for (_, tenure) in owned {
                for host in &tenure.copies {
                    let (of_this_host, all) = counts.entry(*host).or_default();
                    *of_this_host += usize::from(tenure.writer == self.me);
                    *all += 1;
                }
            }
        }
        counts
    }

    /// The host that rebalancing will move this slot to once it has a standby copy.
    fn rebalancing_target(&self, place: Place, now: Now) -> Option<NodeId> {
        let is_quiet = now.at.since(self.view.members_turned()) >= self.settings.rebalance_after;
        if !is_quiet || self.settings.rebalance_every == Millis::ZERO {
            return None;
        }
        let next = self.view.next_spreading_move(self.me);
        next.filter(|(moved, _)| *moved == place).map(|(_, to)| to)
    }
}

struct Choice<'t> {
    /// Hosts that can keep one.
    open: BTreeSet<NodeId>,
    /// Hosts that had no room for it: they are taken where there is no other, and say so.
    full: BTreeSet<NodeId>,
    /// Hosts that keep one and have been away for a short while.
    away: BTreeSet<NodeId>,
    /// Drained hosts that have a copy, in sync or not.
    drained: BTreeSet<NodeId>,
    /// For each host, the number of companions whose constraints it does not satisfy.
    unsuited: BTreeMap<NodeId, usize>,
    /// See [`Node::standbys_beside`].
    standbys: BTreeMap<NodeId, (usize, usize)>,
    /// See [`Node::rebalancing_target`].
    target: Option<NodeId>,
    writer: NodeId,
    tenure: &'t Tenure,
}

fn choose<O: Ord>(
    wanted: usize,
    choice: &Choice<'_>,
    cluster: &Cluster,
    order: impl Fn(NodeId) -> O,
) -> BTreeSet<NodeId> {
    let Choice { open, full, away, drained, unsuited, standbys, target, writer, tenure } = choice;
    let zone = |id: NodeId| cluster.host(id).map(|host| host.zone.clone()).unwrap_or_default();
    let mut zones = BTreeSet::from([zone(*writer)]);
    let mut chosen: Vec<NodeId> = Vec::new();
    while chosen.len() < wanted {
        let waited_for = away.iter().filter(|id| !full.contains(id));
        let free = open.iter().chain(waited_for).copied().filter(|id| !chosen.contains(id));
        let rank = |id: &NodeId| {
            let has_copy = tenure.copies.contains(id) && !full.contains(id);
            let fit = (full.contains(id), *target != Some(*id), unsuited.get(id));
            let spread = (zones.contains(&zone(*id)), standbys.get(id));
            let is_whole = has_copy && tenure.whole.contains(id);
            (
                fit,
                !has_copy,
                !is_whole,
                away.contains(id),
                (!has_copy).then_some(spread),
                order(*id),
            )
        };
        let Some(next) = free.min_by_key(rank) else { break };
        zones.insert(zone(next));
        chosen.push(next);
    }
    // What a drained host has counts until others have as much.
    let whole = chosen.iter().filter(|id| tenure.whole.contains(id)).count();
    let leaving = tenure.whole.iter().copied().filter(|id| !chosen.contains(id) && id != writer);
    let spare: Vec<NodeId> = leaving.take(wanted - whole.min(wanted)).collect();
    let mut chosen: BTreeSet<NodeId> = chosen.into_iter().chain(spare).collect();
    // Without another host to take it, a copy on a drained host is rebuilt rather than given up.
    let missing = wanted.saturating_sub(chosen.len());
    chosen.extend((drained - &chosen).into_iter().take(missing));
    chosen
}

#[cfg(test)]
mod tests {
    use membership::member::Resources;
    use placement::{Accepts, Host};

    use super::*;

    fn cluster(zones: &[&str]) -> Cluster {
        let host = |(id, zone): (usize, &&str)| Host {
            id: NodeId(id as u128),
            name: format!("h{id}"),
            zone: (*zone).to_owned(),
            node_labels: BTreeMap::new(),
            engine_labels: BTreeMap::new(),
            role: String::new(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            ip: std::net::IpAddr::from([10, 0, 0, 1]),
            capacity: Resources::default(),
            accepts: Accepts::Yes,
        };
        Cluster::new(zones.iter().enumerate().map(host))
    }

    fn tenure(copies: &[u128], whole: &[u128]) -> Tenure {
        let nodes = |ids: &[u128]| ids.iter().map(|id| NodeId(*id)).collect();
        Tenure {
            v: 1,
            volume: "db".to_owned(),
            writer: NodeId(0),
            epoch: 1,
            since_ms: 0,
            copies: nodes(copies),
            whole: nodes(whole),
            lacks: BTreeMap::new(),
            knows: BTreeSet::new(),
            group: Vec::new(),
            removed: false,
        }
    }

    #[test]
    fn copies_go_to_other_zones_stay_where_they_are_and_are_not_fewer_while_one_moves() {
        let cluster = cluster(&["a", "a", "b", "b", "c"]);
        let pick =
            |wanted, open: &[u128], full: &[u128], away: &[u128], tenure: &Tenure| -> Vec<u128> {
                let nodes = |ids: &[u128]| ids.iter().map(|id| NodeId(*id)).collect();
                let choice = Choice {
                    open: nodes(open),
                    full: nodes(full),
                    away: nodes(away),
                    drained: &tenure.copies - &(&nodes(open) | &nodes(away)),
                    unsuited: BTreeMap::new(),
                    standbys: BTreeMap::new(),
                    target: None,
                    writer: NodeId(0),
                    tenure,
                };
                choose(wanted, &choice, &cluster, |id| id).into_iter().map(|id| id.0).collect()
            };
        let none = tenure(&[], &[]);
        assert_eq!(pick(1, &[1, 2, 3, 4], &[], &[], &none), [2]);
        assert_eq!(pick(2, &[1, 2, 3, 4], &[], &[], &none), [2, 4], "one in each zone");
        assert_eq!(pick(3, &[1], &[], &[], &none), [1], "no more than there are hosts");
        let kept = tenure(&[3], &[3]);
        assert_eq!(pick(1, &[1, 2, 3, 4], &[], &[], &kept), [3], "who has one keeps it");
        assert_eq!(
            pick(1, &[1, 2, 4], &[], &[3], &kept),
            [3],
            "also while it is away for a moment"
        );
        assert_eq!(pick(1, &[1, 2, 4], &[], &[], &kept), [2, 3], "until the new one is whole");
        assert_eq!(pick(1, &[1, 2, 4], &[], &[], &tenure(&[2, 3], &[2, 3])), [2]);
        let damaged = tenure(&[3], &[]);
        assert_eq!(pick(1, &[], &[], &[], &damaged), [3], "a drained host is better than none");
        assert_eq!(pick(1, &[2], &[], &[], &damaged), [2]);
        assert_eq!(pick(1, &[1, 2, 3], &[2, 3], &[], &tenure(&[2], &[])), [1], "it has room");
        assert_eq!(pick(1, &[2, 3], &[2, 3], &[], &tenure(&[2], &[])), [2], "none has");
    }
}
