//! Mounts a part of a volume without the engine's help, which needs Docker 26 and a part that exists before the task starts.
//!
//! A bind mount of a path inside the volume would be unsafe, because another container can replace it with a link to any host
//! path. The part is instead opened without following links, and bound through its descriptor to a staging path, which is the
//! source of the container's mount. The staging mount exists only while the engine needs it: for a start, and for a copy
//! into or out of the container.
//!
//! The request also has the whole volume, below [`HIDDEN`]. The engine then knows that the container uses the volume, which
//! replication relies on to freeze it. That mount is [never made](hide).

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, Mount, MountPoint, MountType,
};
use membership::id::TaskId;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use shoal_engine::{CallError, DockerClient};
use shoal_model::spec::composition::HIDDEN;
use shoal_system::lock::locked;
use shoal_system::task::spawn_blocking;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::{RuntimeState, observe, volume_setup};

/// Apart from the tasks' memory files, whose recursive removal would delete the data behind a leftover mount.
const STAGING: &str = "/run/shoal-subpaths";
/// The containers of one task use the same staging paths in turn.
static TURNS: std::sync::Mutex<BTreeMap<TaskId, Weak<Mutex<()>>>> =
    std::sync::Mutex::new(BTreeMap::new());

/// The path of the whole volume in the container, and the part of it.
type Part = (String, String);

/// The name contains the task id, so that an image cannot set it.
pub(super) fn label(task: TaskId) -> String {
    format!("shoal.subpaths.{task}")
}

fn parts(task: TaskId, labels: Option<&std::collections::HashMap<String, String>>) -> Vec<Part> {
    let text = labels.and_then(|labels| labels.get(&label(task)));
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

fn staging_path(task: TaskId, index: usize) -> PathBuf {
    Path::new(STAGING).join(format!("{task}.{index}"))
}

fn parts_of(task: TaskId, container: &ContainerInspectResponse) -> Vec<Part> {
    parts(task, container.config.as_ref().and_then(|config| config.labels.as_ref()))
}

/// The task and the index of the staging path that is the source of a mount.
fn parse_staging_path(mount: &MountPoint) -> Option<(TaskId, usize)> {
    let name = Path::new(mount.source.as_ref()?).strip_prefix(STAGING).ok()?;
    let (task, index) = name.to_str()?.split_once('.')?;
    Some((task.parse().ok()?, index.parse().ok()?))
}

/// The directory of the volume that the container has at `whole`.
fn root_of<'c>(container: &'c ContainerInspectResponse, whole: &str) -> Option<&'c Path> {
    let mount = volume_setup::mounted_at(container.mounts.as_deref()?, whole)?;
    mount.source.as_deref().map(Path::new)
}

/// The path on the host that a mount stands for, if its source is a staging path.
pub(super) fn locate(container: &ContainerInspectResponse, mount: &MountPoint) -> Option<PathBuf> {
    let (task, index) = parse_staging_path(mount)?;
    let (whole, subpath) = parts_of(task, container).into_iter().nth(index)?;
    Some(root_of(container, &whole)?.join(subpath))
}

pub(super) fn mounts(body: &mut ContainerCreateBody) -> &mut Vec<Mount> {
    body.host_config.get_or_insert_default().mounts.get_or_insert_default()
}

/// Whether the data is in the engine's own directory. Any other volume is mounted there only while a container uses it.
pub(super) fn is_plain(volume: &Mount) -> bool {
    volume.volume_options.as_ref().and_then(|options| options.driver_config.as_ref()).is_none_or(
        |driver| {
            matches!(driver.name.as_deref(), None | Some("" | "local")) && driver.options.is_none()
        },
    )
}

/// Mounts a part of the volume that the container has at `whole`.
pub(super) fn add(
    task: TaskId,
    body: &mut ContainerCreateBody,
    part: Part,
    target: &str,
    read_only: bool,
) {
    let mut all = parts(task, body.labels.as_ref());
    mounts(body).push(Mount {
        typ: Some(MountType::BIND),
        source: Some(staging_path(task, all.len()).to_string_lossy().into_owned()),
        target: Some(target.to_owned()),
        read_only: Some(read_only),
        ..Mount::default()
    });
    all.push(part);
    body.labels.get_or_insert_default().insert(label(task), serde_json::json!(all).to_string());
}

