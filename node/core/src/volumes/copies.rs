//! Chooses the standby hosts of a bundle.
//!
//! A standby copy stays where it is, unless its host is paused, a host that suits the bundle's companions better is free, or
//! a move needs the copy on its target. A new copy goes to another zone first, then to the host with the fewest standby copies, then by the slot's hash.
//!
//! An unreachable host keeps its copy for ten minutes, so that a reboot does not cause a large transfer, unless a drain has to move
//! a Kubernetes pod. A small bundle waits only half a minute if an equally fit host is free. Only the writer knows the size, and the other
//! members follow its record. A replaced standby that returns does not get its role back, but keeps its data until another copy is in sync.
//!
//! A bundle that is [joining another](crate::desired::bundle_label) prefers the anchor's standby, and has a further copy on the anchor's
//! writer until it has moved there.
//!
//! If the copy on a drained host is damaged and no other host can take it, it is rebuilt on the drained host.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Instant, Millis, Now};
use placement::{Accepts, Closed, Cluster, misplaced, race};
use shoal_model::io::answers::Availability;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::ServiceSpec;

use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::to_placement::weight_of;
use crate::view::volume_placement::suits;
use crate::volumes::{Volumes, slot_of_term};

/// How long a standby may be down before another member gets a full new copy.
const STANDBY_DOWN_GRACE: Millis = Millis(600_000);
/// The same for a small bundle. It outlasts a restart of shoal, and leaves half a minute for the verdict and the new copy.
const SMALL_STANDBY_DOWN_GRACE: Millis = Millis(30_000);
/// Maximum number of members polled for a newer copy, in addition to the current standbys.
const MAX_POLLED_MEMBERS: usize = 15;
/// A member whose disk was full is considered again after this long.
const DISK_FULL_RETRY: Millis = Millis(3_600_000);

impl Volumes {
    /// Whether this node holds the leases that tasks of `spec` need to write the bundle.
    pub(crate) fn is_leased(
        &self,
        view: &View,
        bundle: &Bundle,
        spec: &ServiceSpec,
        now: Now,
    ) -> bool {
        bundle.volumes.iter().all(|volume| self.may_write(view, volume, spec, now.at))
    }

    /// Whether the host has recently had no space for a copy of the volume.
    pub(super) fn is_full(&self, volume: &str, host: NodeId, at: Instant) -> bool {
        self.full.get(&(volume.to_owned(), host)).is_some_and(|since| at < *since + DISK_FULL_RETRY)
    }

    /// Records whether the bundle that begins with `volume` is small in this node's term `epoch`.
    pub(super) fn note_size(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        volume: String,
        epoch: u64,
        is_small: bool,
    ) {
        let terms = env.view.writer_terms();
        self.small.retain(|name, known| {
            *name != volume && terms.get(name).is_some_and(|term| term.epoch <= *known)
        });
        if is_small {
            let slot_id = slot_of_term(&env.view, tasks, &volume, epoch);
            env.agenda.mark_dirty(slot_id.map(|slot_id| slot_id.service));
            self.small.insert(volume, epoch);
        }
    }

