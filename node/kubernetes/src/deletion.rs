//! Decides the effect of a deletion or an eviction.

use membership::id::NodeId;
use serde_json::{Value, json};
use shoal_model::io::answers::Availability;
use shoal_model::io::command::Command;
use shoal_model::slot::SlotId;

use crate::json::Json;
use crate::resources::{Storage, Target};
use crate::view::{self, Document, State, Workload};
use crate::{Failure, names};

#[derive(Debug)]
pub enum Deletion<'a> {
    /// Deletes everything in the namespace.
    Namespace,
    /// All workloads of the name. Two nodes can each have created one.
    Workloads(Vec<&'a Workload>),
    Document(&'a Document),
    /// Restarts a pod on its node.
    Restart {
        node: NodeId,
        slot: SlotId,
    },
    /// Drains a cordoned node, because a pod that restarts would stay there.
    Drain(Command),
    Nothing,
}

/// Returns the deletion, and the uid whose disappearance the client may wait for. `options` are the request's `DeleteOptions`.
pub fn plan<'a>(
    target: &Target,
    options: &Value,
    state: &'a State,
) -> Result<(Deletion<'a>, String), Failure> {
    let Target { resource, name, .. } = target;
    let not_found = || Failure::not_found(resource, name);
    let object = view::find(resource, state, name).ok_or_else(not_found)?;
    let metadata = &object["metadata"];
    let mut preconditions = options["preconditions"].entries();
    if let Some((field, _)) =
        preconditions.find(|(field, value)| value.is_set() && metadata[field] != **value)
    {
        return Err(Failure::new(
            409,
            format!("Precondition failed: {resource} {name:?} has another {field}"),
        ));
    }
    let refuse = |text: &str| {
        Err(Failure::invalid(resource, name, "metadata", format!("Forbidden: {text}")))
    };
    let is_named =
        |workload: &&Workload| workload.stored.kind() == resource.kind && workload.name() == name;
    let workloads = Vec::from_iter(state.workloads.iter().filter(is_named));
    let deletion = match (resource.kind, resource.storage) {
        ("Node", _) => return refuse("remove a node with `shoal leave` or `shoal node rm`"),
        ("Namespace", _) if name == "default" => {
            return refuse("this namespace may not be deleted");
        }
        (_, Storage::View) => resource.require_writable(name).map(|()| Deletion::Nothing)?,
        ("Job", _) if workloads.is_empty() => {
            return refuse("it is the latest run of a CronJob: suspend or delete that");
        }
        ("Namespace", _) => Deletion::Namespace,
        ("Pod", _) if workloads.is_empty() => {
            let location = view::locate(state, name).ok_or_else(not_found)?;
            let Some(host) = state.members.iter().find(|member| Some(member.id) == location.node)
            else {
                // A pod without a container stays.
                return Ok((Deletion::Nothing, names::uid(0)));
            };
            match (target.subresource == "eviction", host.availability) {
                (false, _) | (true, Availability::Active) => {
                    Deletion::Restart { node: host.id, slot: location.slot }
                }
                (true, Availability::Pause) => {
                    let spec = json!({ "Name": host.given_name, "Role": host.role, "Labels": host.labels, "Availability": Availability::Drain });
                    Deletion::Drain(Command::UpdateNode {
                        id: host.id,
                        version: host.version,
                        spec,
                    })
                }
                (true, Availability::Drain) => Deletion::Nothing,
            }
        }
        (_, Storage::Workload) => Deletion::Workloads(workloads),
        _ => Deletion::Document(state.document(name).ok_or_else(not_found)?),
    };
    Ok((deletion, metadata["uid"].text().to_owned()))
}
