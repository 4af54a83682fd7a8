//! Reads what a node publishes as a member of the previous release would.

use std::collections::BTreeMap;

use membership::fact::FactKey;
use membership::feature::Feature;
use membership::wire;
use shoal_model::io::Effect;
use shoal_model::slot::{ClaimPart, History};

use super::World;
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// The form of the reasons in a fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReasonForm {
    Sentences,
    /// The previous release cannot read these.
    Values,
}

impl World {
    /// Reports the form of the reasons that a host publishes while it knows a member of the previous release.
    pub(super) fn observe_reason_forms(&mut self, host: HostIx, effects: &[Effect]) {
        // The host may have learnt of that member during these effects, so only the last value of each fact counts.
        let mut latest = BTreeMap::new();
        for effect in effects {
            if let Effect::Publish(fact) = effect {
                latest.insert(fact.key, fact.value.as_deref());
            }
        }
        if latest.is_empty() || !self.knows_previous_release(host) {
            return;
        }
        let forms = latest.into_iter().filter_map(|(key, value)| reason_form(key, value?));
        self.observations.extend(forms.map(|form| Observation::ReasonsPublished(host, form)));
    }

    fn knows_previous_release(&self, host: HostIx) -> bool {
        // Listing the members is expensive in a large cluster.
        if !self.hosts.iter().any(|other| other.older) {
            return false;
        }
        let Some(process) = &self.hosts[host.i()].process else { return false };
        let others = process.core.members().into_iter().filter(|member| !member.is_me);
        let mut profiles = others.filter_map(|member| member.profile);
        profiles.any(|profile| !profile.supports(Feature::SafeDefaults))
    }
}

/// Returns `None` if the fact has no reason.
fn reason_form(key: FactKey, bytes: &[u8]) -> Option<ReasonForm> {
    let tasks = match key {
        FactKey::Claims { .. } => {
            let claims = wire::decode::<ClaimPart>(bytes).ok()?.claims;
            claims.into_iter().map(|claim| claim.task).collect()
        }
        FactKey::History { .. } => wire::decode::<History>(bytes).ok()?.ended,
        _ => return None,
    };
    // Decoding hides the form, so the bytes are searched for each value.
    let reasons = tasks.iter().flat_map(|task| std::iter::once(&task.message).chain(&task.error));
    let values = reasons
        .filter(|reason| !reason.is_empty())
        .filter_map(|reason| serde_json::to_vec(reason).ok());
    let found = values.map(|value| bytes.windows(value.len()).any(|window| window == value));
    Some(if found.max()? { ReasonForm::Values } else { ReasonForm::Sentences })
}