    /// Chooses the standby hosts for the volumes that this node writes. `target` is the host to which the slot has to move.
    pub(super) fn choose_standbys(
        &mut self,
        env: &mut Env,
        slot_id: SlotId,
        service: &Service,
        term: &WriterTerm,
        target: Option<NodeId>,
        now: Now,
    ) -> BTreeSet<NodeId> {
        let Some(spec) = service.active() else { return BTreeSet::new() };
        let (Some(replication), Slot::Index(index)) = (&spec.replication, slot_id.slot) else {
            return BTreeSet::new();
        };
        self.full.retain(|_, since| now.at < *since + DISK_FULL_RETRY);
        let request = env.view.request_for_data(service.id, spec);
        let cluster = env.view.cluster();
        let bundle = service.bundle_of(slot_id.slot);
        let open: BTreeSet<NodeId> = cluster
            .hosts()
            .map(|host| host.id)
            .filter(|id| *id != env.me && misplaced(cluster, &request, *id).is_none())
            // `misplaced` does not reject a host that is down.
            .filter(|id| env.view.members().holds_claims(*id))
            .collect();
        // `kubectl drain` waits for the pod, which needs a copy to move to.
        let me = env.view.members().get(env.me);
        let must_move = spec.controller.is_some()
            && me.is_some_and(|member| member.settings.availability == Availability::Drain);
        let grace = if must_move { Millis::ZERO } else { STANDBY_DOWN_GRACE };
        // The standbys that are down but keep their copy for now, each with the time since when it is down.
        let away: BTreeMap<NodeId, _> = term
            .copies
            .iter()
            .filter_map(|id| Some((*id, env.view.members().get(*id)?)))
            .filter(|(_, member)| member.is_member() && member.state == MemberState::Down)
            .map(|(id, member)| (id, member.since))
            .filter(|(_, since)| now.at < *since + grace)
            .collect();
        let is_small = self.small.get(&term.volume) == Some(&term.epoch);
        let patience = if is_small { SMALL_STANDBY_DOWN_GRACE } else { grace };
        let overdue = away.iter().filter(|(_, since)| now.at >= **since + patience);
        let full = self.full.keys().filter(|(volume, _)| *volume == term.volume);
        let full: BTreeSet<NodeId> = full.map(|(_, id)| *id).collect();
        let order = |id: NodeId| race(service.id, index, id, weight_of(cluster, id));
        // Companions share the volume and have to follow it, so a standby host should suit them too.
        let companions =
            bundle.map(|bundle| env.view.companion_requests(bundle)).unwrap_or_default();
        let lacks_room = |id: NodeId| {
            bundle.is_some_and(|bundle| bundle.has_partners() && !env.view.has_room_for(bundle, id))
        };
        let closed = env.view.hosts_closed_to(service.id);
        let unsuited = |id: NodeId| {
            let count = companions.iter().filter(|request| !suits(cluster, request, id)).count();
            count + usize::from(lacks_room(id)) + usize::from(closed.contains(&id))
        };
        let anchor = bundle.and_then(|bundle| bundle.anchor());
        let anchor_writer = anchor.and_then(|anchor| anchor.writer).filter(|id| open.contains(id));
        let anchor_standbys = anchor.into_iter().flat_map(|anchor| &anchor.in_sync & &open);
        let anchor_standby =
            anchor_standbys.min_by_key(|id| (full.contains(id), !term.copies.contains(id)));
        // No other host would complete the join, so one that had no space keeps trying, and reports why it fails.
        let full_anchor_standby = anchor_standby.filter(|id| full.contains(id));
        let is_drained = |id: &NodeId| env.view.members().state(*id) == Some(MemberState::Draining);
        let is_paused = |id: &NodeId| {
            let member = env.view.members().get(*id);
            member.is_some_and(|member| member.settings.availability == Availability::Pause)
        };
        let candidates = StandbyCandidates {
            paused: open.iter().chain(away.keys()).copied().filter(is_paused).collect(),
            drained: term.copies.iter().copied().filter(is_drained).collect(),
            unsuited: cluster.hosts().map(|host| (host.id, unsuited(host.id))).collect(),
            target: target.or(anchor_standby).or_else(|| rebalancing_target(env, slot_id, now)),
            open,
            full,
            away: away.keys().copied().collect(),
            overdue: overdue.map(|(id, _)| *id).collect(),
            writer: env.me,
            term,
        };
        let standbys = || standbys_beside(env, slot_id);
        let mut chosen = choose(replication.copies as usize, &candidates, cluster, standbys, order);
        chosen.extend(anchor_writer.into_iter().chain(full_anchor_standby));
        let full = self.full.values().map(|since| *since + DISK_FULL_RETRY);
        let deadlines = away.into_values().flat_map(|since| [since + patience, since + grace]);
        if let Some(until) = deadlines.filter(|until| now.at < *until).chain(full).min() {
            env.agenda.at(service.id, until);
        }
        chosen
    }
}

