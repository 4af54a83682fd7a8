//! The engine calls of volume replication and administration, with typed results.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use shoal_engine::DockerClient;
use shoal_engine::http::filters;
use shoal_model::io::runtime::label;
pub use shoal_model::spec::volumes::check_name;
use shoal_volume_sync::Dirs;
use tracing::debug;

use crate::sized::Image;

/// # Errors
/// Fails if shoal cannot see the data directory. Copied data would then stay in shoal's own container, and a task
/// would find an empty volume.
pub(crate) fn require_visible(dirs: Dirs) -> Result<Dirs, String> {
    if dirs.data.is_dir() {
        return Ok(dirs);
    }
    let volume_root = dirs.data.ancestors().nth(2).unwrap_or(&dirs.data).display();
    Err(format!(
        "the engine stores the volume in {}, but shoal cannot see that directory. If shoal runs in a container, start it with -v {volume_root}:{volume_root}",
        dirs.data.display()
    ))
}

/// A volume as the engine lists it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) driver: String,
    pub(crate) mountpoint: PathBuf,
    pub(crate) labels: Option<BTreeMap<String, String>>,
    pub(crate) options: Option<BTreeMap<String, String>>,
}

impl Volume {
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Whether the data is in the engine's own directory. `docker volume prune` deletes only such volumes.
    pub(crate) fn is_plain(&self) -> bool {
        self.driver == "local" && self.options.as_ref().is_none_or(BTreeMap::is_empty)
    }

    /// A path next to the data directory. The engine deletes it together with the volume.
    pub(crate) fn sibling(&self, name: &str) -> PathBuf {
        self.mountpoint.with_file_name(name)
    }

    /// The directory for shoal's own files about the volume.
    pub(crate) fn metadata(&self) -> PathBuf {
        self.sibling("shoal")
    }

    fn volume_dirs(&self) -> Result<Dirs, String> {
        if !self.mountpoint.is_absolute() || self.mountpoint.parent().is_none() {
            return Err("the engine reports no mountpoint for the volume".to_owned());
        }
        Ok(self.dirs())
    }

    /// Whether the engine mounts the data from elsewhere. Any access to such a directory may hang.
    pub(crate) fn is_external(&self) -> bool {
        self.driver != "local"
            || self.options.as_ref().is_some_and(|options| options.contains_key("device"))
    }

    async fn mount_image(&self) -> Result<(), String> {
        if self.is_external() { Ok(()) } else { self.image().mount().await }
    }

    pub(crate) fn image(&self) -> Image {
        Image::of(&self.mountpoint)
    }

    pub(crate) fn dirs(&self) -> Dirs {
        Dirs { data: self.mountpoint.clone(), meta_dir: self.metadata() }
    }

    /// Whether the data directory was deleted without the engine's knowledge. False if shoal cannot see the engine's
    /// directory at all.
    pub(crate) fn lacks_directory(&self) -> bool {
        self.mountpoint.ancestors().nth(2).is_some_and(Path::is_dir)
            && !self.mountpoint.is_dir()
            && !self.image().exists()
    }

    /// Whether the data directory can be read and has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        std::fs::read_dir(&self.mountpoint).is_ok_and(|mut entries| entries.next().is_none())
    }
}

/// A container as the engine lists it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) names: Option<Vec<String>>,
    pub(crate) state: String,
    pub(crate) labels: Option<BTreeMap<String, String>>,
    pub(crate) mounts: Option<Vec<Mount>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mount {
    #[serde(rename = "Name")]
    pub(crate) name: String,
    #[serde(rename = "Source")]
    pub(crate) source: PathBuf,
    #[serde(rename = "RW")]
    pub(crate) writable: bool,
}

impl Mount {
    /// Whether it gives write access to any part of a host's directory. A tmpfs has no source.
    fn can_write(&self, directory: &Path) -> bool {
        let overlaps = self.source.starts_with(directory) || directory.starts_with(&self.source);
        self.writable && self.source.is_absolute() && overlaps
    }
}

