//! A task starts before its claim is published only if its service tolerates a duplicate at any time.

use shoal_model::spec::Partition;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::format::ShortSlot;
use crate::world::observation::Observation;

#[derive(Debug)]
pub(super) struct Provisional;

impl Check for Provisional {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::Start { host, slot_id, epoch, view: Some(view), .. } = observation else {
            return;
        };
        let claim = truth.claims.get(slot_id).and_then(|claims| claims.get(host));
        let is_published = claim.is_some_and(|(published, _)| published >= epoch);
        let is_singleton = view.desired == 1 && view.stop_first;
        let must_wait =
            view.once || view.global || is_singleton || view.partition != Partition::Available;
        if !must_wait {
            return;
        }
        findings.judge(Invariant::ProvisionalStarts);
        if !is_published {
            let text = format!("{host} starts {} without a published claim", ShortSlot(*slot_id));
            findings.push(at, Invariant::ProvisionalStarts, text);
        }
    }
}
