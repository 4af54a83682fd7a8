//! `/swarm`: what is left of a swarm when there are no managers. Every node is in the cluster already.

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use gossip::trust::token::FOR_MANAGERS;
use node::desired::pools::{self, Pools};
use node::io::answers::Availability;
use node::io::command::Command;
use serde_json::{Value, json};

use crate::api::error::ApiError;
use crate::api::read::filters::Params;
use crate::api::show::node_json;
use crate::api::show::node_json::host_part;
use crate::api::show::swarm_json::{self, Asks, cluster};
use crate::api::state::{Api, read_json};
use crate::vault::ENTRY;

/// The docker command line prints from it how others join an untouched node. To all others an answer says that the node is in
/// a swarm: Ansible would not make one.
pub(crate) async fn inspect(
    State(api): State<Api>,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    let view = api.backend.cluster().await;
    if view.untouched && Asks::who(&headers) == Asks::Sdk {
        return Err(ApiError::unavailable(IN_NONE));
    }
    let mut out = cluster(&view);
    let token = api.backend.token();
    // There is one kind of node, and one token; clients that rotate one of two expect them to differ.
    let for_managers = format!("{token}{FOR_MANAGERS}");
    out["JoinTokens"] = json!({ "Worker": token, "Manager": for_managers });
    Ok(Json(out))
}

/// As a host says it that is in no swarm.
const IN_NONE: &str = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again.";

/// docker-py looks for this status and these words.
const ALREADY_IN: &str = "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";

/// A node is a cluster from its first start on. While it is the only one, `docker swarm init` has what it asked for,
/// and the CLI goes on to print how the next node joins. That somebody asked is written down: from then on the node says
/// that it is in a swarm.
pub(crate) async fn init(State(api): State<Api>, body: Bytes) -> Result<Json<String>, ApiError> {
    let wanted = read_json(&body)?;
    if wanted["AutoLockManagers"] == true
        || wanted["Spec"]["EncryptionConfig"]["AutoLockManagers"] == true
    {
        return Err(no_autolock());
    }
    let members = api.backend.members().await;
    let mut others = members.iter().filter(|member| !member.is_me);
    // Any surviving node is a whole cluster: forcing a new one asks for what there is.
    let forced = wanted["ForceNewCluster"] == true;
    if others.any(|other| !forced || other.state.holds_claims()) {
        return Err(ApiError::unavailable(ALREADY_IN));
    }
    let availability = availability(&wanted)?;
    let pools = Pools::asked(&wanted).map_err(ApiError::bad)?;
    let cluster = api.backend.cluster().await;
    if cluster.untouched {
        let mut spec = swarm_json::changed(&cluster, &wanted["Spec"]);
        if let Some(pools) = pools {
            let (ranges, size) = Pools::shown(Some(&pools));
            spec[pools::KEY] = json!({ "DefaultAddrPool": ranges, "SubnetSize": size });
        }
        api.backend.command(Command::UpdateCluster { version: cluster.version, spec }).await?;
    } else if pools.is_some() {
        // Networks have their ranges already, and nobody would see that the wish is not heard.
        return Err(ApiError::unavailable(ALREADY_IN));
    }
    if availability != Availability::Active {
        let me = api.member(&cluster.me.to_string()).await?;
        let mut spec = node_json::node(&me)["Spec"].take();
        spec["Availability"] = json!(availability);
        api.backend.command(Command::UpdateNode { id: me.id, version: me.version, spec }).await?;
    }
    Ok(Json(cluster.me.to_string()))
}

fn availability(wanted: &Value) -> Result<Availability, ApiError> {
    let asked = &wanted["Availability"];
    if asked.is_null() || asked == "" {
        return Ok(Availability::Active);
    }
    serde_json::from_value(asked.clone())
        .map_err(|_| ApiError::bad(format!("invalid Availability: {asked}")))
}

