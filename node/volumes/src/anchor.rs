//! Prune protection: one running container per host that mounts every volume which must not be deleted.
//!
//! The engine prunes volumes that no container references, and `docker system prune` removes stopped containers first. So only a
//! running container protects a volume. The anchor mounts its volumes read-only and does nothing else. A container's mounts cannot
//! be changed, so a new anchor is started before the old one is removed.
//!
//! A tmpfs covers each mount. The engine then counts the volume as used but does not open its directory, so the anchor also
//! starts while the image of a sized volume is not mounted, as after a reboot.
//!
//! The anchor has neither a network nor capabilities, and its image is `shoal-anchor:1`. The engine restarts it after a
//! reboot, and it is replaced if it is removed. It goes away when there is nothing to protect, or the node leaves the
//! cluster.

mod open_files;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request};
use serde_json::{Value, json};
use shoal_engine::DockerClient;
use shoal_engine::features::is_in_snap;
use shoal_engine::owner::Owner;
use shoal_model::io::runtime::label;
use shoal_system::lock::locked;
use shoal_wire::containers::PLACEHOLDER_LABEL;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::anchor_image::{self, EXECUTABLE, REPOSITORY, TAG};
use super::engine::{Container, Engine};

/// The anchor's label, whose value is the node ID. The anchor lacks [`label::NODE`], so the runtime does not take it
/// for a task.
pub const LABEL: &str = shoal_wire::containers::ANCHOR_LABEL;
/// Internal label: On a volume that the engine had to create for an anchor's mount: the anchor's name.
const CREATED_FOR: &str = "shoal.anchor.created";
/// Internal label: Marks an anchor whose mounts a tmpfs covers.
///
/// An anchor that lacks it is replaced.
const COVERED: &str = "shoal.anchor.covered";
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// A handle on this node's anchor container.
#[derive(Clone, Debug)]
pub struct Anchor {
    pub(crate) engine: Engine,
    pub(crate) owner: Owner,
    /// Serialises all changes.
    update_lock: Arc<tokio::sync::Mutex<()>>,
    /// Keeps an anchor and a placeholder from both importing the image.
    creation_lock: Arc<tokio::sync::Mutex<()>>,
    warning: Arc<Mutex<Option<String>>>,
}

impl Anchor {
    pub fn new(client: DockerClient, owner: Owner) -> Self {
        Self {
            engine: Engine { client },
            owner,
            update_lock: Arc::default(),
            creation_lock: Arc::default(),
            warning: Arc::default(),
        }
    }

    /// Returns the reason why volumes are not fully protected, if any.
    pub fn warning(&self) -> Option<String> {
        locked(&self.warning).clone()
    }

    /// Makes the anchor mount exactly the volumes in `desired` that exist. With an empty set the anchor is removed.
    pub(crate) async fn protect(&self, desired: &BTreeSet<String>) -> Result<(), String> {
        let _guard = self.update_lock.lock().await;
        let result = self.replace(desired.clone(), None).await;
        let error = if desired.is_empty() { None } else { result.as_ref().err() };
        let warning = error.map(|error| {
            format!("`docker system prune --volumes` can delete volumes on this host: {error}")
        });
        let previous = std::mem::replace(&mut *locked(&self.warning), warning.clone());
        if let (None, Some(warning)) = (previous, warning) {
            warn!("{warning}");
        }
        result
    }

    /// Releases a volume from the anchor and removes it. Succeeds if the volume does not exist.
    ///
    /// # Errors
    /// Returns the engine's error, for example if another container uses the volume.
    pub(crate) async fn remove_volume(&self, name: &str) -> Result<(), String> {
        self.without(name, self.engine.remove_volume(name)).await?
    }

    /// Runs `action` while the anchor does not hold the volume and its image is unmounted. If the volume is still there
    /// afterwards, the next housekeeping pass protects it again.
    pub async fn without<T>(
        &self,
        name: &str,
        action: impl Future<Output = T>,
    ) -> Result<T, String> {
        let _guard = self.update_lock.lock().await;
        let users = self.engine.containers("volume", name).await?;
        // While another container uses the volume, the engine refuses to remove it anyway.
        if !users.is_empty() && users.iter().all(|user| self.is_own(user)) {
            let held = users.iter().flat_map(Container::volumes).filter(|held| *held != name);
            let replaced = self.replace(held.map(str::to_owned).collect(), Some(name)).await;
            // The old anchor may have been replaced even if the new anchor failed to start.
            if replaced.is_err() && !self.engine.containers("volume", name).await?.is_empty() {
                replaced?;
            }
        }
        // The engine cannot remove a mount point. If it does not know the volume, `action` reports that.
        if users.iter().all(|user| self.is_own(user))
            && let Ok(Some(volume)) = self.engine.describe(name).await
            && !volume.is_external()
            && volume.image().exists()
        {
            let result = volume.image().while_unmounted(action).await;
            return result.map_err(|error| format!("cannot unmount volume {name}: {error}"));
        }
        Ok(action.await)
    }

