//! Stores tasks' secret and config files on an in-memory file system, never on disk.
//!
//! ```text
//! /run/shoal-files/<node id>/<task id>/secret.<id>.<digest of its path>     docker: mounted one by one
//!                                     /run/secrets/<name>                   process: a tree of its own
//!                                     /directory.<index>                    a directory of its composition
//!                                     /provided.<id>                        value from a secret driver
//! ```
//!
//! The files are written before the container is created and are mounted read-only. They therefore survive restarts of
//! shoal and the engine, but not a reboot. Copying them into the container would put them in its writable layer, which
//! is on disk. They are removed when the task exits, and the next listing removes any that a crash left behind.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use membership::id::TaskId;
use membership::record::Digest;
use nix::sys::statfs::{FsType, TMPFS_MAGIC, statfs};
use nix::unistd::{Gid, Uid, chown, geteuid};
use shoal_model::io::runtime::StartFailure;
use shoal_model::spec::files::{AssetKind, TaskFile, TaskFiles};
use shoal_model::spec::template::{Lookup, expand_content};
use shoal_secrets::pod_tokens::TokenIssuer;
use shoal_secrets::vault::{Vault, VaultError};
use shoal_system::task::spawn_blocking;
use zeroize::Zeroizing;

use super::Owner;

mod directories;
mod keys;
pub(crate) mod selinux;
mod variables;

/// The magic number of ramfs, which is never swapped out. Some kernel headers lack it.
const RAMFS_MAGIC: FsType = FsType(0x8584_58f6);
/// The name under which a task saves the signals that its replaced configs still need.
const UNSENT_SIGNALS: &str = "unsent-signals";

/// The layout of a task's files in its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Side by side, to be mounted individually.
    Flat,
    /// At the paths that they would have in a container.
    Tree,
}

/// Why a task's files could not be written.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("the {kind} {name} cannot be expanded: {reason}")]
    Template { kind: &'static str, name: String, reason: String },
    #[error("the {kind} {name} cannot be used: {reason}")]
    Content { kind: &'static str, name: String, reason: String },
    #[error("{0}")]
    Document(String),
    #[error(
        "this host has no memory file system for secrets and configs ({0}): mount a tmpfs at /run"
    )]
    NoMemory(String),
    #[error(
        "the secret {name} comes from the plugin {plugin}, which was not called: only nodes with Docker have plugins"
    )]
    NotProvided { name: String, plugin: String },
    #[error("the {kind} {name} cannot be written to {path}: {source}")]
    Write { kind: &'static str, name: String, path: PathBuf, source: io::Error },
}

impl FilesError {
    /// Classifies the error for the core.
    pub(super) fn start_failure(&self) -> StartFailure {
        match self {
            // Another host may be able to provide the files.
            Self::NoMemory(_) | Self::Write { .. } | Self::NotProvided { .. } => {
                StartFailure::DidNotStart
            }
            Self::Vault(_) | Self::Template { .. } | Self::Content { .. } | Self::Document(_) => {
                StartFailure::BadSpec
            }
        }
    }
}

/// A written file, with its path on the host and its target path in the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlacedFile {
    pub host: PathBuf,
    pub path: String,
}

/// The owner and the mode of a file.
#[derive(Clone, Copy, Debug)]
struct Access {
    uid: u32,
    gid: u32,
    mode: u32,
}

impl Access {
    fn of(file: &TaskFile) -> Self {
        Self { uid: file.uid, gid: file.gid, mode: file.mode }
    }
}

/// The in-memory file store of one node.
#[derive(Debug)]
pub struct MemoryFiles {
    /// This node's directory, or a description of the failed candidates.
    root: Result<PathBuf, String>,
    layout: Layout,
    vault: Arc<Vault>,
    issuer: Option<Arc<TokenIssuer>>,
}

impl MemoryFiles {
    /// Chooses the first usable in-memory file system: /run, the user's runtime directory, then /dev/shm. The choice is
    /// stable across restarts while tasks have files.
    pub fn open(owner: Owner, layout: Layout, vault: Arc<Vault>) -> Self {
        let user = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let per_user = [
            user.map(|dir| dir.join("shoal/files")),
            Some(PathBuf::from(format!("/dev/shm/shoal-{}", geteuid()))),
        ];
        let candidates = run_dir_candidates(Path::new("/run"), owner).into_iter().chain(per_user);
        Self::open_in(candidates.flatten(), owner, layout, vault)
    }

