//! Guarantee 3: a slot may run twice while views differ, but only for as long as the two owners need to learn of each
//! other, decide, and stop one replica.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::slot::SlotId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// How long two ready replicas may coexist in one partition without further faults: twice the sum of failure detection
/// or its retraction (10 s), propagation (2 s) and a graceful stop (10 s).
const BOUND: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct Duplicates {
    since: BTreeMap<SlotId, At>,
    reported: BTreeSet<SlotId>,
    /// Hosts with an unresponsive engine, whose containers cannot be stopped.
    unresponsive: BTreeSet<HostIx>,
}

impl Check for Duplicates {
    fn observe(&mut self, _: At, observation: &Observation, _: &GroundTruth, _: &mut Findings) {
        match observation {
            Observation::Engine { host, healthy: true } => _ = self.unresponsive.remove(host),
            Observation::Engine { host, healthy: false } => _ = self.unresponsive.insert(*host),
            _ => {}
        }
    }

    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        let duplicated: BTreeSet<SlotId> = truth
            .ready
            .iter()
            .filter(|(_, tasks)| tasks.len() > 1)
            .map(|(slot_id, _)| *slot_id)
            .filter(|slot_id| {
                let holders = truth.holders(*slot_id);
                // Two hosts that share a key look like one node to all others until the clone is gone.
                let mut nodes = BTreeMap::new();
                // Peers discard the claims of either one whenever the other publishes, until its next turn.
                let apart = |host: &&HostIx| {
                    !truth.has_clone(at, **host) && !self.unresponsive.contains(*host)
                };
                for host in holders.iter().filter(apart) {
                    if let (Some(part), Some(id)) =
                        (truth.partition_of.get(host), truth.processes.get(host))
                    {
                        nodes.entry(*part).or_insert_with(BTreeSet::new).insert(*id);
                    }
                }
                nodes.values().any(|nodes| nodes.len() > 1)
            })
            .collect();
        self.since.retain(|slot_id, _| duplicated.contains(slot_id));
        self.reported.retain(|slot_id| duplicated.contains(slot_id));
        for slot_id in duplicated {
            let hosts = truth.holders(slot_id);
            let is_calm = |a: &HostIx, b: &HostIx| {
                a != b
                    && truth.health.is_pair_calm(
                        (*a, *b),
                        &[Component::Process, Component::Engine],
                        at..,
                    )
            };
            // The bound starts again when a fault begins or ends, unless two of the owners are unaffected.
            let is_stable = at.since(truth.stable_since()) > Span::secs(1);
            let is_judged = is_stable || hosts.iter().any(|a| hosts.iter().any(|b| is_calm(a, b)));
            if !findings.applies(Invariant::DuplicateReplicas, is_judged) {
                self.since.remove(&slot_id);
                continue;
            }
            let since = *self.since.entry(slot_id).or_insert(at);
            if at.since(since) > BOUND && self.reported.insert(slot_id) {
                let text = format!(
                    "{} has been ready on {hosts:?} for {}",
                    ShortSlot(slot_id),
                    at.since(since)
                );
                findings.push(at, Invariant::DuplicateReplicas, text);
            }
        }
    }
}
