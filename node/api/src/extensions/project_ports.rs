//! `/shoal/v1/closed-ports` and `/shoal/v1/stacks/{name}/ports`: lists the public ports of Compose projects that hosts serve only
//! on loopback, and confirms them.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use shoal_core::query::project_ports::ClosedPorts;
use shoal_model::io::command::Command;

use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

pub(crate) async fn list(api: Api) -> Result<Json<Vec<v1::ClosedPorts>>, ApiError> {
    Ok(Json(api.backend.closed_ports().await?.into_iter().map(show).collect()))
}

pub(crate) async fn confirm(
    api: Api,
    Path(stack): Path<String>,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    api.claim(&stack)?;
    let v1::PortConfirmation { ports, hosts } = read_typed(&body)?;
    let parse = |id: &String| {
        id.parse().map_err(|_| ApiError::bad_request(format!("{id:?} is not the id of a host")))
    };
    let hosts = hosts.iter().map(parse).collect::<Result<_, _>>()?;
    api.command(Command::ConfirmPorts { stack, ports, hosts }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn show(ClosedPorts { stack, ports, hosts }: ClosedPorts) -> v1::ClosedPorts {
    let hosts = hosts.into_iter().map(|(id, name)| (id.to_string(), name)).collect();
    v1::ClosedPorts { stack, ports, hosts }
}
