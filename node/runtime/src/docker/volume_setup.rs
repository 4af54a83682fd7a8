//! Prepares a created container's volumes: creates missing sub-paths, and gives the volumes to the task's group.
//!
//! Another container may be writing to a volume, and could swap a directory for a link to a host path. Every entry is therefore
//! opened relative to its parent without following links, and changed through its descriptor.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};

use bollard::models::{Mount, MountPoint};
use nix::libc::{O_NOFOLLOW, O_PATH};
use shoal_compose::DIRECTORY_LABEL;

use crate::memory_files::selinux;

/// The walk keeps two descriptors open per level.
const MAX_DEPTH: usize = 200;
const SET_GROUP_ID: u32 = 0o2000;

pub(super) fn subpath(mount: &Mount) -> Option<&str> {
    mount.volume_options.as_ref()?.subpath.as_deref()
}

fn replaces_bind(mount: &Mount) -> bool {
    let labels = mount.volume_options.as_ref().and_then(|options| options.labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(DIRECTORY_LABEL))
}

/// Blocks. `requested` are the mounts of the create request, and `mounted` those of the container.
///
/// # Errors
/// Names the volume and the cause.
pub(super) fn prepare(
    requested: &[Mount],
    mounted: &[MountPoint],
    group: Option<u32>,
    is_open_to_all: bool,
) -> Result<(), String> {
    // A plugin's volume is mounted only while a container runs.
    for volume in mounted.iter().filter(|mount| mount.driver.as_deref() == Some("local")) {
        let is_same = |other: &&Mount| {
            other.target.as_deref().map(Path::new) == volume.destination.as_deref().map(Path::new)
        };
        let request = requested.iter().find(is_same);
        let (subpath, root) =
            (request.and_then(subpath), volume.source.as_deref().unwrap_or_default());
        if volume.rw != Some(true) {
            // Compose also creates the missing source of a read-only bind mount. The engine judges any other obstacle.
            if let Some(subpath) = subpath
                && request.is_some_and(replaces_bind)
            {
                let _ = open_subpath(Path::new(root), subpath);
            }
        } else if subpath.is_some() || group.is_some() || is_open_to_all {
            let opened = if is_open_to_all { open_to_all(Path::new(root)) } else { Ok(()) };
            opened
                .and_then(|()| prepare_volume(Path::new(root), subpath.unwrap_or_default(), group))
                .map_err(|error| {
                    format!(
                        "volume {} cannot be prepared in {root}: {error}",
                        volume.name.as_deref().unwrap_or_default()
                    )
                })?;
        }
    }
    Ok(())
}

/// The mount of a created container at this path.
pub(super) fn mounted_at<'a>(mounted: &'a [MountPoint], target: &str) -> Option<&'a MountPoint> {
    mounted
        .iter()
        .find(|point| point.destination.as_deref().map(Path::new) == Some(Path::new(target)))
}

/// Lets every user write a volume that is still as the engine created it.
fn open_to_all(root: &Path) -> io::Result<()> {
    let metadata = fs::metadata(root)?;
    let is_new = (metadata.uid(), metadata.mode() & 0o7777) == (0, 0o755)
        && fs::read_dir(root)?.next().is_none();
    if is_new { fs::set_permissions(root, Permissions::from_mode(0o777)) } else { Ok(()) }
}

/// Opens a part of a volume, and creates it as a directory if it is missing.
pub(super) fn open_subpath(root: &Path, subpath: &str) -> io::Result<File> {
    let mut dir = open(root)?;
    for component in Path::new(subpath).components().filter(|part| *part != Component::CurDir) {
        let Component::Normal(name) = component else {
            return Err(io::Error::other("a sub-path must stay inside its volume"));
        };
        let (path, parent) = (path_of(&dir).join(name), dir.metadata()?);
        let is_new = fs::create_dir(&path).is_ok();
        dir = open(&path)?;
        if dir.metadata()?.is_symlink() {
            return Err(io::Error::other("a sub-path must not contain a symbolic link"));
        }
        if is_new {
            chown(path_of(&dir), Some(parent.uid()), Some(parent.gid()))?;
            fs::set_permissions(path_of(&dir), parent.permissions())?;
        }
    }
    Ok(dir)
}

