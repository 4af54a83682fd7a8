//! Mutations that affect the objects of the Kubernetes API.

use membership::id::ServiceId;
use node::io::command::{Command, DocumentChange};
use node::spec::document::Definition;

use super::Mutation;

pub(super) fn mutate_command(mutation: Mutation, command: &mut Command) {
    match (mutation, command) {
        (Mutation::IgnoresSelectors, Command::Document { change, .. }) => {
            if let DocumentChange::Put {
                definition: Some(Definition::Endpoint(endpoint)), ..
            } = &mut **change
            {
                endpoint.selector.clear();
            }
        }
        (Mutation::PausesRollouts, Command::Document { change, .. }) => {
            if let DocumentChange::PutService { spec, .. } = &mut **change {
                spec["UpdateConfig"]["Delay"] = 3_600_000_000_000_u64.into();
            }
        }
        (Mutation::IgnoresRestarts, Command::RestartSlot { slot }) => slot.service = ServiceId(0),
        _ => {}
    }
}
