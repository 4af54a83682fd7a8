//! `/shoal/v1/addresses`: floating addresses. They belong to no namespace, so only admins change them.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use shoal_model::io::command::Command;
use shoal_model::io::floating::AddressChange;
use shoal_model::spec::floating::Address;

use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

pub(crate) async fn list(api: Api) -> Json<Vec<v1::AddressInfo>> {
    Json(api.backend.floating_addresses().await)
}

pub(crate) async fn put(
    api: Api,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let v1::AddressSettings { method, constraints } = read_typed(&body)?;
    let address = Address::parse(&method, &name).map_err(ApiError::bad_request)?;
    api.command(Command::Address(AddressChange::Put { address, constraints })).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn remove(api: Api, Path(address): Path<String>) -> Result<StatusCode, ApiError> {
    api.command(Command::Address(AddressChange::Remove { address })).await?;
    Ok(StatusCode::NO_CONTENT)
}
