//! Plain containers on networks of the cluster: `docker run --network NAME`, `docker network connect NAME CONTAINER`.
//!
//! The engine has a network under the same name once something on this host needs it. So the node is told that it is
//! needed, the engine is waited for, and the request goes on to it as it came. A name server is put in where the client
//! named none, so that the container finds services by name.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use node::io::command::Command;
use node::io::network::engine::ApartNetwork;
use node::query::networks::NetworkInfo;
use serde_json::{Value, json};

use crate::api::endpoints::network_ids::find;
use crate::api::endpoints::networks::{rebuilt, with_body};
use crate::api::endpoints::{passthrough, ports, volumes};
use crate::api::error::ApiError;
use crate::api::state::Api;
use crate::runtime::Owner;
use crate::runtime::docker::apart;
use node::io::runtime::label;

/// How long a network may take to be there: a block of addresses has to be taken, and the engine to make it.
const READY_WITHIN: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub(crate) async fn create_container(
    State(api): State<Api>,
    request: Request,
) -> Result<Response, ApiError> {
    let (request, bytes) = with_body(request).await;
    let Ok(mut body) = serde_json::from_slice::<Value>(&bytes) else {
        // The engine says best what is wrong with it.
        return Ok(passthrough::forward_or_refuse(State(api), request).await);
    };
    ports::check(&api, &body).await?;
    volumes::check_mounts(&api, &body).await?;
    let (mut gateways, mut ours) = (Vec::new(), false);
    let mode = body["HostConfig"]["NetworkMode"].as_str().unwrap_or_default().to_owned();
    if let Some(view) = meant(&api, &mode).await? {
        gateways.extend(ready(&api, &view).await?.gateway);
        ours = true;
        body["HostConfig"]["NetworkMode"] = json!(view.name);
        rename(&mut body["NetworkingConfig"]["EndpointsConfig"], &mode, &view.name);
    }
    let named = body["NetworkingConfig"]["EndpointsConfig"].as_object();
    let named: Vec<String> = named.into_iter().flatten().map(|(name, _)| name.clone()).collect();
    for name in named.into_iter().filter(|name| *name != mode) {
        if let Some(view) = meant(&api, &name).await? {
            gateways.extend(ready(&api, &view).await?.gateway);
            ours = true;
            rename(&mut body["NetworkingConfig"]["EndpointsConfig"], &name, &view.name);
        }
    }
    if !ours {
        return Ok(passthrough::forward_or_refuse(State(api), request).await);
    }
    let asked = &mut body["HostConfig"]["Dns"];
    if !gateways.is_empty() && asked.as_array().is_none_or(Vec::is_empty) {
        *asked = json!(gateways.iter().map(ToString::to_string).collect::<Vec<_>>());
    }
    let (head, _) = request.into_parts();
    let request = rebuilt(head, body.to_string().into());
    Ok(passthrough::forward_or_refuse(State(api), request).await)
}

pub(crate) async fn connect(
    State(api): State<Api>,
    Path(wanted): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let Some(view) = find(&api, &wanted).await? else {
        return Ok(passthrough::forward_or_refuse(State(api), request).await);
    };
    ready(&api, &view).await?;
    to_local(api, request, &view, "connect").await
}

pub(crate) async fn disconnect(
    State(api): State<Api>,
    Path(wanted): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    match find(&api, &wanted).await? {
        Some(view) => to_local(api, request, &view, "disconnect").await,
        None => Ok(passthrough::forward_or_refuse(State(api), request).await),
    }
}

/// The same request about what stands for the network in the local engine.
async fn to_local(
    api: Api,
    mut request: Request,
    view: &NetworkInfo,
    what: &str,
) -> Result<Response, ApiError> {
    let path = format!("/networks/{}/{what}", view.name);
    let uri = path.parse().map_err(|_| ApiError::not_found("network", &view.name))?;
    request.extensions_mut().insert(passthrough::AsWritten(uri));
    Ok(passthrough::forward_or_refuse(State(api), request).await)
}

async fn meant(api: &Api, name: &str) -> Result<Option<NetworkInfo>, ApiError> {
    let own = matches!(name, "" | "default" | "host" | "bridge" | "none");
    if own || name.starts_with("container:") { Ok(None) } else { find(api, name).await }
}

fn rename(endpoints: &mut Value, from: &str, to: &str) {
    if let Some(endpoints) = endpoints.as_object_mut()
        && let Some(endpoint) = endpoints.remove(from)
    {
        endpoints.insert(to.to_owned(), endpoint);
    }
}

/// Sees that a network is there that every engine makes for itself.
async fn made_here(api: &Api, view: &NetworkInfo) -> Result<(), ApiError> {
    let id = view.id.to_string();
    let there = api.engine.get_json(&format!("/networks/{}", view.name)).await;
    if there.is_ok_and(|there| there["Labels"][label::NETWORK] == id.as_str()) {
        return Ok(());
    }
    let cluster = api.backend.cluster().await;
    let owner = Owner { cluster: cluster.id, node: cluster.me };
    let wanted =
        ApartNetwork { id: view.id, name: view.name.clone(), spec: Arc::clone(&view.spec) };
    let config = match apart::config_name(&view.spec) {
        None => None,
        Some(name) => {
            let config = api.engine.get_json(&format!("/networks/{name}")).await;
            let config = config.map_err(|_| {
                let text = format!("network {} has no part on this host: make one here with 'docker network create --config-only ... {name}'", view.name);
                ApiError::new(StatusCode::NOT_FOUND, text)
            })?;
            serde_json::from_value(config).ok()
        }
    };
    let request = apart::request(owner, &wanted, config)
        .map_err(|error| ApiError::unavailable(error.to_string()))?;
    let made = api.engine.post_body("/networks/create", &json!(request)).await;
    made.map_err(|error| {
        ApiError::unavailable(format!("network {} cannot be made on this host: {error}", view.name))
    })
}

/// Sees that the network is there in the local engine; gives it with this host's own address on it.
async fn ready(api: &Api, view: &NetworkInfo) -> Result<NetworkInfo, ApiError> {
    api.backend.command(Command::AttachHere { id: view.id }).await?;
    if view.is_apart() {
        return made_here(api, view).await.map(|()| view.clone());
    }
    let id = view.id.to_string();
    let there = async {
        loop {
            let now =
                api.backend.networks().await.into_iter().find(|network| network.id == view.id);
            if let Some(now) = now.filter(|now| now.gateway.is_some())
                && let Ok(local) = api.engine.get_json(&format!("/networks/{}", view.name)).await
                && local["Labels"][label::NETWORK] == id.as_str()
            {
                return now;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    tokio::time::timeout(READY_WITHIN, there).await.map_err(|_| {
        ApiError::unavailable(format!(
            "network {} is not there on this host after {} s: its engine may be slow, or the network has no free block of addresses ('docker service ps' and shoal's log say more). Nothing was attached",
            view.name,
            READY_WITHIN.as_secs()
        ))
    })
}
