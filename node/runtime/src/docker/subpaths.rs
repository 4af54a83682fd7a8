//! Mounts a part of a volume without the engine's help, which needs Docker 26 and a part that exists before the task starts.
//!
//! A bind mount of a path inside the volume would be unsafe, because another container can replace it with a link to any host
//! path. The part is instead opened without following links, and bound through its descriptor to a staging path, which is the
//! source of the container's mount. The staging mount exists only while the container starts.
//!
//! The container also has the whole volume, below [`HIDDEN`]. The engine then knows that it uses the volume, which replication
//! relies on to freeze it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, Mount, MountTmpfsOptions, MountType,
};
use membership::id::TaskId;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use shoal_engine::CallError;
use shoal_model::spec::composition::HIDDEN;
use shoal_system::task::spawn_blocking;
use tokio::sync::Mutex;

use super::{RuntimeState, observe, volume_setup};

/// Apart from the tasks' memory files, whose recursive removal would delete the data behind a leftover mount.
const STAGING: &str = "/run/shoal-subpaths";
/// The containers of one task use the same staging paths in turn.
static TURNS: [Mutex<()>; 16] = [const { Mutex::const_new(()) }; 16];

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

/// Lets only root enter [`HIDDEN`], if the container has volumes there.
pub(super) fn hide(body: &mut ContainerCreateBody) {
    let all = body.host_config.iter().flat_map(|host| host.mounts.iter().flatten());
    if all
        .filter_map(|mount| mount.target.as_ref())
        .any(|target| Path::new(target).starts_with(HIDDEN))
    {
        mounts(body).push(Mount {
            typ: Some(MountType::TMPFS),
            target: Some(HIDDEN.to_owned()),
            tmpfs_options: Some(MountTmpfsOptions {
                size_bytes: Some(1 << 20),
                mode: Some(0o700),
                options: None,
            }),
            ..Mount::default()
        });
    }
}

/// Staging paths, which are unmounted and removed when this is dropped.
#[derive(Default)]
pub(super) struct Staged(Vec<PathBuf>);

impl Staged {
    /// The engine creates a container only if the sources of its mounts exist.
    pub(super) fn placeholders(
        task: TaskId,
        body: &ContainerCreateBody,
    ) -> Result<Self, CallError> {
        let mut staged = Self::default();
        for index in 0..parts(task, body.labels.as_ref()).len() {
            staged.create(staging_path(task, index), true).map_err(|error| refusal("", &error))?;
        }
        Ok(staged)
    }

    fn create(&mut self, path: PathBuf, is_dir: bool) -> io::Result<&Path> {
        DirBuilder::new().recursive(true).mode(0o700).create(STAGING)?;
        remove(&path);
        if is_dir { fs::create_dir(&path) } else { File::create_new(&path).map(drop) }?;
        self.0.push(path);
        Ok(&self.0[self.0.len() - 1])
    }

    /// `engine_root` is the root directory as the engine sees it.
    fn mount(
        task: TaskId,
        container: &ContainerInspectResponse,
        engine_root: &Path,
    ) -> Result<Self, CallError> {
        let mut staged = Self::default();
        let labels = container.config.as_ref().and_then(|config| config.labels.as_ref());
        for (index, (whole, subpath)) in parts(task, labels).iter().enumerate() {
            let mut bind = || {
                let root = volume_setup::mounted_at(
                    container.mounts.as_deref().unwrap_or_default(),
                    whole,
                );
                let root =
                    root.and_then(|mount| mount.source.as_ref()).ok_or(io::ErrorKind::NotFound)?;
                let part = volume_setup::open_subpath(Path::new(root), subpath)?;
                let expected = part.metadata()?;
                let path = staged.create(staging_path(task, index), expected.is_dir())?;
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
        Ok(staged)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        self.0.iter().for_each(|path| remove(path));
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
    let inspected = observe::inspect_raw(shared, container).await?;
    if parts(task, inspected.config.as_ref().and_then(|config| config.labels.as_ref())).is_empty() {
        return start.await;
    }
    let _turn = TURNS[(task.0 % TURNS.len() as u128) as usize].lock().await;
    let engine = tokio::net::UnixStream::connect(shared.engine.client.socket()).await;
    let pid = engine
        .and_then(|socket| socket.peer_cred())
        .map_err(|error| CallError::Unavailable(error.to_string()))?
        .pid();
    let root = PathBuf::from(format!("/proc/{}/root", pid.unwrap_or_default()));
    let staged = spawn_blocking(move || Staged::mount(task, &inspected, &root)).await;
    let _staged = staged.map_err(|error| CallError::Unavailable(error.to_string()))??;
    start.await
}
