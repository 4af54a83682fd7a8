//! Rebalancing stops a database or a service's only replica only if a label asks for it.
//!
//! A move may end after a scale-down, so a replica counts as the only one if its service has never started another slot.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::ServiceId;
use shoal_model::slot::Slot;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::observation::Observation;
use crate::world::sharing::SharingEvent;

#[derive(Debug, Default)]
pub(super) struct Rebalancing {
    started: BTreeMap<ServiceId, BTreeSet<Slot>>,
}

impl Check for Rebalancing {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Start { slot_id, .. } => {
                self.started.entry(slot_id.service).or_default().insert(slot_id.slot);
            }
            Observation::Sharing {
                host,
                event: SharingEvent::Rebalanced { service, has_volume, is_asked },
            } => {
                findings.judge(Invariant::UnaskedRebalancing);
                let is_only = self.started.get(service).is_some_and(|slots| slots.len() == 1);
                if !is_asked && (*has_volume || is_only) {
                    let replica = if *has_volume { "a database" } else { "the only replica" };
                    let text = format!("{host} stops {replica} of {service} to rebalance the load");
                    findings.push(at, Invariant::UnaskedRebalancing, text);
                }
            }
            _ => {}
        }
    }
}
