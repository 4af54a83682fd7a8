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
        if matches!(observation, Observation::NoImage { .. }) {
            findings.judge(Invariant::Images);
        }
        if let Observation::NoImage { host, image, sources: could } = observation
            && !could.is_empty()
        {
            findings.push(
                at,
                Invariant::Images,
                format!("{host} does not find {image}, which {could:?} has"),
            );
        }
    }
}
