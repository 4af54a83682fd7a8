//! The files that tasks get from secrets and configs: on a memory file system of this host, never on
//! a disk.
//!
//! ```text
//! /run/shoal-files/<node id>/<task id>/secret.<id>.<digest of its path>     docker: mounted one by one
//!                                     /run/secrets/<name>                   process: a tree of its own
//!                                     /provided.<id>                        what a secret's driver gave
//! ```
//!
//! They are written before the container is created and mounted into it read-only, so they are there
//! whatever becomes of shoal or the engine while it runs, and gone with the host's memory. Copying
//! them into the created container instead would put them into its layer, which is on a disk. They are
//! removed when the task has ended; what a crash left behind, the next listing removes.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use membership::id::TaskId;
use membership::record::Digest;
use nix::sys::statfs::{FsType, TMPFS_MAGIC, statfs};
use nix::unistd::{Gid, Uid, chown, geteuid};
use node::spec::files::AssetKind;
use node::spec::files::{TaskFile, TaskFiles};
use node::spec::template::{Lookup, expand_content};
use zeroize::Zeroizing;

use super::Owner;
use crate::vault::{Vault, VaultError};

/// Not in every kernel's headers: memory that is never swapped out.
const RAMFS_MAGIC: FsType = FsType(0x8584_58f6);

/// How the files of one task lie in its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// One beside the other, to be mounted.
    Flat,
    /// As they would lie in a container.
    Tree,
}

/// Why a task cannot have its files.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("the {kind} {name} cannot be expanded: {why}")]
    Template { kind: &'static str, name: String, why: String },
    #[error(
        "this host has no memory file system for secrets and configs ({0}): mount a tmpfs at /run"
    )]
    NoMemory(String),
    #[error(
        "the secret {name} comes from the plugin {plugin}, which was not asked: only nodes with Docker have plugins"
    )]
    NotProvided { name: String, plugin: String },
    #[error("the {kind} {name} cannot be written to {path}: {source}")]
    Write { kind: &'static str, name: String, path: PathBuf, source: io::Error },
}

/// One file, where it is on the host and where it is to be in the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Placed {
    pub host: PathBuf,
    pub path: String,
}

/// The memory files of one node.
#[derive(Debug)]
pub struct MemoryFiles {
    /// This node's directory, or what was tried.
    root: Result<PathBuf, String>,
    layout: Layout,
    vault: Arc<Vault>,
}

impl MemoryFiles {
    /// Chooses the first memory file system that this process may use: /run, the user's own, /dev/shm.
    /// The choice is the same after each start while tasks have files.
    pub fn open(owner: Owner, layout: Layout, vault: Arc<Vault>) -> Self {
        let user = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let per_user = [
            user.map(|dir| dir.join("shoal/files")),
            Some(PathBuf::from(format!("/dev/shm/shoal-{}", geteuid()))),
        ];
        let candidates = below_run(Path::new("/run"), owner).into_iter().chain(per_user);
        Self::open_in(candidates.flatten(), owner, layout, vault)
    }

    fn open_in(
        candidates: impl Iterator<Item = PathBuf>,
        owner: Owner,
        layout: Layout,
        vault: Arc<Vault>,
    ) -> Self {
        let mut tried = Vec::new();
        for candidate in candidates {
            let dir = candidate.join(owner.node.to_string());
            match usable(&dir, layout) {
                Ok(()) => {
                    // Made again when a task needs it: most hosts never do. What is not empty stays.
                    let _ = fs::remove_dir(&dir).and_then(|()| fs::remove_dir(&candidate));
                    return Self { root: Ok(dir), layout, vault };
                }
                Err(why) => tried.push(format!("{}: {why}", candidate.display())),
            }
        }
        let tried = tried.join("; ");
        tracing::warn!(%tried, "tasks with secrets or configs cannot run here: no memory file system");
        Self { root: Err(tried), layout, vault }
    }

