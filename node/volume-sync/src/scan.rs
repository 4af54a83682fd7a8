//! Compares a directory with the standby's known contents, and writes the steps that update the standby.
//!
//! Names are compared first, without opening any file: moved files are stashed on the standby, and deleted entries are
//! removed. Then the files whose stamps have changed are read and compared page by page. Only hashes are retained,
//! regardless of how much has changed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::time::Instant;

use rustix::fs::{OFlags, readlinkat};

use crate::backlog::{Backlog, PreparedFile};
use crate::known::{Prescanned, RemoteEntry, RemoteFile, RemoteState};
use crate::late_writes::Suspects;
use crate::metadata::FileMeta;
use crate::packing::BlockWriter;
use crate::pages::{NO_PAGES, PART, PageEditor, PageHashes, Run};
use crate::reading::{self, Part, PartSelection, RemotePages};
use crate::sources::{Basis, Sources};
use crate::spool::SpooledPages;
use crate::steps::{FileSource, RelPath, StreamStep};
use crate::tree::{FileKind, Tree, TreeEntry, is_gone};
use crate::{Error, HashCache};

/// The changes to the standby's known contents once it has applied the steps.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) removed: Vec<RelPath>,
    pub(crate) found: Vec<(RelPath, RemoteEntry)>,
    pub(crate) backlog: Backlog,
}

/// The result of a scan; see [`crate::Difference`].
#[derive(Debug, Default)]
pub(crate) struct ScanResult {
    pub(crate) files: u64,
    pub(crate) read: u64,
    pub(crate) changed_bytes: u64,
    pub(crate) skipped: u64,
    pub(crate) steps: u64,
    pub(crate) changes: Changes,
}

/// Where the changed parts of a file come from.
enum Content<'a> {
    Known(Vec<Part>),
    Unread(File, PartSelection<'a>),
}

/// What was read before the scan, and the files for which that may be outdated despite an equal stamp.
#[derive(Clone, Copy)]
pub(crate) struct EarlierReads<'a> {
    pub(crate) prescanned: &'a HashMap<u64, Prescanned>,
    pub(crate) spooled: &'a SpooledPages,
    pub(crate) suspects: &'a Suspects,
    pub(crate) cache: Option<&'a HashCache>,
}

pub(crate) struct Scan<'a, 'g> {
    sources: &'a Sources<'a>,
    earlier: EarlierReads<'a>,
    tree: &'a Tree,
    until: Option<Instant>,
    writer: &'g mut BlockWriter,
    /// Inodes whose first name gets a new file on the standby, so that their other names must be relinked.
    replaced: HashSet<u64>,
    /// Entries that disappeared after they were listed. This happens only without a freeze.
    missing: HashSet<&'a RelPath>,
    /// Directories to check, and whether an entry was created or removed in each, which requires resetting its time.
    dirs: BTreeMap<RelPath, bool>,
    result: ScanResult,
}

impl<'a, 'g> Scan<'a, 'g> {
    pub(crate) fn new(
        sources: &'a Sources<'a>,
        earlier: EarlierReads<'a>,
        tree: &'a Tree,
        until: Option<Instant>,
        writer: &'g mut BlockWriter,
    ) -> Self {
        Self {
            sources,
            earlier,
            tree,
            until,
            writer,
            replaced: HashSet::new(),
            missing: HashSet::new(),
            dirs: BTreeMap::new(),
            result: ScanResult::default(),
        }
    }

    /// Encodes the steps of the new files that need not be opened. The writer must be [`BlockWriter::in_memory`].
    pub(crate) fn prepare(mut self) -> Result<Backlog, Error> {
        let mut backlog = Backlog::default();
        for found in self.sources.found {
            let is_new = found.kind == FileKind::File
                && found.stamp.links == 1
                && !self.sources.known.contains_key(&found.name)
                && matches!(self.sources.choose(found), Basis::Nothing);
            let (prescanned, selection) = self.select_parts(found, None);
            if is_new
                && prescanned.is_some_and(|prescanned| prescanned.meta.is_some())
                && selection.known_parts(found.stamp.len).is_some()
            {
                let state = self.file(found, FileSource::New, None)?;
                let (steps, entry) = (self.writer.take(), self.make_entry(found, state));
                backlog.insert(&found.name, PreparedFile { steps, entry });
            }
        }
        Ok(backlog)
    }

