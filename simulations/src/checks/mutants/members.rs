//! Mutations that affect admissions, access and failure detection.

use membership::detector::EdgeReport;
use membership::fact::SignedFact;
use membership::message::Message;
use membership::observers::Rings;
use membership::record::{Key, Kind};
use membership::wire;
use shoal_core::{AdmissionBody, Effect, Input};
use shoal_model::access::AccessChange;
use shoal_model::io::command::Command;

use super::Mutation;
use crate::models::node_core::Core;

/// Clears the learner flag in incoming admissions.
pub(super) fn promote_learners(input: &mut Input) {
    if let Input::Message { message: Message::Records { records, .. }, .. } = input {
        let admissions = records.iter_mut().filter(|record| record.key.kind == Kind::Admission);
        for bytes in admissions.filter_map(|record| record.body.as_mut()) {
            if let Ok(body) = serde_json::from_slice::<AdmissionBody>(bytes) {
                let voter = AdmissionBody { learner: false, ..body };
                *bytes = serde_json::to_vec(&voter).unwrap_or_default();
            }
        }
    }
}

/// Drops the peers' refusals, and their edits of this node's admission.
pub(super) fn hide_own_removal(core: &dyn Core, mut input: Input) -> Option<Input> {
    match &mut input {
        Input::Removed { .. } => return None,
        Input::Message { message: Message::Records { records, .. }, .. } => {
            let me = core.members().into_iter().find(|member| member.is_me);
            let own = me.map(|me| Key { kind: Kind::Admission, id: me.id.0 });
            records.retain(|record| Some(record.key) != own);
        }
        _ => {}
    }
    Some(input)
}

pub(super) fn mutate_access(mutation: Mutation, command: &mut Command) {
    let Command::Access(change) = command else { return };
    match (mutation, change) {
        (Mutation::ForgetsIssuers, AccessChange::AddCredential { issuer, .. }) => *issuer = None,
        (Mutation::IgnoresNamespaces, AccessChange::AddNamespace { name, .. }) => name.push('x'),
        _ => {}
    }
}

/// Attributes received records to a member.
pub(super) fn launder(core: &dyn Core, input: &mut Input) {
    if let Input::Message { from, message: Message::Records { .. } } = input {
        let members = core.members();
        if members.iter().any(|member| member.id == *from && member.pool.is_some()) {
            *from = members
                .iter()
                .find(|member| member.pool.is_none() && !member.is_me)
                .map_or(*from, |member| member.id);
        }
    }
}

/// Adds every secret to the records that are sent.
pub(super) fn add_secrets(core: &dyn Core, effect: &mut Effect) {
    if let Effect::Send { message: Message::Records { records, .. }, .. } = effect {
        let all = core.node().live_records().into_iter();
        records.extend(all.filter(|record| record.key.kind == Kind::Secret));
    }
}

/// Keeps only the accusations that the report's owner makes as a regular observer.
pub(super) fn drop_stand_in_edges(core: &dyn Core, fact: &mut SignedFact) {
    let Some(Ok(mut report)) = fact.value.as_deref().map(wire::decode::<EdgeReport>) else {
        return;
    };
    let rings = Rings::new(&core.members().iter().map(|member| member.id).collect());
    report.edges.retain(|target, _| rings.observers_of(*target).contains(&fact.owner));
    fact.value = wire::encode(&report).ok();
}

/// Returns a copy of a request for an indirect probe for each other member.
pub(super) fn ask_all_to_probe(core: &dyn Core, effect: &Effect) -> Vec<Effect> {
    let Effect::Send { message: message @ Message::PingFor { .. }, .. } = effect else {
        return Vec::new();
    };
    let others = core.members().into_iter().filter(|member| !member.is_me);
    others.map(|member| Effect::Send { to: member.id, message: message.clone() }).collect()
}