    /// Writes what a task gets, before it starts. What is there already and the same is not touched.
    ///
    /// # Errors
    /// [`FilesError`]; what was written so far is removed with the task.
    pub(super) async fn write(
        self: &Arc<Self>,
        task: TaskId,
        files: &Arc<TaskFiles>,
    ) -> Result<Vec<Placed>, FilesError> {
        if files.files.is_empty() {
            return Ok(Vec::new());
        }
        let (this, files) = (Arc::clone(self), Arc::clone(files));
        in_background(move || {
            let dir = this.usable_dir(task)?;
            let mut placed = Vec::new();
            for file in &files.files {
                let content = this.content(&dir, file, &files)?;
                let host = this.place(&dir, file);
                put(this.layout, &dir, &host, file, &content).map_err(|e| at(file, &host, e))?;
                placed.push(Placed { host, path: file.path.clone() });
            }
            Ok(placed)
        })
        .await
    }

    /// Lets a process of another user enter its task's directory, by its group. The user must not own the directory: it could
    /// then plant a symbolic link for shoal to write through.
    ///
    /// # Errors
    /// The directory's group or mode cannot be changed.
    pub(super) fn grant(dir: &Path, gid: u32) -> io::Result<()> {
        chown(dir, None, Some(Gid::from_raw(gid)))?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o710))
    }

    /// Keeps what a secret's driver gave for a task. A driver may give something else each time, so a start that is
    /// repeated and a template that is expanded again go by this.
    ///
    /// # Errors
    /// [`FilesError`]; nothing is kept then.
    pub(super) async fn provide(
        self: &Arc<Self>,
        task: TaskId,
        file: &TaskFile,
        bytes: Zeroizing<Vec<u8>>,
    ) -> Result<(), FilesError> {
        let this = Arc::clone(self);
        let file = TaskFile { uid: 0, gid: 0, mode: 0o600, ..file.clone() };
        in_background(move || {
            let dir = this.usable_dir(task)?;
            let (begun, whole) = (dir.join("providing"), provided(&dir, &file));
            let written = put(this.layout, &dir, &begun, &file, &bytes);
            written.and_then(|_| fs::rename(&begun, &whole)).map_err(|e| at(&file, &whole, e))
        })
        .await
    }

    pub(super) fn is_provided(&self, task: TaskId, file: &TaskFile) -> bool {
        self.dir(task).is_ok_and(|dir| provided(&dir, file).is_file())
    }

    /// Replaces those configs of a running task that differ, in place (a mount shows the file that it
    /// was made of, not another one of that name). Gives the signals that were asked for.
    ///
    /// # Errors
    /// [`FilesError`]; those before it were replaced, and the next try finds the rest.
    pub(super) async fn refresh(
        self: &Arc<Self>,
        task: TaskId,
        files: &Arc<TaskFiles>,
    ) -> Result<Vec<String>, FilesError> {
        let (this, files) = (Arc::clone(self), Arc::clone(files));
        in_background(move || {
            let dir = this.dir(task)?;
            let mut signals = Vec::new();
            for file in files.files.iter().filter(|file| file.kind == AssetKind::Config) {
                let host = this.place(&dir, file);
                if !host.is_file() {
                    continue;
                }
                let content = this.content(&dir, file, &files)?;
                let changed = put(this.layout, &dir, &host, file, &content);
                let changed = changed.map_err(|e| at(file, &host, e))?;
                if changed
                    && let Some(signal) = &file.signal
                    && !signals.contains(signal)
                {
                    signals.push(signal.clone());
                }
            }
            Ok(signals)
        })
        .await
    }

    /// Removes what a task had. Nothing to remove is fine.
    pub(super) async fn remove(&self, task: TaskId) {
        let Ok(dir) = self.dir(task) else { return };
        let removed = tokio::task::spawn_blocking(move || fs::remove_dir_all(&dir)).await;
        if let Ok(Err(error)) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%task, %error, "the files of an ended task are still in this host's memory");
        }
    }

    /// The tasks that have files here.
    pub(super) fn tasks(&self) -> Vec<TaskId> {
        let Ok(root) = &self.root else { return Vec::new() };
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    /// The directory of one task.
    ///
    /// # Errors
    /// [`FilesError::NoMemory`].
    pub(super) fn dir(&self, task: TaskId) -> Result<PathBuf, FilesError> {
        match &self.root {
            Ok(root) => Ok(root.join(task.to_string())),
            Err(tried) => Err(FilesError::NoMemory(tried.clone())),
        }
    }

    fn usable_dir(&self, task: TaskId) -> Result<PathBuf, FilesError> {
        let dir = self.dir(task)?;
        let root = dir.parent().unwrap_or(&dir);
        usable(root, self.layout)
            .map_err(|why| FilesError::NoMemory(format!("{}: {why}", root.display())))?;
        Ok(dir)
    }

    fn place(&self, dir: &Path, file: &TaskFile) -> PathBuf {
        match self.layout {
            Layout::Tree => dir.join(file.path.trim_start_matches('/')),
            Layout::Flat => {
                let path = Digest::of_bytes(file.path.as_bytes()).0 as u64;
                dir.join(format!("{}.{}.{path:016x}", file.kind.name(), file.id))
            }
        }
    }

    fn content(
        &self,
        dir: &Path,
        file: &TaskFile,
        files: &TaskFiles,
    ) -> Result<Zeroizing<Vec<u8>>, FilesError> {
        let plain = self.plain(dir, file)?;
        if !file.templated {
            return Ok(plain);
        }
        let lookup = Seen { memory: self, dir, files };
        let expanded = expand_content(&plain, &files.words, &lookup);
        expanded.map(Zeroizing::new).map_err(|why| FilesError::Template {
            kind: file.kind.name(),
            name: file.name.clone(),
            why: why.to_string(),
        })
    }

    fn plain(&self, dir: &Path, file: &TaskFile) -> Result<Zeroizing<Vec<u8>>, FilesError> {
        if let Some(driver) = &file.driver {
            return fs::read(provided(dir, file)).map(Zeroizing::new).map_err(|_| {
                FilesError::NotProvided { name: file.name.clone(), plugin: driver.plugin.clone() }
            });
        }
        match file.kind {
            AssetKind::Secret => Ok(self.vault.open(&file.name, &file.content)?),
            AssetKind::Config => Ok(Zeroizing::new(file.content.bytes().to_vec())),
        }
    }
}

