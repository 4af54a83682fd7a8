//! The state of [groups](shoal_model::spec::member_group) for operators: which failures they would survive, and what planned work is
//! waiting for.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Wall;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::rebalance;

use crate::desired::services::Service;
use crate::desired::skipped_members::is_skipped;
use crate::node::Node;
use crate::view::View;
use crate::view::member_groups::{AwaitedMember, Departure};
use crate::view::occupancy::is_desired;

impl Node {
    pub(super) fn member_group_warnings(&self, wall: Wall) -> Vec<Problem> {
        let view = &self.env.view;
        let mut warnings = Vec::new();
        for service in view.services().iter() {
            // A service that a restore holds back until an operator resumes it has an outage of its own.
            if !service.is_member_group() || service.body.hold.is_some() {
                continue;
            }
            let mut found = Vec::from_iter(describe_availability(view, service));
            found.extend(describe_shared_fate(view, service));
            found.extend(describe_planned_work(view, service, wall));
            // With `Subject::Service`, the viewers of its namespace would see these too.
            let subject = Subject::Other(service.name().to_owned());
            warnings.extend(found.into_iter().map(|text| {
                Problem::new(ProblemKind::Group, subject.clone(), text)
                    .with_heading(format!("group {}", service.name()))
            }));
        }
        warnings
    }

    /// Describes the members that a drain leaves on the host, because no other host can take them.
    pub fn staying_members(&self, host: NodeId) -> Vec<String> {
        let view = &self.env.view;
        let staying = view
            .members_on(host)
            .filter(|(service, slot)| view.is_member_staying(service, *slot, host));
        staying.map(|(service, slot)| describe_stay(view, service, slot, host)).collect()
    }
}

fn describe_stay(view: &View, service: &Service, slot: Slot, host: NodeId) -> String {
    format!(
        "{} keeps running on the drained host {}, because no other host can take it. Planned work on the other members waits until that host is active again",
        service.member_name(slot),
        view.node_name(host)
    )
}

/// The number of members that a scale-down has not stopped yet.
fn count_surplus_members(view: &View, service: &Service) -> usize {
    let Some(spec) = service.active().filter(|spec| spec.replicas > 0) else { return 0 };
    let surplus = view.claims().slots(service.id).filter(|(slot, _)| !is_desired(spec, *slot));
    let running = surplus.filter(|(_, holders)| {
        holders.iter().any(|(host, claim)| claim.is_running() && view.members().holds_claims(*host))
    });
    running.count()
}