/// A node that is alone and has nothing moves to the cluster that it is given; any other one is in a swarm already.
pub(crate) async fn join(State(api): State<Api>, body: Bytes) -> Result<StatusCode, ApiError> {
    let wanted = read_json(&body)?;
    if api.backend.members().await.len() > 1 {
        return Err(ApiError::unavailable(ALREADY_IN));
    }
    let text = |key: &str| wanted[key].as_str().unwrap_or_default();
    for key in ["AdvertiseAddr", "DataPathAddr"] {
        let here = api.backend.cluster().await.my_addr;
        let same = |given: &str| [given, host_part(given)].contains(&host_part(&here));
        if !matches!(text(key), "" | "0.0.0.0") && !same(text(key)) {
            return Err(ApiError::bad(format!(
                "the others reach this node at {here}: to have it at {}, start shoal with --advertise {} and join again without this option",
                text(key),
                text(key)
            )));
        }
    }
    let availability = availability(&wanted)?;
    let addresses = wanted["RemoteAddrs"].as_array().into_iter().flatten();
    let members = addresses.filter_map(|one| one.as_str()).filter(|one| !one.is_empty());
    api.backend
        .join(members.map(member_address).collect(), text("JoinToken"), availability)
        .await?;
    Ok(StatusCode::OK)
}

/// What people type after `docker swarm join` has Swarm's port, or none: members listen on another one.
fn member_address(typed: &str) -> String {
    match typed.rsplit_once(':') {
        Some((host, "2377")) => format!("{host}:7946"),
        Some((host, _)) if !host.contains(':') || host.ends_with(']') => typed.to_owned(),
        _ => format!("{typed}:7946"),
    }
}

pub(crate) async fn leave(State(api): State<Api>, params: Params) -> Result<StatusCode, ApiError> {
    let alone = api.backend.members().await.len() == 1;
    if alone && api.backend.cluster().await.untouched {
        return Err(ApiError::unavailable("This node is not part of a swarm"));
    }
    if !params.flag("force") {
        return Err(ApiError::unavailable(
            "This node would hand its replicas over to the other nodes and leave for good; on the last node the services end. Use --force, or 'shoal leave', to do it.",
        ));
    }
    // Either way the node goes on as a host that is in no swarm. Where nobody is left behind there is nothing to hand over.
    if alone {
        api.backend.command(Command::StartOver).await?;
    } else {
        api.backend.leave().await?;
    }
    Ok(StatusCode::OK)
}

pub(crate) async fn update(
    State(api): State<Api>,
    params: Params,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let version = params.version("swarm")?;
    if params.flag("rotateWorkerToken") || params.flag("rotateManagerToken") {
        if version != api.backend.cluster().await.version {
            return Err(ApiError::unavailable("update out of sequence"));
        }
        // There is one token for both.
        change_token(&api).await?;
    }
    if params.flag("rotateManagerUnlockKey") {
        return Err(no_autolock());
    }
    let spec = read_json(&body)?;
    if !spec.is_object() {
        return Err(ApiError::bad("the swarm spec must be a JSON object"));
    }
    if spec["EncryptionConfig"]["AutoLockManagers"] == true {
        return Err(no_autolock());
    }
    if spec["CAConfig"]["ExternalCAs"].as_array().is_some_and(|list| !list.is_empty()) {
        return Err(ApiError::unsupported(
            "an external CA",
            "nodes are admitted by the token alone",
        ));
    }
    if spec["CAConfig"]["ForceRotate"].as_u64().is_some_and(|n| n > 0) {
        return Err(ApiError::unsupported("rotating the CA", "there is none to rotate"));
    }
    let spec = swarm_json::changed(&api.backend.cluster().await, &spec);
    api.backend.command(Command::UpdateCluster { version, spec }).await?;
    Ok(StatusCode::OK)
}

/// What new hosts were given until now is worth nothing any more.
pub(crate) async fn change_token(api: &Api) -> Result<(), ApiError> {
    let failed = |error: &dyn std::fmt::Display| ApiError::unavailable(error.to_string());
    let secret = gossip::EntrySecret::generate().map_err(|error| failed(&error))?;
    let sealed = api.backend.vault().seal(ENTRY, secret.bytes()).map_err(|error| failed(&error))?;
    api.backend.command(Command::ChangeToken { secret: sealed }).await?;
    Ok(())
}

fn no_autolock() -> ApiError {
    ApiError::unsupported(
        "autolock",
        "nothing on disk is locked with a key; encrypt the disk under --data-dir instead",
    )
}

/// The CLI prints "no unlock key is set".
pub(crate) async fn unlock_key() -> Json<Value> {
    Json(json!({ "UnlockKey": "" }))
}

pub(crate) async fn unlock() -> ApiError {
    no_autolock()
}

#[cfg(test)]
mod tests {
    use super::member_address;

    #[test]
    fn the_way_to_join_names_the_port_that_members_listen_on() {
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
