//! Deletes objects, and evicts pods.

use std::time::Duration;

use axum::response::Response;
use serde_json::{Value, json};
use shoal_kubernetes::claims::KIND as CLAIM;
use shoal_kubernetes::deletion::{self, Deletion};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::{Storage, Target};
use shoal_kubernetes::view::{self, Document, Workload};
use shoal_kubernetes::{ApiFailure, commands, names};
use shoal_model::io::command::Command;

use super::audit::Effect;
use super::{Call, claims, json, pod_host, read, store};
use crate::state::Api;

/// Deleting one of these returns the object instead of a `Status`. Generated clients fail on the wrong type.
const RETURNED_KINDS: [&str; 6] =
    ["Pod", "Service", "ServiceAccount", "ResourceQuota", "StorageClass", CLAIM];

/// Evictions take turns, so that each is checked against the result of the one before.
static EVICTIONS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
/// The longest wait for a turn, and for this node to see an evicted pod stop.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn serve(call: &Call) -> Result<Response, ApiFailure> {
    let Target { resource, namespace, name, subresource } = &call.target;
    let options = if subresource == "eviction" { &call.body["deleteOptions"] } else { &call.body };
    let policies = [options["propagationPolicy"].text(), call.param("propagationPolicy")];
    if resource.storage == Storage::Workload
        && (policies.contains(&"Orphan") || options["orphanDependents"] == true)
    {
        let text = "Forbidden: pods do not outlive their workload. Change the workload in place, or delete it with its pods";
        return Err(ApiFailure::invalid(resource, name, "propagationPolicy", text));
    }
    let mut details = json!({ "name": name, "group": resource.group, "kind": resource.plural });
    if !name.is_empty() {
        let object = store::retry(&call.target, || delete(call, &call.target, options)).await?;
        if subresource.is_empty() && RETURNED_KINDS.contains(&resource.kind) {
            return Ok(json(200, &object));
        }
        details["uid"] = object["metadata"]["uid"].clone();
    } else if resource.is_namespaced && !namespace.is_empty() {
        let selection = read::selection(call)?;
        let state = read::load(call, &selection).await?;
        for (_, object) in selection.objects(&state, None) {
            tokio::task::coop::consume_budget().await;
            let Some(object) = object else { continue };
            let target = Target::new(resource, namespace, object.name());
            match store::retry(&target, || delete(call, &target, options)).await {
                // It has disappeared since it was listed.
                Err(failure) if failure == ApiFailure::not_found(resource, &target.name) => {}
                result => drop(result?),
            }
        }
    } else {
        return Err(ApiFailure::new(405, "a collection is deleted only within one namespace"));
    }
    Ok(json(
        if subresource == "eviction" { 201 } else { 200 },
        &json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details }),
    ))
}

/// Returns the object, with the uid whose disappearance the client may wait for.
async fn delete(call: &Call, target: &Target, options: &Value) -> Result<Value, ApiFailure> {
    let api = &call.api;
    let Target { namespace, name, .. } = target;
    let mut turn = None;
    if target.subresource == "eviction" {
        let locked = tokio::time::timeout(EVICTION_TIMEOUT, EVICTIONS.lock()).await;
        turn = Some(
            locked
                .map_err(|_| ApiFailure::new(429, "other evictions are in progress: try again"))?,
        );
    }
    let state = store::load(api, target).await?;
    let (deletion, uid) = deletion::plan(target, options, &state)?;
    let mut object = view::find(target.resource, &state, name).unwrap_or_default();
    if turn.is_some()
        && let Some(location) = view::locate(&state, name)
    {
        let budgets = api.node.budgets_of(location.slot.service).await;
        let budgets = budgets.ok_or_else(store::stopping)?;
        deletion::check_budgets(&state, &object, &budgets)?;
    }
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
            if turn.is_some() && !stays {
                let seen =
                    tokio::time::timeout(EVICTION_TIMEOUT, await_stop(api, target, &uid)).await;
                seen.map_err(|_| {
                    ApiFailure::new(
                        503,
                        "the pod was evicted, but its host has not reported that it stops",
                    )
                })??;
            }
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
    object["metadata"]["uid"] = if stays { names::uid(0) } else { uid }.into();
    Ok(object)
}

async fn await_stop(api: &Api, target: &Target, uid: &str) -> Result<(), ApiFailure> {
    loop {
        let pod = view::find(target.resource, &store::load(api, target).await?, &target.name);
        if !pod.is_some_and(|pod| pod["metadata"]["uid"] == uid && deletion::is_healthy(&pod)) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn remove_workload(api: &Api, workload: &Workload) -> Result<(), ApiFailure> {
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

async fn remove_document(api: &Api, document: &Document) -> Result<(), ApiFailure> {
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
async fn delete_namespace(api: &Api, name: &str) -> Result<(), ApiFailure> {
    for workload in store::workloads(api, name, |_| true, false).await? {
        remove_workload(api, &workload).await?;
    }
    for document in &store::documents(api, "", name, "").await? {
        remove_document(api, document).await?;
    }
    claims::sweep(api, name).await
}
