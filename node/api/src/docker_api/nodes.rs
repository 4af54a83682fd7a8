//! `/nodes`: list, inspect, update labels, role and availability, and remove.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::command::{Command, Reply};
use shoal_model::spec::objects::NodeSpec;

use crate::docker_api::swarm;
use crate::error::ApiError;
use crate::requests::field_names::canonicalize;
use crate::requests::filters::Params;
use crate::requests::typed;
use crate::responses::defaults::set_default;
use crate::responses::node_json::{node, role};
use crate::state::{Api, read_json};

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

pub(crate) async fn list(api: Api, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(FILTERS)?;
    let mut members = api.backend.members().await;
    members.retain(|view| {
        filters.any("id", |id| view.id.to_string().starts_with(id))
            && filters.any("name", |name| view.name.starts_with(name))
            && filters.any("role", |value| value == role(view))
            && filters.any("membership", |value| {
                value == if view.is_pending { "pending" } else { "accepted" }
            })
            && filters.labels("node.label", |name| view.labels.get(name).map(String::as_str))
            && filters.labels("label", |name| engine_label(view, name))
    });
    members.sort_by_key(|view| view.id);
    Ok(Json(members.iter().map(node).collect()))
}

fn engine_label<'a>(view: &'a MemberInfo, name: &str) -> Option<&'a str> {
    view.profile.as_ref()?.labels.get(name).map(String::as_str)
}

pub(crate) async fn inspect(
    api: Api,
    Path(reference): Path<String>,
) -> Result<Json<Value>, ApiError> {
    api.member(&reference).await.map(|view| Json(node(&view)))
}

pub(crate) async fn update(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let version = params.version("node")?;
    let view = api.member(&reference).await?;
    api.log.iter().for_each(|log| log.set_subject(&view.name));
    let mut spec = read_json(&body)?;
    canonicalize(&mut spec);
    let demoted = check(&mut spec)?.role == "worker" && role(&view) == "manager";
    if demoted
        && api.backend.members().await.iter().filter(|member| role(member) == "manager").count()
            == 1
    {
        // Services constrained to managers could no longer run.
        return Err(ApiError::bad_request("attempting to demote the last manager of the swarm"));
    }
    api.command(Command::UpdateNode { id: view.id, version, spec }).await?;
    Ok(StatusCode::OK)
}

/// Validates a node spec, which replaces the stored one completely. Labels are optional.
fn check(json: &mut Value) -> Result<NodeSpec, ApiError> {
    let spec: NodeSpec = typed("node", json)?;
    let NodeSpec { role, availability, labels, .. } = &spec;
    if !matches!(role.as_str(), "worker" | "manager") {
        return Err(ApiError::bad_request(format!("invalid Role: {role:?}")));
    }
    if !matches!(availability.as_str(), "active" | "pause" | "drain") {
        return Err(ApiError::bad_request(format!("invalid Availability: {availability:?}")));
    }
    if labels.contains_key("") {
        return Err(ApiError::bad_request("invalid Labels: expected non-empty keys"));
    }
    if let Some(fields) = json.as_object_mut() {
        set_default(fields, "Labels", json!({}));
    }
    Ok(spec)
}

/// Removes a node, and rotates the join token that is on its disk. With `force`, a running node other than this one is
/// removed too.
pub(crate) async fn remove(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let view = api.member(&reference).await?;
    api.log.iter().for_each(|log| log.set_subject(&view.name));
    let force = params.flag("force") && !view.is_me;
    if view.state.holds_claims() && !force {
        return Err(ApiError::bad_request(format!(
            "node {} is not down and can't be removed: run 'shoal leave' on it to hand over its replicas, or use --force on another node",
            view.name
        )));
    }
    // A restricted host has never had the join token.
    let (id, revokes) = (view.id, view.pool.is_none() || view.state.holds_claims());
    let allow_partition = params.strict_flag("allow_partition")?;
    let command = if revokes {
        Command::RevokeNode { id, force, allow_partition, secret: swarm::new_token(&api)? }
    } else {
        Command::RemoveNode { id, force, allow_partition }
    };
    let Reply::Done { warnings } = api.command(command).await? else {
        return Ok(StatusCode::OK.into_response());
    };
    // Docker responds without a body, and its client ignores one.
    Ok(if revokes || !warnings.is_empty() {
        Json(json!({ "Warnings": warnings, "Revoked": revokes })).into_response()
    } else {
        StatusCode::OK.into_response()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_node_specs_get_dockers_error_messages() {
        let mut valid = json!({"Role": "manager", "Availability": "drain"});
        assert_eq!(check(&mut valid).map(drop), Ok(()));
        assert_eq!(valid["Labels"], json!({}));
        for (mut spec, words) in [
            (json!({"Role": "zz", "Availability": "active"}), "invalid Role: \"zz\""),
            (json!({"Role": "worker"}), "invalid Availability: \"\""),
            (
                json!({"Role": "worker", "Availability": "active", "Labels": {"a": 1}}),
                "invalid Labels",
            ),
            (json!([]), "must be a JSON object"),
        ] {
            assert!(check(&mut spec).unwrap_err().message.contains(words), "{words}");
        }
    }
}
