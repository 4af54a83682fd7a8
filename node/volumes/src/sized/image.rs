//! The btrfs image of a sized volume, which is mounted over the engine's directory for that volume.
//!
//! | state | the directory has |
//! | --- | --- |
//! | plain | the directories `_data` and `shoal` |
//! | unmounted | the image file, and a dangling symbolic link named `_data` |
//! | mounted | the image's subvolume `_data` and its directory `shoal`; the mount hides the image file |
//!
//! Because of the link, an unmounted volume can be neither used nor created again as an empty directory.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use shoal_model::units::format_size;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use shoal_volume_sync::{Dirs, btrfs};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::tools::{mount_of, run};
use crate::disk_space;

pub(super) const FILE: &str = "shoal.btrfs";
pub(super) const DRAFT_FILE: &str = "shoal-draft.btrfs";
/// The plain data directory, after the image has taken its place.
const REPLACED: &str = "shoal-replaced";
/// The target of the dangling link.
const PLACEHOLDER: &str = "shoal.btrfs-is-not-mounted";
/// `nodiscard` keeps the image's blocks allocated.
///
/// A synchronous write needs two flushes, for btrfs's log and its superblock, and the loop device turns each into an `fsync` of the
/// image. That limits a database's commit rate. Writing the whole image beforehand saves only a fifth of that time, and slows
/// the creation. `nodatacow` saves about as much, and loses the checksums.
pub(super) const MOUNT: [&str; 4] = ["-t", "btrfs", "-o", "loop,noatime,nodiscard"];

/// How long work that covers all volumes waits for the mount of one.
const BRIEF_WAIT: Duration = Duration::from_secs(10);

/// The lock of each volume, which is held for each change of its state. The mount table belongs to the whole process.
static LOCKS: std::sync::Mutex<BTreeMap<OsString, Arc<Mutex<()>>>> =
    std::sync::Mutex::new(BTreeMap::new());

/// The place of a volume's image, which may not exist.
#[derive(Clone, Debug)]
pub(crate) struct Image {
    pub(super) dir: PathBuf,
}

impl Image {
    /// `data` is the volume's data directory.
    pub(crate) fn of(data: &Path) -> Self {
        Self { dir: data.parent().unwrap_or(data).to_owned() }
    }

    pub(super) fn dirs(&self) -> Dirs {
        Dirs { data: self.dir.join("_data"), meta_dir: self.dir.join("shoal") }
    }

    /// The engine's directory for all volumes, which is on the host's disk.
    pub(crate) fn root(&self) -> &Path {
        self.dir.parent().unwrap_or(&self.dir)
    }

    pub(crate) fn exists(&self) -> bool {
        self.is_unmounted() || self.device().is_some()
    }

    pub(super) fn is_unmounted(&self) -> bool {
        fs::read_link(self.dirs().data).is_ok_and(|target| target == Path::new(PLACEHOLDER))
    }

    /// The loop device, if the image is mounted.
    pub(super) fn device(&self) -> Option<PathBuf> {
        if !btrfs::is_subvolume(&self.dir) {
            return None;
        }
        let device = mount_of(&self.dir)?.source;
        let file = fs::read_to_string(attribute(&device, "loop/backing_file")).ok()?;
        file.trim_end().ends_with(FILE).then_some(device)
    }

