//! Freezable cgroups, in v1 (`freezer.state`) and v2 (`cgroup.freeze`).

use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use procfs::ProcessCGroup;
use procfs::process::Process;

/// The standard cgroup mount point.
pub(crate) const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// A cgroup that supports freezing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cgroup {
    dir: PathBuf,
    is_version_1: bool,
}

/// A party that needs a cgroup to stay frozen. The kernel has only one freeze flag, so each party also locks one of the
/// cgroup's files, and does not thaw while the other's is locked. A lock needs no disk space and ends with its process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Holder {
    /// The lease keeper.
    Keeper,
    /// A replication round or an export.
    Reader,
}

/// The lock of a [`Holder`], which is released on drop.
#[derive(Debug)]
pub(crate) struct Hold(File);

impl Drop for Hold {
    fn drop(&mut self) {
        // Closing is not enough while a forked child still has the descriptor.
        let _ = self.0.unlock();
    }
}

impl Cgroup {
    /// Returns `None` if the cgroup does not exist or cannot be frozen.
    pub(crate) fn at(dir: &Path) -> Option<Self> {
        let is_version_1 = dir.join("freezer.state").exists();
        (is_version_1 || dir.join("cgroup.freeze").exists())
            .then(|| Self { dir: dir.into(), is_version_1 })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn write_control(&self, file: &str, value: &str) -> io::Result<()> {
        // Opened without `create`, so that a missing control file is not created as a regular file.
        let mut file = OpenOptions::new().write(true).open(self.dir.join(file))?;
        io::Write::write_all(&mut file, value.as_bytes())
    }

    /// Requests a freeze, which takes effect asynchronously.
    pub(crate) fn freeze(&self) -> io::Result<()> {
        if self.is_version_1 {
            self.write_control("freezer.state", "FROZEN")
        } else {
            self.write_control("cgroup.freeze", "1")
        }
    }

    pub(crate) fn thaw(&self) -> io::Result<()> {
        if self.is_version_1 {
            self.write_control("freezer.state", "THAWED")
        } else {
            self.write_control("cgroup.freeze", "0")
        }
    }

    /// Ends a reader's freeze. The lock keeps the lease keeper from taking over between the check and the thaw.
    pub(crate) fn thaw_unless_fenced(&self) -> io::Result<()> {
        match self.lock(Holder::Keeper) {
            Err(TryLockError::WouldBlock) => Ok(()),
            _lock => self.thaw(),
        }
    }

    fn lock(&self, holder: Holder) -> Result<Hold, TryLockError> {
        let file = match holder {
            Holder::Keeper => File::open(&self.dir),
            Holder::Reader => File::open(self.dir.join("cgroup.procs")),
        };
        let file = file.map_err(TryLockError::Error)?;
        file.try_lock()?;
        Ok(Hold(file))
    }

    /// Takes a holder's lock without waiting.
    pub(crate) fn hold(&self, holder: Holder) -> Option<Hold> {
        self.lock(holder).ok()
    }

    pub(crate) fn is_held_by(&self, holder: Holder) -> bool {
        matches!(self.lock(holder), Err(TryLockError::WouldBlock))
    }

    /// Whether all processes in the cgroup are frozen.
    pub(crate) fn is_frozen(&self) -> io::Result<bool> {
        let read = |file: &str| std::fs::read_to_string(self.dir.join(file));
        if self.is_version_1 {
            return Ok(read("freezer.state")?.trim() == "FROZEN");
        }
        Ok(read("cgroup.events")?.lines().any(|line| line == "frozen 1"))
    }

    /// Whether a freeze has been requested for this cgroup, for example by `docker pause`.
    pub(crate) fn is_freeze_requested(&self) -> io::Result<bool> {
        let file = if self.is_version_1 { "freezer.self_freezing" } else { "cgroup.freeze" };
        Ok(std::fs::read_to_string(self.dir.join(file))?.trim() == "1")
    }
}

/// The root of the hierarchy in which the engine freezes containers. On hybrid hosts that is v1.
fn freezer_root() -> PathBuf {
    let version_1 = Path::new(CGROUP_ROOT).join("freezer");
    if version_1.join("tasks").exists() { version_1 } else { CGROUP_ROOT.into() }
}

fn is_writable(dir: &Path) -> bool {
    OpenOptions::new().write(true).open(dir.join("cgroup.procs")).is_ok()
}

/// Whether this process may change the cgroups in which containers are frozen.
pub fn has_freezer() -> bool {
    is_writable(&freezer_root())
}

/// Whether the container with this id has a cgroup that this process can freeze.
pub fn can_freeze(container: &str) -> bool {
    container_cgroups()
        .get(container)
        .is_some_and(|dir| Cgroup::at(dir).is_some() && is_writable(dir))
}

/// Finds the cgroups of all running containers by their names, without asking the engine. The search is breadth-first,
/// so a cgroup that a container creates inside its own cannot pass for that of another container.
pub(crate) fn container_cgroups() -> BTreeMap<String, PathBuf> {
    let mut found = BTreeMap::new();
    let mut queue = VecDeque::from([freezer_root()]);
    while let Some(parent) = queue.pop_front() {
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            if let Some(id) = container_of(&entry.path()) {
                found.entry(id).or_insert_with(|| entry.path());
            }
            // A directory with two links has no subdirectories.
            if entry.metadata().is_ok_and(|dir| dir.nlink() != 2) {
                queue.push_back(entry.path());
            }
        }
    }
    found
}

