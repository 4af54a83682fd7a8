//! The annotation that makes a workload's claims sized volumes. Without it, a claim's storage request has no effect.

use std::collections::BTreeMap;

use shoal_model::spec::volume_size::SIZE;

use super::volumes::mounted_claims;
use crate::failure::Findings;
use crate::manifest::Manifest;
use crate::names;
use crate::quantity::Quantity;

/// Gives each claim of a template the size of its storage request.
const REQUESTED: &str = "requested";

/// Rewrites the workload's annotation as the service's label, in which `G` would mean 2^30.
pub(super) fn translate(
    workload: &Manifest,
    labels: &mut BTreeMap<String, String>,
    findings: &mut Findings,
) {
    if workload
        .spec
        .volume_claim_templates
        .iter()
        .any(|claim| claim.metadata.annotations[SIZE].is_string())
    {
        findings.refuse(
            &format!("spec.volumeClaimTemplates.metadata.annotations[{SIZE}]"),
            "set it on the StatefulSet itself",
        );
    }
    let Some(value) = labels.get_mut(SIZE) else { return };
    let sizes = if value == REQUESTED {
        requested_sizes(workload)
    } else {
        Quantity::parse(&value.as_str().into()).map(|size| size.whole().to_string())
    };
    match sizes {
        Some(sizes) => *value = sizes,
        None => findings.invalid(
            &format!("metadata.annotations[{SIZE}]"),
            value.as_str(),
            "must be a quantity such as 20Gi, or \"requested\" if volumeClaimTemplates request storage",
        ),
    }
}

fn requested_sizes(workload: &Manifest) -> Option<String> {
    let sizes = Vec::from_iter(mounted_claims(workload).filter_map(|(name, claim)| {
        let mut templates = workload.spec.volume_claim_templates.iter();
        let template = templates.find(|template| template.metadata.name == name)?;
        let size = Quantity::parse(&template.spec.resources.requests["storage"])?.whole();
        Some(format!("{}={size}", names::volume(&workload.metadata.namespace, &claim)))
    }));
    (!sizes.is_empty()).then(|| sizes.join(","))
}
