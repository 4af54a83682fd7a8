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
    // The hosts may use a name server that the cluster itself runs at an existing floating address.
    if let Some(ip) = address.ip()
        && let Some(role) = api.backend.as_admin()?.describe_reserved(ip)
        && api.backend.floating_addresses().await.iter().all(|info| info.address != name)
    {
        return Err(ApiError::bad_request(format!(
            "{ip} is {role} of this host: choose an address that no machine uses"
        )));
    }
    api.command(Command::Address(AddressChange::Put { address, constraints })).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn remove(api: Api, Path(address): Path<String>) -> Result<StatusCode, ApiError> {
    api.command(Command::Address(AddressChange::Remove { address })).await?;
    Ok(StatusCode::NO_CONTENT)
}
