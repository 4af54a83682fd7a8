//! Finds the directories in which the engine keeps its images, containers and volumes.
//!
//! With the containerd image store, images and container layers are in containerd's root directory, which the engine's
//! `data-root` does not move. No API of the engine names it, and flags or imported files can override containerd's
//! configuration file, so it is derived from the database that containerd has open.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use procfs::process::{FDTarget, Process};
use shoal_engine::features::EngineFeatures;
use shoal_system::task::spawn_blocking;
use tokio::net::UnixStream;

const DEFAULT_SOCKET: &str = "/run/containerd/containerd.sock";
/// Relative to containerd's root directory.
const DATABASE: &str = "io.containerd.metadata.v1.bolt/meta.db";

/// Returns the engine's root directory, and that of containerd if it has the images and is on another file system.
pub(super) async fn find(engine: &EngineFeatures) -> Vec<PathBuf> {
    let Some(root) = engine.root_dir.as_ref().map(PathBuf::from) else { return Vec::new() };
    let mut directories = vec![root.clone()];
    let socket = engine.containerd_socket.as_deref().unwrap_or(DEFAULT_SOCKET);
    if engine.has_containerd_store
        && let Some(pid) = find_server(Path::new(socket)).await
    {
        let search = spawn_blocking(move || {
            let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
            find_root(pid).filter(|store| device(store) != device(&root))
        });
        directories.extend(search.await.ok().flatten());
    }
    directories
}

async fn find_server(socket: &Path) -> Option<i32> {
    UnixStream::connect(socket).await.ok()?.peer_cred().ok()?.pid()
}

fn find_root(pid: i32) -> Option<PathBuf> {
    let database =
        Process::new(pid).ok()?.fd().ok()?.flatten().find_map(|file| match file.target {
            FDTarget::Path(path) if path.ends_with(DATABASE) => Some(path),
            _ => None,
        })?;
    database.ancestors().nth(2).map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn the_store_of_containerd_counts_if_it_is_used_and_on_another_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().canonicalize().unwrap();
        let (socket, database) = (store.join("containerd.sock"), store.join(DATABASE));
        fs::create_dir(database.parent().unwrap()).unwrap();
        let _database = fs::File::create(database).unwrap();
        let _server = tokio::net::UnixListener::bind(&socket).unwrap();
        let elsewhere = Path::new("/proc");
        for (root, has_containerd_store, expected) in [
            (elsewhere, true, vec![elsewhere, store.as_path()]),
            (elsewhere, false, vec![elsewhere]),
            (store.as_path(), true, vec![store.as_path()]),
        ] {
            let engine = EngineFeatures {
                root_dir: Some(root.display().to_string()),
                containerd_socket: Some(socket.display().to_string()),
                has_containerd_store,
                ..EngineFeatures::default()
            };
            assert_eq!(find(&engine).await, expected);
        }
    }
}
