//! Containers that people attach themselves to networks of the cluster: who they are, and what they are called.
//!
//! Looked at as a whole each time the engine says that something was attached to such a network or detached from one.
//! A container that was not told whom to ask for names asks its engine, which asks the resolvers that the container began
//! with: those are told too, so that questions to them can be answered with what the network knows.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, EndpointSettings};
use bollard::query_parameters::{InspectContainerOptions, ListContainersOptionsBuilder};
use membership::id::NetworkId;
use node::io::runtime::{PlainContainer, RuntimeEvent, label};
use tokio::sync::Notify;

use super::engine::{CallError, READ_DEADLINE};
use super::{Shared, apart};
use crate::network::resolvers;

/// Stacks attach many at a time: one look for all of them.
const SETTLE: Duration = Duration::from_millis(100);
/// After a look that failed.
const AGAIN: Duration = Duration::from_secs(5);

/// Whom containers ask by an engine's own choice where a host names nobody whom they could reach.
const ENGINES_CHOICE: [Ipv4Addr; 2] = [Ipv4Addr::new(8, 8, 8, 8), Ipv4Addr::new(8, 8, 4, 4)];
/// Newer engines write down in a container's own file whom they ask for it.
const ASKED: &str = "ExtServers: [";

/// When to look again, and what was said last.
#[derive(Debug, Default)]
pub(super) struct Plain {
    changed: Notify,
    said: Mutex<Vec<PlainContainer>>,
}

impl Plain {
    pub(super) fn look_again(&self) {
        self.changed.notify_one();
    }
}

/// Reports who is there each time that it is others, for ever.
pub(super) async fn run(shared: &Shared) {
    loop {
        shared.plain.changed.notified().await;
        tokio::time::sleep(SETTLE).await;
        if !shared.networks.apart.lock().await.is_empty() {
            apart::tidy(shared).await;
        }
        match look(shared).await {
            Ok(containers) => {
                let news = {
                    let said = shared.plain.said.lock();
                    let mut said = said.unwrap_or_else(PoisonError::into_inner);
                    let news = *said != containers;
                    said.clone_from(&containers);
                    news
                };
                if news {
                    shared.reports.event(RuntimeEvent::Plain(containers)).await;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "containers without a service could not be looked at");
                tokio::time::sleep(AGAIN).await;
                shared.plain.look_again();
            }
        }
    }
}

async fn look(shared: &Shared) -> Result<Vec<PlainContainer>, CallError> {
    let networks: BTreeMap<String, NetworkId> = shared.networks.attachable().await;
    if networks.is_empty() {
        return Ok(Vec::new());
    }
    let filters = HashMap::from([("network", networks.keys().cloned().collect::<Vec<_>>())]);
    // One is attached some time before it counts as running, and no word comes when it does. What has ended has no address.
    let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
    let listed = shared
        .engine
        .call("list containers of networks", READ_DEADLINE, |docker| async move {
            docker.list_containers(Some(options)).await
        })
        .await?;
    let mut found = Vec::new();
    for container in listed {
        let of_task =
            container.labels.is_some_and(|labels| labels.contains_key(label::SWARM_TASK_ID));
        let Some(id) = container.id.filter(|_| !of_task) else { continue };
        let looked = shared
            .engine
            .call("look at a container", READ_DEADLINE, |docker| async move {
                docker.inspect_container(&id, None::<InspectContainerOptions>).await
            })
            .await;
        match looked {
            Ok(container) => found.extend(read(&container, &networks)),
            Err(error) if error.is_missing() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn read(
    container: &ContainerInspectResponse,
    networks: &BTreeMap<String, NetworkId>,
) -> Option<PlainContainer> {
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
    let told = container.host_config.as_ref().and_then(|host| host.dns.as_ref());
    let asks = match told {
        Some(told) if !told.is_empty() => Vec::new(),
        _ => asked_for(container.resolv_conf_path.as_deref()),
    };
    (!on.is_empty()).then_some(PlainContainer { names, on, addresses, asks })
}

/// Whom the engine asks for a container that it chose the resolvers of.
fn asked_for(file: Option<&str>) -> Vec<Ipv4Addr> {
    let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let written = file.map(text).unwrap_or_default();
    if let Some((_, list)) = written.split_once(ASKED) {
        let list = list.split(']').next().unwrap_or_default();
        return list.split_whitespace().filter_map(|server| server.parse().ok()).collect();
    }
    let of_host = resolvers::FILES.iter().map(|path| resolvers::parse(&text(path)));
    of_host.into_iter().find(|found| !found.is_empty()).unwrap_or(ENGINES_CHOICE.to_vec())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_is_known_by_all_its_names() {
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
        assert_eq!(found.on, [(NetworkId(5), own, vec!["old".to_owned()])]);
        assert_eq!(found.addresses, [own, Ipv4Addr::new(172, 17, 0, 2)]);
        assert!(found.asks.is_empty(), "it was told whom to ask");
        assert_eq!(read(&container, &BTreeMap::new()), None);
    }

    #[test]
    fn resolvers_of_a_host_alone_are_not_asked() {
        let text =
            "# nameserver 1.1.1.1\nnameserver 127.0.0.53\nnameserver 10.0.0.2\nnameserver ::1\n";
        assert_eq!(resolvers::parse(text), [Ipv4Addr::new(10, 0, 0, 2)]);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("resolv.conf");
        std::fs::write(&file, "nameserver 127.0.0.11\n# ExtServers: [10.0.0.3 host(127.0.0.1)]\n")
            .unwrap();
        assert_eq!(asked_for(file.to_str()), [Ipv4Addr::new(10, 0, 0, 3)]);
    }
}