/// What the templates in a task's files see.
struct Seen<'a> {
    memory: &'a MemoryFiles,
    dir: &'a Path,
    files: &'a TaskFiles,
}

impl Seen<'_> {
    fn find(&self, kind: AssetKind, target: &str) -> Option<Vec<u8>> {
        let file = self.files.files.iter().find(|f| f.kind == kind && f.target == target)?;
        self.memory.plain(self.dir, file).ok().map(|plain| plain.to_vec())
    }
}

impl Lookup for Seen<'_> {
    fn env(&self, name: &str) -> String {
        let mut found = self.files.env.iter().rev().filter_map(|line| line.split_once('='));
        let last = found.find(|(key, _)| *key == name);
        last.map(|(_, value)| value.to_owned()).unwrap_or_default()
    }

    fn config(&self, target: &str) -> Option<Vec<u8>> {
        self.find(AssetKind::Config, target)
    }

    fn secret(&self, target: &str) -> Option<Vec<u8>> {
        self.find(AssetKind::Secret, target)
    }
}

fn provided(dir: &Path, file: &TaskFile) -> PathBuf {
    dir.join(format!("provided.{}", file.id))
}

fn at(file: &TaskFile, host: &Path, source: io::Error) -> FilesError {
    FilesError::Write {
        kind: file.kind.name(),
        name: file.name.clone(),
        path: host.to_owned(),
        source,
    }
}

