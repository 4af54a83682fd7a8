//! Mutations that affect priorities, shares, dedicated hosts and drains in turn.

use placement::host::DEDICATED;
use serde_json::Value;
use shoal_core::Node;
use shoal_core::view::drain_turns::DRAIN_LABEL;
use shoal_model::access::AccessChange;
use shoal_model::io::command::Command;
use shoal_model::spec::sharing::PRIORITY_LABEL;

use super::Mutation;

/// Returns the original labels.
pub(super) fn invert_priority(spec: &mut Value) -> Value {
    let labels = spec["Labels"].clone();
    if let Some(priority) =
        labels[PRIORITY_LABEL].as_str().and_then(|label| label.parse::<i32>().ok())
    {
        spec["Labels"][PRIORITY_LABEL] = (-priority).to_string().into();
    }
    labels
}

pub(super) fn mutate_command(mutation: Mutation, node: &Node, command: &mut Command) {
    match (mutation, command) {
        (Mutation::IgnoresWeights, Command::Access(AccessChange::SetShare { change, .. })) => {
            change.weight = change.weight.map(|_| 1)
        }
        (Mutation::IgnoresQuotas, Command::Access(AccessChange::SetShare { change, .. })) => {
            change.max_cpu_milli = None
        }
        (Mutation::IgnoresGlobalQuota, Command::Access(AccessChange::SetShare { change, .. })) => {
            change.max_memory_bytes = None
        }
        (Mutation::IgnoresDedication, Command::UpdateNode { spec, .. }) => {
            spec["Labels"][DEDICATED] = Value::Null
        }
        (Mutation::DrainsOutOfTurn, Command::UpdateNode { spec, .. })
            if spec["Labels"][DRAIN_LABEL] == "queued" =>
        {
            spec["Availability"] = "drain".into()
        }
        (Mutation::WaitsForPinnedHosts, Command::UpdateNode { spec, .. })
            if node.find_service("pinned").is_some() =>
        {
            spec["Labels"][DRAIN_LABEL] = Value::Null
        }
        _ => {}
    }
}