    /// The listing must have the directories of the `backlog`, and none of its files.
    pub(crate) fn run(mut self, after: Option<u64>, backlog: Backlog) -> Result<ScanResult, Error> {
        self.writer.put(&StreamStep::Begin { after })?;
        let (mut known, mut changed) = (0, Vec::new());
        for found in self.sources.found {
            let before = self.sources.known.get(&found.name);
            known += usize::from(before.is_some());
            self.result.skipped += u64::from(found.kind == FileKind::Other);
            let is_suspect = |before: &RemoteEntry| {
                before.is_recent() && self.earlier.suspects.includes(found.stamp.inode)
            };
            if before.is_none_or(|before| !before.is_unchanged(found) || is_suspect(before)) {
                changed.push(found);
            }
        }
        self.add_hard_links(&mut changed);
        let bases = self.choose_bases(&changed)?;
        if known < self.sources.known.len() {
            self.remove_deleted()?;
        }
        for found in changed {
            self.check_deadline()?;
            let parent = found.name.parent();
            if parent.is_some_and(|parent| self.missing.contains(&parent)) {
                self.missing.insert(&found.name);
                continue;
            }
            let begin = bases.get(&found.name).copied();
            match self.scan_entry(found, begin) {
                Ok(Some(state)) => self.record(found, state),
                Ok(None) => {}
                // The next difference will detect the removal.
                Err(Error::File { cause, .. }) if is_gone(&cause) => {
                    self.missing.insert(&found.name);
                }
                Err(error) => return Err(error),
            }
        }
        self.put_backlog(backlog)?;
        self.finish_dirs()?;
        self.check_deadline()?;
        Ok(self.result)
    }

    fn put_backlog(&mut self, backlog: Backlog) -> Result<(), Error> {
        backlog.values().try_for_each(|file| self.writer.bytes(&file.steps))?;
        self.dirs.extend(backlog.parents().map(|dir| (dir, true)));
        self.result.files += backlog.len() as u64;
        self.result.steps += backlog.len() as u64;
        self.result.changes.backlog = backlog;
        Ok(())
    }

    /// Adds the other names of changed files. Renaming a directory changes no stamp below it, but it may change which
    /// name of a file comes first.
    fn add_hard_links(&self, changed: &mut Vec<&'a TreeEntry>) {
        let linked: HashSet<u64> = (changed.iter())
            .filter(|found| found.kind == FileKind::File && found.stamp.links > 1)
            .map(|found| found.stamp.inode)
            .collect();
        if linked.is_empty() {
            return;
        }
        let all: &'a [TreeEntry] = self.sources.found;
        changed.retain(|found| !linked.contains(&found.stamp.inode));
        changed.extend(all.iter().filter(|found| linked.contains(&found.stamp.inode)));
        changed.sort_by(|one, other| one.name.cmp(&other.name));
    }

    fn check_deadline(&self) -> Result<(), Error> {
        match self.until {
            Some(until) if Instant::now() > until => Err(Error::Timeout),
            _ => Ok(()),
        }
    }

    fn put(&mut self, step: &StreamStep) -> Result<(), Error> {
        self.result.steps += 1;
        self.writer.put(step)
    }

    /// Records that this name was created or removed, which changes its parent's time.
    fn touch(&mut self, name: &RelPath) {
        if let Some(parent) = name.parent() {
            self.dirs.insert(parent, true);
        }
    }

