//! Writes a directory as a pax archive.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{OFlags, readlinkat};
use shoal_archive::header::{self, BLOCK, GID, Header, LINK, MODE, MTIME, NAME, SIZE, UID, XATTR};
use shoal_archive::outline::{MAGIC, Outline, Record};
use shoal_archive::{ALLOCATED, CHUNK, acl};

use super::live::Survey;
use super::sparse::SparseMap;
use crate::Error;
use crate::metadata::FileMeta;
use crate::tree::{FileKind, FileStamp, Tree, TreeEntry, is_gone};

/// busybox skips longer extended headers.
const BUSYBOX_RECORDS: usize = 4095;
/// A directory in which new names keep appearing is walked this often.
const LIVE_WALKS: usize = 5;

/// Writes a quiescent directory as a tar archive, with names relative to `./`. Sockets, devices and mounts are skipped.
/// `progress` receives the number of archive bytes so far, and the total is returned.
///
/// # Errors
/// When the directory cannot be read, a file changes while it is read, or `out` fails. The archive then lacks its end marker, so
/// [`crate::import`] refuses it.
pub fn export(
    data: &Path,
    out: &mut dyn Write,
    progress: &mut dyn FnMut(u64),
) -> Result<u64, Error> {
    write_archive(data, out, progress, Form::Archive).map(|(bytes, _)| bytes)
}

/// Describes the archive that [`export`] would write, without reading any file except for cached preallocated space.
///
/// # Errors
/// When the directory cannot be read, or has something that restic can store but cannot dump.
pub fn outline(data: &Path) -> Result<Outline, Error> {
    write_outline(data, Form::Outline)
}

pub(super) fn write_outline(data: &Path, form: Form<'_>) -> Result<Outline, Error> {
    let mut encoder = zstd::Encoder::new(MAGIC.to_vec(), 1).map_err(Error::Stream)?;
    let (archive_bytes, files) = write_archive(data, &mut encoder, &mut |_| {}, form)?;
    Ok(Outline { encoded: encoder.finish().map_err(Error::Stream)?, archive_bytes, files })
}

/// The kind of output. The live forms are described in [`super::live`].
#[derive(Clone, Copy)]
pub(super) enum Form<'a> {
    Archive,
    Outline,
    LiveArchive,
    LiveOutline { survey: &'a Survey, max_changed_bytes: u64 },
}

impl Form<'_> {
    fn is_outline(self) -> bool {
        matches!(self, Self::Outline | Self::LiveOutline { .. })
    }

    fn is_live(self) -> bool {
        matches!(self, Self::LiveArchive | Self::LiveOutline { .. })
    }
}

/// Returns the length of the archive, and the number of regular files whose contents an outline leaves out.
pub(super) fn write_archive(
    data: &Path,
    out: &mut dyn Write,
    progress: &mut dyn FnMut(u64),
    form: Form<'_>,
) -> Result<(u64, u64), Error> {
    let tree = Tree::open(data)?;
    let mut writer = Writer {
        out: BufWriter::with_capacity(CHUNK, out as &mut dyn Write),
        written: 0,
        progress,
        form,
        first_names: HashMap::new(),
        omits_content: false,
        is_in_order: true,
        omitted_files: 0,
        changed_bytes: 0,
    };
    if form.is_live() {
        writer.live_entries(&tree)?;
    } else {
        sorted_entries(&tree)?.iter().try_for_each(|found| writer.entry_or_link(&tree, found))?;
    }
    writer.write(&[0; 2 * BLOCK])?;
    writer.out.flush().map_err(Error::Stream)?;
    (writer.progress)(writer.written);
    Ok((writer.written, writer.omitted_files))
}

fn sorted_entries(tree: &Tree) -> Result<Vec<TreeEntry>, Error> {
    let mut entries = tree.walk(None)?;
    entries.retain(|found| found.kind != FileKind::Other);
    // tar sets a directory's time when it leaves it, so its contents must not be interrupted by a name like `dir-2`.
    entries.sort_by(|one, other| one.name.path().cmp(other.name.path()));
    Ok(entries)
}

fn archive_name(found: &TreeEntry) -> Vec<u8> {
    let is_subdirectory = found.kind == FileKind::Directory && !found.name.is_root();
    [&b"./"[..], &found.name.0, if is_subdirectory { b"/" } else { b"" }].concat()
}

/// How an entry is stored. For a sparse file, the records hold its real name and size.
struct Layout {
    name: Vec<u8>,
    size: u64,
    records: Vec<u8>,
}

struct Writer<'a> {
    out: BufWriter<&'a mut dyn Write>,
    written: u64,
    progress: &'a mut dyn FnMut(u64),
    form: Form<'a>,
    /// The names under which the files with several hard links have been written.
    first_names: HashMap<FileStamp, Vec<u8>>,
    /// Whether the content of the current file is stored elsewhere.
    omits_content: bool,
    /// An outline can refer to contents only in the order of their names.
    is_in_order: bool,
    omitted_files: u64,
    changed_bytes: u64,
}