/// The id of the container that a cgroup is named after. Podman names the cgroup of its monitor process likewise.
pub(crate) fn container_of(dir: &Path) -> Option<String> {
    let name = dir.file_name()?.to_str().filter(|name| !name.contains("conmon"))?;
    container_id(name).map(str::to_owned)
}

/// Returns the freezer directory of the container whose init process is `pid`, or `None` if the process is gone or in
/// the root cgroup.
pub fn cgroup_of(pid: u32) -> Option<PathBuf> {
    let groups = Process::new(i32::try_from(pid).ok()?).ok()?.cgroups().ok()?;
    let dirs = candidate_dirs(&groups.0, &own_cgroups()?);
    dirs.into_iter().find(|dir| Cgroup::at(dir).is_some())
}

/// This process's cgroup in each hierarchy.
pub(crate) fn own_cgroups() -> Option<Vec<ProcessCGroup>> {
    Some(Process::myself().ok()?.cgroups().ok()?.0)
}

/// Truncates a cgroup path after the first component that `is_container` accepts. systemd and Docker-in-Docker move a
/// container's init process into a child cgroup, which holds only part of the container.
pub fn container_group(path: &str, mut is_container: impl FnMut(&str) -> bool) -> &str {
    let mut end = 0;
    for part in path.split('/') {
        end += part.len();
        if is_container(part) {
            return &path[..end];
        }
        end += 1;
    }
    path
}

/// The id in a component like `ID` or `docker-ID.scope`.
pub(crate) fn container_id(part: &str) -> Option<&str> {
    let id = part.trim_end_matches(".scope").rsplit('-').next()?;
    (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
}

/// Returns the candidate directories for the cgroups of a process. On hybrid hosts, v1 comes first.
///
/// `own` are the cgroups of this process. A host may itself be a container, whose cgroup must never be frozen.
fn candidate_dirs(groups: &[ProcessCGroup], own: &[ProcessCGroup]) -> Vec<PathBuf> {
    let is_own = |id: &str| own.iter().any(|group| group.pathname.contains(id));
    let (mut first, mut second) = (Vec::new(), Vec::new());
    for ProcessCGroup { controllers, pathname, .. } in groups {
        let path = pathname.trim_start_matches('/');
        // Never select the root cgroup, or a path outside the visible hierarchy.
        if path.is_empty() || path.split('/').any(|part| part == "..") {
            continue;
        }
        let path = container_group(path, |part| container_id(part).is_some_and(|id| !is_own(id)));
        if controllers.iter().any(|name| name == "freezer") {
            first.push(Path::new(CGROUP_ROOT).join("freezer").join(path));
        } else if controllers.is_empty() {
            second.push(Path::new(CGROUP_ROOT).join(path));
            second.push(Path::new(CGROUP_ROOT).join("unified").join(path));
        }
    }
    first.extend(second);
    first
}

/// Whether the container whose init process is `pid` is frozen, or is being frozen.
pub fn is_frozen(pid: u32) -> bool {
    cgroup_of(pid).and_then(|dir| Cgroup::at(&dir)?.is_freeze_requested().ok()).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use procfs::{FromRead, ProcessCGroups};

    use super::*;

    fn find_dirs(groups: &str, own: &str) -> Vec<PathBuf> {
        let parse = |text: &str| ProcessCGroups::from_read(text.as_bytes()).unwrap().0;
        candidate_dirs(&parse(groups), &parse(own))
    }

    #[test]
    fn cgroup_is_found_in_v1_v2_and_hybrid_layouts() {
        let both = "9:cpu,cpuacct:/docker/1a\n6:freezer:/docker/1a\n0::/system.slice/x\n";
        assert_eq!(find_dirs(both, "")[0], Path::new("/sys/fs/cgroup/freezer/docker/1a"));
        let second = "0::/system.slice/docker-1a.scope\n";
        assert_eq!(
            find_dirs(second, "")[0],
            Path::new("/sys/fs/cgroup/system.slice/docker-1a.scope")
        );
        for none in ["", "6:freezer:/\n0::/\n", "0::/../../other\n", "0::"] {
            assert_eq!(find_dirs(none, ""), Vec::<PathBuf>::new(), "{none:?}");
        }
    }

    #[test]
    fn the_whole_container_is_frozen_and_nothing_above_it() {
        let [host, task, nested] = ["a", "b", "c"].map(|digit| digit.repeat(64));
        let group = |path: String, own: &str| find_dirs(&format!("0::{path}\n"), own).remove(0);
        let scope = format!("system.slice/docker-{task}.scope");
        assert_eq!(group(format!("/{scope}/init.scope"), ""), Path::new(CGROUP_ROOT).join(&scope));
        assert_eq!(
            group(format!("/{scope}/docker/{nested}"), ""),
            Path::new(CGROUP_ROOT).join(&scope)
        );
        let own = format!("0::/docker/{host}/system.slice/shoal.service\n");
        assert_eq!(
            group(format!("/docker/{host}/docker/{task}/init"), &own),
            Path::new(CGROUP_ROOT).join(format!("docker/{host}/docker/{task}"))
        );
    }
}