    /// Removes the anchor when the node leaves the cluster. The placeholders stay, because the host keeps outdated copies of
    /// the stacks' data, on which Compose would start.
    pub async fn remove(&self) {
        if let Err(error) = self.protect(&BTreeSet::new()).await {
            warn!(%error, "cannot remove the anchor container: remove it with docker rm -f");
        }
    }

    fn is_own(&self, container: &Container) -> bool {
        let value = |key: &str| container.labels.as_ref()?.get(key).cloned();
        value(PLACEHOLDER_LABEL).is_none()
            && value(LABEL) == Some(self.owner.node.to_string())
            && value(label::CLUSTER) == Some(self.owner.cluster.to_string())
    }

    /// An old anchor that holds the volume `released` is removed even if the new one does not start.
    async fn replace(
        &self,
        mut desired: BTreeSet<String>,
        released: Option<&str>,
    ) -> Result<(), String> {
        let mut anchors = self.engine.containers("label", LABEL).await?;
        anchors.retain(|container| self.is_own(container));
        let mut is_snap = false;
        if !desired.is_empty() {
            // The engine would create a missing volume, and cannot start a container with a volume whose directory is gone.
            let mut usable = self.engine.local_volumes().await?;
            usable.retain(|volume| volume.is_plain() && !volume.lacks_directory());
            is_snap = usable.iter().any(|volume| is_in_snap(&volume.mountpoint));
            let usable: BTreeSet<String> = usable.into_iter().map(|volume| volume.name).collect();
            desired.retain(|name| usable.contains(name));
        }
        if desired.is_empty() {
            return self.remove_all(&anchors).await;
        }
        let desired: BTreeSet<&str> = desired.iter().map(String::as_str).collect();
        anchors.sort_by_key(|anchor| !anchor.is_running());
        let fitting = anchors.iter().position(|anchor| {
            anchor.volumes().collect::<BTreeSet<_>>() == desired
                && anchor.labels.as_ref().is_some_and(|labels| labels.contains_key(COVERED))
                && !matches!(anchor.state.as_str(), "removing" | "dead")
        });
        let current = match fitting {
            Some(position) => anchors.remove(position),
            None => self.create(&desired, is_snap).await?,
        };
        let started = if current.is_running() { Ok(()) } else { self.start(&current).await };
        for old in &anchors {
            // A running anchor with some of the volumes protects better than a stopped one with all of them.
            let helps = old.is_running() && old.volumes().all(|name| Some(name) != released);
            if started.is_ok() || !helps {
                self.remove_container(&old.id).await?;
            }
        }
        started.map_err(|error| {
            format!("the anchor container was created, which protects against `docker volume prune` only, but does not start: {error}")
        })
    }

    async fn start(&self, anchor: &Container) -> Result<(), String> {
        let path = format!("/containers/{}/start", anchor.id);
        let started = self.engine.call(Method::POST, &path, None).await?;
        started.map(drop).ok_or_else(|| "it has just been removed".to_owned())
    }

    async fn create(&self, volumes: &BTreeSet<&str>, is_snap: bool) -> Result<Container, String> {
        let name = format!("{REPOSITORY}-{:08x}", rand::random::<u32>());
        let (path, mut body) =
            (format!("/containers/create?name={name}"), self.spec(&name, volumes));
        if is_snap {
            body["HostConfig"]["SecurityOpt"] = Value::Null;
        }
        let id = self.create_from_image(&path, body).await?;
        // The engine recreates, empty, any volume deleted since the listing. That must not be mistaken for the data.
        let mut recreated = self.engine.local_volumes().await?;
        recreated.retain(|volume| volume.label(CREATED_FOR) == Some(&name) && volume.is_empty());
        if recreated.is_empty() {
            return Ok(Container { id, ..Container::default() });
        }
        self.remove_container(&id).await?;
        for volume in recreated.iter().filter(|volume| !volume.metadata().exists()) {
            self.engine.remove_volume(&volume.name).await?;
        }
        Err("a volume was deleted while the anchor container was being created".to_owned())
    }