impl Writer<'_> {
    /// Does nothing unless an outline is being written.
    fn record(&mut self, record: &Record, payload: &[u8]) -> Result<(), Error> {
        if !self.form.is_outline() {
            return Ok(());
        }
        record
            .write(&mut self.out)
            .and_then(|()| self.out.write_all(payload))
            .map_err(Error::Stream)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.record(&Record::Literal(bytes.len() as u64), b"")?;
        self.written += bytes.len() as u64;
        self.out.write_all(bytes).map_err(Error::Stream)
    }

    /// Repeats the walk to add new names, because an entry may have been renamed since it was listed.
    fn live_entries(&mut self, tree: &Tree) -> Result<(), Error> {
        let mut written = HashSet::new();
        for _ in 0..LIVE_WALKS {
            tree.clear_dir_cache();
            let mut entries = sorted_entries(tree)?;
            entries.retain(|found| !written.contains(&found.name.0));
            if entries.is_empty() {
                break;
            }
            for TreeEntry { name, .. } in entries {
                let found = tree
                    .lookup(&name)
                    .map_err(|error| Error::file("read", &tree.full_path(&name))(error));
                match found.and_then(|found| self.entry_or_link(tree, &found)) {
                    Ok(()) => drop(written.insert(name.0)),
                    // Nothing of an entry is written before it has been opened.
                    Err(Error::File { cause, .. }) if is_gone(&cause) && !name.is_root() => {}
                    Err(error) => return Err(error),
                }
            }
            self.is_in_order = false;
        }
        Ok(())
    }

    fn entry_or_link(&mut self, tree: &Tree, found: &TreeEntry) -> Result<(), Error> {
        if found.kind == FileKind::File {
            self.begin_file(tree, found)?;
        }
        if let Some(first) = self.first_names.get(&found.stamp).cloned() {
            return self.header(b'1', found, &FileMeta::without_xattrs(found), &first);
        }
        self.entry(tree, found)?;
        if found.stamp.links > 1 && !matches!(found.kind, FileKind::Directory | FileKind::Other) {
            self.first_names.insert(found.stamp, archive_name(found));
        }
        Ok(())
    }

    /// Decides where the content of a regular file is stored, and records that in an outline.
    fn begin_file(&mut self, tree: &Tree, found: &TreeEntry) -> Result<(), Error> {
        let (name, len) = (&found.name.0, found.stamp.len);
        let name_bytes = name.len() as u64;
        if let Form::LiveOutline { survey, max_changed_bytes } = self.form
            && !(self.is_in_order && survey.has_unchanged(found))
        {
            self.omits_content = false;
            self.changed_bytes = self.changed_bytes.saturating_add(len);
            if self.changed_bytes > max_changed_bytes {
                let limit = max_changed_bytes >> 20;
                let cause =
                    format!("more than {limit} MiB of files, including this one, keep changing");
                return Err(Error::file("back up", &tree.full_path(&found.name))(
                    io::Error::other(cause),
                ));
            }
            return self.record(&Record::ChangedFile { name_bytes, len }, name);
        }
        self.omits_content = self.form.is_outline();
        self.omitted_files += u64::from(self.omits_content);
        self.record(&Record::File { name_bytes, len }, name)
    }

    fn entry(&mut self, tree: &Tree, found: &TreeEntry) -> Result<(), Error> {
        let name = &found.name;
        let failed = |error| Error::file("read", &tree.full_path(name))(error);
        match found.kind {
            FileKind::Directory => {
                let meta = tree.dir(&name.0).and_then(|dir| FileMeta::of(found, dir));
                self.header(b'5', found, &meta.map_err(failed)?, b"")
            }
            FileKind::File => {
                let file = tree.file(name, OFlags::RDONLY).map_err(failed)?;
                self.file(found, &file, &failed)?;
                if !self.form.is_live() && tree.lookup(name).map_err(failed)?.stamp != found.stamp {
                    return Err(failed(io::Error::other("it changed during the export")));
                }
                Ok(())
            }
            FileKind::Symlink => {
                let target = tree
                    .locate(name)
                    .and_then(|(dir, last)| Ok(readlinkat(&dir, last, Vec::new())?.into_bytes()));
                self.header(b'2', found, &FileMeta::without_xattrs(found), &target.map_err(failed)?)
            }
            FileKind::Pipe => self.header(b'6', found, &FileMeta::without_xattrs(found), b""),
            FileKind::Other => Ok(()),
        }
    }

    fn file(
        &mut self,
        found: &TreeEntry,
        file: &File,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<(), Error> {
        let (meta, len) = (FileMeta::of(found, file).map_err(failed)?, found.stamp.len);
        if let Some(map) = SparseMap::read(file, len).map_err(failed)? {
            let encoded = map.encode();
            let size = encoded.len() as u64 + map.data_bytes();
            let mut records = Vec::new();
            header::push_record(&mut records, b"GNU.sparse.major", b"1");
            header::push_record(&mut records, b"GNU.sparse.minor", b"0");
            header::push_record(&mut records, b"GNU.sparse.name", &archive_name(found));
            header::push_record(&mut records, b"GNU.sparse.realsize", len.to_string().as_bytes());
            // A tar that lacks the format extracts the encoded data, which must not appear under the file's real name.
            let name = format!("./GNUSparseFile.0/{}", self.written).into_bytes();
            self.header_with(Layout { name, size, records }, b'0', found, &meta, b"")?;
            self.write(&encoded)?;
            for extent in map.extents {
                self.content(file, extent, failed)?;
            }
        } else {
            self.header(b'0', found, &meta, b"")?;
            self.content(file, 0..len, failed)?;
        }
        self.write(&[0; BLOCK][..header::padding(self.written)])
    }

    fn content(
        &mut self,
        file: &File,
        Range { start, end }: Range<u64>,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<(), Error> {
        if self.omits_content {
            self.written += end - start;
            return self.record(&Record::Extent(start..end), b"");
        }
        let mut buffer = vec![0; (end - start).min(CHUNK as u64) as usize];
        for at in (start..end).step_by(CHUNK) {
            let chunk = &mut buffer[..(end - at).min(CHUNK as u64) as usize];
            if self.form.is_live() {
                chunk.fill(0);
            }
            match file.read_exact_at(chunk, at) {
                // The header has the length, so a file that was truncated is padded.
                Err(error)
                    if self.form.is_live() && error.kind() == io::ErrorKind::UnexpectedEof => {}
                read => read.map_err(failed)?,
            }
            self.write(chunk)?;
            (self.progress)(self.written);
        }
        Ok(())
    }

    fn header(
        &mut self,
        kind: u8,
        found: &TreeEntry,
        meta: &FileMeta,
        link: &[u8],
    ) -> Result<(), Error> {
        let size = if kind == b'0' { found.stamp.len } else { 0 };
        let layout = Layout { name: archive_name(found), size, records: Vec::new() };
        self.header_with(layout, kind, found, meta, link)
    }

    fn header_with(
        &mut self,
        Layout { name, size, mut records }: Layout,
        kind: u8,
        found: &TreeEntry,
        meta: &FileMeta,
        link: &[u8],
    ) -> Result<(), Error> {
        let mut header = Header::new(kind, &name, 0);
        header.set_text(LINK, link);
        header.set_number(MODE, meta.mode.into());
        let texts = [(b'L', "path", &name[..]), (b'K', "linkpath", link)];
        let long_texts = texts.iter().filter(|(.., text)| text.len() > NAME.len());
        for (_, key, text) in long_texts.clone() {
            header::push_record(&mut records, key.as_bytes(), text);
        }
        for (field, key, number) in
            [(SIZE, "size", size), (UID, "uid", meta.owner.into()), (GID, "gid", meta.group.into())]
        {
            if !header.set_number(field, number) {
                header::push_record(&mut records, key.as_bytes(), number.to_string().as_bytes());
            }
        }
        let fits = header.set_number(MTIME, meta.time.0.max(0).cast_unsigned());
        if !fits || meta.time.0 < 0 || meta.time.1 != 0 {
            header::push_record(&mut records, b"mtime", header::format_time(meta.time).as_bytes());
        }
        if size > 0 && found.is_fully_allocated() {
            header::push_record(&mut records, b"comment", ALLOCATED);
        }
        if self.form.is_outline() && meta.attributes.iter().any(|(name, _)| name.contains(&b'=')) {
            let cause =
                io::Error::other("restic cannot dump an extended attribute with = in its name");
            return Err(Error::file("back up", found.name.path())(cause));
        }
        push_attributes(&mut records, meta);
        if records.len() > BUSYBOX_RECORDS {
            for (kind, _, text) in long_texts {
                self.extension(*kind, &[*text, b"\0"].concat())?;
            }
        }
        if !records.is_empty() {
            self.extension(b'x', &records)?;
        }
        self.write(&header.finish())
    }

    /// Writes an extension header, whose data describes the next entry.
    fn extension(&mut self, kind: u8, data: &[u8]) -> Result<(), Error> {
        self.write(&Header::new(kind, b"././@PaxHeader", data.len() as u64).finish())?;
        self.write(data)?;
        self.write(&[0; BLOCK][..header::padding(data.len() as u64)])
    }
}

fn push_attributes(records: &mut Vec<u8>, meta: &FileMeta) {
    for (name, value) in &meta.attributes {
        header::push_record(records, &[XATTR, &header::escape_key(name)].concat(), value);
        if let Some((key, _)) = acl::KINDS.iter().find(|(_, attribute)| attribute == name)
            && let Some(text) = acl::to_text(value)
        {
            header::push_record(records, key, text.as_bytes());
        }
    }
}
