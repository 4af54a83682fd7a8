//! Finds out whether two hosts see the same directory at a path, without writing to it.
//!
//! A marker file would need a permission that root squash denies, and a leftover one makes `initdb` refuse the directory. The
//! hosts compare its attributes instead:
//!
//! - Directories on local file systems are the same only within one kernel, as for hosts that are containers. A cloned disk
//!   has equal attributes, so they prove nothing there.
//! - On a network file system, they are the same if they have the same inode number and the same change time to the
//!   nanosecond. No program can set that time. This also holds between a file server and its clients.
//!
//! Only two shares of which one is a block-level clone of the other pass wrongly, until either directory changes.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use procfs::sys::kernel::random::boot_id;
use rustix::fs::{AtFlags, CWD, StatVfsMountFlags, StatxFlags, statvfs, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use shoal_files::Mount;
use shoal_system::lock::locked;
use tokio::sync::watch;

/// Shorter than the timeout of the member that asks, so that a hung mount does not hide the other paths.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// The most lookups in progress. Each has a thread, which a hung mount blocks indefinitely.
const MAX_LOOKUPS: usize = 256;
/// The prefixes of the types of file systems that several hosts can mount. Any other type counts as local.
const NETWORK_TYPES: [&str; 12] = [
    "nfs", "cifs", "smb", "ceph", "fuse", "virtiofs", "9p", "gfs2", "ocfs2", "lustre", "gpfs",
    "beegfs",
];

/// The results of the lookups in progress, by path.
static LOOKUPS: Mutex<BTreeMap<String, watch::Receiver<Option<PathState>>>> =
    Mutex::new(BTreeMap::new());

/// What one host finds at a path. Members exchange it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathState {
    Writable(PathIdentity),
    ReadOnly,
    Missing,
    /// The reason why the host cannot tell.
    Unknown(String),
}

/// Identifies a directory or a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathIdentity {
    /// The kernel's boot id and the device number. `None` on a network file system.
    pub local_device: Option<String>,
    pub inode: u64,
    /// The change time, in seconds and nanoseconds.
    pub changed: (i64, u32),
}

impl PathIdentity {
    /// Returns `None` if the attributes do not tell, as for a directory that was changed between the two lookups.
    pub fn is_same(&self, other: &Self) -> Option<bool> {
        if self.local_device.is_some() && other.local_device.is_some() {
            return Some((&self.local_device, self.inode) == (&other.local_device, other.inode));
        }
        match (self.inode == other.inode, self.changed == other.changed) {
            (false, false) => Some(false),
            // Some file systems have only whole seconds, or a constant time.
            (true, true) if self.changed.1 != 0 => Some(true),
            _ => None,
        }
    }
}

/// Examines a path of this host. Returns within a fixed time, even if its file system hangs.
pub async fn examine(path: &str) -> PathState {
    examine_with(path, read_state).await
}

async fn examine_with(
    path: &str,
    read: impl FnOnce(&str) -> PathState + Send + 'static,
) -> PathState {
    let mut result = match join_lookup(path, read) {
        Ok(result) => result,
        Err(reason) => return PathState::Unknown(reason),
    };
    let finished = tokio::time::timeout(TIMEOUT, result.wait_for(Option::is_some)).await;
    let state = finished.ok().and_then(|state| state.ok()?.clone());
    state.unwrap_or_else(|| PathState::Unknown("its file system does not respond".to_owned()))
}

/// Starts a lookup unless one is in progress. It does not use tokio's pool, for whose threads the process waits when it exits.
fn join_lookup(
    path: &str,
    read: impl FnOnce(&str) -> PathState + Send + 'static,
) -> Result<watch::Receiver<Option<PathState>>, String> {
    let mut lookups = locked(&LOOKUPS);
    if let Some(result) = lookups.get(path) {
        return Ok(result.clone());
    }
    if lookups.len() >= MAX_LOOKUPS {
        return Err("too many other paths are being examined".to_owned());
    }
    let ((sender, result), own_path) = (watch::channel(None), path.to_owned());
    let lookup = move || {
        let state = read(&own_path);
        locked(&LOOKUPS).remove(&own_path);
        sender.send_replace(Some(state));
    };
    std::thread::Builder::new().spawn(lookup).map_err(|error| error.to_string())?;
    lookups.insert(path.to_owned(), result.clone());
    Ok(result)
}

fn read_state(path: &str) -> PathState {
    try_read_state(path).unwrap_or_else(|error| PathState::Unknown(error.to_string()))
}

