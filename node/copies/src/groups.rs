//! Control groups that can be frozen, of version 1 (`freezer.state`) and 2 (`cgroup.freeze`).

use std::io;
use std::path::{Path, PathBuf};

/// Where control groups are on every Linux host.
pub(crate) const GROUPS: &str = "/sys/fs/cgroup";

/// The control file of a group, and its words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Group {
    folder: PathBuf,
    is_version_1: bool,
}

impl Group {
    /// None if there is no such group, or it cannot be frozen.
    pub(crate) fn at(folder: &Path) -> Option<Self> {
        let is_version_1 = folder.join("freezer.state").exists();
        (is_version_1 || folder.join("cgroup.freeze").exists())
            .then(|| Self { folder: folder.into(), is_version_1 })
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    fn order(&self, file: &str, word: &str) -> io::Result<()> {
        // Opened for writing only: one that is gone must not become a file.
        let mut file = std::fs::OpenOptions::new().write(true).open(self.folder.join(file))?;
        io::Write::write_all(&mut file, word.as_bytes())
    }

    /// Tells them to stand still; they do a little later.
    pub(crate) fn freeze(&self) -> io::Result<()> {
        if self.is_version_1 {
            self.order("freezer.state", "FROZEN")
        } else {
            self.order("cgroup.freeze", "1")
        }
    }

    pub(crate) fn thaw(&self) -> io::Result<()> {
        if self.is_version_1 {
            self.order("freezer.state", "THAWED")
        } else {
            self.order("cgroup.freeze", "0")
        }
    }

    /// Whether all of it stands still.
    pub(crate) fn is_frozen(&self) -> io::Result<bool> {
        let read = |file: &str| std::fs::read_to_string(self.folder.join(file));
        if self.is_version_1 {
            return Ok(read("freezer.state")?.trim() == "FROZEN");
        }
        Ok(read("cgroup.events")?.lines().any(|line| line == "frozen 1"))
    }

    /// Whether somebody told it to stand still, as `docker pause` does.
    pub(crate) fn is_told_to_freeze(&self) -> io::Result<bool> {
        let file = if self.is_version_1 { "freezer.self_freezing" } else { "cgroup.freeze" };
        Ok(std::fs::read_to_string(self.folder.join(file))?.trim() == "1")
    }
}

/// The freezer's directory for the container whose first process this is. None if the process is gone or in the root cgroup.
pub fn group_of(pid: u32) -> Option<PathBuf> {
    let read = |process: &str| std::fs::read_to_string(format!("/proc/{process}/cgroup")).ok();
    let folders = folders(&read(&pid.to_string())?, &read("self")?);
    folders.into_iter().find(|folder| Group::at(folder).is_some())
}

/// Cuts a cgroup path after the first component that `is_container` accepts. systemd and Docker-in-Docker move a container's first
/// process into a child group, which holds only a part of the container.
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

/// Where the group may be, by the lines of `/proc/PID/cgroup`. Hosts with both versions freeze by the first.
///
/// `own` has the lines of this process. A host may itself be a container, whose group must never be frozen.
fn folders(groups: &str, own: &str) -> Vec<PathBuf> {
    let (mut first, mut second) = (Vec::new(), Vec::new());
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) = (parts.next(), parts.next(), parts.next())
        else {
            continue;
        };
        let path = path.trim_start_matches('/');
        // Nothing may lead to the group of all, nor out of what can be seen here.
        if path.is_empty() || path.split('/').any(|part| part == "..") {
            continue;
        }
        let path =
            container_group(path, |part| container_id(part).is_some_and(|id| !own.contains(id)));
        if controllers.split(',').any(|name| name == "freezer") {
            first.push(Path::new(GROUPS).join("freezer").join(path));
        } else if controllers.is_empty() {
            second.push(Path::new(GROUPS).join(path));
            second.push(Path::new(GROUPS).join("unified").join(path));
        }
    }
    first.extend(second);
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_found_on_hosts_of_all_kinds() {
        let both = "9:cpu,cpuacct:/docker/1a\n6:freezer:/docker/1a\n0::/system.slice/x\n";
        assert_eq!(folders(both, "")[0], Path::new("/sys/fs/cgroup/freezer/docker/1a"));
        let second = "0::/system.slice/docker-1a.scope\n";
        assert_eq!(
            folders(second, "")[0],
            Path::new("/sys/fs/cgroup/system.slice/docker-1a.scope")
        );
        for none in ["", "6:freezer:/\n0::/\n", "0::/../../other\n", "nonsense", "0::"] {
            assert_eq!(folders(none, ""), Vec::<PathBuf>::new(), "{none:?}");
        }
    }

    #[test]
    fn the_whole_container_is_frozen_and_nothing_above_it() {
        let [host, task, nested] = ["a", "b", "c"].map(|digit| digit.repeat(64));
        let group = |path: String, own: &str| folders(&format!("0::{path}\n"), own).remove(0);
        let scope = format!("system.slice/docker-{task}.scope");
        assert_eq!(group(format!("/{scope}/init.scope"), ""), Path::new(GROUPS).join(&scope));
        assert_eq!(group(format!("/{scope}/docker/{nested}"), ""), Path::new(GROUPS).join(&scope));
        let own = format!("0::/docker/{host}/system.slice/shoal.service\n");
        assert_eq!(
            group(format!("/docker/{host}/docker/{task}/init"), &own),
            Path::new(GROUPS).join(format!("docker/{host}/docker/{task}"))
        );
    }
}
