//! `/shoal/v1/namespaces`: namespaces, their allowances and their shares.

use std::collections::BTreeSet;

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use shoal_model::access::AccessChange;
use shoal_model::access::allowance::Allowance;
use shoal_model::access::namespace::ShareChange;
use shoal_model::access::role::Role;
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::status::NamespaceUsage;

use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

pub(crate) async fn list(api: Api) -> Json<Vec<v1::Namespace>> {
    let permissions = &api.caller.permissions;
    let visible = permissions
        .namespaces()
        .iter()
        .filter(|entry| permissions.has_for(Role::Viewer, &entry.name));
    let show = |entry: &shoal_model::access::namespace::Namespace| v1::Namespace {
        name: entry.name.clone(),
        allow: entry.allow.iter().map(Allowance::to_string).collect(),
    };
    Json(visible.map(show).collect())
}

fn parse(texts: &[String]) -> Result<BTreeSet<Allowance>, ApiError> {
    texts.iter().map(|text| text.parse().map_err(ApiError::bad_request)).collect()
}

pub(crate) async fn add(api: Api, body: Bytes) -> Result<Json<v1::Warnings>, ApiError> {
    let v1::NewNamespace { name, allow } = read_typed(&body)?;
    if let Some(log) = &api.log {
        log.set_new_namespace(&name);
        log.set_fields(allow.clone());
    }
    change(&api, AccessChange::AddNamespace { name, allow: parse(&allow)? }).await
}

pub(crate) async fn update(
    api: Api,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Json<v1::Warnings>, ApiError> {
    let v1::NamespaceUpdate { allow, deny } = read_typed(&body)?;
    let changes = allow.iter().cloned().chain(deny.iter().map(|denied| format!("-{denied}")));
    api.log.iter().for_each(|log| log.set_fields(changes.clone().collect()));
    change(&api, AccessChange::UpdateNamespace { name, allow: parse(&allow)?, deny: parse(&deny)? })
        .await
}

pub(crate) async fn shares(api: Api) -> Json<Vec<v1::NamespaceShare>> {
    let show = |NamespaceUsage { name, share, desired, owed, running }| v1::NamespaceShare {
        name,
        share,
        desired,
        owed,
        running,
    };
    Json(api.backend.namespace_usage().await.into_iter().map(show).collect())
}

pub(crate) async fn set_share(
    api: Api,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Json<v1::Warnings>, ApiError> {
    let fields: ShareChange = read_typed(&body)?;
    let values = serde_json::json!(fields);
    let set = values.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    api.log.iter().for_each(|log| {
        log.set_fields(set.clone().map(|(key, value)| format!("{key}={value}")).collect())
    });
    change(&api, AccessChange::SetShare { name, change: fields }).await
}

pub(crate) async fn remove(
    api: Api,
    Path(name): Path<String>,
) -> Result<Json<v1::Warnings>, ApiError> {
    change(&api, AccessChange::RemoveNamespace { name }).await
}

async fn change(api: &Api, change: AccessChange) -> Result<Json<v1::Warnings>, ApiError> {
    Ok(Json(match api.command(Command::Access(change)).await? {
        Reply::Done { warnings } => v1::Warnings { warnings },
        _ => v1::Warnings::default(),
    }))
}
