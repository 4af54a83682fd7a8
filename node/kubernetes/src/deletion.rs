//! Decides the effect of a deletion or an eviction.

use membership::id::NodeId;
use serde_json::{Value, json};
use shoal_model::io::answers::Availability;
use shoal_model::io::command::Command;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::controller::KEEPS_DAEMON_SETS;
use shoal_model::spec::disruption::BudgetStatus;

use crate::json::Json;
use crate::resources::{Storage, Target};
use crate::view::{self, Document, State, Workload};
use crate::{ApiFailure, names};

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
    /// Drains a cordoned node, because a pod that restarts would stay there. The pods of DaemonSets keep running.
    Drain(Command),
    Nothing,
}

/// Returns the deletion, and the uid whose disappearance the client may wait for. `options` are the request's `DeleteOptions`.
pub fn plan<'a>(
    target: &Target,
    options: &Value,
    state: &'a State,
) -> Result<(Deletion<'a>, String), ApiFailure> {
    let Target { resource, name, .. } = target;
    let not_found = || ApiFailure::not_found(resource, name);
    let object = view::find(resource, state, name).ok_or_else(not_found)?;
    let metadata = &object["metadata"];
    let mut preconditions = options["preconditions"].entries();
    if let Some((field, _)) =
        preconditions.find(|(field, value)| value.is_set() && metadata[field] != **value)
    {
        return Err(ApiFailure::new(
            409,
            format!("Precondition failed: {resource} {name:?} has another {field}"),
        ));
    }
    let refuse = |text: &str| {
        Err(ApiFailure::invalid(resource, name, "metadata", format!("Forbidden: {text}")))
    };
    let is_named =
        |workload: &&Workload| workload.stored.kind() == resource.kind && workload.name() == name;
    let workloads = Vec::from_iter(state.workloads.iter().filter(is_named));
    let deletion = match (resource.kind, resource.storage) {
        ("Node", _) => return refuse("remove a node with `shoal leave` or `shoal node rm`"),
        ("Namespace", _) if view::builtin::NAMESPACES.contains(&name.as_str()) => {
            return refuse("this namespace may not be deleted");
        }
        (_, Storage::View) => resource.require_writable(name).map(|()| Deletion::Nothing)?,
        ("Job", _) if workloads.is_empty() => {
            return refuse("it is a run of a CronJob: suspend or delete that");
        }
        ("Namespace", _) => Deletion::Namespace,
        ("Pod", _) if workloads.is_empty() => {
            let location = view::locate(state, name).ok_or_else(not_found)?;
            let Some(host) = state.members.iter().find(|member| Some(member.id) == location.node)
            else {
                // A pod without a container stays.
                return Ok((Deletion::Nothing, names::uid(0)));
            };
            // The pod of a DaemonSet cannot move.
            let moves =
                target.subresource == "eviction" && matches!(location.slot.slot, Slot::Index(_));
            match (moves, host.availability) {
                // A restart of the slot would stop the old pod, which may be the only one that works.
                (false, _) | (true, Availability::Active) if location.is_replacement => {
                    return refuse(
                        "an update is starting this pod, and retries it by itself. Change the Deployment, or use `kubectl rollout undo`",
                    );
                }
                (false, _) | (true, Availability::Active) => {
                    Deletion::Restart { node: host.id, slot: location.slot }
                }
                (true, Availability::Pause) => {
                    let spec = json!({ "Name": host.given_name, "Role": host.role, "Labels": host.labels, "Availability": Availability::Drain, KEEPS_DAEMON_SETS: true });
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
        // Tasks that mount it need its record.
        ("ConfigMap", _) if name == view::builtin::ROOT_CA => {
            return Ok((Deletion::Nothing, names::uid(0)));
        }
        // A built-in object stays, as if a controller had created it again.
        _ if state.document(name).is_none() => return Ok((Deletion::Nothing, names::uid(0))),
        _ => Deletion::Document(state.document(name).ok_or_else(not_found)?),
    };
    Ok((deletion, metadata["uid"].text().to_owned()))
}

/// Whether a pod counts as healthy in a disruption budget.
pub fn is_healthy(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].items().iter();
    pod["metadata"]["deletionTimestamp"].is_null()
        && conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Refuses the eviction of a pod that one of its `budgets` protects.
pub fn check_budgets(
    state: &State,
    pod: &Value,
    budgets: &[BudgetStatus],
) -> Result<(), ApiFailure> {
    let Some(location) = view::locate(state, pod.name()) else { return Ok(()) };
    let workload = state.runs().find(|workload| workload.service.info.id == location.slot.service);
    let host = state.members.iter().find(|member| Some(member.id) == location.node);
    let Some((workload, host)) = workload.zip(host) else { return Ok(()) };
    if pod["status"]["phase"] != "Running" || pod["metadata"]["deletionTimestamp"].is_set() {
        return Ok(());
    }
    let refuses = |budget: &&BudgetStatus| match (is_healthy(pod), host.availability) {
        // The drain moves the pod when the budget allows. A refused client would retry, and evict the successor of the same name.
        (true, Availability::Drain) if !matches!(workload.stored.kind(), "Pod" | "DaemonSet") => {
            budget.required >= budget.expected
        }
        (true, _) => budget.allowed() == 0,
        (false, Availability::Active) => {
            !budget.always_evicts_unready && budget.healthy < budget.required
        }
        // A broken pod never holds up a drain.
        (false, _) => false,
    };
    let refusing = budgets.iter().find(refuses);
    refusing.map_or(Ok(()), |budget| Err(ApiFailure::over_budget(&budget.to_string())))
}
