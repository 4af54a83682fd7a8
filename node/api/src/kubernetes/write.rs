//! Creates, replaces, patches and scales objects.

use axum::http::{Method, header};
use axum::response::Response;
use membership::id::NetworkId;
use serde_json::{Value, json};
use shoal_kubernetes::admit::{self, Admitted, Change, Validation};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::patch::PatchKind;
use shoal_kubernetes::resources::{Storage, Target};
use shoal_kubernetes::translate::{self, Context, Translation};
use shoal_kubernetes::view::{self, State, builtin};
use shoal_kubernetes::{ApiFailure, Resource, commands, names, rbac};
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::spec::with_replicas;

use super::{Call, claims, json, store, versions, with_warnings, workloads};
use crate::state::Api;

pub(super) async fn serve(call: &Call) -> Result<Response, ApiFailure> {
    let change = change_of(call)?;
    let validation = match call.param("fieldValidation") {
        "Strict" => Validation::Strict,
        "Ignore" => Validation::Ignore,
        _ => Validation::Warn,
    };
    store::retry(&call.target, || attempt(call, &change, validation)).await
}

/// The name under which a client owns the fields that it writes.
fn client_name(call: &Call) -> String {
    let program = call.header(header::USER_AGENT).split('/').next().unwrap_or_default();
    let name = [call.param("fieldManager"), program].into_iter().find(|name| !name.is_empty());
    format!("{:.128}", name.unwrap_or("unknown"))
}

fn change_of(call: &Call) -> Result<Change, ApiFailure> {
    let body = call.body.clone();
    let content_type = call.header(header::CONTENT_TYPE).split(';').next().unwrap_or_default();
    Ok(match (&call.head.method, content_type.trim().trim_start_matches("application/")) {
        (&Method::POST, _) => Change::Create(body),
        (&Method::PUT, _) => Change::Replace(body),
        (_, "json-patch+json") => Change::Patch(PatchKind::Json, body),
        (_, "merge-patch+json") => Change::Patch(PatchKind::Merge, body),
        (_, "strategic-merge-patch+json") => Change::Patch(PatchKind::Strategic, body),
        (_, "apply-patch+yaml") => match call.param("fieldManager") {
            manager if (1..=128).contains(&manager.len()) => Change::Apply {
                object: body,
                manager: manager.to_owned(),
                is_forced: call.params.flag("force"),
            },
            _ => {
                return Err(ApiFailure::bad_request(
                    "server-side apply needs a fieldManager of up to 128 bytes",
                ));
            }
        },
        _ => {
            return Err(ApiFailure::new(
                415,
                "a patch is a JSON patch, a merge patch, a strategic merge patch or an apply patch",
            ));
        }
    })
}

async fn attempt(
    call: &Call,
    change: &Change,
    validation: Validation,
) -> Result<Response, ApiFailure> {
    let Call { api, target, .. } = call;
    let Target { resource, name, .. } = target;
    resource.require_writable(name)?;
    let state = store::load(api, target).await?;
    let current = state.current(resource, name);
    if current.is_none() {
        check_new(api, target, change, &state).await?;
    }
    let mut admitted =
        admit::admit_from(&client_name(call), target, change, current.as_ref(), validation)?;
    if state.document(name).is_some_and(|document| document.info.document.is_inactive()) {
        admitted.is_changed = true;
        admitted.warnings.push(format!(
            "{}/{name}: an earlier version of shoal stored it without effect, and this write activates it",
            resource.kind.to_lowercase()
        ));
    }
    let namespaces = api.caller.permissions.namespaces();
    admitted.warnings.extend(rbac::confinement_warnings(&admitted.stored.object, namespaces));
    let mut is_stored = false;
    if admitted.is_changed {
        if let Some(command) = command(call, &state, &mut admitted).await? {
            let warnings = store::execute(api, target, command).await?;
            if admitted.has_new_spec {
                admitted.warnings.extend(warnings);
            }
        }
        is_stored = !call.is_dry_run();
    }
    if resource.storage == Storage::Workload && !call.is_dry_run() {
        claims::create_from_templates(api, &admitted.stored.object, admitted.replicas.unwrap_or(0))
            .await?;
        claims::sweep(api, &target.namespace).await?;
        if builtin::uses_root_ca(&admitted.stored.object) {
            let map =
                Target::new(Resource::known("ConfigMap"), &target.namespace, builtin::ROOT_CA);
            store::retry(&map, || store_root_ca(api, &map)).await?;
        }
    }
    // This includes an unchanged Secret, so that applying it again repeats a renewal that failed.
    if resource.kind == "Secret" && !call.is_dry_run() {
        let warnings = Box::pin(workloads::renew_credentials(api, &admitted.stored.object)).await;
        admitted.warnings.extend(warnings);
    }
    let read =
        if is_stored || !admitted.is_changed { versions::read_written(call).await? } else { None };
    let object = read.unwrap_or_else(|| view::preview(&admitted, current.as_ref(), state.now));
    Ok(with_warnings(json(if current.is_some() { 200 } else { 201 }, &object), &admitted.warnings))
}

/// Stores the built-in ConfigMap with the current certificate, because tasks read only stored documents.
async fn store_root_ca(api: &Api, target: &Target) -> Result<(), ApiFailure> {
    let state = store::load(api, target).await?;
    // Without a CA, the pod reports that it waits for the ConfigMap.
    let Some(certificate) = &state.root_ca else { return Ok(()) };
    let change = Change::Patch(PatchKind::Merge, json!({ "data": { "ca.crt": certificate } }));
    let current = state.current(target.resource, &target.name);
    let admitted =
        admit::admit_from("shoal", target, &change, current.as_ref(), Validation::Ignore)?;
    let document = state.document(&target.name);
    if admitted.is_changed || document.is_none() {
        let put = store::put(api, target, document, &admitted.stored, None)?;
        store::execute(api, target, commands::change_document(put, false)).await?;
    }
    Ok(())
}

