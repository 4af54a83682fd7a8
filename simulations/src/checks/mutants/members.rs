//! Mutations that affect admissions and access.

use membership::message::Message;
use membership::record::{Key, Kind};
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
