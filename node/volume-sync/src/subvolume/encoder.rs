//! Writes the steps for the entries of a snapshot. The caller decides which entries, and passes them in path order.

use std::collections::BTreeSet;
use std::fs::File;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{Advice, OFlags, fadvise};

use super::items::Extents;
use super::view::View;
use crate::Error;
use crate::known::RemoteFile;
use crate::metadata::FileMeta;
use crate::packing::BlockWriter;
use crate::pages::{NO_PAGES, PART, Run};
use crate::reading::{self, PartSelection, RemotePages};
use crate::steps::{FileSource, RelPath, StreamStep};
use crate::tree::{FileKind, TreeEntry};

/// A snapshot has no cached pages, so this many ranges are requested from the disk at once.
const READ_AHEAD: usize = 128;

pub(super) struct Encoder<'a> {
    pub(super) view: &'a View,
    writer: &'a mut BlockWriter,
    /// The directories whose metadata must be set at the end.
    directories: BTreeSet<RelPath>,
    changed_bytes: u64,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(view: &'a View, writer: &'a mut BlockWriter) -> Self {
        Self { view, writer, directories: BTreeSet::new(), changed_bytes: 0 }
    }

    pub(super) fn stash(&mut self, number: u32, name: RelPath) -> Result<(), Error> {
        self.writer.put(&StreamStep::Stash { number, name })
    }

    /// Writes a step that creates or removes `name`, which changes the time of its directory.
    fn replace(&mut self, name: &RelPath, step: &StreamStep) -> Result<(), Error> {
        self.directories.extend(name.parent());
        self.writer.put(step)
    }

    /// Removes an entry, unless it disappears with its directory.
    pub(super) fn remove(&mut self, name: &RelPath) -> Result<(), Error> {
        let parent = self.view.find(&name.parent().unwrap_or_default())?;
        if name.is_valid() && parent.is_some_and(|parent| parent.kind == FileKind::Directory) {
            self.replace(name, &StreamStep::Remove { name: name.clone() })?;
        }
        Ok(())
    }

    pub(super) fn link(&mut self, name: &RelPath, to: &RelPath) -> Result<(), Error> {
        self.replace(name, &StreamStep::Link { name: name.clone(), to: to.clone() })
    }

    pub(super) fn update_directory(&mut self, name: &RelPath) {
        self.directories.insert(name.clone());
    }

    /// Sends an entry in full, in place of whatever has its name.
    pub(super) fn create(&mut self, found: &TreeEntry) -> Result<(), Error> {
        let (name, meta) = (found.name.clone(), FileMeta::without_xattrs(found));
        let step = match found.kind {
            FileKind::File => return self.compare_pages(found, None),
            FileKind::Other => return self.remove(&name),
            FileKind::Directory => {
                self.update_directory(&name);
                StreamStep::Directory { name }
            }
            FileKind::Symlink => {
                StreamStep::Symlink { target: self.view.read_link(&name)?, name, meta }
            }
            FileKind::Pipe => StreamStep::Pipe { name, meta },
        };
        self.replace(&found.name, &step)
    }

    fn open(&self, found: &TreeEntry) -> Result<(File, FileMeta), Error> {
        let file = self
            .view
            .tree
            .file(&found.name, OFlags::RDONLY)
            .map_err(self.view.failed(&found.name))?;
        let meta = FileMeta::of(found, &file).map_err(self.view.failed(&found.name))?;
        Ok((file, meta))
    }

    fn begin_file(
        &mut self,
        found: &TreeEntry,
        source: FileSource,
        meta: FileMeta,
    ) -> Result<(), Error> {
        let step =
            StreamStep::File { name: found.name.clone(), source, len: found.stamp.len, meta };
        if source == FileSource::Same {
            self.writer.put(&step)
        } else {
            self.replace(&found.name, &step)
        }
    }

    fn put_data(&mut self, at: u64, bytes: &[u8]) -> Result<(), Error> {
        self.changed_bytes += bytes.len() as u64;
        self.writer.put(&StreamStep::Data { at, len: bytes.len() as u32 })?;
        self.writer.bytes(bytes)
    }

    /// Reads a whole file, and sends the pages that differ from the standby's file of the same name.
    pub(super) fn compare_pages(
        &mut self,
        found: &TreeEntry,
        remote: Option<&RemoteFile>,
    ) -> Result<(), Error> {
        let ((file, meta), len) = (self.open(found)?, found.stamp.len);
        let mut unsent = None;
        match remote {
            Some(remote) if remote.len == len && remote.meta == meta => unsent = Some(meta),
            Some(_) => self.begin_file(found, FileSource::Same, meta)?,
            None => self.begin_file(found, FileSource::New, meta)?,
        }
        let pages = RemotePages {
            copied: remote.map_or(&NO_PAGES, |remote| &remote.pages),
            spooled: &NO_PAGES,
        };
        let read = reading::parts(&file, len, PartSelection::Data(pages), &mut |part| {
            let mut bytes = part.bytes.as_slice();
            for run in &part.runs {
                if let Some(meta) = unsent.take() {
                    self.begin_file(found, FileSource::Same, meta)?;
                }
                let (Run::Data(from, to) | Run::Zeros(from, to) | Run::Spooled(from, to)) = *run;
                let at = part.number * PART as u64 + from as u64;
                if matches!(run, Run::Data(..)) {
                    let (data, rest) = bytes.split_at(to - from);
                    self.put_data(at, data)?;
                    bytes = rest;
                } else {
                    self.writer.put(&StreamStep::Hole { at, len: (to - from) as u64 })?;
                }
            }
            Ok(())
        });
        read.map_err(|error| error.into_error(self.view.failed(&found.name)))
    }

    /// Sends the ranges of a file whose extents differ from those of `source` in the previous snapshot.
    pub(super) fn compare_extents(
        &mut self,
        found: &TreeEntry,
        source: FileSource,
        mut old: Extents<'_>,
    ) -> Result<(), Error> {
        let ((file, meta), view) = (self.open(found)?, self.view);
        self.begin_file(found, source, meta)?;
        let mut new = Extents::new(view.fd(), found.stamp.inode, found.stamp.len);
        let (mut at, mut batch) = (0, Vec::<Range<u64>>::new());
        while let Some((range, has_data)) =
            new.next_change(&mut old, at).map_err(view.failed(&found.name))?
        {
            at = if has_data { range.end.min(range.start + PART as u64) } else { range.end };
            match batch.last_mut() {
                _ if !has_data => {
                    self.writer.put(&StreamStep::Hole { at: range.start, len: at - range.start })?
                }
                Some(last) if last.end == range.start && at - last.start <= PART as u64 => {
                    last.end = at
                }
                _ => batch.push(range.start..at),
            }
            if batch.len() == READ_AHEAD {
                self.put_ranges(&found.name, &file, &std::mem::take(&mut batch))?;
            }
        }
        self.put_ranges(&found.name, &file, &batch)
    }

    fn put_ranges(
        &mut self,
        name: &RelPath,
        file: &File,
        ranges: &[Range<u64>],
    ) -> Result<(), Error> {
        for range in ranges {
            // The read below reports any error.
            let _ =
                fadvise(file, range.start, NonZero::new(range.end - range.start), Advice::WillNeed);
        }
        for range in ranges {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            file.read_exact_at(&mut bytes, range.start).map_err(self.view.failed(name))?;
            self.put_data(range.start, &bytes)?;
        }
        Ok(())
    }

    /// Sets the metadata of directories, innermost first. Returns the bytes of file data that were sent.
    pub(super) fn finish(self) -> Result<u64, Error> {
        for name in self.directories.into_iter().rev() {
            let found = self.view.tree.lookup(&name).map_err(self.view.failed(&name))?;
            self.writer.put(&StreamStep::Finish { name, meta: self.view.metadata(&found)? })?;
        }
        Ok(self.changed_bytes)
    }
}
