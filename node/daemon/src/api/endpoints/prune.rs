//! `POST /networks/prune`, which `docker system prune` asks for as well: the engine's own unused networks, and those of the
//! cluster.
//!
//! What stands for a network of the cluster in the engine is not the engine's to remove. A network that is attachable stays:
//! a container that was attached by hand is known to its own host only, and would lose it. So does all of the cluster's when
//! an age is asked for, which is the engine's to reckon.

use axum::Json;
use axum::extract::{Request, State};
use node::desired::networks::INGRESS;
use node::io::command::Command;
use node::io::runtime::label;
use node::query::networks::NetworkInfo;
use serde_json::{Value, json};

use crate::api::engine::EngineError;
use crate::api::error::ApiError;
use crate::api::read::filters::{Filters, Params, json_label};
use crate::api::state::Api;

const FILTERS: &[&str] = &["label", "label!", "until"];

pub(crate) async fn networks(
    State(api): State<Api>,
    params: Params,
    request: Request,
) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(FILTERS)?;
    let mut deleted = match by_engine(&api, request.uri().query()).await {
        Ok(names) => names,
        Err(EngineError::None) => Vec::new(),
        Err(error) => return Err(ApiError::unavailable(error.to_string())),
    };
    let ours = api.backend.networks().await;
    deleted.retain(|name| ours.iter().all(|view| view.name != *name));
    for view in ours.iter().filter(|view| is_unused(view, &filters)) {
        // One that came into use meanwhile refuses, and stays.
        if api.backend.command(Command::RemoveNetwork { id: view.id }).await.is_ok() {
            deleted.push(view.name.clone());
        }
    }
    Ok(Json(json!({ "NetworksDeleted": deleted })))
}

fn is_unused(view: &NetworkInfo, filters: &Filters) -> bool {
    let labels = view.spec.get("Labels");
    let label = |name: &str| json_label(labels, name);
    view.id != INGRESS
        && view.services.is_empty()
        && view.tasks.is_empty()
        && view.spec["Attachable"] != true
        && !filters.has("until")
        && filters.labels("label", label)
        && !(filters.has("label!") && filters.labels("label!", label))
}

/// The names of the local networks that it removed.
async fn by_engine(api: &Api, query: Option<&str>) -> Result<Vec<String>, EngineError> {
    // With filters of the client's own the engine may take what stands for a network of the cluster along, where nothing
    // is on it. That is made anew, as after any hand that reaches into the engine.
    let keeps_ours = format!("filters=%7B%22label!%22:%7B%22{}%22:true%7D%7D", label::NETWORK);
    let query = query.filter(|query| query.contains("filters=")).unwrap_or(&keeps_ours);
    let answer = api.engine.post_json(&format!("/networks/prune?{query}")).await?;
    let names = answer["NetworksDeleted"].as_array().into_iter().flatten();
    Ok(names.filter_map(Value::as_str).map(str::to_owned).collect())
}
