//! Guarantee 2: an acknowledged record is on two disks (one if only one node is alive) and is never lost: at the end
//! every node has it, or a later record with the same key. A host never sends a record before it is on its own disk.

use std::collections::BTreeMap;

use membership::clock::Stamp;
use membership::id::NodeId;
use membership::record::Key;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::CommandNo;
use crate::world::observation::{Observation, RecordName};

/// How long a node waits for confirmation from a second disk.
const CONFIRM_TIMEOUT: Span = Span::secs(10);

fn holds(disk: &BTreeMap<Key, (Stamp, NodeId)>, (key, stamp, writer): &RecordName) -> bool {
    disk.get(key).is_some_and(|order| *order >= (*stamp, *writer))
}

#[derive(Debug, Default)]
pub(super) struct Durable {
    acked: BTreeMap<RecordName, CommandNo>,
}

impl Durable {
    fn on_disks(truth: &GroundTruth, record: &RecordName) -> usize {
        truth.disks.values().filter(|disk| holds(disk, record)).count()
    }

    /// Also counts disks lost while their confirmation was in flight: the acknowledging node cannot know of the loss.
    fn on_disks_recently(at: At, truth: &GroundTruth, record: &RecordName) -> usize {
        let now = |host: &HostIx| truth.disks.get(host).is_some_and(|disk| holds(disk, record));
        let lost = truth.lost_disks.iter().filter(|(host, losses)| {
            let mut recent = losses.iter().filter(|(when, _)| at.since(*when) <= CONFIRM_TIMEOUT);
            !now(host) && recent.any(|(_, disk)| holds(disk, record))
        });
        Self::on_disks(truth, record) + lost.count()
    }
}

impl Check for Durable {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Acked { host, command, records, alive } => {
                for record in records {
                    findings.judge(Invariant::DurableRecords);
                    let disks = Self::on_disks_recently(at, truth, record);
                    if disks < (*alive).clamp(1, 2) {
                        findings.push(at, Invariant::DurableRecords, format!("{host} acknowledged command {} with {record:?} on {disks} disks, {alive} members alive", command.0));
                    }
                    self.acked.insert(*record, *command);
                }
            }
            Observation::RecordsSent { host, records } => {
                let disk = truth.disks.get(host);
                for (key, stamp, writer) in records {
                    let held = disk.and_then(|disk| disk.get(key));
                    if held.is_none_or(|order| *order < (*stamp, *writer)) {
                        findings.push(at, Invariant::DurableRecords, format!("{host} sends {key:?} {stamp:?} before storing it: its disk has {held:?}"));
                    }
                }
            }
            // A record is unrecoverable once the last disk that held it is lost.
            Observation::DiskLost { .. } => self.acked.retain(|record, _| {
                Self::on_disks(truth, record) > 0
                    || findings.applies(Invariant::DurableRecords, false)
            }),
            _ => {}
        }
    }

    fn end(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        for ((key, stamp, writer), command) in &self.acked {
            for host in truth.processes.keys() {
                let held = truth.disks.get(host).and_then(|disk| disk.get(key));
                if held.is_none_or(|order| *order < (*stamp, *writer)) {
                    findings.push(at, Invariant::DurableRecords, format!("{host} ends without the record {key:?} {stamp:?} of acknowledged command {}: it has {held:?}", command.0));
                }
            }
        }
    }
}