    /// Gives pods the credentials of their accounts.
    #[must_use]
    pub fn with_issuer(self, issuer: Option<Arc<TokenIssuer>>) -> Self {
        Self { issuer, ..self }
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
            match prepare_dir(&dir, layout) {
                Ok(()) => {
                    // Remove the directories if they are empty. Most hosts never need them, and they are recreated on
                    // demand.
                    let _ = fs::remove_dir(&dir).and_then(|()| fs::remove_dir(&candidate));
                    return Self { root: Ok(dir), layout, vault, issuer: None };
                }
                Err(reason) => tried.push(format!("{}: {reason}", candidate.display())),
            }
        }
        let tried = tried.join("; ");
        tracing::warn!(%tried, "tasks with secrets or configs cannot run here: no memory file system");
        Self { root: Err(tried), layout, vault, issuer: None }
    }

    /// Writes a task's files before it starts. Existing files with the same content are not rewritten.
    ///
    /// # Errors
    /// [`FilesError`]. Files written so far are removed with the task.
    pub(super) async fn write(
        self: &Arc<Self>,
        task: TaskId,
        files: &Arc<TaskFiles>,
    ) -> Result<Vec<PlacedFile>, FilesError> {
        if files.files.is_empty() {
            return Ok(Vec::new());
        }
        let (this, files) = (Arc::clone(self), Arc::clone(files));
        run_blocking(move || {
            let dir = this.usable_dir(task)?;
            let mut placed = Vec::new();
            for file in &files.files {
                let content = this.content(&dir, file, &files)?;
                let host = this.host_path(&dir, file);
                this.place(&dir, &host, file, &content)?;
                placed.push(PlacedFile { host, path: file.path.clone() });
            }
            Ok(placed)
        })
        .await
    }

    /// Writes a file that shoal generates for `path` in a task's container. Every user there may read it.
    ///
    /// # Errors
    /// [`FilesError`].
    pub(super) async fn write_generated(
        self: &Arc<Self>,
        task: TaskId,
        path: &str,
        content: String,
    ) -> Result<PlacedFile, FilesError> {
        let (this, path) = (Arc::clone(self), path.to_owned());
        run_blocking(move || {
            let dir = this.usable_dir(task)?;
            let host = dir.join(format!("generated{}", path.replace('/', ".")));
            let access = Access { uid: 0, gid: 0, mode: 0o644 };
            match write_if_changed(this.layout, &dir, &host, access, content.as_bytes()) {
                Ok(_) => Ok(PlacedFile { host, path }),
                Err(source) => {
                    Err(FilesError::Write { kind: "file", name: path, path: host, source })
                }
            }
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

    /// Stores the value that a secret driver returned for a task. A driver may return a different value each time, so
    /// retried starts and re-expanded templates use the stored value.
    ///
    /// # Errors
    /// [`FilesError`]. Nothing is stored in that case.
    pub(super) async fn provide(
        self: &Arc<Self>,
        task: TaskId,
        file: &TaskFile,
        bytes: Zeroizing<Vec<u8>>,
    ) -> Result<(), FilesError> {
        let this = Arc::clone(self);
        let file = TaskFile { uid: 0, gid: 0, mode: 0o600, ..file.clone() };
        run_blocking(move || {
            let dir = this.usable_dir(task)?;
            let (temporary, complete) = (dir.join("providing"), provided_path(&dir, &file));
            let written =
                write_if_changed(this.layout, &dir, &temporary, Access::of(&file), &bytes);
            written
                .and_then(|_| fs::rename(&temporary, &complete))
                .map_err(|e| write_error(&file, &complete, e))
        })
        .await
    }

    pub(super) fn is_provided(&self, task: TaskId, file: &TaskFile) -> bool {
        self.dir(task).is_ok_and(|dir| provided_path(&dir, file).is_file())
    }

    /// Overwrites a running task's changed configs in place, because a bind mount follows the inode and not the name.
    /// Returns the signals to send.
    ///
    /// # Errors
    /// [`FilesError`]. Earlier files have been replaced, and a retry handles the rest.
    pub(super) async fn refresh(
        self: &Arc<Self>,
        task: TaskId,
        files: &Arc<TaskFiles>,
    ) -> Result<Vec<String>, FilesError> {
        let (this, files) = (Arc::clone(self), Arc::clone(files));
        run_blocking(move || {
            let dir = this.dir(task)?;
            this.refresh_directories(task, &dir, &files)?;
            // A retry finds the files unchanged, but still owes their signals.
            let mut signals: Vec<String> = this.load(task, UNSENT_SIGNALS).unwrap_or_default();
            for file in files.files.iter().filter(|file| file.kind == AssetKind::Config) {
                let host = this.host_path(&dir, file);
                if !host.exists() {
                    continue;
                }
                let content = this.content(&dir, file, &files)?;
                let changed = this.place(&dir, &host, file, &content)?;
                if changed
                    && let Some(signal) = &file.signal
                    && !signals.contains(signal)
                {
                    signals.push(signal.clone());
                    this.save(task, UNSENT_SIGNALS, &signals);
                }
            }
            Ok(signals)
        })
        .await
    }

    /// Notes that a signal returned by [`Self::refresh`] was sent, so that it is not returned again.
    pub(super) fn confirm_signal(&self, task: TaskId, signal: &str) {
        let mut signals: Vec<String> = self.load(task, UNSENT_SIGNALS).unwrap_or_default();
        signals.retain(|unsent| unsent != signal);
        self.save(task, UNSENT_SIGNALS, &signals);
    }

    /// Removes a task's files, if it has any.
    pub(super) async fn remove(&self, task: TaskId) {
        let Ok(dir) = self.dir(task) else { return };
        let removed = spawn_blocking(move || fs::remove_dir_all(&dir)).await;
        if let Ok(Err(error)) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%task, %error, "cannot remove the in-memory files of an exited task");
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

    /// Stores a small value for the next shoal process. It is removed with the task's files.
    pub(super) fn save(&self, task: TaskId, name: &str, value: &impl serde::Serialize) {
        let write = |dir: PathBuf| {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let (temporary, bytes) = (dir.join(format!("{name}.new")), serde_json::to_vec(value)?);
            OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&temporary)?
                .write_all(&bytes)?;
            fs::rename(temporary, dir.join(name))
        };
        if let Err(error) = self.usable_dir(task).map_err(io::Error::other).and_then(write) {
            tracing::warn!(%task, name, %error, "cannot save a task's state for the next shoal process");
        }
    }

    pub(super) fn load<T: serde::de::DeserializeOwned>(
        &self,
        task: TaskId,
        name: &str,
    ) -> Option<T> {
        serde_json::from_slice(&fs::read(self.dir(task).ok()?.join(name)).ok()?).ok()
    }

    /// Ensures that a file, or a directory of keys, has this content. Returns whether it changed.
    fn place(
        &self,
        dir: &Path,
        host: &Path,
        file: &TaskFile,
        content: &[u8],
    ) -> Result<bool, FilesError> {
        let written = match file.keys.filter(|_| !host.is_file()) {
            Some(_) => {
                let keys = keys::of(file, content)?;
                let files = keys
                    .iter()
                    .map(|(key, value)| (key.as_str(), (value.as_bytes(), Access::of(file))));
                keys::write_dir(self.layout, dir, host, &files.collect())
            }
            None => write_if_changed(self.layout, dir, host, Access::of(file), content),
        };
        written.map_err(|error| write_error(file, host, error))
    }

    fn usable_dir(&self, task: TaskId) -> Result<PathBuf, FilesError> {
        let dir = self.dir(task)?;
        let root = dir.parent().unwrap_or(&dir);
        prepare_dir(root, self.layout)
            .map_err(|reason| FilesError::NoMemory(format!("{}: {reason}", root.display())))?;
        Ok(dir)
    }

    fn host_path(&self, dir: &Path, file: &TaskFile) -> PathBuf {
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
        let lookup = TemplateLookup { memory: self, dir, files };
        let expanded = expand_content(&plain, &files.context, &lookup);
        expanded.map(Zeroizing::new).map_err(|reason| FilesError::Template {
            kind: file.kind.name(),
            name: file.name.clone(),
            reason: reason.to_string(),
        })
    }

    fn plain(&self, dir: &Path, file: &TaskFile) -> Result<Zeroizing<Vec<u8>>, FilesError> {
        if let Some(driver) = &file.driver {
            return fs::read(provided_path(dir, file)).map(Zeroizing::new).map_err(|_| {
                FilesError::NotProvided { name: file.name.clone(), plugin: driver.plugin.clone() }
            });
        }
        match file.kind {
            AssetKind::Secret => Ok(self.vault.decrypt(&file.name, &file.content)?),
            AssetKind::Config => Ok(Zeroizing::new(file.content.bytes().to_vec())),
        }
    }
}

/// The values available to the templates in a task's files.
struct TemplateLookup<'a> {
    memory: &'a MemoryFiles,
    dir: &'a Path,
    files: &'a TaskFiles,
}

