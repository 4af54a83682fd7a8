//! Finds out whether a container is initialising storage that had no data.
//!
//! The images of PostgreSQL, MySQL, MariaDB and MongoDB do that with a temporary server, which passes the usual health checks
//! but accepts no connections from other containers. They write their first files before they start that server, so a
//! directory that is still empty, such as an inbox, is not being initialised. Storage that cannot be examined counts as if it were.

use std::collections::VecDeque;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bollard::models::{ContainerInspectResponse, MountPoint};
use shoal_system::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::check::{DEFAULT_DURATION, duration};
use super::{observe, subpaths, volume_setup};

/// The search of one mount gives up after this many directory entries.
const MAX_ENTRIES: usize = 1_000;
/// A network share may not respond.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The writable volumes and bind mounts of a container.
#[derive(Clone, Debug)]
pub(super) struct Storage {
    /// On the host.
    paths: Vec<PathBuf>,
    /// The image declares a volume at a path where the container has a tmpfs.
    is_in_memory: bool,
    container_created: SystemTime,
    /// An initialisation gets the check's start period, and at least the engine's default interval, which images have to work with.
    initialised_by: Instant,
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
            subpaths::locate(inspected, mount).unwrap_or(path)
        };
        let writable = mounted.iter().filter(|mount| {
            let is_hidden = mount.destination.as_deref().is_some_and(subpaths::is_hidden);
            mount.rw == Some(true) && !is_tmpfs(mount) && !is_hidden
        });
        let check = inspected.config.as_ref().and_then(|config| config.healthcheck.as_ref());
        let start_period = check.and_then(|check| duration(check.start_period)).unwrap_or_default();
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
            initialised_by: Instant::now() + start_period.max(DEFAULT_DURATION),
        }
    }

    /// Whether a part of it has only files that are newer than the container, which has not run for long.
    pub(super) async fn may_be_initialising(&self) -> bool {
        if Instant::now() >= self.initialised_by {
            return false;
        }
        let Self { paths, is_in_memory, container_created, .. } = self.clone();
        let search = spawn_blocking(move || {
            is_in_memory || paths.iter().any(|path| has_only_data_since(path, container_created))
        });
        !matches!(timeout(SEARCH_TIMEOUT, search).await, Ok(Ok(false)))
    }
}

fn is_tmpfs(mount: &MountPoint) -> bool {
    mount.typ.as_deref() == Some("tmpfs")
}

/// Blocks. Directories such as `lost+found`, links, and empty or hidden files such as `.gitkeep` are no data.
fn has_only_data_since(root: &Path, moment: SystemTime) -> bool {
    match fs::metadata(root) {
        // Nothing is initialised in the mount of a single file or a socket.
        Ok(metadata) if !metadata.is_dir() => return false,
        Ok(_) => {}
        Err(_) => return true,
    }
    let (mut directories, mut remaining) = (VecDeque::from([root.to_owned()]), MAX_ENTRIES);
    let mut may_have_new_data = false;
    while let Some(directory) = directories.pop_front() {
        let Ok(entries) = fs::read_dir(directory) else {
            may_have_new_data = true;
            continue;
        };
        for entry in entries.take(remaining).flatten() {
            remaining -= 1;
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                directories.push_back(entry.path());
            } else if metadata.is_file() && metadata.len() > 0 {
                if birth_time(&metadata) < moment {
                    return false;
                }
                may_have_new_data = true;
            }
        }
    }
    may_have_new_data || remaining == 0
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

    async fn is_initialising(container: Value) -> bool {
        let storage = Storage::of(&serde_json::from_value(container).unwrap());
        storage.may_be_initialising().await
    }

    fn volume(source: &Path) -> Value {
        json!({ "Type": "volume", "Source": source, "Destination": "/data", "RW": true })
    }

    #[tokio::test]
    async fn a_directory_is_being_initialised_if_it_has_data_and_all_of_that_is_new() {
        let directory = tempdir().unwrap();
        let root = directory.path();
        let container = |created: &str| json!({ "Created": created, "Mounts": [volume(root)] });
        fs::create_dir_all(root.join("18/docker")).unwrap();
        fs::write(root.join(".gitkeep"), "\n").unwrap();
        fs::write(root.join("lock"), "").unwrap();
        symlink(".gitkeep", root.join("link")).unwrap();
        assert!(!is_initialising(container(EARLIER)).await);

        fs::write(root.join("18/docker/PG_VERSION"), "18").unwrap();
        assert!(!is_initialising(container(LATER)).await);
        assert!(is_initialising(container(EARLIER)).await);
        assert!(is_initialising(container("unknown")).await);
    }

    #[tokio::test]
    async fn only_the_writable_directories_that_the_container_sees_count() {
        let directory = tempdir().unwrap();
        let root = directory.path();
        let (file, empty) = (root.join("file"), root.join("empty"));
        fs::write(&file, "rows").unwrap();
        fs::create_dir(&empty).unwrap();
        for (other, expected) in [
            (json!({ "Type": "bind", "Source": root, "RW": true }), true),
            (json!({ "Type": "volume", "Source": root.join("missing"), "RW": true }), true),
            (json!({ "Type": "bind", "Source": root, "RW": false }), false),
            (json!({ "Type": "bind", "Source": file, "RW": true }), false),
            (json!({ "Type": "tmpfs", "Destination": "/tmp", "RW": true }), false),
        ] {
            let container = json!({ "Created": EARLIER, "Mounts": [volume(&empty), other] });
            assert_eq!(is_initialising(container).await, expected, "{other}");
        }
        let part = json!({ "Target": "/data", "VolumeOptions": { "Subpath": "empty" } });
        let host = json!({ "Mounts": [part] });
        let container = json!({ "Created": EARLIER, "Mounts": [volume(root)], "HostConfig": host });
        assert!(!is_initialising(container).await);

        let task = membership::id::TaskId(1);
        let mounts = json!([
            { "Type": "volume", "Source": root, "Destination": "/.shoal/part-0", "RW": true },
            { "Type": "bind", "Source": format!("/run/shoal-subpaths/{task}.0"), "RW": true },
        ]);
        for (subpath, expected) in [("empty", false), (".", true)] {
            let parts = json!([["/.shoal/part-0", subpath]]).to_string();
            let config = json!({ "Labels": { subpaths::label(task): parts } });
            let container = json!({ "Created": EARLIER, "Mounts": mounts, "Config": config });
            assert_eq!(is_initialising(container).await, expected, "{subpath}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_initialisation_ends_with_the_start_period_or_the_default_interval() {
        for (start_period, seconds) in [(0_u64, 30), (90, 90)] {
            let check = json!({ "StartPeriod": start_period * 1_000_000_000 });
            let container =
                json!({ "Config": { "Volumes": { "/data": {} }, "Healthcheck": check } });
            let storage = Storage::of(&serde_json::from_value(container).unwrap());
            tokio::time::advance(Duration::from_secs(seconds - 1)).await;
            assert!(storage.may_be_initialising().await);
            tokio::time::advance(Duration::from_secs(1)).await;
            assert!(!storage.may_be_initialising().await);
        }
    }

    #[tokio::test]
    async fn a_tmpfs_in_place_of_a_volume_of_the_image_is_initialising() {
        let config = json!({ "Volumes": { "/data": {} } });
        let tmpfs = json!({ "Type": "tmpfs", "Destination": "/data", "RW": true });
        for mounts in [json!([]), json!([tmpfs])] {
            assert!(is_initialising(json!({ "Config": config, "Mounts": mounts })).await);
        }
        assert!(!is_initialising(json!({ "Mounts": [tmpfs] })).await);
    }
}
