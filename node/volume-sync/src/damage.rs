//! Remembers across restarts that a volume's content cannot be trusted, although its mark and seal are intact.
//!
//! A failed scrub leaves the file `differs` in the metadata directory. After a failed sync, an image may accept no more
//! writes, so that marker is outside of it, in the directory of all volumes. It is named after the image's UUID, and so does
//! not apply to other data that takes the volume's place.
//!
//! A snapshot lacks the writes whose writeback has failed, so the writer syncs an image again before it sends a round.
//! The marker of a failure is the empty file `.shoal-lost-writes-ID`. If a marker cannot be stored, shoal logs an error
//! and remembers the damage until it restarts.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::journal::{remove_if_present, sync_directory};
use crate::{Error, btrfs, lock};

const DIFFERS: &str = "differs";

/// The markers that the disk has refused to store.
static UNSTORED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Returns `None` for a volume without an image.
fn lost_writes_marker(data: &Path) -> Result<Option<PathBuf>, Error> {
    let Some(image) = data.parent().filter(|parent| btrfs::is_subvolume(parent)) else {
        return Ok(None);
    };
    let id = File::open(image).and_then(|root| btrfs::file_system_id(&root));
    let id = id.map_err(Error::file("identify", image))?;
    Ok(Some(image.with_file_name(format!(".shoal-lost-writes-{id:032x}"))))
}

fn markers(data: &Path, meta_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let all = lost_writes_marker(data)?.into_iter().chain([meta_dir.join(DIFFERS)]);
    Ok(all.filter(|marker| marker.exists() || lock(&UNSTORED).contains(marker)).collect())
}

fn store(marker: PathBuf) {
    if let Err(error) = shoal_files::write_atomic(&marker, &[]) {
        tracing::error!(%error, marker = %marker.display(), "cannot record that a volume is damaged; a restart forgets it");
        lock(&UNSTORED).insert(marker);
    }
}

pub(crate) fn record_failed_scrub(meta_dir: &Path) {
    store(meta_dir.join(DIFFERS));
}

/// Syncs a volume if it is in an image. The kernel reports a writeback error only once, so this records it.
///
/// # Errors
/// When the volume cannot be opened, or writes have been lost since the previous sync.
pub fn sync_image(data: &Path) -> Result<(), Error> {
    let Some(marker) = lost_writes_marker(data)? else { return Ok(()) };
    let directory = File::open(data).map_err(Error::file("open", data))?;
    let Err(error) = rustix::fs::syncfs(directory) else { return Ok(()) };
    tracing::error!(%error, volume = %data.display(), "writes did not reach the disk");
    store(marker);
    Err(Error::file("sync", data)(error.into()))
}

/// Whether the volume is recorded as damaged, or its image cannot be identified.
pub fn exists(data: &Path, meta_dir: &Path) -> bool {
    !markers(data, meta_dir).is_ok_and(|found| found.is_empty())
}

/// Declares the volume intact.
///
/// # Errors
/// When the disk fails.
pub fn clear(data: &Path, meta_dir: &Path) -> Result<(), Error> {
    for marker in markers(data, meta_dir)? {
        remove_if_present(&marker)?;
        marker.parent().map(sync_directory).transpose()?;
        lock(&UNSTORED).remove(&marker);
    }
    Ok(())
}