impl TemplateLookup<'_> {
    fn find(&self, kind: AssetKind, target: &str) -> Option<Vec<u8>> {
        let file = self.files.files.iter().find(|f| f.kind == kind && f.target == target)?;
        self.memory.plain(self.dir, file).ok().map(|plain| plain.to_vec())
    }
}

impl Lookup for TemplateLookup<'_> {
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

fn provided_path(dir: &Path, file: &TaskFile) -> PathBuf {
    dir.join(format!("provided.{}", file.id))
}

fn write_error(file: &TaskFile, host: &Path, source: io::Error) -> FilesError {
    FilesError::Write {
        kind: file.kind.name(),
        name: file.name.clone(),
        path: host.to_owned(),
        source,
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FilesError> + Send + 'static,
) -> Result<T, FilesError> {
    match spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(FilesError::NoMemory(format!("the write task failed: {error}"))),
    }
}

/// The directories to try below `run`, the preferred one first.
///
/// Tools mount `shoal/` for its socket, so files belong outside of it. They stay inside while running tasks
/// have files there, and when shoal runs in a container that shares only that directory with the engine.
fn run_dir_candidates(run: &Path, owner: Owner) -> [Option<PathBuf>; 2] {
    let (outside, inside) = (run.join("shoal-files"), run.join("shoal/files"));
    let entries = fs::read_dir(inside.join(owner.node.to_string()));
    let is_in_use = entries.is_ok_and(|mut entries| entries.next().is_some());
    let device = |path: &Path| fs::metadata(path).ok().map(|meta| meta.dev());
    let shared = device(&run.join("shoal"));
    let is_visible = shared.is_none() || shared == device(&outside).or_else(|| device(run));
    [(is_visible && !is_in_use).then_some(outside), Some(inside)]
}