async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FilesError> + Send + 'static,
) -> Result<T, FilesError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(FilesError::NoMemory(format!("writing ended unexpectedly: {error}"))),
    }
}

/// The directories to try below `run`, the preferred one first.
///
/// Tools mount `shoal/` for its socket, so files belong outside of it. They stay inside while tasks that an older version started
/// have files there, and when shoal runs in a container that shares only that directory with the engine.
fn below_run(run: &Path, owner: Owner) -> [Option<PathBuf>; 2] {
    let (outside, inside) = (run.join("shoal-files"), run.join("shoal/files"));
    let entries = fs::read_dir(inside.join(owner.node.to_string()));
    let is_in_use = entries.is_ok_and(|mut entries| entries.next().is_some());
    let device = |path: &Path| fs::metadata(path).ok().map(|meta| meta.dev());
    let shared = device(&run.join("shoal"));
    let is_visible = shared.is_none() || shared == device(&outside).or_else(|| device(run));
    [(is_visible && !is_in_use).then_some(outside), Some(inside)]
}

/// The mode of the directories above and below a task's own. Mounts need no path; a process that runs as another user does.
fn dir_mode(layout: Layout) -> u32 {
    match layout {
        Layout::Flat => 0o700,
        Layout::Tree => 0o711,
    }
}

fn usable(dir: &Path, layout: Layout) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(dir_mode(layout)).create(dir)?;
    let meta = fs::symlink_metadata(dir)?;
    let parent = fs::symlink_metadata(dir.parent().unwrap_or(dir))?;
    // Somebody else's directory in a place where everybody may make one is a trap.
    let own = |meta: &fs::Metadata| meta.is_dir() && meta.uid() == geteuid().as_raw();
    if !own(&meta) || !own(&parent) {
        return Err(io::Error::other("it is not this user's own directory"));
    }
    let kind = statfs(dir)?.filesystem_type();
    if kind != TMPFS_MAGIC && kind != RAMFS_MAGIC {
        fs::remove_dir(dir)?;
        return Err(io::Error::other("it is not in memory"));
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(dir_mode(layout)))
}

/// Sees that the file holds this; true if it did not before.
fn put(
    layout: Layout,
    dir: &Path,
    host: &Path,
    file: &TaskFile,
    content: &[u8],
) -> io::Result<bool> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    if let Some(parent) = host.parent() {
        DirBuilder::new().recursive(true).mode(dir_mode(layout)).create(parent)?;
    }
    if let Ok(meta) = fs::symlink_metadata(host) {
        if same(host, &meta, content)? {
            own(host, file)?;
            return Ok(false);
        }
        // Its mode may be read-only, also for its owner.
        fs::set_permissions(host, fs::Permissions::from_mode(0o600))?;
    }
    let mut out =
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(host)?;
    out.write_all(content)?;
    out.set_len(content.len() as u64)?;
    own(host, file)?;
    Ok(true)
}

fn same(host: &Path, meta: &fs::Metadata, content: &[u8]) -> io::Result<bool> {
    if meta.len() != content.len() as u64 {
        return Ok(false);
    }
    let mut there = Zeroizing::new(Vec::with_capacity(content.len()));
    match File::open(host) {
        Ok(mut file) => file.read_to_end(&mut there)?,
        // Not readable by its owner: written by one who is not root with such a mode.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(false),
        Err(error) => return Err(error),
    };
    Ok(there.as_slice() == content)
}

/// The owner is given while only this process can read it. Who is not root keeps it himself.
fn own(host: &Path, file: &TaskFile) -> io::Result<()> {
    if geteuid().is_root() {
        chown(host, Some(Uid::from_raw(file.uid)), Some(Gid::from_raw(file.gid)))?;
    }
    fs::set_permissions(host, fs::Permissions::from_mode(file.mode))
}

#[cfg(test)]
mod tests;
