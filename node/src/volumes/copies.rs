//! Which members keep copies of a volume: those that the hash puts first for its slot, on other zones before this one.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Millis, Now};
use placement::{Cluster, misplaced, race};

use crate::desired::services::Service;
use crate::desired::tenures::Tenure;
use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::spec::ServiceSpec;
use crate::view::to_placement::{request, weight_of};

/// A member with a copy may be away for so long before another one gets a whole new copy.
const AWAY: Millis = Millis(600_000);
/// So many members are asked for a newer copy, beside those that keep one now.
const ASKED: usize = 15;
/// A member whose disk was full is asked again after this.
const FULL: Millis = Millis(3_600_000);

impl Node {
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
        let chosen = choose(
            follows.copies as usize,
            &Choice { open, full, away: away.keys().copied().collect(), writer: self.me, tenure },
            cluster,
            order,
        );
        let full = self.volumes.full.values().map(|since| *since + FULL);
        if let Some(until) = away.into_values().chain(full).min() {
            self.agenda.at(service.id, until);
        }
        chosen
    }
}

struct Choice<'t> {
    /// Hosts that can keep one.
    open: BTreeSet<NodeId>,
    /// Hosts that had no room for it: they are taken where there is no other, and say so.
    full: BTreeSet<NodeId>,
    /// Hosts that keep one and have been away for a short while.
    away: BTreeSet<NodeId>,
    writer: NodeId,
    tenure: &'t Tenure,
}

fn choose<O: Ord>(
    wanted: usize,
    choice: &Choice<'_>,
    cluster: &Cluster,
    order: impl Fn(NodeId) -> O,
) -> BTreeSet<NodeId> {
    let Choice { open, full, away, writer, tenure } = choice;
    let zone = |id: NodeId| cluster.host(id).map(|host| host.zone.clone()).unwrap_or_default();
    // Who has one keeps it.
    let stays = |id: &NodeId| !full.contains(id) && (open.contains(id) || away.contains(id));
    let mut chosen: Vec<NodeId> = tenure.copies.iter().copied().filter(stays).collect();
    chosen.sort_by_key(|id| (!tenure.whole.contains(id), order(*id)));
    chosen.truncate(wanted);
    let mut zones: BTreeSet<String> = chosen.iter().map(|id| zone(*id)).collect();
    zones.insert(zone(*writer));
    while chosen.len() < wanted {
        let free = open.iter().copied().filter(|id| !chosen.contains(id));
        let rank = |id: &NodeId| (full.contains(id), zones.contains(&zone(*id)), order(*id));
        let Some(next) = free.min_by_key(rank) else { break };
        zones.insert(zone(next));
        chosen.push(next);
    }
    // What a drained host has counts until others have as much.
    let whole = chosen.iter().filter(|id| tenure.whole.contains(id)).count();
    let leaving = tenure.whole.iter().copied().filter(|id| !chosen.contains(id) && id != writer);
    let spare: Vec<NodeId> = leaving.take(wanted - whole.min(wanted)).collect();
    chosen.into_iter().chain(spare).collect()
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
        assert_eq!(pick(1, &[1, 2, 3], &[2, 3], &[], &tenure(&[2], &[])), [1], "it has room");
        assert_eq!(pick(1, &[2, 3], &[2, 3], &[], &tenure(&[2], &[])), [2], "none has");
    }
}
