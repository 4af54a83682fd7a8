//! Engine-local networks, mostly macvlan and ipvlan, on which the engine assigns the container addresses.
//!
//! Each engine has its own part of the address range, in a network that an operator created with `--config-only`. shoal
//! copies that configuration into an engine network named after the cluster network. The engine could read it itself
//! (`--config-from`), but would then not accept the labels that mark the network as shoal's. The network is created
//! when a container needs it and removed when nothing is attached to it.

use std::collections::HashMap;

use bollard::models::{
    ConfigReference, EndpointSettings, NetworkCreateRequest, NetworkInspect, NetworkingConfig,
};
use bollard::query_parameters::InspectNetworkOptions;
use serde_json::Value;
use shoal_engine::{CallError, DockerClient, READ_TIMEOUT, WRITE_TIMEOUT};
use shoal_model::io::network::confinement::namespace_network_id;
use shoal_model::io::network::engine::EngineLocalNetwork;
use shoal_model::io::runtime::{StartTask, label};
use shoal_system::task::spawn_task;
use tokio::sync::Mutex;

use super::networks::{EngineNetworkError, connect, inspect, remove};
use super::observe::owner_filter;
use super::{RuntimeState, confinement};
use crate::Owner;

/// Internal label: Marks an engine network that is no overlay.
pub(super) const ENGINE_LOCAL_LABEL: &str = "shoal.network.apart";
/// The minor API version of Docker 29.
const HIDES_CONFIGURED_RANGES: u32 = 52;

/// Ensures that a task's engine-local networks exist.
pub(super) async fn ensure(
    shared: &RuntimeState,
    task: &StartTask,
) -> Result<(), EngineNetworkError> {
    for desired in &task.local_networks {
        // Serialize, or two concurrent starts would both create the network.
        let mut names = shared.networks.engine_local.lock().await;
        names.insert(desired.name.clone());
        if let Some(existing) = inspect(shared, &desired.name).await? {
            let labels = existing.labels.unwrap_or_default();
            if labels.get(label::NETWORK) == Some(&desired.id.to_string()) {
                continue;
            }
            if !labels.contains_key(ENGINE_LOCAL_LABEL) {
                return Err(EngineNetworkError::NameTaken(desired.name.clone()));
            }
            // An older network with the same name.
            if !remove(shared, &desired.name).await? {
                return Err(EngineNetworkError::Outdated(desired.name.clone()));
            }
        }
        let from = desired.spec.fields().config_name();
        let config = match from {
            None => None,
            Some(name) => match inspect(shared, name).await? {
                Some(config) => Some(add_ranges(&shared.engine.client, desired, config).await?),
                None => {
                    return Err(EngineNetworkError::NoConfig(
                        desired.name.clone(),
                        name.to_owned(),
                    ));
                }
            },
        };
        let mut request = request(shared.owner, desired, config)
            .map_err(|error| CallError::BadResponse(error.to_string()))?;
        if task.confined_in.as_deref().map(namespace_network_id) == Some(desired.id) {
            confinement::inherit_options(shared, &mut request).await?;
        }
        shared
            .engine
            .call("create a network", WRITE_TIMEOUT, |docker| async move {
                docker.create_network(request).await
            })
            .await?;
    }
    Ok(())
}

/// Completes the inspection of a config-only network, from which Docker 29 omits the address ranges. A network that is created from
/// it shows them, so one exists for a moment. Without the ranges, containers would get addresses that the LAN does not route.
///
/// # Errors
/// Returns the engine's error.
pub async fn add_ranges(
    client: &DockerClient,
    desired: &EngineLocalNetwork,
    config: NetworkInspect,
) -> Result<NetworkInspect, CallError> {
    let lacks_ranges = config.ipam.as_ref().is_some_and(|ipam| {
        ipam.driver.as_deref() == Some("default") && ipam.config.as_ref().is_none_or(Vec::is_empty)
    });
    if !lacks_ranges || client.is_older_than(HIDES_CONFIGURED_RANGES) {
        return Ok(config);
    }
    let request = NetworkCreateRequest {
        name: format!("{}.shoal-config", desired.name),
        driver: Some(desired.spec.fields().driver.clone()),
        config_from: Some(ConfigReference { network: config.name.clone() }),
        ..NetworkCreateRequest::default()
    };
    // The task removes the network even if the caller is cancelled.
    let task = spawn_task(inspect_temporary(client.clone(), request));
    let derived = task.await.map_err(|error| CallError::Unavailable(error.to_string()))??;
    Ok(NetworkInspect { ipam: derived.ipam, ..config })
}

/// Creates, inspects and removes a network.
async fn inspect_temporary(
    client: DockerClient,
    request: NetworkCreateRequest,
) -> Result<NetworkInspect, CallError> {
    // The runtime and the API use the same name.
    static LOCK: Mutex<()> = Mutex::const_new(());
    let _guard = LOCK.lock().await;
    let (docker, calls, name) = (client.typed()?, client.calls(), request.name.clone());
    let inspection = docker.inspect_network(&name, None::<InspectNetworkOptions>);
    let inspected =
        match calls.run("create a network", WRITE_TIMEOUT, docker.create_network(request)).await {
            // The name is taken if a node was stopped during an attempt.
            Err(error) if !error.is_network_name_taken() => Err(error),
            _ => calls.run("inspect a network", READ_TIMEOUT, inspection).await,
        };
    // A creation that has timed out may have succeeded.
    let removed = calls.run("remove a network", WRITE_TIMEOUT, docker.remove_network(&name)).await;
    inspected.and_then(|network| removed.map(|()| network))
}

