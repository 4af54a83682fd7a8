//! The engine's descriptions of containers, for decisions about their data.
//!
//! Every field that such a decision needs is required. A response that lacks one is an error, so that it cannot pass for a container
//! without mounts.

use std::collections::BTreeMap;

use membership::time::Wall;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use shoal_model::io::runtime::label;
use shoal_model::stack_record::RestartPolicy;

/// Internal label: On the container that protects volumes from pruning: the node's id.
pub const ANCHOR_LABEL: &str = "shoal.anchor";
/// Internal label: On a container that keeps Compose from starting a stack's services again: the name of that stack.
pub const PLACEHOLDER_LABEL: &str = "shoal.anchor.placeholder";
/// A node appends this to the name of a container of Compose for as long as a placeholder needs that name.
pub const RENAMED_SUFFIX: &str = "-before-shoal";
/// A node connects a container of Compose to this network, which does not exist, so that its start fails with "network NAME not found".
pub const BLOCKING_NETWORK: &str = "shoal-runs-this-service--use-shoal-deploy";
/// While a volume with a stack's name and this suffix exists, the host keeps that stack's placeholders.
pub const RETURNING_SUFFIX: &str = ".returning-to-compose";

/// An entry of `GET /containers/json`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ListedContainer {
    pub id: String,
    #[serde(deserialize_with = "null_as_empty")]
    names: Vec<String>,
    state: String,
    #[serde(deserialize_with = "null_as_empty")]
    pub labels: Labels,
    #[serde(deserialize_with = "null_as_empty")]
    pub mounts: Vec<Mount>,
    #[serde(default)]
    network_settings: Option<NetworkSettings>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(default)]
    networks: Option<BTreeMap<String, IgnoredAny>>,
}

impl ListedContainer {
    /// The names of its networks.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        let networks = self.network_settings.iter().flat_map(|settings| &settings.networks);
        networks.flat_map(BTreeMap::keys).map(String::as_str)
    }

    pub fn name(&self) -> &str {
        // The other names, such as `/web/db`, are those of links.
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or(&self.id)
    }

    /// An unknown state counts as running.
    pub fn is_running(&self) -> bool {
        !matches!(self.state.as_str(), "created" | "exited" | "removing" | "dead")
    }

    pub fn is_unstarted(&self) -> bool {
        self.state == "created"
    }

    pub fn has_exited(&self) -> bool {
        self.state == "exited"
    }

    /// The volumes and host paths that the container may write.
    pub fn written(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(Mount::written_source)
    }
}

/// The response of `GET /containers/{id}/json`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedContainer {
    pub id: String,
    name: String,
    /// The id of its image.
    pub image: String,
    #[serde(default)]
    created: String,
    state: State,
    pub config: Config,
    pub host_config: HostConfig,
    #[serde(deserialize_with = "null_as_empty")]
    pub mounts: Vec<Mount>,
}

impl InspectedContainer {
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub fn is_running(&self) -> bool {
        self.state.running
    }

    pub fn created(&self) -> Option<Wall> {
        shoal_model::rfc3339::to_wall(&self.created)
    }

    pub fn started(&self) -> Option<Wall> {
        shoal_model::rfc3339::to_wall(&self.state.started_at)
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    running: bool,
    #[serde(default)]
    started_at: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Config {
    /// The image's name as it was requested.
    pub image: String,
    #[serde(default)]
    pub hostname: String,
    #[serde(deserialize_with = "null_as_empty")]
    pub labels: Labels,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HostConfig {
    pub restart_policy: RestartPolicy,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Mount {
    #[serde(flatten)]
    pub storage: Storage,
    #[serde(rename = "Destination")]
    pub target: String,
    #[serde(rename = "RW")]
    pub is_writable: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "Type", rename_all = "lowercase")]
pub enum Storage {
    #[serde(rename_all = "PascalCase")]
    Volume { name: String },
    #[serde(rename_all = "PascalCase")]
    Bind { source: String },
    /// Keeps no data on the host, like a tmpfs.
    #[serde(other)]
    Other,
}

impl Mount {
    /// The name of the volume or the path on the host, if the container may write it.
    pub fn written_source(&self) -> Option<&str> {
        match &self.storage {
            Storage::Volume { name: source } | Storage::Bind { source } if self.is_writable => {
                Some(source)
            }
            _ => None,
        }
    }

    pub fn is_volume(&self) -> bool {
        matches!(self.storage, Storage::Volume { .. })
    }

    /// The engine names an anonymous volume with 64 hexadecimal digits.
    pub fn is_anonymous(&self) -> bool {
        matches!(&self.storage, Storage::Volume { name } if name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()))
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct Labels(BTreeMap<String, String>);

/// The service of a Compose file from which a container was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ComposeService<'a> {
    pub project: &'a str,
    pub key: &'a str,
    /// The container comes from `docker compose run`.
    pub is_one_off: bool,
}

impl Labels {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Whether a node has created the container: it belongs to a task, or is an anchor or a placeholder.
    pub fn is_managed(&self) -> bool {
        self.get(label::NODE).or(self.get(ANCHOR_LABEL)).is_some()
    }

    /// The name of the service whose task the container belongs to.
    pub fn service(&self) -> Option<&str> {
        self.get(label::NODE).and(self.get(label::SWARM_SERVICE_NAME))
    }

    /// The number of a container among the replicas of its Compose service, from 1.
    pub fn compose_number(&self) -> Option<u32> {
        self.get("com.docker.compose.container-number")?.parse().ok()
    }

    /// Any container inherits the project and the service from an image that Compose has built, but not the label `oneoff`.
    pub fn compose_service(&self) -> Option<ComposeService<'_>> {
        if self.is_managed() {
            return None;
        }
        Some(ComposeService {
            project: self.get("com.docker.compose.project")?,
            key: self.get("com.docker.compose.service")?,
            is_one_off: self.get("com.docker.compose.oneoff")? != "False",
        })
    }
}

/// Go writes an empty list or map as null. Unlike `Option`, this does not accept a missing field.
fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_missing_field_is_an_error_rather_than_a_container_without_data() {
        let volume =
            json!({"Type": "volume", "Name": "db", "Source": "", "Destination": "/d", "RW": true});
        let tmpfs = json!({"Type": "tmpfs", "Destination": "/t", "RW": true});
        let whole = json!({"Id": "1", "Names": ["/web/db", "/db"], "State": "paused", "Labels": null, "Mounts": [volume, tmpfs]});
        let container = ListedContainer::deserialize(&whole).unwrap();
        assert_eq!((container.name(), Vec::from_iter(container.written())), ("db", vec!["db"]));
        for (object, key) in [
            ("", "Mounts"),
            ("", "Labels"),
            ("", "State"),
            ("/Mounts/0", "RW"),
            ("/Mounts/0", "Name"),
            ("/Mounts/0", "Type"),
        ] {
            let mut partial = whole.clone();
            partial.pointer_mut(object).and_then(Value::as_object_mut).unwrap().remove(key);
            assert!(ListedContainer::deserialize(&partial).is_err(), "{key}");
        }
    }
}