/// Replaces the sub-paths in a request for an engine that would ignore them.
///
/// # Errors
/// The volume is not a plain one.
pub(super) fn emulate(task: TaskId, body: &mut ContainerCreateBody) -> Result<(), String> {
    let count = body.host_config.iter().flat_map(|host| host.mounts.iter().flatten()).count();
    for index in 0..count {
        let volume = &mut mounts(body)[index];
        let Some(options) = volume.volume_options.as_mut() else { continue };
        let Some(subpath) = options.subpath.take() else { continue };
        options.no_copy = Some(true);
        if !is_plain(volume) {
            return Err("a sub-path of a volume with a driver or options needs Docker 26 or later on this host".to_owned());
        }
        let whole = format!("{HIDDEN}/part-{index}");
        let (target, read_only) = (volume.target.replace(whole.clone()), volume.read_only);
        add(task, body, (whole, subpath), &target.unwrap_or_default(), read_only == Some(true));
    }
    Ok(())
}

pub(super) fn is_hidden(target: &str) -> bool {
    Path::new(target).starts_with(HIDDEN)
}

/// Keeps the volumes below [`HIDDEN`] out of the container. The engine skips a mount whose target is also an entry of `Tmpfs`, but
/// still lists it.
pub(super) fn hide(body: &mut ContainerCreateBody) {
    let host = body.host_config.get_or_insert_default();
    let volumes = host.mounts.iter().flatten().filter(|mount| mount.typ == Some(MountType::VOLUME));
    for target in volumes.filter_map(|mount| mount.target.clone()).filter(|path| is_hidden(path)) {
        host.tmpfs.get_or_insert_default().insert(target, "ro,size=4k,mode=755".to_owned());
    }
}

/// Staging paths, which are unmounted and removed when this is dropped.
#[derive(Debug, Default)]
pub struct Staged {
    paths: Vec<PathBuf>,
    _turn: Option<OwnedMutexGuard<()>>,
}

impl Staged {
    /// Waits until nothing else uses the task's staging paths.
    async fn wait_for_turn(task: TaskId) -> Self {
        let turn = {
            let mut all = locked(&TURNS);
            all.retain(|_, turn| turn.strong_count() > 0);
            let turn: Arc<Mutex<()>> = all.get(&task).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(task, Arc::downgrade(&turn));
            turn
        };
        Self { paths: Vec::new(), _turn: Some(turn.lock_owned().await) }
    }

    /// The engine creates a container only if the sources of its mounts exist.
    pub(super) async fn placeholders(
        task: TaskId,
        body: &ContainerCreateBody,
    ) -> Result<Self, CallError> {
        let count = parts(task, body.labels.as_ref()).len();
        if count == 0 {
            return Ok(Self::default());
        }
        let mut staged = Self::wait_for_turn(task).await;
        for index in 0..count {
            staged.create(staging_path(task, index), true).map_err(|error| refusal("", &error))?;
        }
        Ok(staged)
    }

    /// The engine mounts all sources of a container again for each archive request. `container` is the engine's description of it.
    ///
    /// # Errors
    /// A part of a volume cannot be mounted, or the engine is not running.
    pub async fn for_archive(
        client: &DockerClient,
        container: serde_json::Value,
    ) -> Result<Self, CallError> {
        // The engine refuses the request if a source is missing.
        let container: Box<ContainerInspectResponse> =
            serde_json::from_value(container).unwrap_or_default();
        let Some((task, _)) = container.mounts.iter().flatten().find_map(parse_staging_path) else {
            return Ok(Self::default());
        };
        Self::parts(client, task, container, false).await
    }

    async fn parts(
        client: &DockerClient,
        task: TaskId,
        container: Box<ContainerInspectResponse>,
        needs_label: bool,
    ) -> Result<Self, CallError> {
        if parts_of(task, &container).is_empty() {
            return Ok(Self::default());
        }
        let staged = Self::wait_for_turn(task).await;
        let engine = tokio::net::UnixStream::connect(client.socket()).await;
        let pid = engine
            .and_then(|socket| socket.peer_cred())
            .map_err(|error| CallError::Unavailable(error.to_string()))?
            .pid();
        let root = PathBuf::from(format!("/proc/{}/root", pid.unwrap_or_default()));
        let mounted =
            spawn_blocking(move || staged.mount(task, &container, &root, needs_label)).await;
        mounted.map_err(|error| CallError::Unavailable(error.to_string()))?
    }

