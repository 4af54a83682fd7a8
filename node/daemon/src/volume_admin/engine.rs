//! The engine calls of volume administration, with typed results.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::engine_http::request_json;

/// A volume as the engine lists it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Volume {
    pub(super) name: String,
    pub(super) driver: String,
    pub(super) mountpoint: PathBuf,
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) options: Option<BTreeMap<String, String>>,
}

impl Volume {
    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Whether the data is in the engine's own directory. `docker volume prune` deletes only such volumes.
    pub(super) fn is_plain(&self) -> bool {
        self.driver == "local" && self.options.as_ref().is_none_or(BTreeMap::is_empty)
    }

    /// A path next to the data directory. The engine deletes it together with the volume.
    pub(super) fn sibling(&self, name: &str) -> PathBuf {
        self.mountpoint.with_file_name(name)
    }

    /// The directory for shoal's own files about the volume.
    pub(super) fn metadata(&self) -> PathBuf {
        self.sibling("shoal")
    }

    pub(super) fn dirs(&self) -> copies::Dirs {
        copies::Dirs { data: self.mountpoint.clone(), meta_dir: self.metadata() }
    }

    /// Whether the data directory was deleted without the engine's knowledge. False if shoal cannot see the engine's
    /// directory at all.
    pub(super) fn lacks_directory(&self) -> bool {
        self.mountpoint.ancestors().nth(2).is_some_and(Path::is_dir) && !self.mountpoint.is_dir()
    }

    /// Whether the data directory can be read and has no entries.
    pub(super) fn is_empty(&self) -> bool {
        std::fs::read_dir(&self.mountpoint).is_ok_and(|mut entries| entries.next().is_none())
    }
}

/// A container as the engine lists it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) state: String,
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) mounts: Option<Vec<Mount>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Mount {
    #[serde(rename = "Name")]
    pub(super) name: String,
    #[serde(rename = "RW")]
    pub(super) writable: bool,
}

impl Container {
    pub(super) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused")
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().flatten().map(|mount| mount.name.as_str())
    }

    pub(super) fn writes(&self, volume: &str) -> bool {
        let mut mounts = self.mounts.iter().flatten();
        self.is_running() && mounts.any(|mount| mount.name == volume && mount.writable)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Engine {
    pub(super) socket: PathBuf,
}

impl Engine {
    /// Calls the engine. Returns `None` for a 404, and the engine's message for any other error.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, String> {
        let (status, response) = request_json(&self.socket, method, path, body).await?;
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            _ if status.is_success() || status == StatusCode::NOT_MODIFIED => Ok(Some(response)),
            _ => Err(response["message"]
                .as_str()
                .map_or_else(|| format!("the engine responded with {status}"), str::to_owned)),
        }
    }

    /// Lists only local volumes, because volume plugins may be slow to respond.
    pub(super) async fn local_volumes(&self) -> Result<Vec<Volume>, String> {
        self.volumes("driver", "local").await
    }

    pub(super) async fn volumes(&self, filter: &str, value: &str) -> Result<Vec<Volume>, String> {
        let path = format!("/volumes?{}", filters(&json!({ filter: [value] })));
        let mut response = self.call(Method::GET, &path, None).await?.unwrap_or_default();
        let volumes = response.get_mut("Volumes").ok_or("the engine returned no volume list")?;
        Ok(parse::<Option<_>>(volumes.take())?.unwrap_or_default())
    }

    pub(super) async fn volume(&self, name: &str) -> Result<Option<Volume>, String> {
        self.call(Method::GET, &volume_path(name)?, None).await?.map(parse).transpose()
    }

    pub(super) async fn create_volume(&self, name: &str, labels: Value) -> Result<Volume, String> {
        let body = json!({ "Name": name, "Labels": labels });
        parse(self.call(Method::POST, "/volumes/create", Some(&body)).await?.unwrap_or_default())
    }

    /// Succeeds if the volume does not exist.
    pub(super) async fn remove_volume(&self, name: &str) -> Result<(), String> {
        self.call(Method::DELETE, &volume_path(name)?, None).await.map(drop)
    }

    /// Stopped containers are included.
    pub(super) async fn containers(
        &self,
        filter: &str,
        value: &str,
    ) -> Result<Vec<Container>, String> {
        let path = format!("/containers/json?all=1&{}", filters(&json!({ filter: [value] })));
        parse(self.call(Method::GET, &path, None).await?.unwrap_or_default())
    }

    /// The running containers that can write to a volume.
    pub(super) async fn writers(&self, volume: &str) -> Result<Vec<Container>, String> {
        let mut containers = self.containers("volume", volume).await?;
        containers.retain(|container| container.writes(volume));
        Ok(containers)
    }
}

pub(super) fn filters(filters: &Value) -> String {
    // A pair of strings can always be encoded.
    serde_urlencoded::to_string([("filters", filters.to_string())]).unwrap_or_default()
}

/// Applies the engine's rule for the names of local volumes. A name that passes is safe in a URL and as a file name.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.chars().all(allowed) && name.len() <= 255 {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a volume name: use up to 255 letters, digits, '_', '.' and '-', starting with a letter or digit"
    ))
}

fn volume_path(name: &str) -> Result<String, String> {
    check_name(name).map(|()| format!("/volumes/{name}"))
}

fn parse<T: DeserializeOwned>(response: Value) -> Result<T, String> {
    serde_json::from_value(response)
        .map_err(|error| format!("cannot read the engine's response: {error}"))
}
