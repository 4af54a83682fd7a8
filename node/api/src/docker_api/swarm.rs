//! `/swarm`: the Swarm life cycle endpoints for a cluster without managers. Every node is always in a cluster.

use axum::Json;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use gossip::trust::token::MANAGER_SUFFIX;
use serde_json::{Value, json};
use shoal_core::desired::address_pools::{self, SubnetPools};
use shoal_model::access::AccessChange;
use shoal_model::io::answers::Availability;
use shoal_model::io::command::{Command, Reply};
use shoal_model::spec::files::RedactedBytes;
use shoal_model::spec::objects::ClusterSpec;
use shoal_secrets::credentials::to_pem;
use shoal_secrets::secret_key::{SecretKey, UNLOCK_PREFIX};
use shoal_secrets::vault::{ENTRY, UNLOCK_KEY};
use shoal_wire::v1::Refusal;

use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::requests::typed_with_nulls;
use crate::responses::node_json;
use crate::responses::node_json::host_part;
use crate::responses::swarm_json::{self, ClientKind, cluster};
use crate::state::{Api, read_json};

/// The docker CLI uses this response to print the join command, even for a pristine node. Other clients get an error
/// there: they take success to mean that the node is in a swarm, and Ansible would then skip `swarm init`.
pub(crate) async fn inspect(api: Api, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    let view = api.backend.cluster().await;
    if view.pristine && ClientKind::from_headers(&headers) == ClientKind::Sdk {
        return Err(ApiError::unavailable(NOT_IN_SWARM));
    }
    let mut out = cluster(&view);
    add_security(&api, &mut out);
    let token = api.backend.as_admin()?.token();
    // There is one node type and one token, but clients that rotate one of the two tokens expect them to differ.
    let for_managers = format!("{token}{MANAGER_SUFFIX}");
    out["JoinTokens"] = json!({ "Worker": token, "Manager": for_managers });
    Ok(Json(out))
}

/// Docker's error on a host that is not in a swarm.
const NOT_IN_SWARM: &str = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again.";

/// docker-py matches this status and message.
const ALREADY_IN_SWARM: &str = "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";

/// A node forms a cluster from its first start. While it is the only member, `docker swarm init` succeeds and the CLI
/// prints the join command. The call is recorded, and from then on the node reports that it is in a swarm.
pub(crate) async fn init(api: Api, body: Bytes) -> Result<Json<String>, ApiError> {
    let request = read_json(&body)?;
    let members = api.backend.members().await;
    let mut others = members.iter().filter(|member| !member.is_me);
    // Any surviving node is already a complete cluster, so forcing a new one changes nothing.
    let forced = request["ForceNewCluster"] == true;
    if others.any(|other| !forced || other.state.holds_claims()) {
        return Err(ApiError::unavailable(ALREADY_IN_SWARM));
    }
    let availability = availability(&request)?;
    let fields: ClusterSpec = match &request["Spec"] {
        Value::Null => ClusterSpec::default(),
        spec => typed_with_nulls("swarm", spec)?,
    };
    let pools = SubnetPools::from_request(&request).map_err(ApiError::bad_request)?;
    let cluster = api.backend.cluster().await;
    if cluster.pristine {
        let mut spec = swarm_json::updated_spec(&cluster, &request["Spec"]);
        if let Some(pools) = pools {
            let (ranges, size) = SubnetPools::to_api_fields(Some(&pools));
            spec[address_pools::KEY] = json!({ "DefaultAddrPool": ranges, "SubnetSize": size });
        }
        api.command(Command::UpdateCluster { version: cluster.version, spec }).await?;
    } else if pools.is_some() {
        // Networks already have their subnets, so the pools would be silently ignored.
        return Err(ApiError::unavailable(ALREADY_IN_SWARM));
    }
    if availability != Availability::Active {
        let me = api.member(&cluster.me.to_string()).await?;
        let spec = node_json::spec_with_availability(&me, availability);
        api.command(Command::UpdateNode { id: me.id, version: me.version, spec }).await?;
    }
    if request["AutoLockManagers"] == true
        || fields.encryption_config.auto_lock_managers == Some(true)
    {
        set_autolock(&api, true, false).await?;
    }
    Ok(Json(cluster.me.to_string()))
}

fn availability(request: &Value) -> Result<Availability, ApiError> {
    let requested = &request["Availability"];
    if requested.is_null() || requested == "" {
        return Ok(Availability::Active);
    }
    serde_json::from_value(requested.clone())
        .map_err(|_| ApiError::bad_request(format!("invalid Availability: {requested}")))
}

/// Moves a node that is alone and empty to the given cluster. Any other node is already in a swarm.
pub(crate) async fn join(api: Api, body: Bytes) -> Result<StatusCode, ApiError> {
    let request = read_json(&body)?;
    if api.backend.members().await.len() > 1 {
        return Err(ApiError::unavailable(ALREADY_IN_SWARM));
    }
    let text = |key: &str| request[key].as_str().unwrap_or_default();
    for key in ["AdvertiseAddr", "DataPathAddr"] {
        let here = api.backend.cluster().await.my_addr;
        let same = |given: &str| [given, host_part(given)].contains(&host_part(&here));
        if !matches!(text(key), "" | "0.0.0.0") && !same(text(key)) {
            return Err(ApiError::bad_request(format!(
                "this node advertises {here}: to advertise {}, start shoal with --advertise {} and join again without this option",
                text(key),
                text(key)
            )));
        }
    }
    let availability = availability(&request)?;
    let addresses = request["RemoteAddrs"].as_array().into_iter().flatten();
    let members =
        addresses.filter_map(|address| address.as_str()).filter(|address| !address.is_empty());
    api.backend
        .as_admin()?
        .join(members.map(member_address).collect(), text("JoinToken"), availability)
        .await?;
    Ok(StatusCode::OK)
}

