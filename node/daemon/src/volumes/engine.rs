//! What is asked of this host's engine about volumes: where they are, and which containers write them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hyper::Method;
use serde_json::{Value, json};

use crate::engine_http::ask_json;

/// A volume's directories: its data, and a place beside it that goes when the volume is removed.
#[derive(Clone, Debug)]
pub(crate) struct Folders {
    pub(crate) data: PathBuf,
    pub(crate) beside: PathBuf,
}

impl Folders {
    /// # Errors
    /// Where shoal does not see them. What is copied there would stay in shoal's own container, and a task would find an empty volume.
    pub(crate) fn seen(self) -> Result<Self, String> {
        if self.data.is_dir() {
            return Ok(self);
        }
        let all = self.data.ancestors().nth(2).unwrap_or(&self.data).display();
        Err(format!(
            "the engine has the volume in {}, and shoal finds no such folder. If shoal runs in a container, start that with -v {all}:{all}",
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

    fn folders(found: &Value) -> Result<Folders, String> {
        let data = Path::new(found["Mountpoint"].as_str().unwrap_or_default());
        let parent = data.parent().filter(|_| data.is_absolute());
        let parent = parent.ok_or("the engine does not say where the volume is")?;
        Ok(Folders { data: data.to_owned(), beside: parent.join("shoal") })
    }

    /// `None` if the engine has no such volume.
    async fn describe(&self, volume: &str) -> Result<Option<Value>, String> {
        let path = format!("/volumes/{volume}");
        match ask_json(&self.socket, Method::GET, &path, None).await? {
            (status, found) if status.is_success() => Ok(Some(found)),
            (status, _) if status.as_u16() == 404 => Ok(None),
            (_, said) => Err(refusal(&said)),
        }
    }

    /// `None` if the engine has no such volume.
    pub(crate) async fn find(&self, volume: &str) -> Result<Option<Folders>, String> {
        self.describe(volume).await?.map(|found| Self::folders(&found)).transpose()
    }

    /// Like [`Engine::find`], but `Some(None)` for a volume whose data is not in its own directory: the engine mounts one with a
    /// device or another driver only while a container uses it.
    pub(crate) async fn inspect(&self, volume: &str) -> Result<Option<Option<Folders>>, String> {
        let Some(found) = self.describe(volume).await? else { return Ok(None) };
        let mounted = found["Driver"] != "local" || !found["Options"]["device"].is_null();
        (!mounted).then(|| Self::folders(&found)).transpose().map(Some)
    }

    /// Those that have this label, by their names.
    pub(crate) async fn labelled(&self, label: &str) -> Result<Vec<(String, Folders)>, String> {
        let found = self.list("/volumes", &json!({ "label": [label] })).await?;
        let named =
            |one: &Value| Some((one["Name"].as_str()?.to_owned(), Self::folders(one).ok()?));
        Ok(found["Volumes"].as_array().into_iter().flatten().filter_map(named).collect())
    }

    async fn list(&self, path: &str, filters: &Value) -> Result<Value, String> {
        let query = serde_urlencoded::to_string([("filters", filters.to_string())]);
        let path = format!("{path}?{}", query.map_err(|error| error.to_string())?);
        match ask_json(&self.socket, Method::GET, &path, None).await? {
            (status, found) if status.is_success() => Ok(found),
            (_, said) => Err(refusal(&said)),
        }
    }

    /// Finds it, or makes it.
    pub(crate) async fn make(&self, volume: &str, label: &str) -> Result<Folders, String> {
        self.create(volume, &[(label.to_owned(), String::new())].into()).await
    }

    pub(crate) async fn create(
        &self,
        volume: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<Folders, String> {
        let body = json!({ "Name": volume, "Labels": labels });
        match ask_json(&self.socket, Method::POST, "/volumes/create", Some(&body)).await? {
            (status, found) if status.is_success() => Self::folders(&found),
            (_, said) => Err(refusal(&said)),
        }
    }

    /// The first processes of the running containers that mount the volume read-write.
    pub(crate) async fn users(&self, volume: &str) -> Result<Vec<u32>, String> {
        let found = self.list("/containers/json", &json!({ "volume": [volume] })).await?;
        let mut users = Vec::new();
        let writes = |container: &&Value| {
            let mut mounts = container["Mounts"].as_array().into_iter().flatten();
            mounts.any(|mount| mount["Name"] == volume && mount["RW"] != false)
        };
        for container in found.as_array().into_iter().flatten().filter(writes) {
            users.extend(self.process(container["Id"].as_str().unwrap_or_default()).await?);
        }
        users.sort_unstable();
        Ok(users)
    }

    /// The first process of a container, while it runs.
    pub(crate) async fn process(&self, container: &str) -> Result<Option<u32>, String> {
        let path = format!("/containers/{container}/json");
        let (status, found) = ask_json(&self.socket, Method::GET, &path, None).await?;
        let pid = found["State"]["Pid"].as_u64().and_then(|pid| u32::try_from(pid).ok());
        Ok(pid.filter(|pid| status.is_success() && *pid != 0))
    }
}

fn refusal(said: &Value) -> String {
    said["message"].as_str().unwrap_or("the engine refuses without a word").to_owned()
}