/// Builds the create request from the config-only network, or from the cluster network's spec if there is none.
pub fn request(
    owner: Owner,
    desired: &EngineLocalNetwork,
    config: Option<NetworkInspect>,
) -> Result<NetworkCreateRequest, serde_json::Error> {
    let from_spec: NetworkCreateRequest = serde_json::from_value(Value::clone(&desired.spec))?;
    let mut request = match config {
        None => from_spec,
        Some(config) => NetworkCreateRequest {
            driver: from_spec.driver,
            ipam: config.ipam,
            options: config.options,
            internal: config.internal,
            enable_ipv6: config.enable_ipv6,
            ..NetworkCreateRequest::default()
        },
    };
    request.name.clone_from(&desired.name);
    // The network is local to this engine. `Attachable` applies only to the cluster network.
    (request.scope, request.attachable, request.config_from) = (None, None, None);
    request.labels = Some(HashMap::from([
        (label::NODE.to_owned(), owner.node.to_string()),
        (label::CLUSTER.to_owned(), owner.cluster.to_string()),
        (label::NETWORK.to_owned(), desired.id.to_string()),
        (ENGINE_LOCAL_LABEL.to_owned(), String::new()),
    ]));
    Ok(request)
}

/// Returns the attachment to the first engine-local network, if the task has no overlay network.
pub(super) fn first_attachment(task: &StartTask) -> Option<NetworkingConfig> {
    if !task.networks.is_empty() {
        return None;
    }
    let first = task.local_networks.first()?;
    let endpoints = HashMap::from([(first.name.clone(), endpoint(task))]);
    Some(NetworkingConfig { endpoints_config: Some(endpoints) })
}

/// Attaches a created container to its remaining engine-local networks.
pub(super) async fn connect_others(
    shared: &RuntimeState,
    container: &str,
    task: &StartTask,
) -> Result<(), CallError> {
    let already_attached = usize::from(task.networks.is_empty());
    for network in task.local_networks.iter().skip(already_attached) {
        connect(shared, container, &network.name, endpoint(task)).await?;
    }
    Ok(())
}

/// Adds the service name as an alias, which the engine's DNS resolves on this host only.
fn endpoint(task: &StartTask) -> EndpointSettings {
    EndpointSettings {
        aliases: Some(vec![task.service_name.clone()]),
        ..EndpointSettings::default()
    }
}

/// Removes the engine-local networks that nothing is attached to.
pub(super) async fn remove_unused(shared: &RuntimeState) {
    let mut names = shared.networks.engine_local.lock().await;
    if !shared.starting().is_empty() {
        // A starting container may be about to attach. Its detach triggers another check.
        return;
    }
    let mut labels = owner_filter(shared.owner);
    labels.push(ENGINE_LOCAL_LABEL.to_owned());
    let filters = HashMap::from([("label", labels)]);
    let listed = shared.engine.list_networks(&filters).await;
    for name in listed.into_iter().flatten().filter_map(|network| network.name) {
        // Nothing is attached between the end of an init container and the start of the next container.
        let filters = HashMap::from([
            ("network", vec![name.clone()]),
            ("status", vec!["created".to_owned()]),
        ]);
        let created = shared.engine.list_containers("list created containers", &filters).await;
        let is_awaited = !created.is_ok_and(|all| all.is_empty());
        let existing = inspect(shared, &name).await.ok().flatten();
        let unused =
            existing.is_some_and(|existing| existing.containers.is_none_or(|all| all.is_empty()));
        if is_awaited || !unused {
            names.insert(name);
            continue;
        }
        match remove(shared, &name).await {
            Ok(true) => drop(names.remove(&name)),
            Ok(false) => drop(names.insert(name)),
            Err(error) => {
                tracing::debug!(name, %error, "cannot remove an unused network")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use membership::id::{ClusterId, NetworkId, NodeId};
    use serde_json::json;

    use super::*;

    #[test]
    fn request_copies_the_config_only_network() {
        let owner = Owner { cluster: ClusterId(7), node: NodeId(8) };
        let spec = json!({
            "Name": "lan", "Driver": "macvlan", "Scope": "swarm", "Attachable": true,
            "ConfigFrom": {"Network": "part"}, "IPAM": {"Driver": "default", "Config": []},
        });
        let desired = EngineLocalNetwork {
            id: NetworkId(5),
            name: "lan".to_owned(),
            spec: Arc::new(spec.into()),
        };
        assert_eq!(desired.spec.fields().config_name(), Some("part"));
        let config = json!({
            "Name": "part", "Driver": "null", "ConfigOnly": true, "Options": {"parent": "eth0"},
            "IPAM": {"Config": [{"Subnet": "10.0.0.0/24", "IPRange": "10.0.0.144/28"}]},
        });
        let created = request(owner, &desired, serde_json::from_value(config).unwrap()).unwrap();
        let created = serde_json::to_value(created).unwrap();
        assert_eq!((&created["Name"], &created["Driver"]), (&json!("lan"), &json!("macvlan")));
        assert_eq!(created["Options"], json!({"parent": "eth0"}));
        assert_eq!(created["IPAM"]["Config"][0]["IPRange"], "10.0.0.144/28");
        assert_eq!(created["Labels"][label::NETWORK], NetworkId(5).to_string());
        assert_eq!(created["Labels"]["shoal.network.apart"], "");
        assert!(created["ConfigFrom"].is_null() && created["Scope"].is_null(), "{created}");
    }
}