/// The mode of the directories above and below a task's own. A process running as another user needs to traverse them;
/// mounts do not.
fn dir_mode(layout: Layout) -> u32 {
    match layout {
        Layout::Flat => 0o700,
        Layout::Tree => 0o711,
    }
}

fn prepare_dir(dir: &Path, layout: Layout) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(dir_mode(layout)).create(dir)?;
    let meta = fs::symlink_metadata(dir)?;
    let parent = fs::symlink_metadata(dir.parent().unwrap_or(dir))?;
    // In a world-writable location, another user may have planted the directory.
    let is_owned = |meta: &fs::Metadata| meta.is_dir() && meta.uid() == geteuid().as_raw();
    if !is_owned(&meta) || !is_owned(&parent) {
        return Err(io::Error::other("the directory is not owned by this user"));
    }
    let kind = statfs(dir)?.filesystem_type();
    if kind != TMPFS_MAGIC && kind != RAMFS_MAGIC {
        fs::remove_dir(dir)?;
        return Err(io::Error::other("it is not in memory"));
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(dir_mode(layout)))
}

fn create_parents(layout: Layout, dir: &Path, host: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    DirBuilder::new().recursive(true).mode(dir_mode(layout)).create(host.parent().unwrap_or(dir))
}

/// Ensures that the file has this content. Returns whether it changed.
fn write_if_changed(
    layout: Layout,
    dir: &Path,
    host: &Path,
    file: Access,
    content: &[u8],
) -> io::Result<bool> {
    create_parents(layout, dir, host)?;
    if let Ok(meta) = fs::symlink_metadata(host) {
        if has_content(host, &meta, content)? {
            set_owner_and_mode(host, file)?;
            return Ok(false);
        }
        // The file may be read-only, even for its owner.
        fs::set_permissions(host, fs::Permissions::from_mode(0o600))?;
    }
    let mut out =
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(host)?;
    out.write_all(content)?;
    out.set_len(content.len() as u64)?;
    set_owner_and_mode(host, file)?;
    Ok(true)
}

fn has_content(host: &Path, meta: &fs::Metadata, content: &[u8]) -> io::Result<bool> {
    if meta.len() != content.len() as u64 {
        return Ok(false);
    }
    let mut existing = Zeroizing::new(Vec::with_capacity(content.len()));
    match File::open(host) {
        Ok(mut file) => file.read_to_end(&mut existing)?,
        // A non-root shoal cannot read a file whose mode denies its owner.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(false),
        Err(error) => return Err(error),
    };
    Ok(existing.as_slice() == content)
}

/// Sets the owner first, so that the mode never exposes the file to the wrong user. Without root, the owner stays
/// unchanged.
fn set_owner_and_mode(host: &Path, file: Access) -> io::Result<()> {
    if geteuid().is_root() {
        chown(host, Some(Uid::from_raw(file.uid)), Some(Gid::from_raw(file.gid)))?;
    }
    fs::set_permissions(host, fs::Permissions::from_mode(file.mode))
}

#[cfg(test)]
mod tests;
