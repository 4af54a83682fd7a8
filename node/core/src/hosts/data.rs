//! Finds the data that would be lost if a host were removed or deleted.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Wall;
use shoal_model::slot::Phase;
use shoal_model::spec::volumes::is_writable;

use crate::desired::conflict_copies::ConflictCopyRecord;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::hosts::inventory;
use crate::subsystem::duties_of;
use crate::view::View;
use crate::volumes::idle::last_copies_on;
use crate::volumes::may_expand_to;

/// Whether the host has the last copy of a replicated volume or a conflict copy, or may have a local volume with data.
pub(super) fn has_only_copy(view: &View, host: NodeId) -> bool {
    last_copies_on(view, host).next().is_some()
        || ConflictCopyRecord::all(view.registers()).any(|(_, copy)| copy.host == host)
        || inventory::of_provisioned(view, host).may_have_local_data()
        || view
            .services()
            .volume_users()
            .any(|service| !local_volumes(view, service, host).is_empty())
}

/// Whether the host has no tasks other than completed ones, is not the last to have a replicated volume, and has no other duty.
pub(super) fn is_drained(view: &View, host: NodeId, wall: Wall) -> bool {
    let has_task = view.claims().slots_of(host).any(|slot_id| {
        let mut holders = view.claims().on(slot_id).iter();
        holders.any(|(node, claim)| *node == host && claim.phase != Phase::Complete)
    });
    !has_task
        && last_copies_on(view, host).next().is_none()
        && duties_of(view, host, wall).is_empty()
}

/// Like [`has_only_copy`], for a host that is down. It has the last writes of the volumes whose writer it was, whether or not
/// these have failed over.
pub(super) fn has_stranded_data(view: &View, host: NodeId) -> bool {
    let (hosts, written) = (BTreeSet::from([host]), inventory::read(view, host).written);
    // A host that has reported since a failover has been back, and has set those writes aside.
    let reported_ms = inventory::changed_ms(view, host);
    let has_missed = |term: &WriterTerm| {
        term.last_failover().is_some_and(|failover| reported_ms <= failover.since_ms)
            && describe_left_behind(view, term, &hosts).is_some()
    };
    has_only_copy(view, host)
        || view.writer_terms().iter().any(|term| term.writer == host)
        || wanted_terms(view).any(|term| written.contains(&term.volume) || has_missed(term))
}

/// The terms of the volumes whose data nobody has asked to delete. That includes those that have moved out of the cluster.
fn wanted_terms(view: &View) -> impl Iterator<Item = &WriterTerm> {
    view.writer_terms().with_removed().filter(|term| !term.removed || term.moved)
}

/// Returns one sentence for each volume whose only or newest data is on `hosts`.
pub(crate) fn describe_losses(view: &View, hosts: &BTreeSet<NodeId>) -> Vec<String> {
    let terms = view.writer_terms().iter();
    let mut losses =
        Vec::from_iter(terms.filter_map(|term| describe_replicated(view, term, hosts)));
    losses.extend(wanted_terms(view).filter_map(|term| describe_left_behind(view, term, hosts)));
    for service in view.services().volume_users() {
        for host in hosts {
            losses.extend(local_volumes(view, service, *host).into_iter().map(|volume| {
                let (host, service) = (view.node_name(*host), service.name());
                format!("volume {volume} is not replicated, and service {service} has written it on {host}")
            }));
        }
    }
    for host in hosts {
        let is_mounted = |volume: &str| {
            let users = view.services().volume_users();
            let mut sources = users.flat_map(|service| local_volumes(view, service, *host));
            sources.any(|source| may_expand_to(&source, volume))
        };
        let (inventory, host) = (inventory::read(view, *host), view.node_name(*host));
        for volume in inventory.local.iter().filter(|name| !is_mounted(name)) {
            losses.push(format!("volume {volume} is not replicated, and has files on {host}"));
        }
        if inventory.is_outdated {
            losses.push(format!("{host} could not list its volumes, which may have files"));
        }
    }
    for (_, copy) in ConflictCopyRecord::all(view.registers()) {
        if hosts.contains(&copy.host) {
            let host = view.node_name(copy.host);
            losses.push(format!("the conflict copy {} is only on {host}", copy.name));
        }
    }
    losses.sort();
    losses
}

fn describe_replicated(view: &View, term: &WriterTerm, hosts: &BTreeSet<NodeId>) -> Option<String> {
    // The up-to-date copies are split into those on `hosts`, and those on other hosts that are still members.
    let has_left = |host: NodeId| view.members().state(host) == Some(MemberState::Left);
    let holders = term.in_sync.iter().copied().chain([term.writer]);
    let (lost, mut kept): (Vec<NodeId>, Vec<NodeId>) =
        holders.partition(|host| hosts.contains(host));
    kept.retain(|host| !has_left(*host));
    let names = |hosts: &[NodeId]| {
        Vec::from_iter(hosts.iter().map(|host| view.node_name(*host))).join(" and ")
    };
    let volume = &term.volume;
    if lost.is_empty() {
        None
    } else if kept.is_empty() {
        Some(format!("volume {volume} has its last up-to-date copy on {}", names(&lost)))
    } else if hosts.contains(&term.writer) && !has_left(term.writer) {
        let (writer, standbys) = (view.node_name(term.writer), names(&kept));
        Some(format!(
            "volume {volume} has its newest data on {writer}: the copy on {standbys} may lack the last writes"
        ))
    } else {
        // A writer that has left has sent its last changes first.
        None
    }
}

/// The writes that a failover has left on a host. Once that host is back, they are a conflict copy.
fn describe_left_behind(
    view: &View,
    term: &WriterTerm,
    hosts: &BTreeSet<NodeId>,
) -> Option<String> {
    let loss = term.last_failover()?.loss;
    if !hosts.contains(&loss.writer) || view.members().state(loss.writer) != Some(MemberState::Down)
    {
        return None;
    }
    let (volume, host) = (&term.volume, view.node_name(loss.writer));
    Some(format!(
        "volume {volume} may lack the last writes before its failover, which only {host} has"
    ))
}

/// The unreplicated volumes that a service has written on the host. Those of a global service belong to their host, and the
/// label `shoal.copies=0` accepts the loss of a volume.
fn local_volumes(view: &View, service: &Service, host: NodeId) -> Vec<String> {
    let Some(spec) = service.active().filter(|spec| !spec.mode.is_global()) else {
        return Vec::new();
    };
    let has_run_there = view.claims().slots_of(host).any(|slot_id| slot_id.service == service.id)
        || view.histories().contains_key(&(service.id, host))
        || service
            .job
            .as_ref()
            .is_some_and(|job| job.last_runs.values().any(|run| run.node == host));
    if !has_run_there {
        return Vec::new();
    }
    let plain = spec.plain_volumes();
    let written = spec.persistent_volumes().filter(|name| {
        plain.contains(&name.as_str())
            && !spec.has_copies_label(name)
            && is_writable(&service.task_template, name)
    });
    written.cloned().collect()
}