    /// Creates a container of the built-in image, which is imported if the engine lacks it. Returns the container's id.
    pub(crate) async fn create_from_image(
        &self,
        path: &str,
        body: Value,
    ) -> Result<String, String> {
        let _guard = self.creation_lock.lock().await;
        let mut created = self.create_container(path, body.clone()).await?;
        if created.is_none() {
            self.import_image().await?;
            created = self.create_container(path, body).await?;
        }
        let id = created.as_ref().and_then(|created| created["Id"].as_str());
        Ok(id.ok_or("the anchor's image was removed right after its import")?.to_owned())
    }

    /// Docker does not document covered mounts, so an engine that refuses them gets plain ones.
    async fn create_container(&self, path: &str, mut body: Value) -> Result<Option<Value>, String> {
        match self.engine.call(Method::POST, path, Some(&body)).await {
            Err(error) if error.to_lowercase().contains("duplicate mount") => {
                warn!(%error, "on this engine, an unmounted image suspends the prune protection of all volumes");
                body["HostConfig"]["Tmpfs"] = Value::Null;
                self.engine.call(Method::POST, path, Some(&body)).await
            }
            result => result,
        }
    }

    fn spec(&self, name: &str, volumes: &BTreeSet<&str>) -> Value {
        let target = |volume: &str| format!("/volumes/{volume}");
        let covers = Value::from_iter(volumes.iter().map(|volume| (target(volume), "ro")));
        let mount = |volume: &&str| {
            json!({
                "Type": "volume", "Source": volume, "Target": target(volume), "ReadOnly": true,
                "VolumeOptions": { "NoCopy": true, "Labels": { CREATED_FOR: name } },
            })
        };
        json!({
            "Image": Self::image(),
            "Entrypoint": [Self::entrypoint()],
            "User": "65534:65534",
            "Labels": { LABEL: self.owner.node.to_string(), label::CLUSTER: self.owner.cluster.to_string(), COVERED: "" },
            // Process 1 ignores signals for which it has no handler, and the engine's shutdown would wait for it.
            "StopSignal": "SIGKILL",
            "NetworkDisabled": true,
            "HostConfig": {
                "Mounts": volumes.iter().map(mount).collect::<Vec<_>>(),
                "Tmpfs": covers,
                "NetworkMode": "none",
                "CapDrop": ["ALL"],
                "SecurityOpt": ["no-new-privileges"],
                "ReadonlyRootfs": true,
                "Init": false,
                "LogConfig": { "Type": "none" },
                "RestartPolicy": { "Name": "always" },
            },
        })
    }

    /// The built-in image, which the sandboxes of pods run too.
    pub fn image() -> String {
        format!("{REPOSITORY}:{TAG}")
    }

    pub fn entrypoint() -> String {
        format!("/{EXECUTABLE}")
    }

    /// # Errors
    /// Returns the engine's error.
    pub async fn import_image(&self) -> Result<(), String> {
        let imported = timeout(IMPORT_TIMEOUT, self.upload_image()).await;
        imported
            .unwrap_or_else(|_| Err("the engine does not respond".to_owned()))
            .map_err(|error| format!("cannot import the anchor's image: {error}"))
    }

    async fn upload_image(&self) -> Result<(), String> {
        let archive = anchor_image::archive().map_err(|error| error.to_string())?;
        let request =
            Request::post(format!("/images/create?fromSrc=-&repo={REPOSITORY}&tag={TAG}"))
                .header(HOST, "docker")
                .header(CONTENT_TYPE, "application/x-tar")
                .body(Body::from(archive))
                .map_err(|error| error.to_string())?;
        let response = self.engine.client.send(request).await?;
        let body = response.into_body().collect().await.map_err(|e| e.to_string())?.to_bytes();
        // An error response has a `message`. A failure after the response has begun is a line with an `error`.
        let lines = serde_json::Deserializer::from_slice(&body).into_iter::<Value>();
        let failure = lines.map_while(Result::ok).find_map(|line| {
            line.get("error").or(line.get("message"))?.as_str().map(str::to_owned)
        });
        failure.map_or(Ok(()), Err)
    }

    pub(crate) async fn remove_container(&self, id: &str) -> Result<(), String> {
        self.engine.call(Method::DELETE, &format!("/containers/{id}?force=1"), None).await.map(drop)
    }

    async fn remove_all(&self, anchors: &[Container]) -> Result<(), String> {
        for anchor in anchors {
            self.remove_container(&anchor.id).await?;
        }
        if !anchors.is_empty() {
            let image = format!("/images/{REPOSITORY}:{TAG}");
            // The engine refuses while another node's anchor, a placeholder or a sandbox uses it.
            if let Err(error) = self.engine.call(Method::DELETE, &image, None).await {
                debug!(%error, "cannot remove the anchor's image");
            }
        }
        Ok(())
    }
}
