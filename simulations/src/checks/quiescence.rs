//! Quiescence: a converged cluster starts, stops, moves, writes and announces nothing. Only heartbeats and anti-entropy
//! traffic remain.

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::volumes::NOTHING;
use crate::world::format::ShortSlot;
use crate::world::observation::{LATE_REPORTS, Observation, VolumeChange};

/// How long late reports may keep arriving: ten probes, plus the 30 s between two container listings.
const LATE_REPORT_WINDOW: Span = Span::secs(45);

#[derive(Debug, Default)]
pub(super) struct Quiescence {
    /// A service or the host pool is autoscaled, so scale-down may happen long after convergence.
    autoscaled: bool,
}

impl Check for Quiescence {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        self.autoscaled |= matches!(
            observation,
            Observation::Autoscaling(_) | Observation::HostProvisioned { .. }
        );
        if let Observation::Converged { excluded } = observation {
            findings.applies(Invariant::Quiescence, !self.autoscaled && excluded.is_empty());
        }
        let Some(converged) = truth.converged else { return };
        if self.autoscaled {
            return;
        }
        match observation {
            // A slot that failed too often on a node is excluded from it for up to an hour, and rebalanced afterwards.
            Observation::Start { slot_id, .. } | Observation::Stop { slot_id, .. }
                if truth.excluded.contains(&slot_id.service) => {}
            Observation::Start { host, slot_id, .. } => {
                let text = format!("{host} starts {} in a converged cluster", ShortSlot(*slot_id));
                findings.push(at, Invariant::Quiescence, text);
            }
            Observation::Stop { host, slot_id, task, .. }
                if truth.tasks.get(task).is_some_and(|task| task.running) =>
            {
                let text = format!("{host} stops {} in a converged cluster", ShortSlot(*slot_id));
                findings.push(at, Invariant::Quiescence, text);
            }
            Observation::Announced { .. } | Observation::Written { .. }
                if !truth.excluded.is_empty() => {}
            Observation::Announced { subject: LATE_REPORTS, .. }
                if at.since(converged) < LATE_REPORT_WINDOW => {}
            Observation::Announced { host, subject } => {
                let text = format!("{host} announces {subject} in a converged cluster");
                findings.push(at, Invariant::Quiescence, text);
            }
            Observation::Volume { host, volume, change: VolumeChange::Replaced { last } }
                if *last != NOTHING =>
            {
                let text = format!("{volume} is copied to {host} in a converged cluster");
                findings.push(at, Invariant::Quiescence, text);
            }
            Observation::Written { host, records } if !records.is_empty() => {
                let text = format!("{host} writes {:?} in a converged cluster", records[0].name);
                findings.push(at, Invariant::Quiescence, text);
            }
            _ => {}
        }
    }
}
