//! `/secrets` and `/configs`: list, create, inspect, update labels and remove. Also replaces a config's content in
//! place, which is a shoal extension.
//!
//! A secret's data is encrypted here, before any other component sees it, and is never returned.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_model::io::answers::AssetInfo;
use shoal_model::io::command::{Command, Reply};
use shoal_model::rfc3339;
use shoal_model::spec::files::{AssetKind, KeyFormat, RedactedBytes, SecretDriver};
use shoal_model::spec::is_from_stack;
use shoal_model::spec::objects::AssetSpec;
use shoal_model::spec::template::check_content;
use shoal_secrets::asset_keys;

use crate::error::ApiError;
use crate::requests::asset::{self, SubmittedAsset};
use crate::requests::filters::Params;
use crate::requests::lookup;
use crate::responses::defaults::set_default;
use crate::state::{Api, read_json};

const FILTERS: &[&str] = &["id", "label", "name", "names"];

/// Generates each handler for both secrets and configs.
macro_rules! both {
    ($($name:ident($($arg:ident: $ty:ty),*) -> $out:ty = $of:ident;)*) => {
        pub(crate) mod secrets {
            use super::*;
            $(pub(in crate) async fn $name(api: Api, $($arg: $ty),*) -> $out {
                super::$of(&api, AssetKind::Secret, $($arg),*).await
            })*
        }
        pub(crate) mod configs {
            use super::*;
            $(pub(in crate) async fn $name(api: Api, $($arg: $ty),*) -> $out {
                super::$of(&api, AssetKind::Config, $($arg),*).await
            })*
        }
    };
}

both! {
    list(params: Params) -> Result<Json<Vec<Value>>, ApiError> = list_of;
    create(body: Bytes) -> Result<(StatusCode, Json<Value>), ApiError> = create_one;
    inspect(id: Path<String>) -> Result<Json<Value>, ApiError> = inspect_one;
    update(id: Path<String>, params: Params, body: Bytes) -> Result<StatusCode, ApiError> = update_one;
    remove(id: Path<String>) -> Result<StatusCode, ApiError> = remove_one;
}

async fn find(api: &Api, kind: AssetKind, reference: &str) -> Result<AssetInfo, ApiError> {
    let assets = api.backend.assets(kind).await;
    lookup::find_as(kind.name(), &assets, reference).cloned()
}

fn to_json(view: &AssetInfo) -> Value {
    let mut spec = Value::clone(&view.spec);
    if let Some(map) = spec.as_object_mut() {
        set_default(map, "Labels", json!({}));
        if view.kind == AssetKind::Config {
            map.insert("Data".to_owned(), json!(STANDARD.encode(view.content.bytes())));
        }
    }
    json!({
        "ID": view.id.to_string(),
        "Version": { "Index": view.version },
        "CreatedAt": rfc3339::from_wall(view.created),
        "UpdatedAt": rfc3339::from_wall(view.updated),
        "Spec": spec,
    })
}

async fn list_of(api: &Api, kind: AssetKind, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(FILTERS)?;
    let mut assets = api.backend.assets(kind).await;
    assets.retain(|view| {
        let labels = &view.spec.fields().labels;
        filters.any("id", |id| view.id.to_string().starts_with(id))
            && filters.any("name", |name| view.name.starts_with(name))
            && filters.any("names", |name| view.name == name)
            && filters.labels("label", |name| labels.get(name).map(String::as_str))
    });
    assets.sort_by_key(|view| view.id);
    Ok(Json(assets.iter().map(to_json).collect()))
}

async fn inspect_one(
    api: &Api,
    kind: AssetKind,
    Path(reference): Path<String>,
) -> Result<Json<Value>, ApiError> {
    find(api, kind, &reference).await.map(|view| Json(to_json(&view)))
}

async fn create_one(
    api: &Api,
    kind: AssetKind,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let SubmittedAsset { spec, fields, data } = asset::parse(kind, read_json(&body)?)?;
    api.claim(&fields.name)?;
    let content = match SecretDriver::of(kind, &fields) {
        Some(_) => RedactedBytes::default(),
        None => content(api, kind, &fields, &data.unwrap_or_default())?,
    };
    match api.command(Command::CreateAsset { kind, spec, content }).await? {
        Reply::AssetCreated { id } => {
            Ok((StatusCode::CREATED, Json(json!({ "ID": id.to_string() }))))
        }
        _ => Err(ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "unexpected reply to a create request; check the list to see whether it succeeded",
        )),
    }
}

