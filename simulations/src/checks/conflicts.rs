//! Guarantee 2: of two concurrent edits, one wins and the other is kept. An acknowledged edit that is not current at the
//! end was superseded by a writer that knew of it, was repeated later, or is kept as a conflict on every disk.

use std::collections::{BTreeMap, BTreeSet};

use membership::record::{Digest, Kind};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::CommandNo;
use crate::world::observation::{Lineage, Observation, RecordName};

#[derive(Debug, Default)]
pub(super) struct Conflicts {
    acked: BTreeMap<RecordName, CommandNo>,
    written: BTreeMap<RecordName, Lineage>,
    /// Digests of records that are ancestors of a later record.
    superseded: BTreeSet<Digest>,
}

impl Check for Conflicts {
    fn observe(
        &mut self,
        _: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Acked { command, records, .. } => {
                self.acked.extend(records.iter().map(|record| (*record, *command)));
            }
            Observation::Authored { record, lineage } => {
                self.superseded.extend(&lineage.ancestors);
                self.written.insert(*record, lineage.clone());
            }
            // The lost disk may have held the only copy of either edit.
            Observation::DiskLost { .. } => {
                for _ in std::mem::take(&mut self.acked) {
                    findings.applies(Invariant::ConcurrentEdits, false);
                }
            }
            _ => {}
        }
    }

    fn end(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        for (name, command) in self.acked.iter().filter(|((key, ..), _)| key.kind != Kind::Conflict)
        {
            let Some(lineage) = self.written.get(name) else { continue };
            findings.judge(Invariant::ConcurrentEdits);
            if self.superseded.contains(&lineage.digest) {
                continue;
            }
            let (key, stamp, writer) = *name;
            for host in truth.processes.keys() {
                let current = truth.disks.get(host).and_then(|disk| disk.get(&key));
                let Some((now, by)) = current.filter(|order| **order > (stamp, writer)) else {
                    continue;
                };
                // A later edit with the same body is no conflict, and the current record may descend from it.
                let later = self.written.range((key, stamp, writer)..=(key, *now, *by)).skip(1);
                let same = later.into_iter().any(|(_, later)| later.body == lineage.body);
                let kept = truth.lost_edits.get(host).is_some_and(|kept| kept.contains(name));
                if !same && !kept {
                    let text = format!(
                        "{host} does not keep the losing edit {key:?} {stamp:?} of acknowledged command {}",
                        command.0
                    );
                    findings.push(at, Invariant::ConcurrentEdits, text);
                }
            }
        }
    }
}
