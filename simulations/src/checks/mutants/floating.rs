//! Bugs in the handling of floating addresses.

use shoal_model::io::Input;
use shoal_model::io::floating::{AddressAction, AddressEvent};

use super::Mutation;

pub(super) fn mutate_event(mutation: Mutation, input: &mut Input) {
    let Input::Address { event, .. } = input else { return };
    match (mutation, &mut *event) {
        (Mutation::IgnoresArp, AddressEvent::Seen(_) | AddressEvent::Announced(_)) => {
            *event = AddressEvent::ProbeEnded;
        }
        (Mutation::IgnoresIsolation, AddressEvent::Inspected(Ok(inspection))) => {
            inspection.is_isolated = false;
        }
        _ => {}
    }
}

pub(super) fn mutate_action(mutation: Mutation, action: &mut AddressAction) {
    match (mutation, &mut *action) {
        (Mutation::NeverProbesAddresses, AddressAction::Probe) => *action = AddressAction::Inspect,
        (Mutation::PublishesOneHost, AddressAction::CallHook(arguments)) => arguments.truncate(3),
        _ => {}
    }
}
