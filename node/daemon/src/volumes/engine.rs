//! Engine queries for replication: where volumes are stored, and which containers write to them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hyper::Method;
use serde_json::{Value, json};

use crate::engine_http::request_json;

/// A volume's data directory, and a sibling metadata directory that is deleted with the volume.
#[derive(Clone, Debug)]
pub(crate) struct VolumeDirs {
    pub(crate) data: PathBuf,
    pub(crate) metadata: PathBuf,
}

impl VolumeDirs {
    /// # Errors
    /// Fails if shoal cannot see the data directory. Copied data would then stay in shoal's own container, and a task
    /// would find an empty volume.
    pub(crate) fn require_visible(self) -> Result<Self, String> {
        if self.data.is_dir() {
            return Ok(self);
        }
        let volume_root = self.data.ancestors().nth(2).unwrap_or(&self.data).display();
        Err(format!(
            "the engine stores the volume in {}, but shoal cannot see that directory. If shoal runs in a container, start it with -v {volume_root}:{volume_root}",
            self.data.display()
        ))
    }
}

#[derive(Debug)]
pub(crate) struct Engine {
    socket: PathBuf,
}

impl Engine {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    fn parse_dirs(found: &Value) -> Result<VolumeDirs, String> {
        let data = Path::new(found["Mountpoint"].as_str().unwrap_or_default());
        let parent = data.parent().filter(|_| data.is_absolute());
        let parent = parent.ok_or("the engine reports no mountpoint for the volume")?;
        Ok(VolumeDirs { data: data.to_owned(), metadata: parent.join("shoal") })
    }

    /// `None` if the engine has no such volume.
    async fn describe(&self, volume: &str) -> Result<Option<Value>, String> {
        let path = format!("/volumes/{volume}");
        match request_json(&self.socket, Method::GET, &path, None).await? {
            (status, found) if status.is_success() => Ok(Some(found)),
            (status, _) if status.as_u16() == 404 => Ok(None),
            (_, body) => Err(error_message(&body)),
        }
    }

    /// `None` if the engine has no such volume.
    pub(crate) async fn find(&self, volume: &str) -> Result<Option<VolumeDirs>, String> {
        self.describe(volume).await?.map(|found| Self::parse_dirs(&found)).transpose()
    }

    /// Like [`Engine::find`], but returns `Some(None)` for a volume whose data is not in its own directory. The engine
    /// mounts a volume with a device or another driver only while a container uses it.
    pub(crate) async fn inspect(&self, volume: &str) -> Result<Option<Option<VolumeDirs>>, String> {
        let Some(found) = self.describe(volume).await? else { return Ok(None) };
        let mounted = found["Driver"] != "local" || !found["Options"]["device"].is_null();
        (!mounted).then(|| Self::parse_dirs(&found)).transpose().map(Some)
    }

    /// Returns the names and directories of the volumes with this label.
    pub(crate) async fn labelled(&self, label: &str) -> Result<Vec<(String, VolumeDirs)>, String> {
        let found = self.list("/volumes", &json!({ "label": [label] })).await?;
        let named = |volume: &Value| {
            Some((volume["Name"].as_str()?.to_owned(), Self::parse_dirs(volume).ok()?))
        };
        Ok(found["Volumes"].as_array().into_iter().flatten().filter_map(named).collect())
    }

    async fn list(&self, path: &str, filters: &Value) -> Result<Value, String> {
        let query = serde_urlencoded::to_string([("filters", filters.to_string())]);
        let path = format!("{path}?{}", query.map_err(|error| error.to_string())?);
        match request_json(&self.socket, Method::GET, &path, None).await? {
            (status, found) if status.is_success() => Ok(found),
            (_, body) => Err(error_message(&body)),
        }
    }

    /// Creates a volume with an empty-valued label, or returns it if it exists.
    pub(crate) async fn create_labelled(
        &self,
        volume: &str,
        label: &str,
    ) -> Result<VolumeDirs, String> {
        self.create(volume, &[(label.to_owned(), String::new())].into()).await
    }

    pub(crate) async fn create(
        &self,
        volume: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<VolumeDirs, String> {
        let body = json!({ "Name": volume, "Labels": labels });
        match request_json(&self.socket, Method::POST, "/volumes/create", Some(&body)).await? {
            (status, found) if status.is_success() => Self::parse_dirs(&found),
            (_, body) => Err(error_message(&body)),
        }
    }

    /// Returns the main PIDs of the running containers that mount the volume read-write.
    pub(crate) async fn writer_pids(&self, volume: &str) -> Result<Vec<u32>, String> {
        let found = self.list("/containers/json", &json!({ "volume": [volume] })).await?;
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

    /// Returns the main PID of a container, if it is running.
    pub(crate) async fn main_pid(&self, container: &str) -> Result<Option<u32>, String> {
        let path = format!("/containers/{container}/json");
        let (status, found) = request_json(&self.socket, Method::GET, &path, None).await?;
        let pid = found["State"]["Pid"].as_u64().and_then(|pid| u32::try_from(pid).ok());
        Ok(pid.filter(|pid| status.is_success() && *pid != 0))
    }
}

fn error_message(body: &Value) -> String {
    body["message"].as_str().unwrap_or("the engine returned an error without a message").to_owned()
}
