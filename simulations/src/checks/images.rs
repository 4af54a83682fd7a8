//! No task fails for lack of an image that a continuously reachable member has.

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::observation::Observation;

#[derive(Debug)]
pub(super) struct Images;

impl Check for Images {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::NoImage { host, image, sources } = observation else { return };
        findings.judge(Invariant::Images);
        if !sources.is_empty() {
            let text = format!("{host} does not find {image}, which {sources:?} has");
            findings.push(at, Invariant::Images, text);
        }
    }
}