fn prepare_volume(root: &Path, subpath: &str, group: Option<u32>) -> io::Result<()> {
    let dir = open_subpath(root, subpath)?;
    // The top directory changes last, so its group shows that a walk was completed.
    match group {
        Some(group) if dir.metadata()?.gid() != group => give_to_group(&dir, group),
        _ => Ok(()),
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(O_PATH | O_NOFOLLOW).open(path)
}

pub(super) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Calls `change` for an entry after all entries below it.
fn walk(
    entry: &File,
    depth: usize,
    change: &dyn Fn(&Path, &fs::Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let (path, metadata) = (path_of(entry), entry.metadata()?);
    if metadata.is_dir() && depth == MAX_DEPTH {
        return Err(io::Error::other(format!("it is more than {MAX_DEPTH} directories deep")));
    }
    if metadata.is_dir() {
        for child in fs::read_dir(&path)? {
            match open(&child?.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                child => walk(&child?, depth + 1, change)?,
            }
        }
    }
    change(&path, &metadata)
}

/// Gives the group the owner's permissions. New entries of a directory inherit the group.
fn give_to_group(top: &File, group: u32) -> io::Result<()> {
    walk(top, 0, &|path, metadata| {
        if !metadata.is_dir() && !metadata.is_file() {
            return Ok(());
        }
        let inherits = if metadata.is_dir() { SET_GROUP_ID } else { 0 };
        let mode = metadata.mode() | (metadata.mode() & 0o700) >> 3 | inherits;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        chown(path, None, Some(group))
    })
}

/// The engine labels only the volumes that it mounts itself. The top is labelled last, so it shows that a walk was completed.
pub(super) fn label_for_containers(top: &File) -> io::Result<()> {
    if selinux::is_labelled(&path_of(top)) {
        return Ok(());
    }
    walk(top, 0, &|path, _| selinux::label(path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn sub_paths_are_created_but_never_through_a_link() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        prepare_volume(volume.path(), "./a/b", None).unwrap();
        assert!(volume.path().join("a/b").is_dir());
        symlink(outside.path(), volume.path().join("link")).unwrap();
        for subpath in ["link/x", "link", "a/../../x", "/x"] {
            assert!(prepare_volume(volume.path(), subpath, None).is_err(), "{subpath}");
        }
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_read_only_part_is_created_only_in_place_of_a_bind_mount() {
        use serde_json::{from_value, json};

        let volume = tempfile::tempdir().unwrap();
        symlink("public", volume.path().join("current")).unwrap();
        let mounted = json!({"Driver": "local", "Source": volume.path(), "Destination": "/site", "RW": false});
        let mounted: [MountPoint; 1] = [from_value(mounted).unwrap()];
        for (subpath, label) in
            [("public", DIRECTORY_LABEL), ("current", DIRECTORY_LABEL), ("key", "other")]
        {
            let options = json!({"Subpath": subpath, "Labels": {label: ""}});
            let requested = json!({"Target": "/site", "VolumeOptions": options});
            prepare(&[from_value(requested).unwrap()], &mounted, None, false).unwrap();
        }
        assert_eq!(["public", "key"].map(|name| volume.path().join(name).exists()), [true, false]);
    }

    #[test]
    fn the_group_gets_the_owners_permissions_inside_the_volume_only() {
        let (volume, outside) =
            (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let file = volume.path().join("file");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        symlink(outside.path(), volume.path().join("link")).unwrap();
        give_to_group(&open(volume.path()).unwrap(), nix::unistd::getegid().as_raw()).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o2770;
        assert_eq!([volume.path(), &file, outside.path()].map(mode), [0o2770, 0o660, 0o600]);
    }
}
