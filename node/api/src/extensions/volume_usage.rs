//! Asks all hosts about volumes, of which the cluster has no record unless they are replicated.

use axum::Json;
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::Response;
use shoal_model::access::role::Role;
use shoal_volumes::admin::check_name;

use super::peers;
use crate::docker_api::volumes;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::Api;
use crate::v1::{HostVolumeUsage, VolumeUsage};

pub(crate) const LOCAL_PATH: &str = "/shoal/v1/volume-usage/local";
const MAX_VOLUMES: usize = 500;

fn requested_names(params: &Params) -> Result<Vec<String>, ApiError> {
    let names = Vec::from_iter(params.get("names").unwrap_or_default().split_terminator(','));
    if names.len() > MAX_VOLUMES {
        return Err(ApiError::bad_request(format!("ask for at most {MAX_VOLUMES} volumes")));
    }
    names.iter().try_for_each(|name| check_name(name)).map_err(ApiError::bad_request)?;
    Ok(names.into_iter().map(str::to_owned).collect())
}

pub(crate) async fn of_this_node(api: Api, params: Params) -> Result<Json<VolumeUsage>, ApiError> {
    Ok(Json(read_local(&api, &requested_names(&params)?).await.map_err(ApiError::unavailable)?))
}

async fn read_local(api: &Api, names: &[String]) -> Result<VolumeUsage, String> {
    match api.backend.volume_admin() {
        Some(admin) => admin.usage(names).await,
        None => Ok(VolumeUsage::default()),
    }
}

/// A deployer learns only about the volumes of its namespaces.
pub(crate) async fn of_cluster(
    api: Api,
    params: Params,
) -> Result<Json<Vec<HostVolumeUsage>>, ApiError> {
    let is_visible =
        |name: &str| api.caller.is_admin() || api.caller.permissions.has_for(Role::Deployer, name);
    let mut names = requested_names(&params)?;
    names.retain(|name| is_visible(name));
    let (local, mut hosts) = tokio::join!(read_local(&api, &names), ask_peers(&api, &names));
    let host = api.backend.members().await.into_iter().find(|member| member.is_me);
    let usage = Some(local.map_err(ApiError::unavailable)?);
    hosts.push(HostVolumeUsage { host: host.map(|host| host.name).unwrap_or_default(), usage });
    for usage in hosts.iter_mut().filter_map(|host| host.usage.as_mut()) {
        usage.second_writers.retain(|writer| is_visible(&writer.source));
    }
    hosts.sort_by(|one, other| one.host.cmp(&other.host));
    Ok(Json(hosts))
}

async fn ask_peers(api: &Api, names: &[String]) -> Vec<HostVolumeUsage> {
    let path = format!("{LOCAL_PATH}?names={}", names.join(","));
    let responses = peers::get_from_all_within(api, &path, peers::ENGINE_TIMEOUT).await.into_iter();
    responses.map(|(member, usage)| HostVolumeUsage { host: member.name, usage }).collect()
}

/// `DELETE /volumes/{name}`. An engine would call another host's volume missing or, with `force`, removed.
pub(crate) async fn remove(
    api: Api,
    Path(name): Path<String>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    if is_unknown_here(&api, &name).await {
        let (mut hosts, is_forced) = (Vec::new(), params.flag("force"));
        for HostVolumeUsage { host, usage } in ask_peers(&api, std::slice::from_ref(&name)).await {
            // Scripts force the removal of a host's own scratch volumes, whose names other hosts use too.
            let volume = usage.as_ref().and_then(|usage| usage.volumes.get(&name));
            if volume.is_some_and(|volume| volume.is_of_project || !is_forced) {
                hosts.push(host);
            }
        }
        if !hosts.is_empty() {
            api.claim(&name)?;
            let status = if is_forced { StatusCode::CONFLICT } else { StatusCode::NOT_FOUND };
            return Err(ApiError::new(
                status,
                format!(
                    "get {name}: no such volume on this host, so nothing was removed. It is on {}, and is not replicated: run the command there",
                    hosts.join(", ")
                ),
            ));
        }
    }
    volumes::remove(api, Path(name), params, request).await
}

/// Whether the caller may remove this volume, but neither the cluster's records nor the local engine have it.
async fn is_unknown_here(api: &Api, name: &str) -> bool {
    if check_name(name).is_err() || api.caller.require_deployer(name).is_err() {
        return false;
    }
    let catalog = api.backend.volume_catalog().await;
    !catalog.writers.contains_key(name)
        && catalog.shared.iter().all(|volume| volume.name != name)
        && matches!(api.engine.find(&format!("/volumes/{name}")).await, Ok(None))
}