/// Replaces Swarm's port, or a missing one, with shoal's default port in a `docker swarm join` address.
fn member_address(typed: &str) -> String {
    match typed.rsplit_once(':') {
        Some((host, "2377")) => format!("{host}:7946"),
        Some((host, _)) if !host.contains(':') || host.ends_with(']') => typed.to_owned(),
        _ => format!("{typed}:7946"),
    }
}

pub(crate) async fn leave(api: Api, params: Params) -> Result<StatusCode, ApiError> {
    let alone = api.backend.members().await.len() == 1;
    if alone && api.backend.cluster().await.pristine {
        return Err(ApiError::unavailable("This node is not part of a swarm"));
    }
    if !params.flag("force") {
        return Err(ApiError::unavailable(
            "This node would hand its replicas over to the other nodes and leave permanently; on the last node all services stop, and the secrets, configs and backup keys are erased ('shoal backup FILE' saves them). Use --force or 'shoal leave' to proceed.",
        ));
    }
    // In both cases the node continues as a host outside any swarm. The last member has nothing to hand over.
    if alone {
        api.command(Command::ResetCluster).await?;
    } else {
        api.backend.as_admin()?.leave().await?;
    }
    Ok(StatusCode::OK)
}

pub(crate) async fn update(api: Api, params: Params, body: Bytes) -> Result<StatusCode, ApiError> {
    let version = params.version("swarm")?;
    let spec = read_json(&body)?;
    let fields: ClusterSpec = typed_with_nulls("swarm", &spec)?;
    if params.flag("rotateWorkerToken") || params.flag("rotateManagerToken") {
        if version != api.backend.cluster().await.version {
            return Err(
                ApiError::unavailable("update out of sequence").with_code(Refusal::OutOfSequence)
            );
        }
        // Workers and managers share one token.
        rotate_token(&api).await?;
    }
    let is_locked = api.access().unlock_key.is_some();
    let locks = fields.encryption_config.auto_lock_managers.unwrap_or(is_locked);
    if !fields.ca_config.external_cas.is_empty() {
        return Err(ApiError::unsupported(
            "an external CA",
            "nodes are admitted by the token alone",
        ));
    }
    if fields.ca_config.force_rotate > 0 {
        return Err(ApiError::unsupported(
            "rotating the CA",
            "nodes do not use a CA. `shoal trust rotate-ca` rotates the CA of the TLS API",
        ));
    }
    let spec = swarm_json::updated_spec(&api.backend.cluster().await, &spec);
    api.command(Command::UpdateCluster { version, spec }).await?;
    set_autolock(&api, locks, params.flag("rotateManagerUnlockKey")).await?;
    Ok(StatusCode::OK)
}

/// Rotates the join token, which invalidates the previous one.
pub(crate) async fn rotate_token(api: &Api) -> Result<Reply, ApiError> {
    api.command(Command::ChangeToken { secret: new_token(api)? }).await
}

/// Generates and encrypts a join token.
pub(crate) fn new_token(api: &Api) -> Result<RedactedBytes, ApiError> {
    let failed = |error: &dyn std::fmt::Display| ApiError::unavailable(error.to_string());
    let secret = gossip::RotationSecret::generate().map_err(|error| failed(&error))?;
    api.backend.vault().encrypt(ENTRY, secret.bytes()).map_err(|error| failed(&error))
}

/// Adds the state of autolock and the certificate of the API's CA to a Cluster object.
pub(crate) fn add_security(api: &Api, cluster: &mut Value) {
    let access = api.access();
    swarm_json::set_autolock(cluster, access.unlock_key.is_some());
    if let Some(authority) = access.users.authorities().last() {
        cluster["TLSInfo"]["TrustRoot"] = json!(to_pem("CERTIFICATE", &authority.certificate));
    }
}

async fn set_autolock(api: &Api, locks: bool, rotates: bool) -> Result<(), ApiError> {
    if locks == api.access().unlock_key.is_some() && !(locks && rotates) {
        return Ok(());
    }
    api.log.iter().for_each(|log| log.set_fields(vec!["AutoLockManagers".to_owned()]));
    let generate = || {
        let key = SecretKey::generate(UNLOCK_PREFIX)?;
        api.backend.vault().encrypt(UNLOCK_KEY, key.reveal().as_bytes())
    };
    let key = locks
        .then(generate)
        .transpose()
        .map_err(|error| ApiError::unavailable(error.to_string()))?;
    api.command(Command::Access(AccessChange::SetUnlockKey(key))).await.map(drop)
}

/// For an empty key, the CLI prints "no unlock key is set".
pub(crate) async fn unlock_key(api: Api) -> Result<Json<Value>, ApiError> {
    let key =
        api.access().unlock_key.as_ref().map(|key| api.backend.vault().decrypt(UNLOCK_KEY, key));
    let key = key.transpose().map_err(|error| ApiError::unavailable(error.to_string()))?;
    Ok(Json(json!({ "UnlockKey": String::from_utf8_lossy(&key.unwrap_or_default()) })))
}

/// A locked node is served by `api::locked`.
pub(crate) async fn unlock() -> ApiError {
    ApiError::conflict("swarm is not locked")
}

#[cfg(test)]
mod tests {
    use super::member_address;

    #[test]
    fn join_address_uses_the_member_port() {
        for (typed, shown) in [
            ("10.0.0.1:2377", "10.0.0.1:7946"),
            ("host", "host:7946"),
            ("host:7000", "host:7000"),
            ("[fd00::1]:2377", "[fd00::1]:7946"),
            ("[fd00::1]", "[fd00::1]:7946"),
        ] {
            assert_eq!(member_address(typed), shown);
        }
    }
}
