//! Request routing: strips the version prefix, dispatches shoal's endpoints, and proxies everything else to the engine.

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Uri};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;

use crate::api::endpoints::assets::{self, configs, secrets};
use crate::api::endpoints::containers::{self, Routed};
use crate::api::endpoints::passthrough::{self, OriginalRequestUri};
use crate::api::endpoints::{
    attach, distribution, events, exec, logs, network_ids, networks, nodes, prune, services, swarm,
    system, tasks, volumes,
};
use crate::api::engine::EngineApiInfo;
use crate::api::error::ApiError;
use crate::api::own;
use crate::api::own::{dashboard, what_if};
use crate::api::read::version;
use crate::api::state::{Api, buffer_body};

/// All endpoints, for requests without a version prefix.
pub(crate) fn router(api: Api) -> Router {
    let swarm_wide = Router::new()
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect).delete(services::remove))
        .route("/services/{id}/update", post(services::update))
        .route("/services/{id}/logs", get(logs::of_service))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/tasks/{id}/logs", get(logs::of_task))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).delete(nodes::remove))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/swarm", get(swarm::inspect))
        .route("/swarm/init", post(swarm::init))
        .route("/swarm/join", post(swarm::join))
        .route("/swarm/leave", post(swarm::leave))
        .route("/swarm/update", post(swarm::update))
        .route("/swarm/unlockkey", get(swarm::unlock_key))
        .route("/swarm/unlock", post(swarm::unlock));
    let assets = Router::new()
        .route("/secrets", get(secrets::list))
        .route("/secrets/create", post(secrets::create))
        .route("/secrets/{id}", get(secrets::inspect).delete(secrets::remove))
        .route("/secrets/{id}/update", post(secrets::update))
        .route("/configs", get(configs::list))
        .route("/configs/create", post(configs::create))
        .route("/configs/{id}", get(configs::inspect).delete(configs::remove))
        .route("/configs/{id}/update", post(configs::update))
        .route("/shoal/v1/configs/{id}/data", post(assets::replace));
    let networks = Router::new()
        .route("/networks", get(networks::list))
        .route("/networks/create", post(networks::create))
        .route("/networks/prune", post(prune::networks))
        .route("/networks/{id}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{id}/connect", post(attach::connect))
        .route("/networks/{id}/disconnect", post(attach::disconnect))
        .route("/containers/create", post(attach::create_container))
        .route("/containers/json", get(network_ids::containers))
        .route("/containers/{id}/json", get(network_ids::containers));
    let volumes = Router::new()
        .route("/volumes", get(volumes::show))
        .route("/volumes/create", post(volumes::create))
        .route(
            "/volumes/{name}",
            get(volumes::show).delete(volumes::remove).fallback(passthrough::forward_or_refuse),
        );
    let images = Router::new().route("/distribution/{*name}", get(distribution::inspect));
    let host = Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/events", get(events::stream));
    let own = Router::new()
        .route("/metrics", get(own::metrics))
        .route("/shoal/v1/status", get(own::status))
        .route("/shoal/v1/load", get(own::load))
        .route("/shoal/v1/load/{service}", get(own::hour))
        .route("/shoal/v1/overview", get(dashboard::overview))
        .route("/shoal/v1/timeline", get(own::timeline::of_cluster))
        .route(own::timeline::LOCAL_PATH, get(own::timeline::of_this_node))
        .route("/shoal/v1/page/{file}", get(dashboard::file))
        .route("/shoal/v1/containers/{name}", get(containers::resolve))
        .route("/shoal/v1/token", get(own::token))
        .route("/shoal/v1/token/rotate", post(own::rotate_token))
        .route("/shoal/v1/token/single-use", post(own::single_use_token))
        .route("/shoal/v1/trust", get(own::trust::status))
        .route(own::trust::LOCAL_PATH, get(own::trust::of_this_node))
        .route("/shoal/v1/members/{id}/approve", post(own::trust::approve))
        .route("/shoal/v1/leave", post(own::leave))
        .route("/shoal/v1/shutdown", post(own::maintenance::shutdown))
        .route("/shoal/v1/restart", post(own::maintenance::restart))
        .route("/shoal/v1/members/{id}/drain", get(own::maintenance::drain))
        .route("/shoal/v1/hosts", get(own::hosts))
        .route("/shoal/v1/volumes", get(own::volumes::list))
        .route("/shoal/v1/volumes/{name}/force-promote", post(own::backup::force_promote))
        .route("/shoal/v1/volumes/{name}/export", get(own::backup::export))
        .route("/shoal/v1/conflict-copies", get(own::volumes::conflict_copies))
        .route("/shoal/v1/conflict-copies/{id}", delete(own::volumes::discard))
        .route("/shoal/v1/conflict-copies/{id}/promote", post(own::backup::promote))
        .route("/shoal/v1/plan", post(what_if::plan))
        .route("/shoal/v1/explain/{what}", get(what_if::explain))
        .route("/shoal/v1/members", get(own::members))
        .route("/shoal/v1/members/{id}", get(own::inspect_member))
        .route("/shoal/v1/conflicts", get(own::conflicts))
        .route("/shoal/v1/conflicts/{id}", get(own::inspect_conflict).delete(own::dismiss_conflict))
        // Released names. The CLI uses them, because older daemons have no others.
        .route("/shoal/v1/ticket", post(own::single_use_token))
        .route("/shoal/v1/volumes/{name}/take", post(own::backup::force_promote))
        .route_layer(middleware::from_fn(own::add_released_keys));
    swarm_wide
        .merge(assets)
        .merge(networks)
        .merge(volumes)
        .merge(images)
        .merge(host)
        .merge(own)
        .route_layer(middleware::from_fn(buffer_body))
        // An archive is streamed, and has no size limit.
        .route("/shoal/v1/volumes/{name}/import", post(own::backup::import))
        .route("/exec/{id}/start", post(exec::start).fallback(passthrough::forward_or_refuse))
        .fallback(passthrough::forward_or_refuse)
        .method_not_allowed_fallback(|| async { ApiError::no_such_page() })
        .with_state(api)
}

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Socket,
    /// Forwarded by another node for one of its clients.
    Peer,
}

