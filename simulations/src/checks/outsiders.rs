//! Guarantee 7: a node that is not admitted can neither read nor change cluster state, and malformed messages from a peer
//! do no harm. (Token verification in the handshake is tested in the gossip crate.)

use std::collections::BTreeSet;

use membership::id::NodeId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct Outsiders {
    outside: BTreeSet<NodeId>,
    /// IDs of records that were garbage.
    garbage: BTreeSet<u128>,
}

impl Check for Outsiders {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Outsider { id, .. } => {
                findings.judge(Invariant::Outsiders);
                self.outside.insert(*id);
            }
            Observation::Garbage { id } => {
                findings.judge(Invariant::Outsiders);
                self.garbage.insert(*id);
            }
            Observation::OutsiderAdmitted { host, id } => {
                let text = format!("{host} admits {id}, which has no token");
                findings.push(at, Invariant::Outsiders, text);
            }
            Observation::SentToOutsider { host, id } => {
                let text = format!("{host} sends data to {id}, which has no token");
                findings.push(at, Invariant::Outsiders, text);
            }
            Observation::Verdict { host, about, to } if self.outside.contains(about) => {
                let text =
                    format!("{host} marks {about} as {to:?}, although it was never admitted");
                findings.push(at, Invariant::Outsiders, text);
            }
            Observation::Written { host, records } => {
                for (key, _, writer) in records.iter().map(|record| record.name) {
                    if self.outside.contains(&writer) {
                        let text =
                            format!("{host} stores {key:?} from {writer}, which has no token");
                        findings.push(at, Invariant::Outsiders, text);
                    } else if self.garbage.contains(&key.id) {
                        let text = format!("{host} stores {key:?}, which is garbage");
                        findings.push(at, Invariant::Outsiders, text);
                    }
                }
            }
            _ => {}
        }
    }
}
