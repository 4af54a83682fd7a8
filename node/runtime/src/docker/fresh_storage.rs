//! Finds out whether a container has started on storage without data, which it may now be initialising.
//!
//! The images of PostgreSQL, MySQL, MariaDB and MongoDB do that with a temporary server, which passes the usual health checks
//! but accepts no connections from other containers. The container is already writing, so only files from before its creation
//! count as data. Storage that cannot be examined counts as fresh.

use std::collections::VecDeque;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bollard::models::{ContainerInspectResponse, MountPoint};
use shoal_system::task::spawn_blocking;
use tokio::time::timeout;

use super::{observe, volume_setup};

/// The search of one mount gives up after this many directory entries.
const MAX_ENTRIES: usize = 1_000;
/// A network share may not respond.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The writable volumes and bind mounts of a container.
#[derive(Debug)]
pub(super) struct Storage {
    /// On the host.
    paths: Vec<PathBuf>,
    /// The image declares a volume at a path where the container has a tmpfs.
    is_in_memory: bool,
    container_created: SystemTime,
}

impl Storage {
    pub(super) fn of(inspected: &ContainerInspectResponse) -> Self {
        let mounted = inspected.mounts.as_deref().unwrap_or_default();
        let requested = inspected.host_config.as_ref().and_then(|host| host.mounts.as_deref());
        let host_path = |mount: &MountPoint| {
            let request = requested.unwrap_or_default().iter().find(|request| {
                request.target.as_deref().map(Path::new)
                    == mount.destination.as_deref().map(Path::new)
            });
            let mut path = PathBuf::from(mount.source.as_deref().unwrap_or_default());
            path.extend(request.and_then(volume_setup::subpath));
            path
        };
        let writable = mounted.iter().filter(|mount| mount.rw == Some(true) && !is_tmpfs(mount));
        let declared = inspected.config.as_ref().and_then(|config| config.volumes.as_deref());
        // The engine does not list every tmpfs among the mounts.
        let is_in_memory = declared
            .unwrap_or_default()
            .iter()
            .any(|target| volume_setup::mounted_at(mounted, target).is_none_or(is_tmpfs));
        let created = inspected.created.as_deref().and_then(observe::engine_time);
        Self {
            paths: writable.map(host_path).collect(),
            is_in_memory,
            container_created: UNIX_EPOCH + Duration::from_millis(created.map_or(0, |at| at.0)),
        }
    }

    /// Whether any part of it had no data when the container was created.
    pub(super) async fn lacks_data(self) -> bool {
        let search = spawn_blocking(move || {
            self.is_in_memory
                || !self.paths.iter().all(|path| has_data_before(path, self.container_created))
        });
        !matches!(timeout(SEARCH_TIMEOUT, search).await, Ok(Ok(false)))
    }
}

fn is_tmpfs(mount: &MountPoint) -> bool {
    mount.typ.as_deref() == Some("tmpfs")
}

/// Blocks. Directories such as `lost+found`, links, and empty or hidden files such as `.gitkeep` are no data.
fn has_data_before(root: &Path, moment: SystemTime) -> bool {
    // Nothing is initialised in the mount of a single file or a socket.
    if fs::metadata(root).is_ok_and(|metadata| !metadata.is_dir()) {
        return true;
    }
    let (mut directories, mut remaining) = (VecDeque::from([root.to_owned()]), MAX_ENTRIES);
    while let Some(directory) = directories.pop_front() {
        let Ok(entries) = fs::read_dir(directory) else { continue };
        for entry in entries.take(remaining).flatten() {
            remaining -= 1;
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                directories.push_back(entry.path());
            } else if metadata.is_file() && metadata.len() > 0 && birth_time(&metadata) < moment {
                return true;
            }
        }
    }
    false
}

/// Falls back on the time of the last change. The modification time would not do, because a copy may preserve it.
fn birth_time(metadata: &Metadata) -> SystemTime {
    let changed = || UNIX_EPOCH + Duration::from_secs(metadata.ctime().unsigned_abs() + 1);
    metadata.created().unwrap_or_else(|_| changed())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use serde_json::{Value, json};
    use tempfile::tempdir;

    use super::*;

    /// Times of a container's creation, relative to the files of a test.
    const EARLIER: &str = "2000-01-01T00:00:00Z";
    const LATER: &str = "2200-01-01T00:00:00Z";

    async fn is_fresh(container: Value) -> bool {
        let storage = Storage::of(&serde_json::from_value(container).unwrap());
        storage.lacks_data().await
    }

    fn volume(source: &Path) -> Value {
        json!({ "Type": "volume", "Source": source, "Destination": "/data", "RW": true })
    }

    #[tokio::test]
    async fn only_a_file_from_before_the_container_is_data() {
        let directory = tempdir().unwrap();
        let root = directory.path();
        let container = |created: &str| json!({ "Created": created, "Mounts": [volume(root)] });
        assert!(is_fresh(container(LATER)).await);

        fs::create_dir_all(root.join("18/docker")).unwrap();
        fs::write(root.join(".gitkeep"), "\n").unwrap();
        fs::write(root.join("lock"), "").unwrap();
        symlink(".gitkeep", root.join("link")).unwrap();
        assert!(is_fresh(container(LATER)).await);

        fs::write(root.join("18/docker/PG_VERSION"), "18").unwrap();
        assert!(!is_fresh(container(LATER)).await);
        assert!(is_fresh(container(EARLIER)).await);
        assert!(is_fresh(container("unknown")).await);
    }

    #[tokio::test]
    async fn every_writable_directory_must_have_data() {
        let directory = tempdir().unwrap();
        let root = directory.path();
        let (file, empty) = (root.join("file"), root.join("empty"));
        fs::write(&file, "rows").unwrap();
        fs::create_dir(&empty).unwrap();
        for (other, expected) in [
            (json!({ "Type": "bind", "Source": empty, "RW": true }), true),
            (json!({ "Type": "volume", "Source": root.join("missing"), "RW": true }), true),
            (json!({ "Type": "bind", "Source": empty, "RW": false }), false),
            (json!({ "Type": "bind", "Source": file, "RW": true }), false),
            (json!({ "Type": "tmpfs", "Destination": "/tmp", "RW": true }), false),
        ] {
            let container = json!({ "Created": LATER, "Mounts": [volume(root), other] });
            assert_eq!(is_fresh(container).await, expected, "{other}");
        }
        let part = json!({ "Target": "/data", "VolumeOptions": { "Subpath": "empty" } });
        let host = json!({ "Mounts": [part] });
        let container = json!({ "Created": LATER, "Mounts": [volume(root)], "HostConfig": host });
        assert!(is_fresh(container).await);
    }

    #[tokio::test]
    async fn a_tmpfs_in_place_of_a_volume_of_the_image_is_fresh() {
        let config = json!({ "Volumes": { "/data": {} } });
        let tmpfs = json!({ "Type": "tmpfs", "Destination": "/data", "RW": true });
        for mounts in [json!([]), json!([tmpfs])] {
            assert!(is_fresh(json!({ "Config": config, "Mounts": mounts })).await);
        }
        assert!(!is_fresh(json!({ "Mounts": [tmpfs] })).await);
    }
}
