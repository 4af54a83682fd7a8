//! The spool: changed pages that a standby receives ahead of a round, and keeps outside its copy.
//!
//! Changes that are too large for one freeze are read while the writers run. Such pages are from different moments, so
//! they must not touch the copy. The next round is an ordinary difference against the copy, except that it refers to
//! every page whose hash equals that of a spooled one instead of carrying it.
//!
//! The spool has one sparse file for each changed file, named by the writer's inode number, with each page at its own
//! offset. A page that changes again is overwritten, so the spool grows only with the changed data.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use membership::wire::Versioned;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::journal::{remove_if_present, sync_directory};
use crate::known::Prescanned;
use crate::packing::{BlockReader, BlockWriter, StreamKind};
use crate::pages::{NO_PAGES, PAGE, PART, PageEditor, PageHashes, Run};
use crate::reading::{self, Part, PartSelection, RemotePages};
use crate::sources::{Basis, Sources};
use crate::tree::{FileKind, Tree, is_gone};

/// The writer's record of a standby's spool, by inode number.
pub(crate) type SpooledPages = HashMap<u64, PageHashes>;

/// One element of a catch-up stream. Variants may only be appended.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum SpoolItem {
    /// The bytes follow the element.
    Pages { file: u64, at: u64, len: u32 },
    /// The file no longer exists on the writer.
    Remove { file: u64 },
}

impl Versioned for SpoolItem {
    const TAG: u8 = b'o';
    const VERSION: u8 = 1;
    const LIMIT: usize = 64;
}

/// Writes the pages that are neither in the standby's copy nor in its spool. Returns the new contents of the spool, and
/// the number of bytes written.
pub(crate) fn send(
    tree: &Tree,
    sources: &Sources<'_>,
    prescanned: &HashMap<u64, Prescanned>,
    before: &SpooledPages,
    writer: &mut BlockWriter,
) -> Result<(SpooledPages, u64), Error> {
    let (mut after, mut sent) = (SpooledPages::new(), 0);
    for found in sources.found {
        let inode = found.stamp.inode;
        let is_unchanged =
            sources.known.get(&found.name).is_some_and(|old| old.is_unchanged(found));
        if found.kind != FileKind::File || is_unchanged || after.contains_key(&inode) {
            continue;
        }
        let failed = |error| Error::file("read", &tree.full_path(&found.name))(error);
        let file = match tree.file(&found.name, OFlags::RDONLY) {
            Err(error) if is_gone(&error) => continue,
            file => file.map_err(failed)?,
        };
        let copied = match sources.choose(found) {
            Basis::Nothing => &NO_PAGES,
            Basis::Same(basis) | Basis::Moved(_, basis) => &basis.pages,
        };
        let remote = RemotePages { copied, spooled: before.get(&inode).unwrap_or(&NO_PAGES) };
        let scanned = prescanned.get(&inode).filter(|scanned| scanned.stamp == found.stamp);
        let hashed = scanned.and_then(|scanned| scanned.pages.as_ref());
        let selection = match hashed {
            Some(current) => PartSelection::Differing(remote, current),
            None => PartSelection::Data(remote),
        };
        let mut pages = PageEditor::default();
        let read = reading::parts(&file, found.stamp.len, selection, &mut |part| {
            sent += part.bytes.len() as u64;
            pages.push(part.number, &send_part(inode, part, writer)?);
            Ok(())
        });
        read.map_err(|error| error.into_error(failed))?;
        after.insert(inode, pages.finish());
    }
    for &file in before.keys().filter(|file| !after.contains_key(file)) {
        writer.put(&SpoolItem::Remove { file })?;
    }
    Ok((after, sent))
}

