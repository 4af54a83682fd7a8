//! A node that knows a member of the previous release publishes only what that member can read.

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::observation::Observation;
use crate::world::previous::ReasonForm;

#[derive(Debug)]
pub(super) struct PreviousRelease;

impl Check for PreviousRelease {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::ReasonsPublished(host, form) = observation else { return };
        findings.judge(Invariant::PreviousRelease);
        if *form == ReasonForm::Values {
            let text = format!("{host} publishes reasons that the previous release cannot read");
            findings.push(at, Invariant::PreviousRelease, text);
        }
    }
}
