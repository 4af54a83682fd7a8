//! A new image beside a plain volume. The volume is unchanged until the draft is committed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use nix::mount::{MntFlags, umount2};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use shoal_system::lock::locked;
use shoal_volume_sync::Dirs;

use super::image::{DRAFT_FILE, FILE, Image, MOUNT, sync};
use super::tools::run;

/// The directories in which this process has a draft.
static CLAIMED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Dropping it removes an uncommitted draft.
pub(super) struct Draft {
    image: Image,
    file: PathBuf,
    mount_point: PathBuf,
}

impl Draft {
    fn claim(image: &Image) -> Option<Self> {
        let is_free = locked(&CLAIMED).insert(image.dir.clone());
        let (file, mount_point) = (image.dir.join(DRAFT_FILE), image.dir.join("shoal-draft"));
        is_free.then(|| Self { image: image.clone(), file, mount_point })
    }

    /// Removes a draft that a crash has left behind.
    pub(super) fn remove_stale(image: &Image) {
        if image.dir.join(DRAFT_FILE).exists() {
            drop(Self::claim(image));
        }
    }

    /// Allocates, formats and mounts an image. All its blocks are allocated, because btrfs turns read-only when a write to
    /// its device fails, as it would on a full disk.
    pub(super) async fn create(image: &Image, size: u64) -> io::Result<Self> {
        Self::remove_stale(image);
        let draft = Self::claim(image).ok_or(io::ErrorKind::ResourceBusy)?;
        if image.exists() || image.dir.join(FILE).try_exists()? {
            return Err(io::Error::other(format!(
                "{} already has a file {FILE}",
                image.dir.display()
            )));
        }
        image.check_propagation()?;
        image.check_space(size)?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(&draft.file)?;
        // On a btrfs host, overwriting the file would otherwise need new blocks. Other file systems refuse the flag.
        let _ =
            ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
        file.set_len(size)?;
        // Before version 6.7 the default sector has the size of a page, and a kernel with smaller pages could not mount the image.
        let options = ["--quiet", "--nodiscard", "--metadata", "single", "--sectorsize", "4096"];
        run("mkfs.btrfs", &options, &[&draft.file]).await?;
        run("fallocate", &["--length", &size.to_string()], &[&draft.file]).await?;
        fs::create_dir_all(&draft.mount_point)?;
        run("mount", &MOUNT, &[&draft.file, &draft.mount_point]).await.map_err(|error| {
            io::Error::other(format!("{error} The kernel must support btrfs and loop devices"))
        })?;
        let model = image.dir.metadata()?;
        chown(&draft.mount_point, Some(model.uid()), Some(model.gid()))?;
        fs::set_permissions(&draft.mount_point, model.permissions())?;
        draft.contents().create_subvolume().await?;
        Ok(draft)
    }

    pub(super) fn dirs(&self) -> Dirs {
        self.contents().dirs()
    }

    /// The mounted draft, which has the layout of a volume's directory.
    pub(super) fn contents(&self) -> Image {
        Image { dir: self.mount_point.clone() }
    }

    /// Gives the draft the attributes of the volume's empty data directory, and syncs it.
    pub(super) async fn copy_attributes(&self) -> io::Result<()> {
        // `--archive` alone ignores extended attributes that it cannot copy.
        let options = ["--archive", "--preserve=xattr", "--one-file-system"];
        let paths: [&Path; 2] = [&self.image.dirs().data, &self.mount_point];
        run("cp", &options, &paths).await?;
        run("sync", &["--file-system"], &[&self.mount_point]).await
    }

    /// Makes the draft the volume's storage.
    pub(super) async fn commit(self) -> io::Result<()> {
        run("umount", &["--lazy"], &[&self.mount_point]).await?;
        fs::remove_dir(&self.mount_point)?;
        sync(&self.file).await?;
        self.image.adopt_draft().await
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // Each step fails if the draft never got that far. A file that stays is found by `remove_stale`.
        let mounted = File::open(&self.mount_point);
        let _ = umount2(&self.mount_point, MntFlags::MNT_DETACH);
        let _ = fs::remove_dir(&self.mount_point);
        if self.image.dirs().data.is_dir() {
            let _ = fs::remove_file(&self.file);
        }
        locked(&CLAIMED).remove(&self.image.dir);
        // Closing the last reference writes back the file system, which a failover must not wait for.
        let _ = std::thread::Builder::new().spawn(move || drop(mounted));
    }
}
