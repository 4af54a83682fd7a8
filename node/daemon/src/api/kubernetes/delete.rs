//! Deletes objects, and evicts pods.

use axum::response::Response;
use kubernetes::json::Json;
use kubernetes::resources::{Storage, Target};
use kubernetes::view::{self, Document, Location, State, Workload};
use kubernetes::{Failure, names};
use node::io::answers::Availability;
use node::io::command::Command;
use serde_json::{Value, json};

use super::{Call, claims, json, pod_host, read, store};
use crate::api::state::Api;

pub(super) async fn serve(call: &Call) -> Result<Response, Failure> {
    let Target { resource, namespace, name, subresource } = &call.target;
    let options = if subresource == "eviction" { &call.body["deleteOptions"] } else { &call.body };
    let policies = [options["propagationPolicy"].text(), call.param("propagationPolicy")];
    if resource.storage == Storage::Workload
        && (policies.contains(&"Orphan") || options["orphanDependents"] == true)
    {
        let text = "Forbidden: pods do not outlive their workload. Change the workload in place, or delete it with its pods";
        return Err(Failure::invalid(resource, name, "propagationPolicy", text));
    }
    let mut details = json!({ "name": name, "group": resource.group, "kind": resource.plural });
    if !name.is_empty() {
        details["uid"] =
            store::retry(&call.target, || delete(call, &call.target, options)).await?.into();
    } else if resource.is_namespaced && !namespace.is_empty() {
        for object in read::select(call).await? {
            let target = Target::new(resource, namespace, object.name());
            store::retry(&target, || delete(call, &target, options)).await?;
        }
    } else {
        return Err(Failure::new(405, "a collection is deleted only within one namespace"));
    }
    Ok(json(
        200,
        &json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details }),
    ))
}

/// Returns the uid whose disappearance the client may wait for.
async fn delete(call: &Call, target: &Target, options: &Value) -> Result<String, Failure> {
    let (api, Target { resource, namespace, name, .. }) = (&call.api, target);
    let state = store::load(api, target).await?;
    let object = view::list(resource, &state).into_iter().find(|it| it.name() == name);
    let object = object.ok_or_else(|| Failure::not_found(resource, name))?;
    let metadata = &object["metadata"];
    if let Some((field, _)) = options["preconditions"]
        .entries()
        .find(|(field, value)| value.is_set() && metadata[field] != **value)
    {
        return Err(Failure::new(
            409,
            format!("Precondition failed: {resource} {name:?} has another {field}"),
        ));
    }
    let refuse = |text: &str| {
        Err(Failure::invalid(resource, name, "metadata", format!("Forbidden: {text}")))
    };
    let is_named = |it: &&Workload| it.stored.kind() == resource.kind && it.name() == name;
    let workloads = Vec::from_iter(state.workloads.iter().filter(is_named));
    match (resource.kind, resource.storage) {
        ("Node", _) => return refuse("remove a node with `shoal leave` or `shoal node rm`"),
        ("Namespace", _) if name == "default" => {
            return refuse("this namespace may not be deleted");
        }
        (_, Storage::View) => resource.require_writable(name)?,
        ("Job", _) if workloads.is_empty() => {
            return refuse("it is the latest run of a CronJob: suspend or delete that");
        }
        _ if call.is_dry_run() => {}
        ("Namespace", _) => {
            delete_namespace(api, name).await?;
            // A namespace of shoal's stays.
            if api.access().namespaces.get(name).is_some() {
                return Ok(names::uid(0));
            }
        }
        ("Pod", _) if workloads.is_empty() => {
            let location =
                view::locate(&state, name).ok_or_else(|| Failure::not_found(resource, name))?;
            if !replace_pod(call, &state, &location).await? {
                return Ok(names::uid(0));
            }
        }
        (_, Storage::Workload) => {
            for workload in workloads {
                remove_workload(api, workload).await?;
            }
            claims::sweep(api, namespace).await?;
        }
        _ => {
            remove_document(
                api,
                state.document(name).ok_or_else(|| Failure::not_found(resource, name))?,
            )
            .await?
        }
    }
    Ok(metadata["uid"].text().to_owned())
}

/// Returns false if the pod has no container to replace.
async fn replace_pod(call: &Call, state: &State, location: &Location) -> Result<bool, Failure> {
    let Call { api, target, .. } = call;
    let Some(host) = state.members.iter().find(|it| Some(it.id) == location.node) else {
        return Ok(false);
    };
    if target.subresource != "eviction" || host.availability == Availability::Active {
        return pod_host::restart(api, host.id, location.slot).await;
    }
    // A replica that restarts stays on a cordoned node, so `kubectl drain` has to drain it.
    if host.availability == Availability::Pause {
        if !api.caller.is_admin() {
            return Err(api.caller.lacks("admin", "an eviction from a cordoned node").into());
        }
        let spec = json!({ "Name": host.given_name, "Role": host.role, "Labels": host.labels, "Availability": Availability::Drain });
        store::execute(
            api,
            target,
            Command::UpdateNode { id: host.id, version: host.version, spec },
        )
        .await?;
    }
    Ok(true)
}

async fn remove_workload(api: &Api, workload: &Workload) -> Result<(), Failure> {
    let (info, Some(target)) = (&workload.service.info, store::target_of(&workload.stored)) else {
        return Ok(());
    };
    // Replicas that an autoscaler has added have volumes, but no claims yet.
    claims::create_from_templates(api, &workload.stored.object, info.desired).await?;
    store::execute(api, &target, Command::RemoveService { id: info.id }).await.map(drop)
}

async fn remove_document(api: &Api, document: &Document) -> Result<(), Failure> {
    match store::target_of(&document.stored) {
        Some(target) if target.resource.kind == "PersistentVolumeClaim" => {
            claims::delete(api, &target, document).await
        }
        Some(target) => store::remove(api, &target, document).await,
        None => Ok(()),
    }
}

/// The namespace is shown while anything is left in it, so a deletion that was interrupted can be repeated.
async fn delete_namespace(api: &Api, name: &str) -> Result<(), Failure> {
    for workload in store::workloads(api, name, |_| true, false).await? {
        remove_workload(api, &workload).await?;
    }
    let mut documents = store::documents(api, "", name, "").await?;
    documents.sort_by_key(|it| it.stored.kind() == "Namespace");
    for document in &documents {
        remove_document(api, document).await?;
    }
    Ok(())
}