    /// Returns an entry's pre-scan result, if the entry has not changed since.
    fn prescanned(&self, found: &TreeEntry) -> Option<&'a Prescanned> {
        self.earlier
            .prescanned
            .get(&found.stamp.inode)
            .filter(|prescanned| prescanned.stamp == found.stamp)
    }

    fn record(&mut self, found: &TreeEntry, state: RemoteState) {
        let entry = self.make_entry(found, state);
        self.result.changes.found.push((found.name.clone(), entry));
    }

    fn make_entry(&self, found: &TreeEntry, state: RemoteState) -> RemoteEntry {
        let before = self.sources.known.get(&found.name);
        let settled = before.is_some_and(|before| before.is_unchanged(found))
            || self.prescanned(found).is_some();
        let confirmed = self.prescanned(found).is_some_and(|prescanned| prescanned.confirmed);
        RemoteEntry { stamp: Some(found.stamp), settled, confirmed, state }
    }

    /// Chooses the basis of each changed file, by its first name, and stashes moved files. Must precede any removal or
    /// overwrite.
    fn choose_bases(
        &mut self,
        changed: &[&'a TreeEntry],
    ) -> Result<HashMap<&'a RelPath, (FileSource, Option<&'a RemoteFile>)>, Error> {
        let mut bases = HashMap::new();
        let mut number = 0;
        for found in changed.iter().copied().filter(|found| found.kind == FileKind::File) {
            if self.sources.names(found).first().is_some_and(|first| **first != found.name) {
                continue;
            }
            let begin = match self.sources.choose(found) {
                Basis::Nothing => (FileSource::New, None),
                Basis::Same(body) => (FileSource::Same, Some(body)),
                Basis::Moved(name, body) => {
                    self.put(&StreamStep::Stash { number, name: name.clone() })?;
                    number += 1;
                    (FileSource::Stash(number - 1), Some(body))
                }
            };
            if begin.0 != FileSource::Same {
                self.replaced.insert(found.stamp.inode);
            }
            bases.insert(&found.name, begin);
        }
        Ok(bases)
    }

    fn remove_deleted(&mut self) -> Result<(), Error> {
        let known = self.sources.known;
        let found: HashSet<&RelPath> = self.sources.found.iter().map(|found| &found.name).collect();
        let vanished: BTreeSet<&RelPath> =
            known.keys().filter(|name| !found.contains(name)).collect();
        for name in &vanished {
            let parent = name.parent();
            // Removing a directory also removes its contents.
            if !parent.as_ref().is_some_and(|parent| vanished.contains(parent)) {
                self.put(&StreamStep::Remove { name: (*name).clone() })?;
                self.touch(name);
            }
        }
        self.result.changes.removed = vanished.into_iter().cloned().collect();
        Ok(())
    }

    /// Writes the steps for one entry. Returns `None` for a directory, which is finished later.
    fn scan_entry(
        &mut self,
        found: &'a TreeEntry,
        begin: Option<(FileSource, Option<&'a RemoteFile>)>,
    ) -> Result<Option<RemoteState>, Error> {
        let name = &found.name;
        let before = self.sources.known.get(name).map(|known| &known.state);
        let (state, step) = match found.kind {
            FileKind::File => match begin {
                Some((source, body)) => return self.file(found, source, body).map(Some),
                None => return self.link(found, before),
            },
            FileKind::Directory => {
                if !matches!(before, Some(RemoteState::Directory(_))) {
                    self.put(&StreamStep::Directory { name: name.clone() })?;
                    self.touch(name);
                }
                self.dirs.entry(name.clone()).or_insert(false);
                return Ok(None);
            }
            FileKind::Symlink => {
                let target = self
                    .tree
                    .locate(name)
                    .and_then(|(dir, last)| Ok(readlinkat(&dir, last, Vec::new())?.into_bytes()));
                let target = target.map_err(Error::file("read", &self.tree.full_path(name)))?;
                let meta = FileMeta::without_xattrs(found);
                if matches!(before, Some(RemoteState::Symlink(old, l)) if *old == target && *l == meta)
                {
                    return Ok(before.cloned());
                }
                let step = StreamStep::Symlink {
                    name: name.clone(),
                    target: target.clone(),
                    meta: meta.clone(),
                };
                (RemoteState::Symlink(target, meta), step)
            }
            FileKind::Pipe => {
                let meta = FileMeta::without_xattrs(found);
                if matches!(before, Some(RemoteState::Pipe(old)) if *old == meta) {
                    return Ok(before.cloned());
                }
                (RemoteState::Pipe(meta.clone()), StreamStep::Pipe { name: name.clone(), meta })
            }
            FileKind::Other => {
                if matches!(before, None | Some(RemoteState::Absent)) {
                    return Ok(Some(RemoteState::Absent));
                }
                (RemoteState::Absent, StreamStep::Remove { name: name.clone() })
            }
        };
        self.put(&step)?;
        self.touch(name);
        Ok(Some(state))
    }

    /// Writes the step for an additional hard link to a file.
    fn link(
        &mut self,
        found: &'a TreeEntry,
        before: Option<&RemoteState>,
    ) -> Result<Option<RemoteState>, Error> {
        let name = &found.name;
        let Some(to) = self.sources.names(found).first().copied() else { return Ok(None) };
        if self.missing.contains(to) {
            self.missing.insert(name);
            return Ok(None);
        }
        let is_linked = matches!(before, Some(RemoteState::Link(old)) if old == to)
            && !self.replaced.contains(&found.stamp.inode);
        if !is_linked {
            self.put(&StreamStep::Link { name: name.clone(), to: to.clone() })?;
            self.touch(name);
        }
        Ok(Some(RemoteState::Link(to.clone())))
    }

    /// Returns the file's pre-scan result if that can be trusted, and the parts that may have to be sent.
    fn select_parts<'b>(
        &self,
        found: &TreeEntry,
        before: Option<&'b RemoteFile>,
    ) -> (Option<&'a Prescanned>, PartSelection<'b>)
    where
        'a: 'b,
    {
        let remote = RemotePages {
            copied: before.map_or(&NO_PAGES, |before| &before.pages),
            spooled: self.earlier.spooled.get(&found.stamp.inode).unwrap_or(&NO_PAGES),
        };
        let is_suspect = self.earlier.suspects.includes(found.stamp.inode);
        let prescanned = self.prescanned(found).filter(|read| read.confirmed || !is_suspect);
        let selection = match prescanned.and_then(|prescanned| prescanned.pages.as_ref()) {
            Some(fresh) => PartSelection::Differing(remote, fresh),
            None => PartSelection::Data(remote),
        };
        (prescanned, selection)
    }

    fn file(
        &mut self,
        found: &'a TreeEntry,
        source: FileSource,
        before: Option<&RemoteFile>,
    ) -> Result<RemoteState, Error> {
        let name = &found.name;
        let failed = |error: io::Error| Error::file("read", &self.tree.full_path(name))(error);
        let len = found.stamp.len;
        let (prescanned, selection) = self.select_parts(found, before);
        let fresh = prescanned.and_then(|prescanned| prescanned.pages.as_ref());
        // After a reconnect or a catch-up this covers most files. Opening them all would not fit into a freeze.
        let meta = prescanned.and_then(|prescanned| prescanned.meta.clone());
        let (meta, content) = match meta.zip(selection.known_parts(len)) {
            Some((meta, parts)) => (meta, Content::Known(parts)),
            None => {
                let file = self.tree.file(name, OFlags::RDONLY).map_err(failed)?;
                (FileMeta::of(found, &file).map_err(failed)?, Content::Unread(file, selection))
            }
        };
        let mut first =
            Some(StreamStep::File { name: name.clone(), source, len, meta: meta.clone() });
        if source != FileSource::Same || before.is_none_or(|old| old.len != len || old.meta != meta)
        {
            self.put_file_step(&mut first)?;
        }
        if source != FileSource::Same {
            self.touch(name);
        }
        self.result.files += 1;
        // For a first copy, the pre-scan only writes files back.
        let is_first_read = prescanned.is_some() && fresh.is_none();
        let cache = self.earlier.cache.filter(|cache| is_first_read && cache.is_confirmed(found));
        let mut pages =
            self.pages(found, content, fresh.cloned().unwrap_or_default(), &mut first)?;
        if let Some(cache) = cache {
            pages = cache.store(self.tree, found, pages);
        }
        // Pages of zeros become holes, unless the file owns all its blocks.
        let is_preallocated = found.is_fully_allocated() && pages.has_zeros(len);
        if is_preallocated && (first.is_none() || before.is_none_or(|old| !old.is_preallocated)) {
            self.put_file_step(&mut first)?;
            self.put(&StreamStep::Allocate)?;
        }
        let names = self.sources.names(found).len().max(1);
        Ok(RemoteState::File(RemoteFile { meta, len, pages, names, is_preallocated }))
    }

    /// Writes the `File` step that precedes a file's data, unless it has been written already.
    fn put_file_step(&mut self, step: &mut Option<StreamStep>) -> Result<(), Error> {
        step.take().map_or(Ok(()), |step| self.put(&step))
    }

    /// Writes the changed pages, and returns the hashes of the file as the standby will have it. `pages` are the hashes
    /// from the pre-scan, if any. Without a freeze, the bytes that are read now may differ from them.
    fn pages(
        &mut self,
        found: &TreeEntry,
        content: Content<'_>,
        pages: PageHashes,
        first: &mut Option<StreamStep>,
    ) -> Result<PageHashes, Error> {
        let (tree, inode) = (self.tree, found.stamp.inode);
        let failed = |error| Error::file("read", &tree.full_path(&found.name))(error);
        let mut pages = PageEditor::from(pages);
        match content {
            Content::Known(parts) => {
                parts.iter().try_for_each(|part| self.part(inode, part, first))?;
            }
            Content::Unread(file, selection) => {
                let read = reading::parts(&file, found.stamp.len, selection, &mut |part| {
                    self.check_deadline()?;
                    self.result.read += part.read as u64;
                    pages.set(part.number, &part.hashes).map_err(failed)?;
                    self.part(inode, part, first)
                });
                read.map_err(|error| error.into_error(failed))?;
            }
        }
        Ok(pages.finish())
    }

    fn part(
        &mut self,
        inode: u64,
        part: &Part,
        first: &mut Option<StreamStep>,
    ) -> Result<(), Error> {
        let mut bytes = part.bytes.as_slice();
        for run in &part.runs {
            self.put_file_step(first)?;
            let begin = part.number * PART as u64;
            match *run {
                Run::Data(from, to) => {
                    let len = (to - from) as u32;
                    self.put(&StreamStep::Data { at: begin + from as u64, len })?;
                    let (data, rest) = bytes.split_at(to - from);
                    self.writer.bytes(data)?;
                    bytes = rest;
                    self.result.changed_bytes += u64::from(len);
                }
                Run::Spooled(from, to) => {
                    let len = (to - from) as u32;
                    self.put(&StreamStep::Spooled { file: inode, at: begin + from as u64, len })?;
                }
                Run::Zeros(from, to) => {
                    let len = (to - from) as u64;
                    self.put(&StreamStep::Hole { at: begin + from as u64, len })?;
                }
            }
        }
        Ok(())
    }

    /// Writes the metadata of directories, innermost first, because any change inside a directory updates its time.
    fn finish_dirs(&mut self) -> Result<(), Error> {
        let dirs = std::mem::take(&mut self.dirs);
        let sources = self.sources;
        for (name, touched) in dirs.iter().rev() {
            let Ok(at) = sources.found.binary_search_by(|found| found.name.cmp(name)) else {
                continue;
            };
            let found = &sources.found[at];
            if found.kind != FileKind::Directory {
                continue;
            }
            let meta = match self.tree.dir(&name.0).and_then(|fd| FileMeta::of(found, fd)) {
                // The standby may have just been told to create it, so the next difference must remove or finish it.
                Err(error) if is_gone(&error) => {
                    let state = RemoteState::Directory(FileMeta::default());
                    let known =
                        RemoteEntry { stamp: None, settled: false, confirmed: false, state };
                    self.result.changes.found.push((name.clone(), known));
                    continue;
                }
                meta => meta.map_err(Error::file("read", &self.tree.full_path(name)))?,
            };
            let before = sources.known.get(name).map(|known| &known.state);
            if *touched || !matches!(before, Some(RemoteState::Directory(old)) if *old == meta) {
                self.put(&StreamStep::Finish { name: name.clone(), meta: meta.clone() })?;
            }
            self.record(found, RemoteState::Directory(meta));
        }
        Ok(())
    }
}