/// Returns the hashes of the part's pages that are in the spool afterwards, and 0 for the others.
fn send_part(file: u64, part: &Part, writer: &mut BlockWriter) -> Result<Vec<u64>, Error> {
    let mut spooled = vec![0; part.hashes.len()];
    let mut bytes = part.bytes.as_slice();
    for run in &part.runs {
        let (Run::Data(from, to) | Run::Spooled(from, to)) = *run else { continue };
        let pages = from / PAGE..to.div_ceil(PAGE);
        spooled[pages.clone()].copy_from_slice(&part.hashes[pages]);
        if matches!(run, Run::Data(..)) {
            let (data, rest) = bytes.split_at(to - from);
            let at = part.number * PART as u64 + from as u64;
            writer.put(&SpoolItem::Pages { file, at, len: data.len() as u32 })?;
            writer.bytes(data)?;
            bytes = rest;
        }
    }
    Ok(spooled)
}

/// The spool of one volume on a standby.
#[derive(Debug)]
pub(crate) struct Spool(PathBuf);

impl Spool {
    pub(crate) fn new(meta_dir: &Path) -> Self {
        Self(meta_dir.join("spool"))
    }

    fn path(&self, file: u64) -> PathBuf {
        self.0.join(file.to_string())
    }

    /// Stores a catch-up stream durably, because a committed round depends on it.
    pub(crate) fn receive(&self, from: &mut dyn Read) -> Result<(), Error> {
        let mut from = BlockReader::new(StreamKind::CatchUp, from)?;
        let failed = |error| Error::file("write", &self.0)(error);
        let (mut directory, mut bytes) = (None, Vec::new());
        while let Some(item) = from.next()? {
            if directory.is_none() {
                DirBuilder::new().recursive(true).mode(0o700).create(&self.0).map_err(failed)?;
                // A sync reports only those errors that occurred since its descriptor was opened.
                directory = Some(File::open(&self.0).map_err(failed)?);
            }
            match item {
                SpoolItem::Remove { file } => remove_if_present(&self.path(file))?,
                SpoolItem::Pages { len, .. } if len as usize > PART => {
                    return Err(Error::Damaged(format!("a run of {len} bytes exceeds the limit")));
                }
                SpoolItem::Pages { file, at, len } => {
                    // A file's last page is hashed as if it were padded with zeros, so it is stored that way.
                    bytes.clear();
                    bytes.resize((len as usize).next_multiple_of(PAGE), 0);
                    from.fill(&mut bytes[..len as usize])?;
                    let path = self.path(file);
                    let file = File::options().write(true).create(true).truncate(false).open(path);
                    file.and_then(|file| file.write_all_at(&bytes, at)).map_err(failed)?;
                }
            }
        }
        directory.map_or(Ok(()), rustix::fs::syncfs).map_err(|error| failed(error.into()))
    }

    /// Whether the file is in the spool, and reaches the offset `end`.
    pub(crate) fn has(&self, file: u64, end: u64) -> bool {
        self.path(file).metadata().is_ok_and(|found| found.len() >= end)
    }

    pub(crate) fn read(&self, file: u64, at: u64, len: u32) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        File::open(self.path(file))?.read_exact_at(&mut bytes, at)?;
        Ok(bytes)
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Removes the spool. No committed round may be waiting for it.
    pub(crate) fn clear(&self) -> Result<(), Error> {
        if !self.exists() {
            return Ok(());
        }
        // Otherwise a power cut could bring a journal back without the pages that it needs.
        sync_directory(self.0.parent().unwrap_or(&self.0))?;
        fs::remove_dir_all(&self.0).map_err(Error::file("remove", &self.0))
    }
}

#[cfg(test)]
mod tests {
    use membership::wire::encode;

    use super::*;
    use crate::steps::StreamStep;

    #[test]
    fn wire_format_is_stable() {
        let pages = SpoolItem::Pages { file: 7, at: 8, len: 9 };
        assert_eq!(encode(&pages).unwrap(), [b'o', 1, 0, 7, 8, 9]);
        assert_eq!(encode(&SpoolItem::Remove { file: 7 }).unwrap(), [b'o', 1, 1, 7]);
        let reference = StreamStep::Spooled { file: 7, at: 8, len: 9 };
        assert_eq!(encode(&reference).unwrap(), [b'd', 1, 11, 7, 8, 9]);
        assert_eq!(encode(&StreamStep::Allocate).unwrap(), [b'd', 1, 12]);
    }
}
