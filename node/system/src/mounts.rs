//! Tells whether a path lies on a file system that the host is configured to mount, but has not mounted.
//!
//! The mount point of such a file system is an ordinary directory. Whatever is written there goes to the disk below, and is
//! hidden once the mount succeeds. The expected mounts are those of `/etc/fstab` and of the enabled systemd mount units.
//!
//! A declaration may be obsolete, and its directory in use on the disk below. Only a mount point without files is therefore
//! refused, or a path that does not exist there.

use std::fs;
use std::path::{Component, Path, PathBuf};

use shoal_files::{Mount, unescape_path};

use crate::task::spawn_blocking;

/// The kernel's limit on the symbolic links in one path.
const MAX_LINKS: u32 = 40;
/// The prefixes of the file system types on which a lookup can hang, or trigger a mount.
const REMOTE_TYPES: [&str; 6] = ["nfs", "cifs", "smb", "ceph", "fuse", "autofs"];

/// A mount point without its file system.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} is not mounted: mount it, or remove it from {}", .point.display(), .declared_in.display())]
pub struct NotMounted {
    point: PathBuf,
    declared_in: PathBuf,
}

/// # Errors
/// One of the paths is at or below a mount point that lacks its file system, and is not in use without it.
pub async fn require_mounted(paths: Vec<PathBuf>) -> Result<(), NotMounted> {
    if paths.is_empty() {
        return Ok(());
    }
    let check = move || {
        let table = MountTable::read(Path::new("/etc"), Mount::list().unwrap_or_default());
        paths.iter().try_for_each(|path| table.require_mounted(path))
    };
    // The task is cancelled only while the process exits.
    spawn_blocking(check).await.unwrap_or(Ok(()))
}

struct MountTable {
    /// Each mount point, and whether its file system is remote.
    mounted: Vec<(PathBuf, bool)>,
    missing: Vec<NotMounted>,
}

impl MountTable {
    /// Nothing counts as missing on a system that does not list its mounts.
    fn read(etc: &Path, mounts: Vec<Mount>) -> Self {
        let mounted = Vec::from_iter(mounts.into_iter().map(classify));
        let mut table = Self { mounted, missing: Vec::new() };
        if table.mounted.is_empty() {
            return table;
        }
        for (point, declared_in) in read_declared(etc) {
            let point = table.resolve(&point);
            // A chroot does not list its root.
            if point.parent().is_some() && !table.is_mount_point(&point) {
                table.missing.push(NotMounted { point, declared_in });
            }
        }
        table
    }

