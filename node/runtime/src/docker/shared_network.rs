//! Runs a task in the network namespace of another service's task, its *provider*, as for `network_mode: service:vpn`.
//!
//! The namespace must never lead anywhere without the provider's program, which is often a VPN client with a firewall. A task therefore
//! joins only a healthy provider, and a provider loses its interfaces before it gets its stop signal. If it crashes, the engine removes
//! them. A task whose provider is gone is stopped as an interruption, so the core starts it again under every restart policy.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, ContainerInspectResponse, NetworkDisconnectRequest};
use futures_util::future::join_all;
use membership::time::Millis;
use shoal_engine::{CallError, WRITE_TIMEOUT};
use shoal_model::io::runtime::{
    ActionResult, ContainerHealth, ContainerState, STOPPING_SUFFIX, StartFailure, StartTask, label,
};
use shoal_model::reason::Wait;
use shoal_model::spec::networks;
use shoal_system::lock::locked;

use super::launch::failed;
use super::start::{StartError, bad_spec};
use super::{RuntimeState, observe, pod, stop};

/// The label with the [`Namespace`] that a container has joined.
const LABEL: &str = "x-shoal.network-namespace";
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const DEFAULT_GRACE: Millis = Millis(10_000);
const HAS_OTHER_CONTAINERS: &str =
    "services that share a network namespace cannot have init containers or sidecars";

/// One run of a provider's container. `docker restart` gives the same container another namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Namespace {
    container: String,
    started: String,
}

impl Namespace {
    /// `None` unless the container runs, and is meant to go on.
    fn offered_by(inspected: &ContainerInspectResponse) -> Option<Self> {
        let state = inspected.state.as_ref()?;
        if state.running != Some(true) || inspected.name.as_ref()?.ends_with(STOPPING_SUFFIX) {
            return None;
        }
        Some(Self { container: inspected.id.clone()?, started: state.started_at.clone()? })
    }

    /// An image or a spec may have the label too, so the engine has to confirm it.
    fn joined_by(inspected: &ContainerInspectResponse) -> Option<Self> {
        let value = inspected.config.as_ref()?.labels.as_ref()?.get(LABEL)?;
        let (container, started) = value.split_once('@')?;
        let joined = Self { container: container.to_owned(), started: started.to_owned() };
        (inspected.host_config.as_ref()?.network_mode == Some(joined.mode())).then_some(joined)
    }

    fn mode(&self) -> String {
        format!("container:{}", self.container)
    }

    fn label(&self) -> String {
        format!("{}@{}", self.container, self.started)
    }
}

/// The namespaces that tasks may be using. After a restart of shoal, the first listing fills it again.
#[derive(Debug, Default)]
pub(super) struct JoinedNamespaces(Mutex<BTreeSet<Namespace>>);

impl JoinedNamespaces {
    /// Takes note of an inspection of a task's container.
    pub(super) fn note(&self, inspected: &ContainerInspectResponse) {
        if inspected.state.as_ref().is_some_and(|state| state.running == Some(true)) {
            locked(&self.0).extend(Namespace::joined_by(inspected));
        }
    }
}

/// Makes a container use the network of `container`.
pub(super) fn use_network_of(body: &mut ContainerCreateBody, container: &str) {
    let host = body.host_config.get_or_insert_default();
    host.network_mode = Some(format!("container:{container}"));
    // The engine refuses these settings for a container that joins another's network.
    (host.dns, host.dns_search, host.dns_options, host.extra_hosts) = Default::default();
    (host.port_bindings, body.exposed_ports) = Default::default();
    (body.hostname, body.domainname, body.networking_config) = Default::default();
}

/// Puts the request into the namespace of the task's provider. Returns false if the task has none.
pub(super) async fn join(
    shared: &RuntimeState,
    task: &StartTask,
    body: &mut ContainerCreateBody,
) -> Result<bool, StartError> {
    let Some(namespace) = find_namespace(shared, task).await? else { return Ok(false) };
    use_network_of(body, &namespace.container);
    body.labels.get_or_insert_default().insert(LABEL.to_owned(), namespace.label());
    locked(&shared.joined.0).insert(namespace);
    Ok(true)
}

/// Turns a failed start into a wait if the provider has ended meanwhile, because that is not the task's fault.
pub(super) async fn excuse(shared: &RuntimeState, task: &StartTask, error: &mut StartError) {
    if matches!(error.reason, StartFailure::DidNotStart | StartFailure::BadSpec)
        && let Err(cause) = find_namespace(shared, task).await
        && cause.reason == StartFailure::NoNetworkProvider
    {
        *error = cause;
    }
}