/// Reachable members outside `known` that may have been standbys. A recent standby still has its copy, which may be
/// newer than those of the current ones. Former standbys are not recorded, but the hash ranks the likely ones
/// first.
pub(super) fn likely_former_standbys(
    env: &Env,
    slot_id: SlotId,
    known: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let Slot::Index(index) = slot_id.slot else { return Vec::new() };
    let cluster = env.view.cluster();
    let others = cluster
        .hosts()
        .map(|host| host.id)
        .filter(|id| *id != env.me && !known.contains(id) && env.view.members().holds_claims(*id));
    let mut others: Vec<NodeId> = others.filter(|id| !env.view.is_foreign(*id)).collect();
    others.sort_by_key(|id| race(slot_id.service, index, *id, weight_of(cluster, *id)));
    others.truncate(MAX_POLLED_MEMBERS);
    others
}

/// For each host, the other bundles that have a standby copy there: those written on this host, and all.
fn standbys_beside(env: &Env, slot_id: SlotId) -> BTreeMap<NodeId, (usize, usize)> {
    let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
    for service in env.view.services().volume_users() {
        let owned = service.writer_terms.iter().filter(|(index, _)| {
            let slot = Slot::Index(**index);
            !service.is_companion_slot(slot) && slot_id != SlotId { service: service.id, slot }
        });
        for (_, term) in owned {
            for host in &term.copies {
                let (of_this_host, all) = counts.entry(*host).or_default();
                *of_this_host += usize::from(term.writer == env.me);
                *all += 1;
            }
        }
    }
    counts
}

/// The host that rebalancing will move this slot to once it has a standby copy.
fn rebalancing_target(env: &Env, slot_id: SlotId, now: Now) -> Option<NodeId> {
    let is_quiet = now.at.since(env.view.member_state_changed_at()) >= env.settings.rebalance_after;
    let is_movable =
        env.view.occupancy(slot_id.service).is_some_and(|occupancy| occupancy.desired.movable);
    if !is_quiet || !is_movable || env.settings.rebalance_every == Millis::ZERO {
        return None;
    }
    let next = env.view.next_spreading_move(env.me);
    next.filter(|(moved, _)| *moved == slot_id).map(|(_, to)| to)
}

struct StandbyCandidates<'t> {
    /// Hosts that can keep a copy.
    open: BTreeSet<NodeId>,
    /// Hosts that had no space for the copy. They are chosen only as a last resort, and then report the problem.
    full: BTreeSet<NodeId>,
    /// Hosts that accept no new task, so that their copy could not take over.
    paused: BTreeSet<NodeId>,
    /// Current standbys that have been down for only a short time.
    away: BTreeSet<NodeId>,
    /// Those of them that give way to an equally fit host, because a new copy is cheap.
    overdue: BTreeSet<NodeId>,
    /// Drained hosts that have a copy, in sync or not.
    drained: BTreeSet<NodeId>,
    /// For each host, the number of companions whose constraints it does not satisfy, and one more if it lacks room for them.
    unsuited: BTreeMap<NodeId, usize>,
    /// The host to which the slot has to move, or else see [`rebalancing_target`].
    target: Option<NodeId>,
    writer: NodeId,
    term: &'t WriterTerm,
}

