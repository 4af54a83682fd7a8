//! `/shoal/v1/ipv6`: whether the HTTP ingress and the published TCP ports accept IPv6 clients.

use axum::Json;
use axum::http::StatusCode;
use shoal_model::io::command::Command;

use crate::error::ApiError;
use crate::state::Api;
use crate::v1;

pub(crate) async fn inspect(api: Api) -> Json<v1::Ipv6Ingress> {
    Json(v1::Ipv6Ingress { is_enabled: api.backend.accepts_ipv6().await })
}

pub(crate) async fn enable(api: Api) -> Result<StatusCode, ApiError> {
    api.command(Command::SetIpv6Ingress { is_enabled: true }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn disable(api: Api) -> Result<StatusCode, ApiError> {
    api.command(Command::SetIpv6Ingress { is_enabled: false }).await?;
    Ok(StatusCode::NO_CONTENT)
}