impl Container {
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused")
    }

    pub(crate) fn volumes(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().flatten().map(|mount| mount.name.as_str())
    }

    pub(crate) fn writes(&self, volume: &str) -> bool {
        let mut mounts = self.mounts.iter().flatten();
        self.is_running() && mounts.any(|mount| mount.name == volume && mount.writable)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Engine {
    pub(crate) client: DockerClient,
}

impl Engine {
    /// Calls the engine. Returns `None` for a 404, and the engine's message for any other error.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, String> {
        let result = self.client.json(method, path, body).await;
        let (status, response) =
            result.map_err(|reason| format!("no response from the container engine: {reason}"))?;
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            _ if status.is_success() || status == StatusCode::NOT_MODIFIED => Ok(Some(response)),
            _ => Err(response["message"]
                .as_str()
                .map_or_else(|| format!("the engine responded with {status}"), str::to_owned)),
        }
    }

    /// Lists only local volumes, because volume plugins may be slow to respond.
    pub(crate) async fn local_volumes(&self) -> Result<Vec<Volume>, String> {
        self.volumes("driver", "local").await
    }

    pub(crate) async fn volumes(&self, filter: &str, value: &str) -> Result<Vec<Volume>, String> {
        let path = format!("/volumes?{}", filters(&json!({ filter: [value] })));
        let mut response = self.call(Method::GET, &path, None).await?.unwrap_or_default();
        let volumes = response.get_mut("Volumes").ok_or("the engine returned no volume list")?;
        let volumes = parse::<Option<Vec<Volume>>>(volumes.take())?.unwrap_or_default();
        for volume in &volumes {
            // One damaged or slow image must not hide the other volumes. Each use of it reports the error, or waits.
            if !volume.is_external()
                && let Err(error) = volume.image().mount_briefly().await
            {
                debug!(volume = volume.name, %error, "a listed volume is not usable");
            }
        }
        Ok(volumes)
    }

    /// Mounts the volume's image, if it has one.
    pub(crate) async fn volume(&self, name: &str) -> Result<Option<Volume>, String> {
        let Some(volume) = self.describe(name).await? else { return Ok(None) };
        volume.mount_image().await?;
        Ok(Some(volume))
    }

    /// Like [`Engine::volume`], but the volume's directories may not be usable.
    pub(crate) async fn describe(&self, name: &str) -> Result<Option<Volume>, String> {
        check_name(name)?;
        self.call(Method::GET, &format!("/volumes/{name}"), None).await?.map(parse).transpose()
    }

    pub(crate) async fn create_volume(&self, name: &str, labels: Value) -> Result<Volume, String> {
        let body = json!({ "Name": name, "Labels": labels });
        parse(self.call(Method::POST, "/volumes/create", Some(&body)).await?.unwrap_or_default())
    }

    /// Succeeds if the volume does not exist.
    pub(crate) async fn remove_volume(&self, name: &str) -> Result<(), String> {
        check_name(name)?;
        self.call(Method::DELETE, &format!("/volumes/{name}"), None).await.map(drop)
    }

    /// Stopped containers are included.
    pub(crate) async fn containers(
        &self,
        filter: &str,
        value: &str,
    ) -> Result<Vec<Container>, String> {
        let path = format!("/containers/json?all=1&{}", filters(&json!({ filter: [value] })));
        parse(self.call(Method::GET, &path, None).await?.unwrap_or_default())
    }

    /// The running containers that can write to a volume.
    pub(crate) async fn writers(&self, volume: &str) -> Result<Vec<Container>, String> {
        let mut containers = self.containers("volume", volume).await?;
        containers.retain(|container| container.writes(volume));
        Ok(containers)
    }

    /// `None` if the engine has no such volume.
    pub(crate) async fn find(&self, volume: &str) -> Result<Option<Dirs>, String> {
        self.volume(volume).await?.map(|found| found.volume_dirs()).transpose()
    }

    /// Like [`Engine::find`], but returns `Some(None)` for a volume whose data is not in its own directory. The engine
    /// mounts a volume with a device or another driver only while a container uses it.
    pub(crate) async fn inspect(&self, volume: &str) -> Result<Option<Option<Dirs>>, String> {
        let Some(found) = self.volume(volume).await? else { return Ok(None) };
        (!found.is_external()).then(|| found.volume_dirs()).transpose().map(Some)
    }

    /// Returns the names and directories of the volumes with this label.
    pub(crate) async fn labelled(&self, label: &str) -> Result<Vec<(String, Dirs)>, String> {
        let volumes = self.volumes("label", label).await?.into_iter();
        Ok(volumes
            .filter_map(|volume| volume.volume_dirs().ok().map(|dirs| (volume.name, dirs)))
            .collect())
    }

    /// Creates a volume, or returns it if it exists.
    pub(crate) async fn create(&self, volume: &str, labels: Value) -> Result<Dirs, String> {
        self.create_volume(volume, labels).await?.volume_dirs()
    }

    /// Returns the main PIDs of the running containers that mount the volume read-write.
    pub(crate) async fn writer_pids(&self, volume: &str) -> Result<Vec<u32>, String> {
        let path = format!("/containers/json?{}", filters(&json!({ "volume": [volume] })));
        let found = self
            .call(Method::GET, &path, None)
            .await?
            .ok_or("the engine returned no container list")?;
        let mut pids = Vec::new();
        let writes = |container: &&Value| {
            let mut mounts = container["Mounts"].as_array().into_iter().flatten();
            mounts.any(|mount| mount["Name"] == volume && mount["RW"] != false)
        };
        for container in found.as_array().into_iter().flatten().filter(writes) {
            pids.extend(self.main_pid(container["Id"].as_str().unwrap_or_default()).await?);
        }
        pids.sort_unstable();
        Ok(pids)
    }

    /// Returns the main PIDs of the running tasks that mount a host's directory, a part of it or a parent, read-write. Other
    /// containers are left out, because shoal's own may be among them.
    pub(crate) async fn directory_writer_pids(&self, directory: &Path) -> Result<Vec<u32>, String> {
        let (real, mut pids) =
            (directory.canonicalize().unwrap_or_else(|_| directory.to_owned()), Vec::new());
        let writes = |mount: &Mount| mount.can_write(directory) || mount.can_write(&real);
        for task in self.containers("label", label::NODE).await? {
            if task.is_running() && task.mounts.iter().flatten().any(writes) {
                pids.extend(self.main_pid(&task.id).await?);
            }
        }
        Ok(pids)
    }

    /// Returns the main PID of a container, if it is running.
    pub(crate) async fn main_pid(&self, container: &str) -> Result<Option<u32>, String> {
        let path = format!("/containers/{container}/json");
        let Some(found) = self.call(Method::GET, &path, None).await? else { return Ok(None) };
        let pid = found["State"]["Pid"].as_u64().and_then(|pid| u32::try_from(pid).ok());
        Ok(pid.filter(|pid| *pid != 0))
    }
}

fn parse<T: DeserializeOwned>(response: Value) -> Result<T, String> {
    serde_json::from_value(response)
        .map_err(|error| format!("cannot read the engine's response: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_written_through_its_parts_and_its_parents() {
        for (source, writable, expected) in [
            ("/srv/db", true, true),
            ("/srv/db/wal", true, true),
            ("/srv", true, true),
            ("/srv", false, false),
            ("/srv/db2", true, false),
            ("", true, false),
        ] {
            let mount = Mount { name: String::new(), source: source.into(), writable };
            assert_eq!(mount.can_write(Path::new("/srv/db")), expected, "{source}");
        }
    }
}