async fn check_new(
    api: &Api,
    target: &Target,
    change: &Change,
    state: &State,
) -> Result<(), ApiFailure> {
    let Target { resource, namespace, name, .. } = target;
    if resource.storage == Storage::Members {
        return Err(ApiFailure::not_found(resource, name));
    }
    if let Some(computed) = view::find(resource, state, name) {
        let owner = &computed["metadata"]["ownerReferences"][0];
        let text = format!(
            "Forbidden: it is computed from {} {}: change that workload",
            owner["kind"].text(),
            owner["name"].text()
        );
        return Err(match change {
            Change::Create(_) => ApiFailure::already_exists(resource, name),
            _ => ApiFailure::invalid(resource, name, "metadata", text),
        });
    }
    if resource.is_namespaced
        && !store::implied_namespaces(api, namespace).await?.contains(namespace)
    {
        return Err(ApiFailure::not_found(Resource::known("Namespace"), namespace));
    }
    Ok(())
}

/// `None` for a dry run that the core cannot check.
async fn command(
    call: &Call,
    state: &State,
    admitted: &mut Admitted,
) -> Result<Option<Command>, ApiFailure> {
    let Call { api, target, .. } = call;
    let Target { resource, name, .. } = target;
    if let Some(member) = state
        .members
        .iter()
        .find(|member| resource.storage == Storage::Members && member.name == *name)
    {
        let workloads = store::workloads(api, "", |_| true, false).await?;
        let spec = view::node_spec(member, &admitted.stored.object, &workloads)?;
        return Ok((!call.is_dry_run()).then_some(Command::UpdateNode {
            id: member.id,
            version: member.version,
            spec,
        }));
    }
    if resource.kind == "Service"
        && state.document(name).is_none()
        && view::find(resource, state, name).is_some()
    {
        let text = "Forbidden: this Service stands for the API, and cannot be changed";
        return Err(ApiFailure::invalid(resource, name, "metadata.name", text));
    }
    let network = if translate::needs_network(resource) {
        network(call).await?
    } else {
        Some(NetworkId::default())
    };
    let context =
        Context { network: network.unwrap_or_default(), now: state.now, ..Context::default() };
    let change = if resource.storage == Storage::Workload {
        workloads::put(call, state.workload(resource.kind, name), admitted, context).await?
    } else {
        let current = state.document(name);
        let definition = match translate::translate(resource, admitted, &context)? {
            Translation::Document(definition) => definition,
            Translation::Service(_) => None,
        };
        if view::requests_address(definition.as_ref(), current) {
            let text = "Forbidden: shoal chooses the address. Omit it, and use the Service's name";
            return Err(ApiFailure::invalid(resource, name, "spec.clusterIP", text));
        }
        store::put(api, target, current, &admitted.stored, definition)?
    };
    Ok(network.map(|_| commands::change_document(change, call.is_dry_run())))
}

/// The network of the target's namespace. It is created on first use, except in a dry run.
async fn network(call: &Call) -> Result<Option<NetworkId>, ApiFailure> {
    let Call { api, target, .. } = call;
    let name = names::network(
        api.access().namespaces.owner(&target.namespace).map(|owner| owner.name.as_str()),
    );
    let existing = api.node.find_network(&name).await;
    if existing.is_some() || call.is_dry_run() {
        return Ok(existing);
    }
    let created = store::execute(api, target, commands::create_network(&name)).await;
    // Another request may have created it.
    match api.node.find_network(&name).await {
        Some(id) => Ok(Some(id)),
        None => Err(created
            .err()
            .unwrap_or_else(|| ApiFailure::outdated(target.resource, &target.name))),
    }
}

/// The subresource `scale`. It changes nothing but the replica count, so it needs no translation.
pub(super) async fn scale(call: &Call) -> Result<Response, ApiFailure> {
    let scale = store::retry(&call.target, || attempt_to_scale(call)).await?;
    Ok(json(200, &scale))
}

async fn attempt_to_scale(call: &Call) -> Result<Value, ApiFailure> {
    let Call { api, target, .. } = call;
    let state = store::load(api, target).await?;
    let workload = state.workload(target.resource.kind, &target.name);
    let workload = workload.ok_or_else(|| ApiFailure::not_found(target.resource, &target.name))?;
    let mut scale = view::scale(workload);
    let service = &workload.service;
    if call.head.method == Method::GET {
        return Ok(scale);
    }
    let replicas = admit::scale(target, &change_of(call)?, scale.clone())?;
    let spec = with_replicas(&service.info.spec, replicas);
    let current = Some((service.info.id, service.info.version));
    let document =
        admit::scaled(&client_name(call), &workload.stored, service.info.desired, replicas)
            .to_json();
    let auth = service.auth.clone();
    store::execute(
        api,
        target,
        commands::change_document(
            DocumentChange::PutService { current, spec, document, auth },
            call.is_dry_run(),
        ),
    )
    .await?;
    scale["spec"]["replicas"] = replicas.into();
    if !call.is_dry_run() {
        claims::create_from_templates(
            api,
            &workload.stored.object,
            replicas.max(service.info.desired),
        )
        .await?;
        claims::sweep(api, &target.namespace).await?;
        scale = store::load(api, target)
            .await?
            .workload(target.resource.kind, &target.name)
            .map_or(scale, view::scale);
    }
    Ok(scale)
}