    fn require_mounted(&self, path: &Path) -> Result<(), NotMounted> {
        if self.missing.is_empty() {
            return Ok(());
        }
        let path = self.resolve(&std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        let is_on_inner_mount = |outer: &Path| {
            let mut points = self.mounted.iter().map(|(point, _)| point);
            points.any(|point| point.starts_with(outer) && path.starts_with(point))
        };
        let mut above = self.missing.iter().filter(|missing| path.starts_with(&missing.point));
        let Some(missing) = above.find(|missing| !is_on_inner_mount(&missing.point)) else {
            return Ok(());
        };
        if self.is_remote(&path) || !path.exists() || !self.holds_file(&missing.point) {
            return Err(missing.clone());
        }
        tracing::warn!(path = %path.display(), "using the files on the disk below, although {missing}");
        Ok(())
    }

    /// Empty directories do not count, because the engine creates the missing sources of bind mounts.
    fn holds_file(&self, path: &Path) -> bool {
        !self.is_mount_point(path)
            && path.symlink_metadata().is_ok_and(|metadata| {
                !metadata.is_dir() || list(path.to_owned()).any(|entry| self.holds_file(&entry))
            })
    }

    fn is_mount_point(&self, path: &Path) -> bool {
        self.mounted.iter().any(|(point, _)| point == path)
    }

    fn is_remote(&self, path: &Path) -> bool {
        self.mounted.iter().any(|(point, is_remote)| *is_remote && path.starts_with(point))
    }

    /// Follows symbolic links. Unlike `canonicalize`, it accepts a path that does not exist, and reads no remote file system.
    fn resolve(&self, path: &Path) -> PathBuf {
        let (mut resolved, mut links_left) = (PathBuf::new(), MAX_LINKS);
        self.descend(&mut resolved, path, &mut links_left);
        resolved
    }

    fn descend(&self, resolved: &mut PathBuf, path: &Path, links_left: &mut u32) {
        for component in path.components() {
            if component == Component::ParentDir {
                resolved.pop();
                continue;
            }
            resolved.push(component);
            if *links_left > 0
                && !self.is_remote(resolved)
                && let Ok(target) = resolved.read_link()
            {
                *links_left -= 1;
                resolved.pop();
                self.descend(resolved, &target, links_left);
            }
        }
    }
}

fn read_text(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

fn list(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn classify(Mount { point, fs_type, .. }: Mount) -> (PathBuf, bool) {
    // If the root is remote, as in some containers, every lookup depends on it anyway.
    let is_remote =
        point.parent().is_some() && REMOTE_TYPES.iter().any(|prefix| fs_type.starts_with(prefix));
    (point, is_remote)
}

/// Returns each mount point that a boot should mount, and the file that declares it.
fn read_declared(etc: &Path) -> Vec<(PathBuf, PathBuf)> {
    let (fstab, mut declared) = (etc.join("fstab"), Vec::new());
    for line in read_text(&fstab).lines() {
        let options = line.split_whitespace().nth(3).unwrap_or_default();
        if let [source, point, kind, ..] = Vec::from_iter(line.split_whitespace())[..]
            && !source.starts_with('#')
            && kind != "swap"
            && options.split(',').all(|option| option != "noauto")
        {
            declared.push((unescape_path(point), fstab.clone()));
        }
    }
    // Enabling a unit links it into a subdirectory, such as `remote-fs.target.wants`.
    for unit in list(etc.join("systemd/system")).flat_map(list) {
        if unit.extension().is_some_and(|extension| extension == "mount")
            && let Some(point) = read_text(&unit).lines().find_map(parse_where)
        {
            declared.push((point, unit));
        }
    }
    declared.retain(|(point, _)| point.is_absolute());
    declared
}

fn parse_where(line: &str) -> Option<PathBuf> {
    let (key, value) = line.split_once('=')?;
    (key.trim() == "Where").then(|| value.trim().into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn read_table(root: &Path) -> MountTable {
        MountTable::read(root, Mount::parse_table(&fs::read(root.join("mountinfo")).unwrap()))
    }

    #[test]
    fn only_a_path_below_a_declared_and_empty_mount_point_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text.replace('@', root.to_str().unwrap())).unwrap();
        };
        write(
            "fstab",
            "/dev/sda1 / ext4 defaults 0 1\n/dev/sda2 @/swap swap sw\n#nas:/old @/old nfs defaults\n\
             nas:/a  @/my\\040share/\tnfs nofail\nnas:/b @/present nfs defaults\n/dev/sdb @/alias ext4 defaults",
        );
        write("systemd/system/remote-fs.target.wants/a.mount", "[Mount]\nWhere = @/enabled");
        write("systemd/system/b.mount", "[Mount]\nWhere=@/disabled");
        write(
            "mountinfo",
            "30 1 0:40 / @/present rw - nfs4 nas:/b rw\n31 1 8:16 / @/disk rw - ext4 /dev/sdb rw\n\
             32 1 0:41 / @/my\\040share/inner rw - tmpfs none rw",
        );
        symlink("disk", root.join("alias")).unwrap();
        symlink(root.join("old/../my share/missing"), root.join("dangling")).unwrap();
        symlink("loop", root.join("loop")).unwrap();

        let table = read_table(&root);
        let missing = |path: &str| table.require_mounted(&root.join(path)).err();
        for path in ["my share", "my share/photos/2027", "dangling/a"] {
            let (point, declared_in) = (root.join("my share"), root.join("fstab"));
            assert_eq!(missing(path), Some(NotMounted { point, declared_in }), "{path}");
        }
        assert!(missing("enabled").unwrap().to_string().ends_with("a.mount"));
        for path in
            ["", "swap", "old", "present/a", "alias/a", "my share2", "my share/inner/a", "disabled"]
        {
            assert_eq!(missing(path), None, "{path}");
        }
        assert_eq!(missing("loop"), None);
    }

    #[test]
    fn a_directory_that_is_in_use_without_its_mount_stays_usable() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        for name in ["obsolete/store", "obsolete/empty", "late/empty", "late/inner", "manual"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }
        for (name, text) in [
            ("obsolete/store/file", ""),
            ("late/inner/file", ""),
            ("fstab", "a @/obsolete ext4 nofail\nb @/late ext4\nc @/manual ext4 user,noauto 0 0"),
            ("mountinfo", "30 1 0:40 / @/late/inner rw - tmpfs none rw"),
        ] {
            fs::write(root.join(name), text.replace('@', root.to_str().unwrap())).unwrap();
        }
        let table = read_table(&root);
        let is_usable = |path: &str| table.require_mounted(&root.join(path)).is_ok();
        assert_eq!(["obsolete/store", "obsolete/empty", "manual"].map(is_usable), [true; 3]);
        assert_eq!(["obsolete/absent", "late", "late/empty"].map(is_usable), [false; 3]);
    }
}
