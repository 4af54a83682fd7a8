//! `/shoal/v1/addresses`: floating addresses. They belong to no namespace, so only admins change them.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::command::Command;
use shoal_model::io::floating::AddressChange;
use shoal_model::spec::floating::Address;

use super::peers;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::{Api, read_typed};
use crate::v1;

pub(crate) const OWNER_PATH: &str = "/shoal/v1/address-owner";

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
    if api.backend.floating_addresses().await.iter().all(|info| info.address != name) {
        check_unowned(&api, &address).await?;
    }
    api.command(Command::Address(AddressChange::Put { address, constraints })).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Asks every member before the address is stored, so that an interrupted command cannot leave a mistyped one behind. For a
/// member that does not respond, the elections still pause an address that they find in foreign use.
async fn check_unowned(api: &Api, address: &Address) -> Result<(), ApiError> {
    let Some(ip) = address.ip() else { return Ok(()) };
    // The core refuses a member's address, and names the member.
    let has_address = |member: &MemberInfo| {
        member.state.holds_claims() && member.addr.starts_with(&format!("{ip}:"))
    };
    if api.backend.members().await.iter().any(has_address) {
        return Ok(());
    }
    let path = format!("{OWNER_PATH}?address={ip}&method={}", address.method());
    let (local, remote) = tokio::join!(
        api.backend.as_admin()?.describe_owner(address),
        peers::get_from_all::<Option<String>>(api, &path)
    );
    let remote = remote.into_iter().map(|(member, owner)| (member.name, owner.flatten()));
    let mut owners = [("this host".to_owned(), local)].into_iter().chain(remote);
    match owners.find_map(|(host, owner)| Some((host, owner?))) {
        Some((host, owner)) => Err(ApiError::bad_request(format!(
            "{ip} is {owner} of {host}: choose an address that no machine uses"
        ))),
        None => Ok(()),
    }
}

/// `GET /shoal/v1/address-owner?address=IP&method=METHOD`: the address's owner as this host knows it, or `null`.
pub(crate) async fn owner(api: Api, params: Params) -> Result<Json<Option<String>>, ApiError> {
    let [name, method] = ["address", "method"].map(|key| params.get(key).unwrap_or_default());
    let address = Address::parse(method, name).map_err(ApiError::bad_request)?;
    Ok(Json(api.backend.as_admin()?.describe_owner(&address).await))
}

pub(crate) async fn remove(api: Api, Path(address): Path<String>) -> Result<StatusCode, ApiError> {
    api.command(Command::Address(AddressChange::Remove { address })).await?;
    Ok(StatusCode::NO_CONTENT)
}
