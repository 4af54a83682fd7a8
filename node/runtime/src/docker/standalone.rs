//! Discovers standalone containers on attachable cluster networks, with their addresses and names.
//!
//! All of them are listed again whenever the engine reports an attach or detach on such a network. A container without
//! `--dns` queries its engine, which forwards to the resolvers that the container started with. Those resolvers are
//! reported too, so that queries to them can be answered with the network's names. That is impossible if the engine
//! sends them from the host, as it does since version 28, so such a container gets a warning.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, EndpointSettings};
use bollard::query_parameters::InspectContainerOptions;
use membership::id::NetworkId;
use shoal_engine::{CallError, READ_TIMEOUT};
use shoal_model::io::runtime::{RuntimeEvent, StandaloneContainer, label};
use shoal_network::resolvers;
use shoal_system::problems::Problems;
use tokio::sync::Notify;

use super::{RuntimeState, engine_local};

/// Stacks attach many containers at once, so events are debounced for this long.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Delay before retrying a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The engine's fallback resolvers, used if the host has none that containers can reach.
const FALLBACK_RESOLVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(8, 8, 8, 8), Ipv4Addr::new(8, 8, 4, 4)];
/// Newer engines record a container's upstream resolvers after this marker in its `resolv.conf`.
const EXT_SERVERS_MARKER: &str = "ExtServers: [";

/// The rescan trigger and the most recent report.
#[derive(Debug, Default)]
pub(super) struct StandaloneWatcher {
    changed: Notify,
    pub(super) problems: OnceLock<Problems>,
    last_reported: Mutex<Vec<StandaloneContainer>>,
}

impl StandaloneWatcher {
    pub(super) fn request_rescan(&self) {
        self.changed.notify_one();
    }
}

/// Reports the standalone containers whenever they change. Never returns.
pub(super) async fn run(shared: &RuntimeState) {
    loop {
        shared.standalone.changed.notified().await;
        tokio::time::sleep(DEBOUNCE).await;
        if !shared.networks.engine_local.lock().await.is_empty() {
            engine_local::remove_unused(shared).await;
        }
        match scan(shared).await {
            Ok(Scan { containers, without_names }) => {
                if let Some(problems) = shared.standalone.problems.get() {
                    problems.set("standalone containers", names_warning(&without_names));
                }
                let changed = {
                    let last_reported = shared.standalone.last_reported.lock();
                    let mut last_reported = last_reported.unwrap_or_else(PoisonError::into_inner);
                    let changed = *last_reported != containers;
                    last_reported.clone_from(&containers);
                    changed
                };
                if changed {
                    shared.reports.event(RuntimeEvent::Standalone(containers)).await;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "cannot inspect standalone containers");
                tokio::time::sleep(RETRY_DELAY).await;
                shared.standalone.request_rescan();
            }
        }
    }
}

#[derive(Default)]
struct Scan {
    containers: Vec<StandaloneContainer>,
    /// The containers whose DNS queries cannot be redirected.
    without_names: Vec<String>,
}

fn names_warning(containers: &[String]) -> Option<String> {
    let others = if containers.len() > 1 {
        format!(" and {} more", containers.len() - 1)
    } else {
        String::new()
    };
    Some(format!(
        "container {}{others} cannot resolve service names, because the engine forwards DNS queries from the host. Create \
         such containers through shoal's socket with --network, or set \"dns\" in the engine's daemon.json",
        containers.iter().min()?
    ))
}

