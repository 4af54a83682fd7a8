//! The route of `shoal port-forward`: each request becomes one TCP connection to a port of a running replica.

use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::Response;

use crate::docker_api::{containers, passthrough};
use crate::error::ApiError;
use crate::kubernetes::pod_host;
use crate::requests::filters::Params;
use crate::requests::task_names;
use crate::state::Api;

/// `POST /shoal/v1/containers/{name}/connect?port=PORT`.
pub(crate) async fn connect(
    api: Api,
    Path(replica): Path<String>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let port = params.get("port").and_then(|port| port.parse().ok());
    let port = port.ok_or_else(|| ApiError::bad_request("port: expected a number such as 5432"))?;
    let task = containers::find_running(&api, &replica).await?;
    api.claim(&task.service_name)?;
    api.begin_change().await?;
    let host = task.node.ok_or_else(|| ApiError::not_found("the host of", &replica))?;
    let stream = pod_host::connect(&api, host, &task_names::container_name(&task), port).await;
    let stream =
        stream.map_err(|failure| ApiError::new(StatusCode::BAD_GATEWAY, failure.message))?;
    Ok(passthrough::upgrade_to(request, stream))
}
