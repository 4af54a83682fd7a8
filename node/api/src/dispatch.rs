//! The path of a request up to the router: the versions of the API and of the client, and the restrictions on other nodes.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use shoal_wire::v1::find_unsupported_version;

use crate::caller::Caller;
use crate::docker_api::containers;
use crate::docker_api::passthrough::OriginalRequestUri;
use crate::engine::EngineApiInfo;
use crate::error::ApiError;
use crate::extensions::builder::is_build_request;
use crate::extensions::dashboard::files;
use crate::kubernetes;
use crate::requests::version;
use crate::routes;
use crate::state::{Api, ApiState};

/// Serves the requests of all listeners. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    pub(crate) state: Arc<ApiState>,
    /// `None` on the listener for pods, which serves only the Kubernetes API.
    router: Option<Router>,
}

impl Dispatcher {
    pub(crate) fn new(state: ApiState) -> Self {
        Self { state: Arc::new(state), router: Some(routes::router()) }
    }

    pub(crate) fn for_pods(&self) -> Self {
        Self { state: Arc::clone(&self.state), router: None }
    }

    pub(crate) async fn handle(self, caller: Arc<Caller>, request: Request) -> Response {
        if let Some(user) = caller.limited_user() {
            self.state.user_limits.pace(user, request.method()).await;
        }
        let Some(router) = self.router else {
            return kubernetes::serve(Api::new(self.state, caller), request).await;
        };
        if let Some(response) = files::serve_public(&caller, &request) {
            return response;
        }
        let info = self.state.engine.info();
        let api = Api::new(self.state, caller);
        if kubernetes::is_requested(&request) {
            return kubernetes::serve(api, request).await;
        }
        let mut response = match prepare(&api, &info, request).await {
            Ok(mut request) => {
                request.extensions_mut().insert(api);
                let Ok(response) = TowerToHyperService::new(router).call(request).await;
                response
            }
            Err(error) => error.into_response(),
        };
        add_headers(&info, &mut response);
        response
    }
}

async fn prepare(
    api: &Api,
    info: &EngineApiInfo,
    mut request: Request,
) -> Result<Request, ApiError> {
    if !api.caller.is_peer() {
        check_client(&request)?;
        strip_version(info, &mut request)?;
        return Ok(request);
    }
    // The client negotiated its version with another host's engine, which may be older or newer than this one.
    if let Some(uri) = with_supported_version(info, request.uri()) {
        *request.uri_mut() = uri;
    }
    strip_version(info, &mut request)?;
    if routes::is_open_to_peers(request.uri().path())
        || is_build_request(request.method(), request.uri().path())
    {
        return Ok(request);
    }
    containers::authorize(api, request).await
}

fn check_client(request: &Request) -> Result<(), ApiError> {
    let agent = request.headers().get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    let Some(version) = agent.and_then(find_unsupported_version) else { return Ok(()) };
    Err(ApiError::bad_request(format!(
        "this client is shoal {version}, which the node does not support: install shoal {} on this machine. Nothing was changed",
        env!("CARGO_PKG_VERSION")
    )))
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
                .map(|uri| uri.to_string())
        };
        assert_eq!(adapted("/v1.52/exec/a/resize?h=1").unwrap(), "/v1.47/exec/a/resize?h=1");
        assert_eq!(adapted("/v1.12/exec/a/json").unwrap(), "/v1.24/exec/a/json");
        assert_eq!(adapted("/v1.41/exec/a/json").unwrap(), "/v1.41/exec/a/json");
        assert_eq!(adapted("/exec/a/json"), None);
    }
}