    fn create(&mut self, path: PathBuf, is_dir: bool) -> io::Result<&Path> {
        DirBuilder::new().recursive(true).mode(0o700).create(STAGING)?;
        remove(&path);
        if is_dir { fs::create_dir(&path) } else { File::create_new(&path).map(drop) }?;
        self.paths.push(path);
        Ok(&self.paths[self.paths.len() - 1])
    }

    /// `engine_root` is the root directory as the engine sees it. `needs_label`: it confines containers with SELinux.
    fn mount(
        mut self,
        task: TaskId,
        container: &ContainerInspectResponse,
        engine_root: &Path,
        needs_label: bool,
    ) -> Result<Self, CallError> {
        for (index, (whole, subpath)) in parts_of(task, container).iter().enumerate() {
            let mut bind = || {
                let root = root_of(container, whole).ok_or(io::ErrorKind::NotFound)?;
                let part = volume_setup::open_subpath(root, subpath)?;
                if needs_label && let Err(error) = volume_setup::label_for_containers(&part) {
                    tracing::warn!(%task, %error, "cannot label a part of a volume for SELinux");
                }
                let expected = part.metadata()?;
                let path = self.create(staging_path(task, index), expected.is_dir())?;
                let source = volume_setup::path_of(&part);
                mount(Some(&source), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
                // The container would otherwise write its data to the empty staging directory.
                let seen = fs::metadata(engine_root.join(path.strip_prefix("/").unwrap_or(path)));
                if !seen
                    .is_ok_and(|seen| (seen.dev(), seen.ino()) == (expected.dev(), expected.ino()))
                {
                    return Err(io::Error::other(
                        "shoal must run as root, directly on the engine's host",
                    ));
                }
                Ok(())
            };
            bind().map_err(|error| refusal(subpath, &error))?;
        }
        Ok(self)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        self.paths.iter().for_each(|path| remove(path));
    }
}

/// Never recursive, so it cannot delete data even if the unmount fails.
fn remove(path: &Path) {
    while umount2(path, MntFlags::MNT_DETACH).is_ok() {}
    let _ = fs::remove_dir(path).or_else(|_| fs::remove_file(path));
}

fn refusal(subpath: &str, error: &io::Error) -> CallError {
    let message = format!("cannot mount the sub-path '{}': {error}", subpath.escape_debug());
    CallError::Refused { status: 400, message }
}

/// Runs `start` while the container's sub-paths are staged.
pub(super) async fn while_staged(
    shared: &RuntimeState,
    task: TaskId,
    container: &str,
    start: impl Future<Output = Result<(), CallError>>,
) -> Result<(), CallError> {
    let inspected = Box::new(observe::inspect_raw(shared, container).await?);
    let needs_label = shared.engine.features().has_selinux;
    let _staged = Staged::parts(&shared.engine.client, task, inspected, needs_label).await?;
    start.await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_whole_volume_stays_in_the_request_but_a_tmpfs_takes_its_place() {
        let options = json!({"Subpath": "downloads"});
        let mounts = json!([
            {"Type": "volume", "Source": "other", "Target": "/other"},
            {"Type": "volume", "Source": "data", "Target": "/downloads", "VolumeOptions": options},
        ]);
        let mut body = from_value(json!({"HostConfig": {"Mounts": mounts}})).unwrap();
        emulate(TaskId(1), &mut body).unwrap();
        hide(&mut body);
        let host = body.host_config.unwrap();
        let whole = host.mounts.unwrap().remove(1);
        assert_eq!(whole.source.as_deref(), Some("data"));
        assert_eq!(Vec::from_iter(host.tmpfs.unwrap().into_keys()), [whole.target.unwrap()]);
    }

    #[tokio::test]
    async fn a_long_copy_holds_up_only_its_own_task() {
        let is_free = |task| Staged::wait_for_turn(TaskId(task)).now_or_never().is_some();
        let copy = Staged::wait_for_turn(TaskId(7)).await;
        assert_eq!([7, 23].map(is_free), [false, true]);
        drop(copy);
        assert!(is_free(7));
    }
}
