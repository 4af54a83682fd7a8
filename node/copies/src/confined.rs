//! What has to go on when shoal's own container is stopped. The engine ends everything that is in the container's control groups, so
//! the helpers leave them.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::groups::{GROUPS, container_id, group_of};

/// The lists of processes of the whole host's groups: one for each hierarchy of version 1, or the one of version 2.
fn lists(groups: &Path) -> Vec<PathBuf> {
    let list = |folder: &Path| folder.join("cgroup.procs");
    if groups.join("cgroup.controllers").exists() {
        return vec![list(groups)];
    }
    let found = std::fs::read_dir(groups).into_iter().flatten().flatten();
    found.map(|entry| list(&entry.path())).filter(|list| list.exists()).collect()
}

fn is_in_a_container() -> bool {
    std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|groups| are_of_a_container(&groups))
}

/// Engines name the group of a container by its id, with words around that where systemd makes it. A machine that is a container itself
/// has groups of its own below.
fn are_of_a_container(groups: &str) -> bool {
    groups
        .lines()
        .filter_map(|line| line.rsplit('/').next())
        .any(|last| container_id(last).is_some())
}

/// Has this process outlive the container that it was started in, if it was.
pub(crate) fn leave_container() {
    if !is_in_a_container() {
        return;
    }
    let me = std::process::id().to_string();
    for list in lists(Path::new(GROUPS)) {
        // Where that is forbidden, [`ends_with_container`] says so.
        let _ = OpenOptions::new()
            .write(true)
            .open(list)
            .and_then(|mut list| list.write_all(me.as_bytes()));
    }
}

/// Whether helpers of this process end with its container, for want of the host's control groups.
pub fn ends_with_container() -> bool {
    let may =
        |list: &PathBuf| -> io::Result<()> { OpenOptions::new().write(true).open(list).map(drop) };
    let lists = lists(Path::new(GROUPS));
    // Where its own group is not found, what is to be seen are not the host's.
    let sees_all = group_of(std::process::id()).is_some();
    is_in_a_container() && (!sees_all || lists.iter().any(|list| may(list).is_err()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_of_a_container_is_known_by_its_name() {
        let id = "4de782b7f14f0eeffa183f1f2c87a7ffc8e50e68ed7743978ee5c4c0cb472aca";
        assert!(are_of_a_container(&format!("9:name=systemd:/\n8:pids:/docker/{id}\n")));
        assert!(are_of_a_container(&format!("0::/system.slice/docker-{id}.scope\n")));
        assert!(!are_of_a_container(&format!("0::/docker/{id}/system.slice/shoal.service\n")));
        assert!(!are_of_a_container("0::/\n"));
    }

    #[test]
    fn the_groups_of_the_whole_host_are_found_in_both_versions() {
        let dir = tempfile::tempdir().unwrap();
        let make = |name: &str| {
            std::fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            std::fs::write(dir.path().join(name), "").unwrap();
        };
        ["freezer/cgroup.procs", "pids/cgroup.procs", "notes/other"].into_iter().for_each(make);
        let mut found = lists(dir.path());
        found.sort();
        assert_eq!(found, ["freezer", "pids"].map(|one| dir.path().join(one).join("cgroup.procs")));
        ["cgroup.controllers", "cgroup.procs", "system.slice/cgroup.procs"]
            .into_iter()
            .for_each(make);
        assert_eq!(lists(dir.path()), [dir.path().join("cgroup.procs")]);
    }
}
