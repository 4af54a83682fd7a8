//! Lets a task that has only internal networks query its node directly.
//!
//! A container normally asks the engine's resolver, which forwards service names to the node. Some engines before Docker 27 forward
//! nothing for such a container (<https://github.com/moby/moby/issues/47822>). Debian 12 has added that fault to 20.10.24 in a security
//! update, so the version does not tell which. On all of them, the task gets its own `resolv.conf`.

use bollard::models::{ContainerCreateBody, HostConfig};
use shoal_model::io::runtime::StartTask;

use super::{RuntimeState, create};
use crate::FilesError;

const PATH: &str = "/etc/resolv.conf";
/// The minor API version of Docker 27.
const FORWARDS_WITHIN_INTERNAL_NETWORKS: u32 = 46;

/// Adds the file to the request if the task needs it, and does not mount one itself.
pub(super) async fn bypass_engine(
    shared: &RuntimeState,
    task: &StartTask,
    body: &mut ContainerCreateBody,
) -> Result<(), FilesError> {
    let is_internal = !task.name_servers.is_empty()
        && task.local_networks.is_empty()
        && task.networks.iter().all(|attached| attached.network.internal);
    if !is_internal || !shared.engine.client.is_older_than(FORWARDS_WITHIN_INTERNAL_NETWORKS) {
        return Ok(());
    }
    let config = body.host_config.get_or_insert_default();
    if config.mounts.iter().flatten().any(|mount| mount.target.as_deref() == Some(PATH)) {
        return Ok(());
    }
    let file = shared.files.write_generated(task.task, PATH, render(config)).await?;
    config.mounts.get_or_insert_default().push(create::file_mount(&file));
    Ok(())
}

/// Like the engine, it has a name tried without the search domains first, unless the options say otherwise.
fn render(config: &HostConfig) -> String {
    let mut lines =
        Vec::from_iter(config.dns.iter().flatten().map(|server| format!("nameserver {server}")));
    lines.extend(config.dns_search.iter().map(|domains| format!("search {}", domains.join(" "))));
    let mut options = config.dns_options.clone().unwrap_or_default();
    if !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:0".to_owned());
    }
    lines.push(format!("options {}\n", options.join(" ")));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_the_nodes_and_the_settings_of_the_spec() {
        let list = |items: &[&str]| Some(items.iter().map(|item| (*item).to_owned()).collect());
        let mut config =
            HostConfig { dns: list(&["10.0.1.1", "10.0.2.1"]), ..HostConfig::default() };
        assert_eq!(render(&config), "nameserver 10.0.1.1\nnameserver 10.0.2.1\noptions ndots:0\n");
        (config.dns_search, config.dns_options) = (list(&["a", "b"]), list(&["ndots:2"]));
        assert!(render(&config).ends_with("10.0.2.1\nsearch a b\noptions ndots:2\n"));
    }
}
