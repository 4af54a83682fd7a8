//! Stores a directory as a snapshot of its files and a snapshot of its outline.

use std::path::Path;

use shoal_archive::outline::Outline;
use shoal_system::task::spawn_blocking;
use shoal_volume_sync::Survey;

use super::catalog::content_tag;
use super::process::Input;
use super::{FILES_PART, OUTLINE_PART, Restic, StreamRef, Summary, backup_arguments, unique_file};
use crate::manifest::{DATA, MANIFESTS, series_prefix};
use crate::{BackupId, Error};

/// For each pass over live data, how much may change during it. Those files are held in memory, and are not deduplicated.
/// A later pass reads only what has changed, so it is short.
const MAX_CHANGED_BYTES: [u64; 3] = [16 << 20, 16 << 20, 256 << 20];

async fn read_directory<T: Send + 'static>(
    data: &Path,
    read: impl FnOnce(&Path) -> Result<T, shoal_volume_sync::Error> + Send + 'static,
) -> Result<T, Error> {
    let data = data.to_owned();
    spawn_blocking(move || read(&data)).await.map_err(Error::internal)?.map_err(Error::internal)
}

impl Restic {
    /// Stores the files of a directory, which must not change meanwhile unless `is_live`. Returns the length of its archive,
    /// and the number of bytes that it has added to the repository.
    pub(crate) async fn put_directory(
        &self,
        at: StreamRef<'_>,
        data: &Path,
        is_live: bool,
    ) -> Result<(u64, u64), Error> {
        let parent = self.find_parent(at, data).await?;
        let (outline, added) = if is_live {
            self.put_live_files(at, data, parent).await?
        } else {
            let outline = read_directory(data, shoal_volume_sync::outline).await?;
            let files = self.put_files(at, data, parent.as_deref(), 0).await?;
            if files.total_files_processed != outline.files {
                return Err(self.incomplete(&files, &outline));
            }
            (outline, files.added_bytes())
        };
        let tags = at.tags(OUTLINE_PART, at.label_as("outline"));
        let arguments = backup_arguments("shoal", &tags, Some(&unique_file("outline")?));
        let stored = self.back_up(&arguments, Input::Bytes(&outline.encoded)).await?;
        self.invalidate_catalog().await;
        Ok((outline.archive_bytes, added + stored.added_bytes()))
    }

    fn incomplete(&self, files: &Summary, outline: &Outline) -> Error {
        let (stored, all) = (files.total_files_processed, outline.files);
        self.launcher.error("write to", format!("restic stored {stored} of {all} files"))
    }

    /// Repeats the snapshot if too much has changed, or if it is partial, as when a file disappears before restic opens it.
    async fn put_live_files(
        &self,
        at: StreamRef<'_>,
        data: &Path,
        mut parent: Option<String>,
    ) -> Result<(Outline, u64), Error> {
        let (mut added, mut failure) = (0, Error::internal("no pass was made"));
        for (pass, limit) in (1..).zip(MAX_CHANGED_BYTES) {
            let attempt = async {
                let survey = read_directory(data, Survey::take).await?;
                let files = self.put_files(at, data, parent.as_deref(), pass).await?;
                added += files.added_bytes();
                let outline = read_directory(data, move |data| survey.outline(data, limit)).await?;
                if files.total_files_processed < outline.files {
                    return Err(self.incomplete(&files, &outline));
                }
                Ok(outline)
            };
            failure = match attempt.await {
                Ok(outline) => return Ok((outline, added)),
                Err(error) => error,
            };
            let Ok(catalog) = self.catalog().await else { break };
            let stored = catalog.objects.get(&at.backup.part_name(at.index, FILES_PART));
            let Some(stored) = stored.filter(|snapshot| snapshot.version() == pass) else { break };
            parent = Some(stored.id.clone());
        }
        Err(failure)
    }

    /// The snapshot with the highest `version` replaces the others.
    async fn put_files(
        &self,
        at: StreamRef<'_>,
        data: &Path,
        parent: Option<&str>,
        version: u64,
    ) -> Result<Summary, Error> {
        let mut tags = Vec::from(at.tags(FILES_PART, at.label()));
        if version > 0 {
            tags.push(content_tag(version, b""));
        }
        let mut arguments = backup_arguments("shoal", &tags, None);
        // restic skips a file whose size, times and inode are as in the parent. `--ignore-ctime` would extend that to
        // copies of a volume, but would miss a change that keeps the size and the modification time.
        arguments.push(parent.map_or("--force".into(), |id| format!("--parent={id}")));
        arguments.extend(["--".to_owned(), at.root().to_owned()]);
        let files = self.back_up(&arguments, Input::Directory(data.parent().unwrap_or(data))).await;
        // A failure may leave a partial snapshot, which the caller deletes.
        self.invalidate_catalog().await;
        files
    }

    /// restic's own choice needs the same path each time, which the snapshots of a volume do not have. It could also be a
    /// failed attempt, whose files may have changed while they were read.
    async fn find_parent(&self, at: StreamRef<'_>, data: &Path) -> Result<Option<String>, Error> {
        let (prefix, label) = (series_prefix(DATA, at.backup.series), at.label());
        let objects = &self.catalog().await?.objects;
        let is_complete = |id: BackupId| objects.contains_key(&id.name_in(MANIFESTS));
        let earlier = objects.iter().filter(|(name, snapshot)| {
            name.starts_with(&prefix)
                && snapshot.has_tag(&label)
                && BackupId::from_object_name(name).is_some_and(is_complete)
        });
        // Of equal candidates, this returns the last.
        let parent = earlier
            .max_by_key(|(_, snapshot)| snapshot.paths.iter().flatten().any(|path| path == data));
        Ok(parent.map(|(_, snapshot)| snapshot.id.clone()))
    }
}
