//! An engine for tests, which keeps its volumes in a temporary directory as Docker does. It runs no containers.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use axum::extract::{self, Query, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use membership::id::{ClusterId, NodeId};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_engine::DockerClient;
use shoal_engine::owner::Owner;
use shoal_system::lock::locked;
use shoal_volume_sync::Dirs;
use tempfile::TempDir;

use crate::disk::LocalVolumes;
use crate::{Anchor, SharedStatus};

type Labels = BTreeMap<String, String>;
type Shared = State<Arc<Mutex<EngineState>>>;
type Parameters = Query<BTreeMap<String, String>>;

#[derive(Default)]
struct EngineState {
    root: PathBuf,
    volumes: BTreeMap<String, Labels>,
    /// The volumes that a container mounts, and whether it is running. The container is named like its volume.
    users: BTreeMap<String, bool>,
}

impl EngineState {
    fn create(&mut self, name: &str, labels: Labels) {
        fs::create_dir_all(self.root.join(name).join("_data")).unwrap();
        self.volumes.entry(name.to_owned()).or_insert(labels);
    }

    fn describe(&self, name: &str) -> Option<Value> {
        let (labels, mountpoint) = (self.volumes.get(name)?, self.root.join(name).join("_data"));
        Some(json!({ "Name": name, "Driver": "local", "Mountpoint": mountpoint, "Labels": labels }))
    }
}

pub(crate) struct FakeEngine {
    _directory: TempDir,
    state: Arc<Mutex<EngineState>>,
    pub(crate) local: LocalVolumes,
}

impl FakeEngine {
    pub(crate) fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, socket) = (directory.path().join("volumes"), directory.path().join("socket"));
        fs::create_dir(&root).unwrap();
        fs::write(root.join("metadata.db"), "").unwrap();
        let state = Arc::new(Mutex::new(EngineState { root, ..EngineState::default() }));
        let router = Router::new()
            .route("/volumes", get(list_volumes))
            .route("/volumes/create", post(create_volume))
            .route("/volumes/{name}", get(inspect_volume).delete(remove_volume))
            .route("/containers/json", get(list_containers))
            .route("/containers/{id}/json", get(async || Json(json!({ "State": { "Pid": 1 } }))))
            .with_state(Arc::clone(&state));
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(axum::serve(listener, router).into_future());
        let owner = Owner { cluster: ClusterId(1), node: NodeId(1) };
        let anchor = Anchor::new(DockerClient::new(socket), owner);
        Self {
            _directory: directory,
            state,
            local: LocalVolumes::new(anchor, SharedStatus::default()),
        }
    }

    pub(crate) fn root(&self) -> PathBuf {
        locked(&self.state).root.clone()
    }

    /// Replaces its volumes with those that are in another directory.
    pub(crate) fn take_over(&self, root: &Path, volumes: BTreeMap<String, Labels>) {
        let mut state = locked(&self.state);
        (state.root, state.volumes) = (root.to_owned(), volumes);
    }

    pub(crate) fn dirs(&self, name: &str) -> Dirs {
        let directory = self.root().join(name);
        Dirs { data: directory.join("_data"), meta_dir: directory.join("shoal") }
    }

    /// Creates a volume with one file.
    pub(crate) fn create(&self, name: &str, content: &str) {
        locked(&self.state).create(name, Labels::new());
        self.write(name, content);
    }

    pub(crate) fn write(&self, name: &str, content: &str) {
        fs::write(self.dirs(name).data.join("file"), content).unwrap();
    }

    pub(crate) fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.dirs(name).data.join("file")).ok()
    }

    pub(crate) fn volumes(&self) -> Vec<String> {
        locked(&self.state).volumes.keys().cloned().collect()
    }

    pub(crate) fn add_container(&self, volume: &str, is_running: bool) {
        locked(&self.state).users.insert(volume.to_owned(), is_running);
    }

    pub(crate) fn remove_containers(&self) {
        locked(&self.state).users.clear();
    }
}

/// The sorted entries of a directory.
pub(crate) fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names =
        Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

/// Adds a directory that replication skips, because its path is too long. No other kind can be made without root.
pub(crate) fn add_skipped_directory(data: &Path) {
    let name = "d".repeat(250);
    for _ in 0..17 {
        fs::create_dir(data.join("outer")).unwrap();
        if data.join(&name).exists() {
            fs::rename(data.join(&name), data.join("outer").join(&name)).unwrap();
        }
        fs::rename(data.join("outer"), data.join(&name)).unwrap();
    }
}

fn find_filter(Query(parameters): &Parameters, key: &str) -> Option<String> {
    let mut filters: BTreeMap<String, Vec<String>> =
        serde_json::from_str(&parameters["filters"]).unwrap();
    filters.remove(key)?.pop()
}

async fn list_volumes(State(state): Shared, parameters: Parameters) -> Json<Value> {
    let (state, label) = (locked(&state), find_filter(&parameters, "label"));
    let matches = |labels: &Labels| label.as_ref().is_none_or(|label| labels.contains_key(label));
    let found = state.volumes.iter().filter(|(_, labels)| matches(labels));
    Json(json!({ "Volumes": Vec::from_iter(found.map(|(name, _)| state.describe(name))) }))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewVolume {
    name: String,
    labels: Labels,
}

async fn create_volume(State(state): Shared, Json(new): Json<NewVolume>) -> Json<Option<Value>> {
    let mut state = locked(&state);
    state.create(&new.name, new.labels);
    Json(state.describe(&new.name))
}

async fn inspect_volume(
    State(state): Shared,
    extract::Path(name): extract::Path<String>,
) -> Result<Json<Value>, StatusCode> {
    locked(&state).describe(&name).map(Json).ok_or(StatusCode::NOT_FOUND)
}

async fn remove_volume(
    State(state): Shared,
    extract::Path(name): extract::Path<String>,
) -> StatusCode {
    let mut state = locked(&state);
    if state.users.contains_key(&name) {
        return StatusCode::CONFLICT;
    }
    if state.volumes.remove(&name).is_none() {
        return StatusCode::NOT_FOUND;
    }
    fs::remove_dir_all(state.root.join(name)).unwrap();
    StatusCode::NO_CONTENT
}

async fn list_containers(State(state): Shared, parameters: Parameters) -> Json<Value> {
    let container = find_filter(&parameters, "volume").and_then(|volume| {
        let is_running = *locked(&state).users.get(&volume)?;
        if !is_running && !parameters.contains_key("all") {
            return None;
        }
        let state = if is_running { "running" } else { "exited" };
        Some(json!({ "Id": volume, "State": state, "Mounts": [{ "Name": volume, "RW": true }] }))
    });
    Json(Value::from_iter(container))
}