/// `standbys` visits all bundles, so it is called only if a new copy is needed.
fn choose<O: Ord>(
    count: usize,
    candidates: &StandbyCandidates<'_>,
    cluster: &Cluster,
    standbys: impl FnOnce() -> BTreeMap<NodeId, (usize, usize)>,
    order: impl Fn(NodeId) -> O,
) -> BTreeSet<NodeId> {
    let StandbyCandidates {
        open,
        full,
        paused,
        away,
        overdue,
        drained,
        unsuited,
        target,
        writer,
        term,
    } = candidates;
    let standbys = LazyCell::new(standbys);
    let zone = |id: NodeId| cluster.host(id).map(|host| host.zone.clone()).unwrap_or_default();
    let is_working = |id: &NodeId| {
        let accepts = cluster.host(*id).map(|host| &host.accepts);
        matches!(accepts, Some(Accepts::Yes | Accepts::No(Closed::Settling)))
    };
    let mut zones = BTreeSet::from([zone(*writer)]);
    let mut chosen: Vec<NodeId> = Vec::new();
    while chosen.len() < count {
        let waited_for = away.iter().filter(|id| !full.contains(id));
        let free = open.iter().chain(waited_for).copied().filter(|id| !chosen.contains(id));
        let has_copy = |id: &NodeId| term.copies.contains(id) && !full.contains(id);
        // The lowest rank wins, and `false` sorts first. Among equally fit hosts, one that has a copy is preferred.
        let rank = |id: &NodeId| {
            let fit =
                (full.contains(id), paused.contains(id), *target != Some(*id), unsuited.get(id));
            let is_in_sync = has_copy(id) && term.in_sync.contains(id);
            // A replacement keeps its role when the standby returns, so a host whose engine is down must not become one.
            let is_unavailable =
                overdue.contains(id) || !overdue.is_empty() && !has_copy(id) && !is_working(id);
            (fit, is_unavailable, !has_copy(id), !is_in_sync, away.contains(id))
        };
        let best_rank = free.clone().map(|id| rank(&id)).min();
        let best = free.filter(|id| Some(rank(id)) == best_rank);
        // A new copy prefers a zone that has none yet, and then the host with the fewest standby copies.
        let spread =
            |id: &NodeId| (!has_copy(id)).then(|| (zones.contains(&zone(*id)), standbys.get(id)));
        let Some(next) = best.min_by_key(|id| (spread(id), order(*id))) else { break };
        zones.insert(zone(next));
        chosen.push(next);
    }
    // Keep the in-sync copy on a drained host until enough other copies are in sync.
    let in_sync = chosen.iter().filter(|id| term.in_sync.contains(id)).count();
    let leaving = term.in_sync.iter().copied().filter(|id| !chosen.contains(id) && id != writer);
    let spare: Vec<NodeId> = leaving.take(count - in_sync.min(count)).collect();
    let mut chosen: BTreeSet<NodeId> = chosen.into_iter().chain(spare).collect();
    // Without another host to take it, a copy on a drained host is rebuilt rather than given up.
    let missing = count.saturating_sub(chosen.len());
    chosen.extend((drained - &chosen).into_iter().take(missing));
    chosen
}

#[cfg(test)]
mod tests {
    use placement::Host;

    use super::*;

    /// The standby of a small bundle, which has been down for more than half a minute.
    const OVERDUE: u128 = 6;

    fn cluster(zones: &[&str]) -> Cluster {
        let host = |(id, zone): (usize, &&str)| Host {
            name: format!("h{id}"),
            zone: (*zone).to_owned(),
            ..Host::new(NodeId(id as u128))
        };
        Cluster::new(zones.iter().enumerate().map(host))
    }

    fn term(copies: &[u128], in_sync: &[u128]) -> WriterTerm {
        let nodes = |ids: &[u128]| ids.iter().map(|id| NodeId(*id)).collect();
        WriterTerm {
            v: 1,
            volume: "db".to_owned(),
            writer: NodeId(0),
            epoch: 1,
            since_ms: 0,
            copies: nodes(copies),
            in_sync: nodes(in_sync),
            gaps: BTreeMap::new(),
            known_epochs: BTreeSet::new(),
            bundle: Vec::new(),
            joined: BTreeMap::new(),
            missing: false,
            removed: false,
            moved: false,
            loss: None,
            earlier_failover: None,
            generation: 0,
            fenced: None,
            joined_empty: BTreeSet::new(),
            starts_empty: false,
            awaits_primary: false,
            follows_replacement: false,
            has_member_writes: false,
            promoted_epoch: None,
            absent: BTreeSet::new(),
        }
    }

