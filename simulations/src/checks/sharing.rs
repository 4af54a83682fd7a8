//! A task is preempted only for a higher rank, and no task starts beside one that it must avoid. Both hold whatever the views.

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::format::{ShortSlot, ShortTask};
use crate::world::observation::Observation;
use crate::world::sharing::SharingEvent;

#[derive(Debug)]
pub(super) struct Sharing;

impl Check for Sharing {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::Sharing { host, event } = observation else { return };
        if matches!(event, SharingEvent::Preempted { .. }) {
            findings.judge(Invariant::PreemptionRank);
        }
        match event {
            SharingEvent::Preempted { task, priorities: (own, other), is_in_team }
                if own > other || own == other && !is_in_team =>
            {
                let text = format!(
                    "{host} preempts {} of priority {own} for priority {other}",
                    ShortTask(*task)
                );
                findings.push(at, Invariant::PreemptionRank, text);
            }
            SharingEvent::Avoids(services) => {
                findings.judge(Invariant::Affinity);
                let mut running = truth.known_running(at, *host);
                if let Some(other) = running.find(|other| services.contains(&other.slot_id.service))
                {
                    let text = format!(
                        "{host} starts a task beside {}, which it must avoid",
                        ShortSlot(other.slot_id)
                    );
                    findings.push(at, Invariant::Affinity, text);
                }
            }
            _ => {}
        }
    }
}
