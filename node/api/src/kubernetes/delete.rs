//! Deletes objects, and evicts pods.

use axum::response::Response;
use serde_json::{Value, json};
use shoal_kubernetes::claims::KIND as CLAIM;
use shoal_kubernetes::deletion::{self, Deletion};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::{Storage, Target};
use shoal_kubernetes::view::{Document, Workload};
use shoal_kubernetes::{Failure, commands, names};
use shoal_model::io::command::Command;

use super::audit::Effect;
use super::{Call, claims, json, pod_host, read, store};
use crate::state::Api;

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
        let selection = read::selection(call)?;
        let state = read::load(call, &selection).await?;
        for (_, object) in selection.objects(&state, None) {
            tokio::task::coop::consume_budget().await;
            let Some(object) = object else { continue };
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
    let api = &call.api;
    let Target { namespace, name, .. } = target;
    let state = store::load(api, target).await?;
    let (deletion, uid) = deletion::plan(target, options, &state)?;
    let mut stays = false;
    match deletion {
        _ if call.is_dry_run() => {}
        Deletion::Nothing => {}
        Deletion::Namespace => {
            delete_namespace(api, name).await?;
            // A namespace that `shoal namespace add` created is only emptied.
            stays = api.access().namespaces.get(name).is_some();
        }
        Deletion::Restart { node, slot } => {
            let restart = Box::pin(pod_host::restart(api, node, slot));
            stays = !Effect::new("remove", target).apply(api, restart).await?;
        }
        Deletion::Drain(_) if !api.caller.is_admin() => {
            return Err(api.caller.lacks("admin", "an eviction from a cordoned node").into());
        }
        Deletion::Drain(command) => drop(store::execute(api, target, command).await?),
        Deletion::Workloads(workloads) => {
            for workload in workloads {
                remove_workload(api, workload).await?;
            }
            claims::sweep(api, namespace).await?;
        }
        Deletion::Document(document) => {
            remove_document(api, document).await?;
            if target.resource.kind == CLAIM {
                claims::sweep(api, namespace).await?;
            }
        }
    }
    Ok(if stays { names::uid(0) } else { uid })
}

async fn remove_workload(api: &Api, workload: &Workload) -> Result<(), Failure> {
    let info = &workload.service.info;
    let Some(target) = store::target_of(&workload.stored) else {
        return Ok(());
    };
    // Replicas that an autoscaler has added have volumes, but no claims yet.
    match claims::create_from_templates(api, &workload.stored.object, info.desired).await {
        // A full namespace must be able to delete. The volumes stay, and `docker volume ls` lists them.
        Err(failure) if failure.code == 403 => {}
        result => result?,
    }
    store::execute(api, &target, Command::RemoveService { id: info.id }).await.map(drop)
}

async fn remove_document(api: &Api, document: &Document) -> Result<(), Failure> {
    match store::target_of(&document.stored) {
        Some(target) if target.resource.kind == CLAIM => {
            claims::mark_deleted(api, &target, document).await
        }
        Some(target) => {
            store::execute(api, &target, commands::remove_document(document)).await.map(drop)
        }
        None => Ok(()),
    }
}

/// The namespace is shown while anything is left in it, so a deletion that was interrupted can be repeated.
async fn delete_namespace(api: &Api, name: &str) -> Result<(), Failure> {
    for workload in store::workloads(api, name, |_| true, false).await? {
        remove_workload(api, &workload).await?;
    }
    for document in &store::documents(api, "", name, "").await? {
        remove_document(api, document).await?;
    }
    claims::sweep(api, name).await
}
