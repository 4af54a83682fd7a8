//! `POST /networks/prune`, also called by `docker system prune`: removes unused engine networks and unused cluster
//! networks.
//!
//! The engine must not remove a network that backs a cluster network. Attachable networks are kept, because a manually
//! attached container is known only to its own host and would lose its network. With the `until` filter, which only the
//! engine evaluates, all cluster networks are kept.

use axum::Json;
use axum::extract::Request;
use serde_json::{Value, json};
use shoal_core::desired::networks::INGRESS;
use shoal_core::query::networks::NetworkInfo;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::label;

use crate::engine::EngineError;
use crate::error::ApiError;
use crate::requests::filters::{Filters, Params};
use crate::state::Api;

const FILTERS: &[&str] = &["label", "label!", "until"];

pub(crate) async fn networks(
    api: Api,
    params: Params,
    request: Request,
) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(FILTERS)?;
    let mut deleted = match prune_engine_networks(&api, request.uri().query()).await {
        Ok(names) => names,
        Err(EngineError::None) => Vec::new(),
        Err(error) => return Err(ApiError::unavailable(error.to_string())),
    };
    let cluster_networks = api.backend.networks().await;
    deleted.retain(|name| cluster_networks.iter().all(|view| view.name != *name));
    for view in cluster_networks.iter().filter(|view| is_unused(view, &filters)) {
        // The removal is rejected if the network has come into use in the meantime.
        if api.command(Command::RemoveNetwork { id: view.id }).await.is_ok() {
            deleted.push(view.name.clone());
        }
    }
    Ok(Json(json!({ "NetworksDeleted": deleted })))
}

fn is_unused(view: &NetworkInfo, filters: &Filters) -> bool {
    let labels = &view.spec.fields().labels;
    let label = |name: &str| labels.get(name).map(String::as_str);
    view.id != INGRESS
        && view.services.is_empty()
        && view.tasks.is_empty()
        && !view.spec.fields().attachable
        && !filters.has("until")
        && filters.labels("label", label)
        && !(filters.has("label!") && filters.labels("label!", label))
}

/// Prunes the engine's networks and returns the names of the removed ones.
async fn prune_engine_networks(api: &Api, query: Option<&str>) -> Result<Vec<String>, EngineError> {
    // With client-supplied filters the engine may also remove an unused backing network. It is recreated, as after any
    // external change to the engine.
    let exclude_backing = format!("filters=%7B%22label!%22:%7B%22{}%22:true%7D%7D", label::NETWORK);
    let query = query.filter(|query| query.contains("filters=")).unwrap_or(&exclude_backing);
    let response = api.engine.post_json(&format!("/networks/prune?{query}")).await?;
    let names = response["NetworksDeleted"].as_array().into_iter().flatten();
    Ok(names.filter_map(Value::as_str).map(str::to_owned).collect())
}
