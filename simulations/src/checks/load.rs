//! An autoscaled service is not scaled below the replica count that its load needs.

use std::collections::BTreeMap;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::world::observation::Observation;

/// How long the load must have been constant.
const STEADY: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct Load {
    /// The desired replica count of each service one second ago.
    desired: BTreeMap<String, u64>,
}

impl Check for Load {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::Autoscaling(now) = observation else { return };
        let before = self.desired.insert(now.service.clone(), now.desired).unwrap_or(0);
        if now.desired < before
            && findings.applies(Invariant::Autoscaling, at.since(now.since) > STEADY)
            && now.desired < now.needed
        {
            let text = format!(
                "{} is scaled down from {before} to {}, but its load needs {}",
                now.service, now.desired, now.needed
            );
            findings.push(at, Invariant::Autoscaling, text);
        }
    }
}
