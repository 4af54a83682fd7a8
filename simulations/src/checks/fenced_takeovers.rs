//! A fenced replica has stopped before the other side of a network partition starts it, also if the majority has changed sides
//! or has restarted. The exemptions are the limits that the manual states.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use shoal_model::slot::SlotId;
use shoal_model::spec::Partition;

use super::truth::Task;
use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// The time in which a claim reaches the hosts that have a healthy link.
const PROPAGATION: Span = Span::secs(2);
/// Covers the detection of a partition and the fencing timeout. Only a working node and engine stop a replica in that time.
const FENCING: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct FencedTakeovers {
    /// The recent fenced tasks whose claims have reached a majority.
    announced: BTreeMap<TaskId, Owner>,
    /// The hosts that a majority has known. Hosts that join on the minority side of a partition do not make it a majority.
    voters: BTreeSet<HostIx>,
}

#[derive(Debug)]
struct Owner {
    host: HostIx,
    slot_id: SlotId,
    last_running: At,
    last_connected: At,
}

fn reached_hosts(at: At, truth: &GroundTruth, host: HostIx) -> BTreeSet<HostIx> {
    let is_reached = |other: &HostIx| {
        truth.health.is_pair_calm((host, *other), &[Component::Process], at - PROPAGATION..)
    };
    truth.processes.keys().copied().filter(is_reached).collect()
}

impl FencedTakeovers {
    fn has_most_voters(&self, hosts: &BTreeSet<HostIx>) -> bool {
        self.voters.intersection(hosts).count() * 2 > self.voters.len()
    }

    fn reaches_majority(&self, at: At, truth: &GroundTruth, host: HostIx) -> bool {
        let reached = reached_hosts(at, truth, host);
        reached.len() * 2 > truth.capacity.len() && self.has_most_voters(&reached)
    }

    fn admit_voters(&mut self, at: At, truth: &GroundTruth) {
        let is_partitioned = truth.partition_sizes.len() > 1;
        for host in truth.processes.keys().copied() {
            if !self.voters.contains(&host)
                && (!is_partitioned || self.has_most_voters(&reached_hosts(at, truth, host)))
            {
                self.voters.insert(host);
            }
        }
    }
}

impl Check for FencedTakeovers {
    fn tick(&mut self, at: At, truth: &GroundTruth, _: &mut Findings) {
        self.admit_voters(at, truth);
        self.announced.retain(|_, owner| at.since(owner.last_running) <= FENCING);
        for (id, task) in truth.tasks.iter().filter(|(_, task)| task.fenced && task.running) {
            let Task { host, slot_id, since, .. } = *task;
            if at.since(since) > PROPAGATION && self.reaches_majority(at, truth, host) {
                self.announced
                    .insert(*id, Owner { host, slot_id, last_running: at, last_connected: at });
            } else if let Some(owner) = self.announced.get_mut(id) {
                owner.last_running = at;
            }
        }
    }

    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::Start { host, slot_id, view: Some(view), .. } = observation else {
            return;
        };
        // A replica with a lease is frozen instead of stopped, which the check of the volumes judges.
        if view.partition != Partition::Fenced || view.global || view.has_replicated_volume {
            return;
        }
        for (id, owner) in self.announced.iter().filter(|(_, owner)| owner.slot_id == *slot_id) {
            let Some(side) = truth.partition_of.get(&owner.host) else { continue };
            if truth.partition_of.get(host) == Some(side) {
                continue;
            }
            let needed = [Component::Process, Component::Engine];
            let since = owner.last_connected.max(at - FENCING);
            let is_judged = truth.health.is_calm(owner.host, &needed, since..)
                && truth.processes.get(&owner.host).is_some_and(|id| view.members.contains(id))
                && !truth.processes.keys().any(|any| truth.has_clone(at, *any));
            if findings.applies(Invariant::FencedTakeovers, is_judged)
                && truth.tasks.get(id).is_some_and(|task| task.running)
            {
                let (slot, rival) = (ShortSlot(*slot_id), owner.host);
                let text = format!(
                    "{host} starts {slot} (fenced) while {rival} runs it across a partition"
                );
                findings.push(at, Invariant::FencedTakeovers, text);
            }
        }
    }
}
