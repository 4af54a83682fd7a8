//! Opens the directory with this host's events and saved logs.

use std::path::{Path, PathBuf};

use membership::id::ClusterId;
use shoal_model::io::event::{Event, EventKind};
use shoal_system::clock::wall_now;

use crate::SHOAL_VERSION;

/// A start within this many seconds of the host's boot is attributed to it.
const RECENT_BOOT: u64 = 600;

/// Returns the directory of this cluster, and removes those of the host's earlier clusters, which had other users.
pub(super) fn directory(data_dir: &Path, cluster: ClusterId) -> PathBuf {
    let parent = data_dir.join("history");
    let own = parent.join(cluster.to_string());
    let all = std::fs::read_dir(parent).into_iter().flatten().flatten();
    for earlier in all.map(|entry| entry.path()).filter(|path| *path != own) {
        if let Err(error) = std::fs::remove_dir_all(&earlier) {
            tracing::warn!(%error, "cannot remove {}", earlier.display());
        }
    }
    own
}

/// After a power cut of all hosts, no other event shows what has happened.
pub(super) fn start_event(name: &str) -> Event {
    let mut text = format!("shoal {SHOAL_VERSION} started on {name}");
    if let uptime @ ..RECENT_BOOT = shoal_files::since_boot().as_secs() {
        text += &format!(", {uptime} s after the host booted");
    }
    let event = Event::new(rand::random::<u64>(), wall_now(), EventKind::NodeStarted, name, &text);
    Event { node: Some(name.to_owned()), ..event }
}
