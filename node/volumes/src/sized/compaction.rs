//! Moves a conflict copy out of its image, so that it takes only the space of its data, and back into one for a promotion.
//!
//! The data is duplicated and synced first, and one rename then replaces the original. After a crash the conflict copy is
//! therefore complete in one form or the other. Trimming the image is no alternative: the kernel does not enable discards
//! again on a loop device.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::slice;

use membership::id::NodeId;
use shoal_system::task::spawn_blocking;
use shoal_volume_sync::{ConflictCopyDir, Dirs, Relocation, peek};

use super::draft::Draft;
use super::{Image, SizedVolumes};
use crate::disk::{IMPORTED_FILE, RETAINED_FILE};
use crate::disk_space;

/// The directory beside the engine's volumes that holds the duplicate, and after the rename the image. Either is expendable.
#[derive(Clone, Debug)]
pub(crate) struct Scratch(Image);

impl Scratch {
    /// Several nodes may share an engine.
    pub(crate) fn within(root: &Path, node: NodeId) -> Self {
        Self(Image { dir: root.join(format!(".shoal-compaction-{node}")) })
    }

    pub(crate) async fn remove(&self) -> io::Result<()> {
        if !self.0.dir.try_exists()? {
            return Ok(());
        }
        // An engine that has restarted lists the directory as a volume, which gets it mounted.
        self.0.while_unmounted(async {}).await?;
        tokio::fs::remove_dir_all(&self.0.dir).await
    }

    fn create_like(&self, model: &Image) -> io::Result<()> {
        let model = model.dir.metadata()?;
        fs::create_dir(&self.0.dir)?;
        chown(&self.0.dir, Some(model.uid()), Some(model.gid()))?;
        fs::set_permissions(&self.0.dir, model.permissions())
    }
}

/// Durably copies a conflict copy with the files that describe it. Returns the original's fingerprint from before.
fn duplicate(
    from: &Image,
    to: &Image,
    max_bytes: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<u64> {
    let (original, copy) = (from.dirs(), to.dirs());
    let before = peek(&original).map_err(io::Error::other)?;
    if before.bytes > max_bytes {
        return Err(io::Error::other("there is too little space for its data"));
    }
    // Opened first, so that the sync reports every failed write.
    let directory = File::open(&to.dir)?;
    let conflict = |dirs: &Dirs| ConflictCopyDir::at(&dirs.data, &dirs.meta_dir);
    let copied = Relocation::new(&original, &copy)
        .and_then(|mut relocation| relocation.copy_changes(true, is_cancelled))
        .and_then(|()| shoal_volume_sync::unmark(slice::from_ref(&copy)));
    copied.map_err(io::Error::other)?;
    for name in [RETAINED_FILE, IMPORTED_FILE] {
        if from.dir.join(name).try_exists()? {
            fs::copy(from.dir.join(name), to.dir.join(name))?;
        }
    }
    if conflict(&original).is_listed() {
        conflict(&copy).list().map_err(io::Error::other)?;
    }
    rustix::fs::syncfs(directory)?;
    Ok(before.fingerprint)
}

impl SizedVolumes {
    /// Replaces the image of the conflict copy `name` with a plain directory.
    ///
    /// # Errors
    /// When it is cancelled, used or changed meanwhile, or its data cannot be copied completely. The image stays then.
    pub(crate) async fn compact(
        &self,
        name: &str,
        image: &Image,
        scratch: &Scratch,
        is_cancelled: impl Fn() -> bool + Clone + Send + Sync + 'static,
    ) -> io::Result<()> {
        self.check_unused(name).await?;
        scratch.remove().await?;
        let replacement = async {
            scratch.create_like(image)?;
            let (from, to, cancel) = (image.clone(), scratch.0.clone(), is_cancelled.clone());
            let copying = spawn_blocking(move || {
                let available = || disk_space::available_for_copy(&to.dir);
                duplicate(&from, &to, available(), &|| cancel() || available() == 0)
            });
            let fingerprint = copying.await??;
            let _guard = self.disks.lock(&[name.to_owned()]).await;
            self.check_unchanged(name, image, fingerprint).await?;
            if is_cancelled() {
                return Err(io::Error::other("cancelled"));
            }
            image.replace_with(&scratch.0).await
        };
        let replaced = replacement.await;
        replaced.and(scratch.remove().await)
    }

    /// Gives the conflict copy `name` an image before it becomes the data of `volume`. After a failure it stays a plain directory,
    /// and `shoal status` gives the reason.
    pub(crate) async fn expand(&self, name: &str, volume: &str, image: &Image, size: u64) {
        let _guard = self.disks.lock(&[name.to_owned()]).await;
        if image.exists() {
            return;
        }
        let expansion = Box::pin(async {
            let (from, draft) = (image.clone(), Draft::create(image, size).await?);
            let copying = spawn_blocking(move || {
                let to = draft.contents();
                duplicate(&from, &to, disk_space::available_for_copy(&to.dir), &|| false)
                    .map(|fingerprint| (draft, fingerprint))
            });
            let (draft, fingerprint) = copying.await??;
            self.check_unchanged(name, image, fingerprint).await?;
            draft.commit().await
        });
        self.record_result(volume, expansion.await);
    }

    async fn check_unchanged(&self, name: &str, image: &Image, fingerprint: u64) -> io::Result<()> {
        let dirs = image.dirs();
        let found = spawn_blocking(move || peek(&dirs)).await?.map_err(io::Error::other)?;
        if found.fingerprint != fingerprint {
            return Err(io::Error::other("it was changed while it was being copied"));
        }
        self.check_unused(name).await
    }
}
