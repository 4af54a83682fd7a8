//! Lets helper processes outlive shoal's own container. The engine kills everything in a stopped container's cgroups,
//! so the helpers move out of them.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use procfs::ProcessCGroup;

use crate::cgroups::{CGROUP_ROOT, cgroup_of, container_id, own_cgroups};

/// Returns the `cgroup.procs` files of the root cgroups: one per hierarchy in cgroup v1, or a single one in v2.
fn root_procs_files(groups: &Path) -> Vec<PathBuf> {
    let list = |dir: &Path| dir.join("cgroup.procs");
    if groups.join("cgroup.controllers").exists() {
        return vec![list(groups)];
    }
    let found = std::fs::read_dir(groups).into_iter().flatten().flatten();
    found.map(|entry| list(&entry.path())).filter(|list| list.exists()).collect()
}

fn is_in_a_container() -> bool {
    own_cgroups().is_some_and(|groups| is_container_cgroup(&groups))
}

/// Whether a process with these cgroups is directly in a container's cgroup. Engines name that cgroup after the
/// container id, with a prefix and suffix under systemd. A host that is itself a container runs shoal in a child
/// cgroup.
fn is_container_cgroup(groups: &[ProcessCGroup]) -> bool {
    let mut names = groups.iter().filter_map(|group| group.pathname.rsplit('/').next());
    names.any(|name| container_id(name).is_some())
}

/// Moves this process out of its container's cgroups, if it runs in a container.
pub(crate) fn leave_container() {
    if !is_in_a_container() {
        return;
    }
    let pid = std::process::id().to_string();
    for list in root_procs_files(Path::new(CGROUP_ROOT)) {
        // If this is not permitted, [`ends_with_container`] reports it.
        let _ = OpenOptions::new()
            .write(true)
            .open(list)
            .and_then(|mut list| list.write_all(pid.as_bytes()));
    }
}

/// Whether helper processes would be killed with this container, because the host's cgroups are not accessible.
pub fn ends_with_container() -> bool {
    let check_writable =
        |list: &PathBuf| -> io::Result<()> { OpenOptions::new().write(true).open(list).map(drop) };
    let lists = root_procs_files(Path::new(CGROUP_ROOT));
    // If this process's own cgroup is not visible, the mounted hierarchy is not the host's.
    let sees_host_cgroups = cgroup_of(std::process::id()).is_some();
    is_in_a_container()
        && (!sees_host_cgroups || lists.iter().any(|list| check_writable(list).is_err()))
}

#[cfg(test)]
mod tests {
    use procfs::{FromRead, ProcessCGroups};

    use super::*;

    #[test]
    fn container_cgroup_is_recognised_by_name() {
        let is_container = |text: &str| {
            is_container_cgroup(&ProcessCGroups::from_read(text.as_bytes()).unwrap().0)
        };
        let id = "4de782b7f14f0eeffa183f1f2c87a7ffc8e50e68ed7743978ee5c4c0cb472aca";
        assert!(is_container(&format!("9:name=systemd:/\n8:pids:/docker/{id}\n")));
        assert!(is_container(&format!("0::/system.slice/docker-{id}.scope\n")));
        assert!(!is_container(&format!("0::/docker/{id}/system.slice/shoal.service\n")));
        assert!(!is_container("0::/\n"));
    }

    #[test]
    fn root_cgroups_are_found_in_v1_and_v2() {
        let dir = tempfile::tempdir().unwrap();
        let make = |name: &str| {
            std::fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            std::fs::write(dir.path().join(name), "").unwrap();
        };
        ["freezer/cgroup.procs", "pids/cgroup.procs", "notes/other"].into_iter().for_each(make);
        let mut found = root_procs_files(dir.path());
        found.sort();
        assert_eq!(found, ["freezer", "pids"].map(|one| dir.path().join(one).join("cgroup.procs")));
        ["cgroup.controllers", "cgroup.procs", "system.slice/cgroup.procs"]
            .into_iter()
            .for_each(make);
        assert_eq!(root_procs_files(dir.path()), [dir.path().join("cgroup.procs")]);
    }
}