    #[test]
    fn copies_prefer_other_zones_stay_put_and_are_retained_during_a_move() {
        let cluster = cluster(&["a", "a", "b", "b", "c"]);
        let pick =
            |count, open: &[u128], full: &[u128], away: &[u128], term: &WriterTerm| -> Vec<u128> {
                let nodes = |ids: &[u128]| ids.iter().map(|id| NodeId(*id)).collect();
                let candidates = StandbyCandidates {
                    open: nodes(open),
                    full: nodes(full),
                    paused: nodes(&[5]),
                    away: nodes(away),
                    overdue: &nodes(away) & &nodes(&[OVERDUE]),
                    drained: &term.copies - &(&nodes(open) | &nodes(away)),
                    unsuited: BTreeMap::new(),
                    target: None,
                    writer: NodeId(0),
                    term,
                };
                let mut has_counted = false;
                let standbys = || {
                    has_counted = true;
                    BTreeMap::new()
                };
                let chosen = choose(count, &candidates, &cluster, standbys, |id| id);
                let needs_copy = !chosen.is_subset(&term.copies) || !full.is_empty();
                assert_eq!(has_counted, needs_copy, "only a new copy depends on other bundles");
                chosen.into_iter().map(|id| id.0).collect()
            };
        let none = term(&[], &[]);
        assert_eq!(pick(1, &[1, 2, 3, 4], &[], &[], &none), [2]);
        assert_eq!(pick(2, &[1, 2, 3, 4], &[], &[], &none), [2, 4], "one in each zone");
        assert_eq!(pick(3, &[1], &[], &[], &none), [1], "no more than there are hosts");
        let kept = term(&[3], &[3]);
        assert_eq!(pick(1, &[1, 2, 3, 4], &[], &[], &kept), [3], "an existing copy stays");
        assert_eq!(
            pick(1, &[1, 2, 4], &[], &[3], &kept),
            [3],
            "even while its host is briefly down"
        );
        assert_eq!(pick(1, &[1, 2, 4], &[], &[], &kept), [2, 3], "until the new copy is in sync");
        assert_eq!(pick(1, &[1, 2, 4], &[], &[], &term(&[2, 3], &[2, 3])), [2]);
        assert_eq!(
            pick(1, &[1, 5], &[], &[], &term(&[5], &[5])),
            [1, 5],
            "a paused host is replaced"
        );
        assert_eq!(pick(1, &[1, 5], &[], &[], &term(&[1, 5], &[1, 5])), [1]);
        assert_eq!(pick(1, &[5], &[], &[], &none), [5], "but is better than none");
        let damaged = term(&[3], &[]);
        assert_eq!(pick(1, &[], &[], &[], &damaged), [3], "a drained host is better than none");
        assert_eq!(pick(1, &[2], &[], &[], &damaged), [2]);
        assert_eq!(
            pick(1, &[1, 2, 3], &[2, 3], &[], &term(&[2], &[])),
            [1],
            "a host with free space is preferred"
        );
        assert_eq!(pick(1, &[2, 3], &[2, 3], &[], &term(&[2], &[])), [2], "no host has free space");

        let (recent, silent) = (term(&[OVERDUE], &[OVERDUE]), term(&[OVERDUE], &[]));
        assert_eq!(pick(1, &[1], &[], &[OVERDUE], &silent), [1], "a free host takes over");
        assert_eq!(pick(1, &[1], &[], &[OVERDUE], &recent), [1, OVERDUE], "beside a copy in sync");
        assert_eq!(pick(1, &[1, OVERDUE], &[], &[], &term(&[1], &[])), [1], "and is not displaced");
        assert_eq!(pick(1, &[], &[], &[OVERDUE], &silent), [OVERDUE], "no host is free");
        assert_eq!(pick(1, &[5], &[], &[OVERDUE], &silent), [OVERDUE], "a paused host is not free");
    }

    #[test]
    fn an_overdue_standby_gives_way_only_to_a_host_that_works() {
        let (free, standby, term) = (NodeId(1), NodeId(OVERDUE), term(&[OVERDUE], &[]));
        let candidates = StandbyCandidates {
            open: [free].into(),
            full: BTreeSet::new(),
            paused: BTreeSet::new(),
            away: [standby].into(),
            overdue: [standby].into(),
            drained: BTreeSet::new(),
            unsuited: BTreeMap::new(),
            target: None,
            writer: NodeId(0),
            term: &term,
        };
        let no_engine = Closed::EngineUnavailable { reason: "it does not respond".to_owned() };
        for (accepts, expected) in [
            (Accepts::Yes, free),
            (Accepts::No(no_engine), standby),
            (Accepts::No(Closed::Unstable), standby),
        ] {
            let cluster = Cluster::new([Host { accepts, ..Host::new(free) }]);
            let chosen = choose(1, &candidates, &cluster, BTreeMap::new, |id| id);
            assert_eq!(chosen, BTreeSet::from([expected]));
        }
    }
}