/// Assumes that the group needs more than half of its members.
fn describe_availability(view: &View, service: &Service) -> Option<String> {
    let all = service.group_members().count() + count_surplus_members(view, service);
    let down = service.group_members().filter(|member| view.ready_host(*member).is_none());
    let down = Vec::from_iter(down.map(|member| service.member_name(member.slot)));
    let (ready, majority) = (all - down.len(), all / 2 + 1);
    let mut parts = Vec::new();
    if !down.is_empty() {
        let verb = if down.len() == 1 { "is" } else { "are" };
        parts.push(format!("{} {verb} down or not ready", down.join(", ")));
    }
    if all > 1 && ready < majority {
        parts.push(format!("with {ready} of {all} members, it has no majority"));
    } else if all > 1 && ready == majority {
        parts.push(format!("with {ready} of {all} members, it tolerates no further failure"));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The host of each desired slot: the one with its data, or else the one that runs it.
fn hosts_of(view: &View, service: &Service) -> Vec<NodeId> {
    let (Some(spec), Some(occupancy)) = (service.active(), view.occupancy(service.id)) else {
        return Vec::new();
    };
    let host = |index: u32| {
        let writer = service.writer_terms.get(&index).map(|term| term.writer);
        writer.or_else(|| occupancy.best(Slot::Index(index)))
    };
    spec.gaps.slots(spec.replicas).filter_map(host).collect()
}

/// The value that at least two, and more than half, of `total` replicas have, with their number.
fn find_majority<T: Ord>(values: impl Iterator<Item = T>, total: usize) -> Option<(T, usize)> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    values.for_each(|value| *counts.entry(value).or_default() += 1);
    counts.into_iter().find(|(_, count)| *count > 1 && count * 2 > total)
}

/// Warns if one host or one zone has a majority of the group's members.
fn describe_shared_fate(view: &View, service: &Service) -> Option<String> {
    let (hosts, all) = (hosts_of(view, service), service.group_members().count());
    if let Some((host, count)) = find_majority(hosts.iter().copied(), all) {
        return Some(format!(
            "{count} of {all} members are on {}, so the loss of that host ends the majority. Each needs a host of its own: add one, or drain this one",
            view.node_name(host)
        ));
    }
    // In a cluster with one zone, the zone says nothing.
    let members = view
        .cluster()
        .hosts()
        .filter(|host| view.members().get(host.id).is_some_and(|member| member.is_member()));
    let zones: BTreeSet<&str> = members.map(|host| host.zone.as_str()).collect();
    let used =
        hosts.iter().filter_map(|id| view.cluster().host(*id)).map(|host| host.zone.as_str());
    let (zone, count) = find_majority(used, all)?;
    (zones.len() > 1 && !zone.is_empty()).then(|| {
        format!(
            "{count} of {all} members are in zone {}, so the loss of that zone ends the majority. With a free host in a further zone, drain one of their hosts",
            zone.escape_debug()
        )
    })
}

/// Says what drains, shutdowns, scale-downs and updates of the group are waiting for, and which members they skip.
fn describe_planned_work(view: &View, service: &Service, wall: Wall) -> Vec<String> {
    let mut lines = Vec::new();
    for member in service.group_members() {
        let name = service.member_name(member.slot);
        if is_skipped(view.registers(), member, wall) {
            lines.push(format!("planned work does not wait for {name}, because it was skipped"));
        }
        if view.awaits_primary(service, member.slot, wall) {
            lines.push(service.describe_primary_wait(&name, member.slot).to_string());
        }
        let host = view.occupancy(service.id).and_then(|occupancy| occupancy.best(member.slot));
        if let Some(host) = view.ready_host(member)
            && view.departure(host) == Departure::Leaving
            && let Some(awaited) = view.awaited_member(service, member.slot, host, wall)
        {
            lines.push(format!(
                "{} is shutting down or leaving, and {name} is {awaited}",
                view.node_name(host)
            ));
        }
        let Some(host) = host.filter(|host| view.departure(*host) == Departure::Drained) else {
            continue;
        };
        if view.is_member_staying(service, member.slot, host) {
            lines.push(describe_stay(view, service, member.slot, host));
        } else if let Some(awaited) = view.awaited_member(service, member.slot, host, wall) {
            lines.push(format!("the move of {name} is {awaited}"));
        }
    }
    lines.extend(describe_scale_down(view, service, wall));
    lines.extend(
        awaited_by_update(view, service, wall).map(|awaited| format!("its update is {awaited}")),
    );
    lines
}

/// The highest surplus member stops first, so only its wait is described.
fn describe_scale_down(view: &View, service: &Service, wall: Wall) -> Option<String> {
    let spec = service.active()?;
    let (slot, holders) = view.claims().slots(service.id).max_by_key(|(slot, _)| *slot)?;
    if is_desired(spec, slot) {
        return None;
    }
    let mut running = holders.iter().filter(|(_, claim)| claim.is_running());
    let (host, _) = running.find(|(host, _)| view.members().holds_claims(*host))?;
    let awaited = view.awaited_member(service, slot, *host, wall)?;
    Some(format!("the removal of {} is {awaited}", service.member_name(slot)))
}

/// The member that keeps an update of a group from going on, if an outdated one is waiting.
pub(super) fn awaited_by_update(
    view: &View,
    service: &Service,
    wall: Wall,
) -> Option<AwaitedMember> {
    let template = service.active()?.template;
    let is_outdated = |slot_id: SlotId, host: NodeId| {
        let mut claims = view.claims().on(slot_id).iter();
        claims.any(|(node, claim)| *node == host && claim.task.template != template)
    };
    if service.paused.is_some() {
        return None;
    }
    service.group_members().find_map(|member| {
        let host = view
            .occupancy(service.id)?
            .best(member.slot)
            .filter(|host| is_outdated(member, *host))?;
        view.awaited_member(service, member.slot, host, wall)
    })
}

/// Whether the update itself has taken the member down, which is its normal course.
pub(super) fn is_being_updated(view: &View, service: &Service, slot: Slot) -> bool {
    let host = view.occupancy(service.id).and_then(|occupancy| occupancy.best(slot));
    service.permits_update(slot)
        && host.is_some_and(|host| view.members().state(host) == Some(MemberState::Alive))
}

/// Warns of a service that is no group, and whose replicas have gathered on one host with their volumes, as they do in a drain.
pub(super) fn crowding_warning(view: &View, service: &Service) -> Option<String> {
    let spec = service.active()?;
    let has_standbys = spec.replication.as_ref().is_some_and(|replication| replication.copies > 0);
    // The label has been decided, cannot be set, or would have no effect.
    if !has_standbys
        || spec.rebalance.is_some()
        || spec.controller.is_some()
        || spec.runs_once()
        || service.bundles.values().any(|bundle| bundle.is_shared)
    {
        return None;
    }
    let hosts = hosts_of(view, service);
    let (host, count) = find_majority(hosts.iter().copied(), spec.replicas as usize)?;
    let request = view.request(service.id, spec);
    let mut free = view.cluster().hosts().filter(|other| !hosts.contains(&other.id));
    free.any(|other| placement::eligible(view.cluster(), &request, other.id).is_ok()).then(|| {
        format!(
            "{count} of {} replicas are on {} with their volumes, while another host has none. To spread them, set the label {}=true, or `false` to accept that",
            spec.replicas,
            view.node_name(host),
            rebalance::LABEL
        )
    })
}
