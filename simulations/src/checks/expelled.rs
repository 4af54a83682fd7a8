//! Guarantee 7: nothing is sent to a node that was removed from the cluster.

use std::collections::BTreeMap;

use membership::id::NodeId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::world::observation::Observation;

/// How long a removal may take to reach every node.
const PROPAGATION: Span = Span::secs(30);

#[derive(Debug, Default)]
pub(super) struct Expelled {
    since: BTreeMap<NodeId, At>,
}

impl Check for Expelled {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::NodeRemoved { id } => {
                findings.judge(Invariant::RemovedNodes);
                self.since.insert(*id, at);
            }
            Observation::SentToRemoved { host, id } => {
                let since = self.since.get(id).copied().unwrap_or(at);
                if at.since(since.max(truth.stable_since())) > PROPAGATION {
                    let text = format!("{host} sends data to the removed node {id}");
                    findings.push(at, Invariant::RemovedNodes, text);
                }
            }
            _ => {}
        }
    }
}