async fn scan(shared: &RuntimeState) -> Result<Scan, CallError> {
    let networks: BTreeMap<String, NetworkId> = shared.networks.attachable().await;
    if networks.is_empty() {
        return Ok(Scan::default());
    }
    let filters = HashMap::from([("network", networks.keys().cloned().collect::<Vec<_>>())]);
    // Include stopped containers: a container attaches before it counts as running, and no event follows. Exited
    // containers have no address.
    let listed = shared.engine.list_containers("list containers of networks", &filters).await?;
    let mut found = Scan::default();
    for container in listed {
        let of_task =
            container.labels.is_some_and(|labels| labels.contains_key(label::SWARM_TASK_ID));
        let Some(id) = container.id.filter(|_| !of_task) else { continue };
        let inspected = shared
            .engine
            .call("inspect a container", READ_TIMEOUT, |docker| async move {
                docker.inspect_container(&id, None::<InspectContainerOptions>).await
            })
            .await;
        match inspected {
            Ok(container) => {
                let Some(standalone) = read(&container, &networks) else { continue };
                if standalone.dns_servers.is_empty() && !has_own_resolvers(&container) {
                    found.without_names.extend(standalone.names.first().cloned());
                }
                found.containers.push(standalone);
            }
            Err(error) if error.is_missing() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn read(
    container: &ContainerInspectResponse,
    networks: &BTreeMap<String, NetworkId>,
) -> Option<StandaloneContainer> {
    let attached = container.network_settings.as_ref()?.networks.as_ref()?;
    let address = |endpoint: &EndpointSettings| endpoint.ip_address.as_ref()?.parse().ok();
    let mut addresses: Vec<Ipv4Addr> = attached.values().filter_map(address).collect();
    addresses.sort();
    let mut on: Vec<(NetworkId, Ipv4Addr, Vec<String>)> = attached
        .iter()
        .filter_map(|(name, endpoint)| {
            let aliases = endpoint.aliases.clone().unwrap_or_default();
            Some((*networks.get(name)?, address(endpoint)?, aliases))
        })
        .collect();
    on.sort();
    let name = container.name.as_ref().map(|name| name.trim_start_matches('/').to_owned());
    let hostname = container.config.as_ref().and_then(|config| config.hostname.clone());
    let names = name.into_iter().chain(hostname).filter(|name| !name.is_empty()).collect();
    let upstreams = if has_own_resolvers(container) {
        Vec::new()
    } else {
        upstream_resolvers(container.resolv_conf_path.as_deref())
    };
    (!on.is_empty()).then_some(StandaloneContainer {
        names,
        networks: on,
        addresses,
        dns_servers: upstreams,
    })
}

fn has_own_resolvers(container: &ContainerInspectResponse) -> bool {
    container
        .host_config
        .as_ref()
        .and_then(|host| host.dns.as_ref())
        .is_some_and(|dns| !dns.is_empty())
}

/// Returns the upstream resolvers that the engine chose for a container.
fn upstream_resolvers(file: Option<&str>) -> Vec<Ipv4Addr> {
    let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let written = file.map(text).unwrap_or_default();
    if let Some((_, list)) = written.split_once(EXT_SERVERS_MARKER) {
        let list = list.split(']').next().unwrap_or_default();
        return list.split_whitespace().filter_map(|server| server.parse().ok()).collect();
    }
    let of_host = resolvers::FILES.iter().map(|path| resolvers::parse(&text(path)));
    of_host.into_iter().find(|found| !found.is_empty()).unwrap_or(FALLBACK_RESOLVERS.to_vec())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_names_of_a_container_are_reported() {
        let inspected = json!({
            "Name": "/legacy-db",
            "Config": {"Hostname": "legacyhost"},
            "HostConfig": {"Dns": ["10.1.8.1"]},
            "NetworkSettings": {"Networks": {
                "mesh": {"IPAddress": "10.1.8.9", "Aliases": ["old"]},
                "bridge": {"IPAddress": "172.17.0.2", "Aliases": null},
                "gone": {"IPAddress": ""},
            }},
        });
        let container: ContainerInspectResponse = serde_json::from_value(inspected).unwrap();
        let networks = BTreeMap::from([("mesh".to_owned(), NetworkId(5))]);
        let own = Ipv4Addr::new(10, 1, 8, 9);
        let found = read(&container, &networks).unwrap();
        assert_eq!(found.names, ["legacy-db", "legacyhost"]);
        assert_eq!(found.networks, [(NetworkId(5), own, vec!["old".to_owned()])]);
        assert_eq!(found.addresses, [own, Ipv4Addr::new(172, 17, 0, 2)]);
        assert!(found.dns_servers.is_empty(), "the container has explicit name servers");
        assert_eq!(read(&container, &BTreeMap::new()), None);
    }

    #[test]
    fn loopback_resolvers_are_skipped() {
        let text =
            "# nameserver 1.1.1.1\nnameserver 127.0.0.53\nnameserver 10.0.0.2\nnameserver ::1\n";
        assert_eq!(resolvers::parse(text), [Ipv4Addr::new(10, 0, 0, 2)]);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("resolv.conf");
        std::fs::write(&file, "nameserver 127.0.0.11\n# ExtServers: [10.0.0.3 host(127.0.0.1)]\n")
            .unwrap();
        assert_eq!(upstream_resolvers(file.to_str()), [Ipv4Addr::new(10, 0, 0, 3)]);
    }
}