/// Handles one request.
pub(crate) async fn handle(api: Api, router: Router, origin: Origin, request: Request) -> Response {
    let info = api.engine.info();
    let mut response = match choose_host(&api, &info, origin, request).await {
        Ok(Routed::Local(request)) => match TowerToHyperService::new(router).call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        },
        Ok(Routed::Remote(response)) => response,
        Err(error) => error.into_response(),
    };
    add_headers(&info, &mut response);
    response
}

async fn choose_host(
    api: &Api,
    info: &EngineApiInfo,
    origin: Origin,
    mut request: Request,
) -> Result<Routed, ApiError> {
    if origin == Origin::Socket {
        strip_version(info, &mut request)?;
        return containers::route(api, request).await;
    }
    // The client negotiated its version with another host's engine, which may be older or newer than this one.
    if let Some(uri) = with_supported_version(info, request.uri()) {
        *request.uri_mut() = uri;
    }
    strip_version(info, &mut request)?;
    if [own::timeline::LOCAL_PATH, own::trust::LOCAL_PATH].contains(&request.uri().path()) {
        return Ok(Routed::Local(request));
    }
    containers::authorize(api, request).await.map(Routed::Local)
}

fn with_supported_version(info: &EngineApiInfo, uri: &Uri) -> Option<Uri> {
    let (requested, rest) = version::split(uri.path_and_query()?.as_str());
    let nearest = requested?.min(info.api_version).max(info.min_version);
    format!("/v{nearest}{rest}").parse().ok()
}

fn strip_version(info: &EngineApiInfo, request: &mut Request<Body>) -> Result<(), ApiError> {
    let uri = request.uri().clone();
    let (requested, path) = version::split(uri.path());
    if let Some(requested) = requested {
        version::check(requested, info.min_version, info.api_version)?;
    }
    let stripped = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    *request.uri_mut() = Uri::try_from(stripped).map_err(|_| ApiError::no_such_page())?;
    request.extensions_mut().insert(OriginalRequestUri(uri));
    Ok(())
}

/// Adds the API version headers that the engine's own responses already have.
fn add_headers(info: &EngineApiInfo, response: &mut Response) {
    let headers = response.headers_mut();
    if let Ok(value) = HeaderValue::from_str(&info.api_version.to_string()) {
        headers.insert("Api-Version", value);
    }
    if let Ok(value) = HeaderValue::from_str(&info.os) {
        headers.insert("Ostype", value);
    }
    headers.entry("Docker-Experimental").or_insert(HeaderValue::from_static("false"));
    headers.entry("Server").or_insert(HeaderValue::from_static(concat!(
        "shoal/",
        env!("CARGO_PKG_VERSION"),
        " (linux)"
    )));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_request_gets_the_nearest_version_that_this_engine_supports() {
        let adapted = |uri: &'static str| {
            with_supported_version(&EngineApiInfo::default(), &Uri::from_static(uri))
                .map(|it| it.to_string())
        };
        assert_eq!(adapted("/v1.52/exec/a/resize?h=1").unwrap(), "/v1.47/exec/a/resize?h=1");
        assert_eq!(adapted("/v1.12/exec/a/json").unwrap(), "/v1.24/exec/a/json");
        assert_eq!(adapted("/v1.41/exec/a/json").unwrap(), "/v1.41/exec/a/json");
        assert_eq!(adapted("/exec/a/json"), None);
    }
}