    async fn lock(&self) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = locked(&LOCKS);
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(
                locks.entry(self.dir.file_name().unwrap_or_default().to_owned()).or_default(),
            )
        };
        lock.lock_owned().await
    }

    /// Takes the locks in the order of their names, which prevents a deadlock.
    async fn lock_both(&self, other: &Self) -> Vec<OwnedMutexGuard<()>> {
        let (first, second) = if self.dir.file_name() < other.dir.file_name() {
            (self, other)
        } else {
            (other, self)
        };
        let mut guards = vec![first.lock().await];
        if first.dir.file_name() != second.dir.file_name() {
            guards.push(second.lock().await);
        }
        guards
    }

    /// Does nothing unless there is an unmounted image.
    pub(crate) async fn mount(&self) -> Result<(), String> {
        if !self.is_unmounted() {
            return Ok(());
        }
        let _guard = self.lock().await;
        Box::pin(self.mount_locked()).await.map_err(|error| self.describe_failure(&error))
    }

    /// Like [`Self::mount`], but fails after [`BRIEF_WAIT`]. A mount that has begun by then continues.
    pub(crate) async fn mount_briefly(&self) -> Result<(), String> {
        if !self.is_unmounted() {
            return Ok(());
        }
        let mounting = async {
            let (image, guard) = (self.clone(), self.lock().await);
            let task = spawn_task(async move {
                let mounted = Box::pin(image.mount_locked()).await;
                drop(guard);
                mounted
            });
            task.await.unwrap_or_else(|error| Err(error.into()))
        };
        let mounted = timeout(BRIEF_WAIT, mounting).await;
        mounted
            .unwrap_or_else(|_| Err(io::Error::other("the mount has not finished yet")))
            .map_err(|error| self.describe_failure(&error))
    }

    fn describe_failure(&self, error: &io::Error) -> String {
        format!("cannot mount {}: {error}", self.dir.join(FILE).display())
    }

    async fn mount_locked(&self) -> io::Result<()> {
        if !self.is_unmounted() {
            return Ok(());
        }
        self.check_propagation()?;
        let (hidden, file) = (File::open(&self.dir)?, self.find_file().await?);
        // `mount` reuses the loop device of an image that a container still holds.
        run("mount", &MOUNT, &[&file, &self.dir]).await?;
        tokio::task::spawn_blocking(move || remove_replaced(&hidden));
        let device = self
            .device()
            .ok_or_else(|| io::Error::other("its loop device is not visible in /sys"))?;
        if let Err(error) = fs::write(attribute(&device, "queue/discard_max_bytes"), "0") {
            warn!(%error, image = %file.display(), "cannot keep fstrim from releasing the space of an image");
        }
        if let Err(error) = run("losetup", &["--direct-io=on"], &[&device]).await {
            debug!(%error, image = %file.display(), "the pages of an image are cached twice");
        }
        Ok(())
    }

    /// Returns the file of an unmounted image, which is still named like a draft right after its adoption.
    async fn find_file(&self) -> io::Result<PathBuf> {
        let file = self.dir.join(FILE);
        if !file.try_exists()? {
            fs::rename(self.dir.join(DRAFT_FILE), &file)?;
        }
        sync(&self.dir).await?;
        Ok(file)
    }

    /// The unmount is lazy, because a stream or an export may still be reading a snapshot.
    fn unmount_locked(&self) -> io::Result<()> {
        if self.device().is_some() {
            umount2(&self.dir, MntFlags::MNT_DETACH)?;
        }
        Ok(())
    }

    /// Runs `action` while the image is unmounted. If it still exists afterwards, the next access mounts it.
    pub(crate) async fn while_unmounted<T>(
        &self,
        action: impl Future<Output = T>,
    ) -> io::Result<T> {
        let _guard = self.lock().await;
        self.unmount_locked()?;
        Ok(action.await)
    }

    /// Atomically replaces the plain data directory with the draft, which must be durable and unmounted.
    pub(super) async fn adopt_draft(&self) -> io::Result<()> {
        let _guard = self.lock().await;
        self.set_data_aside().await?;
        self.mount_locked().await
    }

    async fn set_data_aside(&self) -> io::Result<()> {
        // The volume may have been removed or exchanged since the draft was made.
        self.dir.join(DRAFT_FILE).metadata()?;
        let link = self.dir.join(REPLACED);
        if !link.is_symlink() {
            symlink(PLACEHOLDER, &link)?;
        }
        sync(&self.dir).await?;
        Ok(renameat_with(CWD, &link, CWD, self.dirs().data, RenameFlags::EXCHANGE)?)
    }

    /// Atomically exchanges the data and metadata of two volumes. Either may be plain.
    pub(crate) async fn exchange(&self, other: &Self) -> io::Result<()> {
        let _guard = self.lock_both(other).await;
        self.exchange_locked(other).await?;
        self.mount_locked().await?;
        other.mount_locked().await
    }

    /// Like [`Self::exchange`] with a plain directory, and leaves the image unmounted in that one's place.
    pub(super) async fn replace_with(&self, plain: &Self) -> io::Result<()> {
        let _guard = self.lock_both(plain).await;
        self.exchange_locked(plain).await
    }

    async fn exchange_locked(&self, other: &Self) -> io::Result<()> {
        self.unmount_locked()?;
        other.unmount_locked()?;
        renameat_with(CWD, &self.dir, CWD, &other.dir, RenameFlags::EXCHANGE)?;
        sync(self.root()).await
    }

    /// Grows a mounted image that is smaller than `size`. Every step can be repeated after a crash.
    pub(super) async fn grow(&self, size: u64) -> io::Result<()> {
        let _guard = self.lock().await;
        let current = disk_space::disk_stats(&self.dir).map_or(size, |(total, _)| total);
        if current >= size {
            return Ok(());
        }
        let Some(device) = self.device() else { return Ok(()) };
        let sectors = fs::read_to_string(attribute(&device, "size"))?;
        let allocated = sectors.trim().parse::<u64>().map_err(io::Error::other)? * 512;
        self.check_space(size.saturating_sub(allocated))?;
        // Only a private mount namespace can uncover the image file.
        let script = format!(
            r#"umount --lazy --no-mtab "$0" && fallocate --length {size} "$0/{FILE}" && sync -d "$0/{FILE}""#
        );
        run("unshare", &["--mount", "--propagation=private", "sh", "-c", &script], &[&self.dir])
            .await?;
        run("losetup", &["--set-capacity"], &[&device]).await?;
        run("btrfs", &["filesystem", "resize", "max"], &[&self.dir]).await?;
        info!(directory = %self.dir.display(), size, "grew the image of a volume");
        Ok(())
    }

    /// Creates the data directory in a mounted image.
    pub(crate) async fn create_subvolume(&self) -> io::Result<()> {
        run("btrfs", &["subvolume", "create"], &[&self.dirs().data]).await
    }

    /// Completes a removal on the engine's own socket, which empties a mounted image but cannot remove its mount point.
    pub(super) async fn remove_if_emptied(&self) -> io::Result<()> {
        // This is called for all volumes, so it must not wait for one that is being mounted or grown.
        if self.device().is_none() || !self.is_emptied()? {
            return Ok(());
        }
        let _guard = self.lock().await;
        if self.device().is_some() && self.is_emptied()? {
            self.unmount_locked()?;
            tokio::fs::remove_dir_all(&self.dir).await?;
        }
        Ok(())
    }

    /// Whether nothing is left but shoal's caches and reserve. An operator may have renamed the data directory.
    fn is_emptied(&self) -> io::Result<bool> {
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            if name != "snapshots" && !name.to_string_lossy().starts_with("shoal-") {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn check_space(&self, bytes: u64) -> io::Result<()> {
        if bytes <= disk_space::available_for_copy(self.root()) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the disk of {} does not have {} to spare",
            self.root().display(),
            format_size(bytes)
        )))
    }

    pub(super) fn check_propagation(&self) -> io::Result<()> {
        if mount_of(self.root()).is_some_and(|mount| mount.is_slave) {
            return Err(io::Error::other(
                "the engine would not see the mount, because shoal has its own mount namespace: run it outside a container, and without systemd settings such as PrivateTmp or ProtectSystem",
            ));
        }
        Ok(())
    }
}

fn attribute(device: &Path, name: &str) -> PathBuf {
    Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join(name)
}

pub(super) async fn sync(path: &Path) -> io::Result<()> {
    tokio::fs::File::open(path).await?.sync_all().await
}

/// Removes the plain data that an image has replaced. `hidden` is the directory below the mount.
fn remove_replaced(hidden: &File) {
    let entries = fs::read_dir(format!("/proc/self/fd/{}", hidden.as_raw_fd()))
        .into_iter()
        .flatten()
        .flatten();
    // The metadata and the snapshots of exports are hidden too.
    for entry in entries.filter(|entry| {
        entry.file_name().to_string_lossy().starts_with("shoal") && entry.path().is_dir()
    }) {
        match fs::remove_dir_all(entry.path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!(%error, "cannot remove the data that an image has replaced; the next mount tries again");
            }
            _ => {}
        }
    }
}