fn try_read_state(path: &str) -> std::io::Result<PathState> {
    // A client of NFS otherwise answers from a cache that may be a minute old.
    let found =
        match statx(CWD, path, AtFlags::STATX_FORCE_SYNC, StatxFlags::INO | StatxFlags::CTIME) {
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(PathState::Missing),
            found => found?,
        };
    if statvfs(path)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(PathState::ReadOnly);
    }
    let device = format!("{}:{}", found.stx_dev_major, found.stx_dev_minor);
    let local_device = if is_network_device(&Mount::list()?, &device) {
        None
    } else {
        Some(format!("{} {device}", boot_id().map_err(std::io::Error::other)?))
    };
    let changed = (found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec);
    Ok(PathState::Writable(PathIdentity { local_device, inode: found.stx_ino, changed }))
}

fn is_network_device(mounts: &[Mount], device: &str) -> bool {
    mounts.iter().any(|mount| {
        mount.device == device
            && NETWORK_TYPES.iter().any(|prefix| mount.fs_type.starts_with(prefix))
            && !mount.fs_type.starts_with("fuseblk")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_attributes_prove_nothing_on_the_disks_of_two_hosts() {
        let identity = |device: Option<&str>, inode, changed| PathIdentity {
            local_device: device.map(str::to_owned),
            inode,
            changed,
        };
        let (disk, share) = (identity(Some("a"), 7, (1, 5)), identity(None, 7, (1, 5)));
        for (one, other, expected) in [
            (&disk, identity(Some("a"), 7, (2, 5)), Some(true)),
            (&disk, identity(Some("a"), 8, (1, 5)), Some(false)),
            (&disk, identity(Some("clone"), 7, (1, 5)), Some(false)),
            (&disk, share.clone(), Some(true)),
            (&share, share.clone(), Some(true)),
            (&share, identity(Some("unmounted"), 8, (1, 6)), Some(false)),
            (&share, identity(None, 7, (1, 6)), None),
            (&share, identity(None, 8, (1, 5)), None),
            (&identity(None, 1, (0, 0)), identity(None, 1, (0, 0)), None),
        ] {
            assert_eq!([one.is_same(&other), other.is_same(one)], [expected; 2], "{other:?}");
        }
    }

    #[test]
    fn the_type_of_the_mount_tells_a_share_from_a_disk() {
        let mounts = "30 1 0:40 / /nfs rw - nfs4 nas:/b rw\n31 1 8:16 / /nfs/disk rw - ext4 /dev/sdb rw\n\
                      32 1 8:32 / /ntfs rw shared:1 - fuseblk /dev/sdc rw";
        let mounts = Mount::parse_table(mounts.as_bytes());
        let found =
            ["0:40", "8:16", "8:32", "0:4"].map(|device| is_network_device(&mounts, device));
        assert_eq!(found, [true, false, false, false]);
    }

    #[test]
    fn a_lookup_changes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_str().unwrap();
        let before = read_state(path);
        assert!(matches!(before, PathState::Writable(_)), "{before:?}");
        assert_eq!(read_state(&format!("{path}/absent")), PathState::Missing);
        assert_eq!(read_state(path), before);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_mount_blocks_one_thread_and_is_unknown_until_it_responds() {
        let (release, released) = std::sync::mpsc::channel();
        let state = examine_with("/hung", move |_| released.recv().unwrap()).await;
        assert!(matches!(state, PathState::Unknown(_)));
        assert_eq!(examine_with("/hung", |_| PathState::ReadOnly).await, state);
        let mut pending = locked(&LOOKUPS)["/hung"].clone();
        release.send(PathState::Missing).unwrap();
        pending.wait_for(Option::is_some).await.unwrap();
        let mut next = join_lookup("/hung", |_| PathState::ReadOnly).unwrap();
        assert_eq!(*next.wait_for(Option::is_some).await.unwrap(), Some(PathState::ReadOnly));
    }

    #[test]
    fn the_json_of_a_state_is_fixed() {
        let identity = PathIdentity { local_device: None, inode: 7, changed: (1, 5) };
        let states = [
            PathState::Writable(identity),
            PathState::ReadOnly,
            PathState::Missing,
            PathState::Unknown("a".into()),
        ];
        assert_eq!(
            serde_json::to_string(&states).unwrap(),
            r#"[{"writable":{"local_device":null,"inode":7,"changed":[1,5]}},"read_only","missing",{"unknown":"a"}]"#
        );
    }
}
