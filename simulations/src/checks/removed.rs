//! A removed service stays removed: once faults have ended and the removal has propagated, none of its tasks start, and
//! none are running at the end.
//!
//! A removal also starts nothing: in the absence of faults, no node takes over a slot that another node released
//! because of the removal.
//!
//! Guarantee 2 allows two exceptions. A removal that loses to a concurrent edit restores the service, provided it is kept
//! and reported as a conflict wherever it lost. A removal that survives on no disk, either as the current record or as
//! a conflict, is lost.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::record::{Key, Kind};
use shoal_model::slot::{Epoch, SlotId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::observation::{Observation, RecordName};

const PROPAGATION: Span = Span::secs(30);
/// A removal is acknowledged once it is on two disks. In the absence of faults, the other hosts store it within this time.
const DELIVERY: Span = Span::secs(1);

#[derive(Debug, Default)]
pub(super) struct Removed {
    /// Removed services and their tombstones.
    removed: BTreeMap<ServiceId, RecordName>,
    /// When each removal was first acknowledged.
    acknowledged: BTreeMap<ServiceId, At>,
    /// Slots that a host stopped because it no longer knew their service.
    released: BTreeMap<SlotId, (HostIx, At)>,
    /// When a node decided to run a slot.
    decided: BTreeMap<(HostIx, SlotId), (Epoch, At)>,
    /// Starts of slots that another host had just released. They count only once a removal is acknowledged, because a
    /// host may also forget a service by losing its disk.
    suspects: Vec<(At, ServiceId, String)>,
}

fn key_of(service: ServiceId) -> Key {
    Key { kind: Kind::Service, id: service.0 }
}

/// Whether a disk has the removal: its current record is a tombstone at least as recent, or the removal lost and is
/// kept as a conflict.
fn known_on(truth: &GroundTruth, host: HostIx, tombstone: &RecordName) -> bool {
    let (key, stamp, writer) = *tombstone;
    let current = truth.disks.get(&host).and_then(|disk| disk.get(&key));
    current.is_some_and(|(now, by)| {
        (*now, *by) >= (stamp, writer) && truth.tombstones.contains(&(key, *now, *by))
    }) || lost_on(truth, host, tombstone)
}

fn lost_on(truth: &GroundTruth, host: HostIx, tombstone: &RecordName) -> bool {
    truth.lost_edits.get(&host).is_some_and(|kept| kept.contains(tombstone))
}

impl Removed {
    /// Returns the host that released the slot shortly before `host` decided to run it, and the time of that decision.
    /// The decision counts rather than the start: a slot taken over during a fault may restart for an update an hour
    /// later.
    fn taken_from(&self, host: HostIx, slot_id: SlotId, epoch: Epoch) -> Option<(HostIx, At)> {
        let (other, when) = self.released.get(&slot_id).copied()?;
        let (of, decided) = self.decided.get(&(host, slot_id)).copied()?;
        let soon = decided > when && decided.since(when) <= PROPAGATION;
        (other != host && of == epoch && soon).then_some((other, decided))
    }

    /// Whether the removal was acknowledged a moment ago, and the host has yet to store it.
    fn is_in_flight(&self, at: At, truth: &GroundTruth, host: HostIx, service: ServiceId) -> bool {
        self.acknowledged.get(&service).is_some_and(|since| at.since(*since) < DELIVERY)
            && self.removed.get(&service).is_some_and(|tombstone| !known_on(truth, host, tombstone))
    }

    /// Whether the host should know that the service is permanently removed.
    fn forbids(&self, truth: &GroundTruth, host: HostIx, service: ServiceId) -> bool {
        self.removed.get(&service).is_some_and(|tombstone| !lost_on(truth, host, tombstone))
    }
}

impl Check for Removed {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Removed { service } => {
                let key = key_of(*service);
                let written = truth.tombstones.iter().filter(|(of, ..)| *of == key);
                let never = (key, Default::default(), membership::id::NodeId(0));
                self.removed.insert(*service, written.max().copied().unwrap_or(never));
                self.acknowledged.entry(*service).or_insert(at);
                for (when, of, text) in std::mem::take(&mut self.suspects) {
                    if of == *service && at.since(when) <= PROPAGATION {
                        findings.push(when, Invariant::RemovedServices, text);
                    } else if at.since(when) <= PROPAGATION {
                        self.suspects.push((when, of, text));
                    }
                }
            }
            // A removal is lost with the last disk that had it.
            Observation::DiskLost { .. } => self.removed.retain(|_, tombstone| {
                truth.disks.keys().any(|host| known_on(truth, *host, tombstone))
            }),
            Observation::Claim { host, slot_id, epoch, .. } => {
                let decided = self.decided.entry((*host, *slot_id)).or_insert((*epoch, at));
                if decided.0 != *epoch {
                    *decided = (*epoch, at);
                }
            }
            Observation::Stop { host, slot_id, view: None, .. } => {
                self.released.insert(*slot_id, (*host, at));
            }
            Observation::Start { host, slot_id, epoch, .. }
                if self.taken_from(*host, *slot_id, *epoch).is_some_and(|(other, decided)| {
                    decided.since(truth.stable_since()) > PROPAGATION
                        && truth.partition_of.get(&other) == truth.partition_of.get(host)
                        // When two hosts share a key, peers assume that each has received what the other has.
                        && !truth.has_clone(at, *host)
                }) =>
            {
                let text = format!(
                    "{host} starts {}, which was released because its service was removed",
                    ShortSlot(*slot_id)
                );
                if self.forbids(truth, *host, slot_id.service) {
                    findings.push(at, Invariant::RemovedServices, text);
                } else if !self.removed.contains_key(&slot_id.service) {
                    self.suspects.push((at, slot_id.service, text));
                }
            }
            Observation::Start { host, slot_id, .. }
                if self.forbids(truth, *host, slot_id.service)
                    && !self.is_in_flight(at, truth, *host, slot_id.service)
                    && truth.healed.is_some_and(|healed| at.since(healed) > PROPAGATION) =>
            {
                let text = format!("{host} starts {} of a removed service", ShortSlot(*slot_id));
                findings.push(at, Invariant::RemovedServices, text);
            }
            _ => {}
        }
    }

    fn end(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        for service in self.acknowledged.keys() {
            let is_final = truth.processes.keys().any(|host| self.forbids(truth, *host, *service));
            findings.applies(Invariant::RemovedServices, is_final);
        }
        let left = truth
            .tasks
            .values()
            .filter(|task| task.running && self.forbids(truth, task.host, task.slot_id.service));
        for task in left {
            let text = format!("{} still runs {:?} of a removed service", task.host, task.slot_id);
            findings.push(at, Invariant::RemovedServices, text);
        }
    }
}