async fn find_namespace(
    shared: &RuntimeState,
    task: &StartTask,
) -> Result<Option<Namespace>, StartError> {
    let provider = networks::provider(&task.service_name, &task.task_template);
    let Some(service) = provider.map_err(bad_spec)? else { return Ok(None) };
    // A pod's namespace outlasts its containers.
    if pod::stored_layout(task.task, |name| task.labels.get(name)).is_some() {
        return Err(bad_spec(HAS_OTHER_CONTAINERS));
    }
    if !task.networks.is_empty() {
        return Err(bad_spec(format!(
            "it uses the network of {service}, so it can have no port or route"
        )));
    }
    let failed = failed("looking for the provider of its network failed");
    let filter = format!("{}={service}", label::SWARM_SERVICE_NAME);
    for container in list_running(shared, filter).await.map_err(failed)? {
        let inspected = match observe::inspect_raw(shared, &container).await {
            Err(error) if error.is_missing() => continue,
            inspected => inspected.map_err(failed)?,
        };
        let Some(namespace) = Namespace::offered_by(&inspected) else { continue };
        let Some(found) = observe::parse_container(shared.owner, inspected) else { continue };
        if shared.pods.get(found.task).is_some() {
            return Err(bad_spec(HAS_OTHER_CONTAINERS));
        }
        let current = match observe::current_state(shared, &container, found.task).await {
            Err(error) if error.is_missing() => continue,
            current => current.map_err(failed)?,
        };
        if let Some(ContainerState::Running { health }) = current.map(|current| current.state)
            && matches!(health, ContainerHealth::None | ContainerHealth::Healthy)
        {
            return Ok(Some(namespace));
        }
    }
    let condition = "provides its network and has no ready replica on this host".to_owned();
    let wait = Wait::Service { service: service.to_owned(), condition };
    Err(StartError::new(StartFailure::NoNetworkProvider, wait))
}

/// The ids of this node's running containers that match a label filter.
async fn list_running(shared: &RuntimeState, filter: String) -> Result<Vec<String>, CallError> {
    let mut labels = observe::owner_filter(shared.owner);
    labels.push(filter);
    let states = vec!["running".to_owned(), "paused".to_owned()];
    let filters = HashMap::from([("label", labels), ("status", states)]);
    let listed = shared.engine.list_containers("find containers by a label", &filters).await?;
    Ok(listed.into_iter().filter_map(|container| container.id).collect())
}

/// Detaches a provider from its networks. A VPN client removes its tunnel and its firewall when it shuts down, and the other
/// tasks would then reach the internet directly until it exits.
pub(super) async fn disconnect_provider(
    shared: &RuntimeState,
    container: &str,
) -> Result<(), CallError> {
    if !locked(&shared.joined.0).iter().any(|namespace| namespace.container == container) {
        return Ok(());
    }
    let settings = observe::inspect_raw(shared, container).await?.network_settings;
    let mut attached = settings.and_then(|settings| settings.networks).unwrap_or_default();
    attached.retain(|name, _| !matches!(name.as_str(), "host" | "none"));
    for network in attached.keys() {
        let request = NetworkDisconnectRequest { container: container.to_owned(), force: None };
        let disconnect = |docker: bollard::Docker| async move {
            docker.disconnect_network(network, request).await
        };
        shared.engine.call("detach a container", WRITE_TIMEOUT, disconnect).await?;
    }
    Ok(())
}

/// Stops the tasks whose provider is gone. It calls the engine only while a task has a provider.
pub(super) async fn run(shared: &RuntimeState) {
    while !shared.reports.is_closed() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let namespaces = locked(&shared.joined.0).clone();
        for namespace in namespaces {
            if let Err(error) = review(shared, &namespace).await {
                tracing::debug!(container = namespace.container, %error, "cannot check a shared network");
            }
        }
    }
}

async fn review(shared: &RuntimeState, namespace: &Namespace) -> Result<(), CallError> {
    match observe::inspect_raw(shared, &namespace.container).await {
        Ok(inspected) if Namespace::offered_by(&inspected).as_ref() == Some(namespace) => {
            return Ok(());
        }
        Err(error) if !error.is_missing() => return Err(error),
        _ => {}
    }
    let users = list_running(shared, format!("{LABEL}={}", namespace.label())).await?;
    if users.is_empty() {
        // A task that is being started may have joined it after the listing.
        let is_starting = !shared.starting().is_empty();
        if !is_starting {
            locked(&shared.joined.0).remove(namespace);
        }
    }
    join_all(users.iter().map(|user| interrupt(shared, user))).await.into_iter().collect()
}

async fn interrupt(shared: &RuntimeState, container: &str) -> Result<(), CallError> {
    let inspected = observe::inspect_raw(shared, container).await?;
    let found = observe::parse_container(shared.owner, inspected);
    // A second signal makes some programs skip their orderly shutdown.
    let Some(found) = found.filter(|found| !found.stopping) else { return Ok(()) };
    tracing::info!(
        service = found.service_name,
        "stopping a task whose network provider has ended"
    );
    let grace = found.stop_grace.unwrap_or(DEFAULT_GRACE);
    match Box::pin(stop::stop(shared, found.task, container, grace, true)).await {
        ActionResult::StopFailed { message } => Err(CallError::Unavailable(message)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn provider(name: &str, state: Value) -> Option<Namespace> {
        Namespace::offered_by(
            &from_value(json!({"Id": "a1", "Name": name, "State": state})).unwrap(),
        )
    }

    #[test]
    fn a_namespace_ends_with_a_stop_an_exit_or_a_restart_of_its_provider() {
        let first = provider("/vpn", json!({"Running": true, "StartedAt": "1"})).unwrap();
        let user = |mode: &str| {
            let config = json!({"Labels": {LABEL: first.label()}});
            let inspected = json!({"Config": config, "HostConfig": {"NetworkMode": mode}});
            Namespace::joined_by(&from_value(inspected).unwrap())
        };
        assert_eq!(user("container:a1").as_ref(), Some(&first));
        assert_eq!(user("bridge"), None);

        let stopping = format!("/vpn{STOPPING_SUFFIX}");
        assert_eq!(provider(&stopping, json!({"Running": true, "StartedAt": "1"})), None);
        assert_eq!(provider("/vpn", json!({"Running": false, "StartedAt": "1"})), None);
        assert_ne!(provider("/vpn", json!({"Running": true, "StartedAt": "2"})), Some(first));
    }
}