/// Validates the data and converts it to its stored form.
fn content(
    api: &Api,
    kind: AssetKind,
    spec: &AssetSpec,
    data: &[u8],
) -> Result<RedactedBytes, ApiError> {
    check_size(kind, data)?;
    check_keys(kind, spec, data)?;
    // In a stack, an invalid template fails only the tasks that use it, and there may be none.
    if spec.templating.name == "golang" && !is_from_stack(&spec.labels) {
        check_content(data).map_err(|reason| {
            ApiError::bad_request(format!("the {} is not a valid template: {reason}", kind.name()))
        })?;
    }
    match kind {
        AssetKind::Secret => {
            let encrypted = api.backend.vault().encrypt(&spec.name, data);
            encrypted.map_err(|error| ApiError::unavailable(error.to_string()))
        }
        AssetKind::Config => Ok(RedactedBytes::new(data)),
    }
}

/// A template has its keys only once it is expanded.
fn check_keys(kind: AssetKind, spec: &AssetSpec, data: &[u8]) -> Result<(), ApiError> {
    if spec.templating.name == "golang" {
        return Ok(());
    }
    let format = KeyFormat::of(spec).unwrap_or_default();
    format.map_or(Ok(()), |format| asset_keys::parse(format, data).map(drop)).map_err(|reason| {
        ApiError::bad_request(format!("the keys of the {} cannot be read: {reason}", kind.name()))
    })
}

fn check_size(kind: AssetKind, data: &[u8]) -> Result<(), ApiError> {
    if (1..kind.limit()).contains(&data.len()) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "{} data must be larger than 0 and less than {} bytes",
        kind.name(),
        kind.limit()
    )))
}

/// Every `docker stack deploy` sends each config and secret again, with its data.
async fn update_one(
    api: &Api,
    kind: AssetKind,
    Path(reference): Path<String>,
    params: Params,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let version = params.version(kind.name())?;
    let view = find(api, kind, &reference).await?;
    api.claim(&view.name)?;
    let SubmittedAsset { spec, data, .. } = asset::parse(kind, read_json(&body)?)?;
    if data.is_some_and(|data| !data.is_empty() && !has_content(api, &view, &data)) {
        return Err(ApiError::bad_request("only updates to Labels are allowed"));
    }
    api.command(Command::UpdateAsset { kind, id: view.id, version, spec }).await?;
    Ok(StatusCode::OK)
}

fn has_content(api: &Api, view: &AssetInfo, data: &[u8]) -> bool {
    match view.kind {
        AssetKind::Config => view.content.bytes() == data,
        AssetKind::Secret => {
            let decrypted = api.backend.vault().decrypt(&view.name, &view.content);
            decrypted.is_ok_and(|decrypted| decrypted.as_slice() == data)
        }
    }
}

async fn remove_one(
    api: &Api,
    kind: AssetKind,
    Path(reference): Path<String>,
) -> Result<StatusCode, ApiError> {
    let view = find(api, kind, &reference).await?;
    api.claim(&view.name)?;
    api.command(Command::RemoveAsset { kind, id: view.id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /shoal/v1/configs/{id}/data?signal=HUP` with `{"Data": "<base64>"}`: replaces a config's content. Each node
/// with a task that mounts the config replaces the file and sends the signal.
pub(crate) async fn replace(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
    body: Bytes,
) -> Result<Json<Value>, ApiError> {
    let kind = AssetKind::Config;
    let view = find(&api, kind, &reference).await?;
    api.claim(&view.name)?;
    let version = match params.get("version") {
        Some(_) => params.version(kind.name())?,
        None => view.version,
    };
    let data = asset::parse(kind, read_json(&body)?)?.data.unwrap_or_default();
    check_size(kind, &data)?;
    check_keys(kind, view.spec.fields(), &data)?;
    if view.spec.fields().templating.name == "golang" {
        check_content(&data).map_err(|reason| {
            ApiError::bad_request(format!("the config is not a valid template: {reason}"))
        })?;
    }
    let content = RedactedBytes::new(data.as_slice());
    let signal = params.get("signal").filter(|signal| !signal.is_empty()).map(str::to_owned);
    let id = view.id;
    api.command(Command::ReplaceConfig { id, version, content, signal }).await?;
    let users = api.backend.services().await;
    let text = id.to_string();
    let names: Vec<&str> = users
        .iter()
        .filter(|service| {
            service.spec.fields().container().configs.iter().any(|config| config.config_id == text)
        })
        .map(|service| service.name.as_str())
        .collect();
    Ok(Json(json!({ "id": text, "services": names })))
}
