//! Unpacks a tar archive into an empty directory. No path is resolved through a symbolic link, so no entry can leave it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use flate2::bufread::GzDecoder;
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, fchmod, linkat, mkdirat, mknodat, openat, symlinkat, syncfs,
    unlinkat,
};
use shoal_archive::header::{BLOCK, Header};
use shoal_archive::reader::{Body, Entry, Reader, not_a_tar};
use shoal_archive::{CHUNK, quoted};

use crate::metadata::FileMeta;
use crate::pages::{self, PAGE};
use crate::steps::RelPath;
use crate::tree::{FileKind, Tree};
use crate::{Error, apply};

/// Unpacks a tar archive, plain or compressed with gzip or zstd, into the empty directory `data`, and syncs it. Owners are
/// restored by number, and devices are skipped. Pages of zeros become holes, except in files that owned all their blocks
/// at the export. `progress` receives the number of uncompressed archive bytes so far, and the total is returned.
///
/// # Errors
/// [`Error::Archive`] if the input is not a tar archive, is truncated or damaged, or has an entry that would leave the directory.
/// Also when `data` is not empty or the disk fails. Everything that was unpacked is removed again.
pub fn import(
    from: &mut dyn Read,
    data: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<u64, Error> {
    let tree = Tree::open(data)?;
    if std::fs::read_dir(data).map_err(Error::file("read", data))?.next().is_some() {
        return Err(Error::file("import into", data)(io::ErrorKind::DirectoryNotEmpty.into()));
    }
    let reader = Reader::new(decompressed(from)?);
    let unpacker = Unpacker { tree: &tree, reader, directories: BTreeMap::new(), progress };
    unpacker.run().inspect_err(|_| {
        if let Err(error) = apply::empty(tree.root()) {
            tracing::warn!(%error, directory = %data.display(), "cannot remove a partial import");
        }
    })
}

fn decompressed(from: &mut dyn Read) -> Result<Box<dyn Read + '_>, Error> {
    let mut start = Vec::new();
    from.take(BLOCK as u64).read_to_end(&mut start).map_err(Error::Stream)?;
    let block = <[u8; BLOCK]>::try_from(&start[..]).ok().map(Header);
    let input = BufReader::with_capacity(CHUNK, io::Cursor::new(start.clone()).chain(from));
    Ok(match start[..] {
        _ if block.as_ref().is_some_and(Header::has_valid_checksum) => Box::new(input),
        [0x1f, 0x8b, ..] => Box::new(BufReader::new(GzipMembers(Some(GzDecoder::new(input))))),
        // A data frame, or the skippable frame that pzstd begins with.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(BufReader::new(zstd::Decoder::with_buffer(input).map_err(Error::Stream)?))
        }
        _ if block.is_some() => Box::new(input),
        _ => return Err(not_a_tar(&start).into()),
    })
}

/// Decodes concatenated gzip members. Like gzip, it skips the zeros with which bsdtar pads its output to a whole block.
struct GzipMembers<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Read for GzipMembers<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let read = member.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            let rest = member.get_mut().fill_buf()?;
            let (zeros, is_end) =
                (rest.iter().take_while(|byte| **byte == 0).count(), rest.is_empty());
            member.get_mut().consume(zeros);
            if zeros == 0 {
                let next = if is_end { None } else { self.0.take() };
                self.0 = next.map(|member| GzDecoder::new(member.into_inner()));
            }
        }
        Ok(0)
    }
}

/// Converts an archive path to a name within the volume. Returns `None` if it is absolute, contains `..` or is too
/// long.
fn contained(path: &[u8]) -> Option<RelPath> {
    let parts = path.split(|byte| *byte == b'/').filter(|part| !matches!(part, [] | [b'.']));
    let name = RelPath(parts.collect::<Vec<_>>().join(&b'/').into());
    (name.is_valid() && (name.is_root() || !path.starts_with(b"/"))).then_some(name)
}

struct Unpacker<'a> {
    tree: &'a Tree,
    reader: Reader<'a>,
    /// Their metadata is set last: creating entries changes times, and inherits default ACLs.
    directories: BTreeMap<RelPath, FileMeta>,
    progress: &'a mut dyn FnMut(u64),
}

impl Unpacker<'_> {
    fn run(mut self) -> Result<u64, Error> {
        while let Some(entry) = self.reader.next_entry()? {
            self.entry(entry)?;
        }
        for (name, meta) in self.directories.iter().rev() {
            let set = self.tree.dir(&name.0).and_then(|directory| meta.apply_to(directory));
            set.map_err(Error::file("write", &self.tree.full_path(name)))?;
        }
        let failed = Error::file("sync", &self.tree.full_path(&RelPath::default()));
        syncfs(self.tree.root()).map_err(|error| failed(error.into()))?;
        (self.progress)(self.reader.offset);
        Ok(self.reader.offset)
    }

    fn entry(
        &mut self,
        Entry { name: path, meta, body, is_allocated }: Entry,
    ) -> Result<(), Error> {
        let meta = FileMeta::from(meta);
        let refused = |reason: &str| Error::Archive(format!("{} {reason}", quoted(&path)));
        let name = contained(&path)
            .ok_or_else(|| refused("is outside the volume, or is not a valid path"))?;
        if name.is_root() && !matches!(body, Body::Directory) {
            return Err(refused("is the volume's root, but not a directory"));
        }
        let tree = self.tree;
        // The name comes from the archive, and the message may reach a terminal.
        let shown = tree.full_path(&RelPath(name.0.escape_ascii().collect()));
        let failed = |error| Error::file("create", &shown)(error);
        if !make_parents(tree, &name).map_err(failed)? {
            return Err(refused("leads through a symbolic link or a file"));
        }
        match body {
            Body::Directory => {
                if tree.dir(&name.0).is_err() {
                    self.remove(&name)
                        .and_then(|()| make_directory(tree, &name))
                        .map_err(failed)?;
                }
                self.directories.insert(name, meta);
                Ok(())
            }
            Body::File { len, extents } => {
                let file = self.create_file(&name, len).map_err(failed)?;
                for (at, count) in extents {
                    self.extent(&file, at, count, &failed)?;
                }
                if is_allocated {
                    apply::allocate(&file).map_err(failed)?;
                }
                meta.apply_to(&file).map_err(failed)
            }
            Body::HardLink(target) => {
                let is_file = |to: &RelPath| {
                    tree.lookup(to).is_ok_and(|entry| entry.kind != FileKind::Directory)
                };
                let to = contained(&target).filter(is_file).ok_or_else(|| {
                    let target = quoted(&target);
                    refused(&format!("is a hard link to {target}, which is not in the archive"))
                })?;
                self.link(&name, &to).map_err(failed)
            }
            Body::Symlink(target) => self.special(&name, Some(&target), &meta).map_err(failed),
            Body::Pipe => self.special(&name, None, &meta).map_err(failed),
            Body::Device => {
                tracing::warn!(name = %quoted(&path), "skipping a device node in the archive");
                Ok(())
            }
        }
    }

    /// A later entry replaces an earlier one of the same name, unless that is a directory with contents.
    fn remove(&mut self, name: &RelPath) -> io::Result<()> {
        let Ok(found) = self.tree.lookup(name) else { return Ok(()) };
        let (directory, last) = self.tree.locate(name)?;
        let flags =
            if found.kind == FileKind::Directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        unlinkat(&directory, last, flags)?;
        self.tree.clear_dir_cache();
        self.directories.remove(name);
        Ok(())
    }

    fn create_file(&mut self, name: &RelPath, len: u64) -> io::Result<File> {
        self.remove(name)?;
        let (directory, last) = self.tree.locate(name)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(openat(&directory, last, flags, Mode::RUSR | Mode::WUSR)?);
        file.set_len(len)?;
        Ok(file)
    }

    fn extent(
        &mut self,
        file: &File,
        start: u64,
        count: u64,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<(), Error> {
        let mut buffer = vec![0; count.min(CHUNK as u64) as usize];
        for done in (0..count).step_by(CHUNK) {
            let chunk = &mut buffer[..(count - done).min(CHUNK as u64) as usize];
            self.reader.read(chunk)?;
            write_sparsely(file, chunk, start + done).map_err(failed)?;
            (self.progress)(self.reader.offset);
        }
        Ok(())
    }

    fn link(&mut self, name: &RelPath, to: &RelPath) -> io::Result<()> {
        // GNU tar stores a file that was named twice as a link to itself.
        if name == to {
            return Ok(());
        }
        self.remove(name)?;
        let ((from, first), (directory, last)) = (self.tree.locate(to)?, self.tree.locate(name)?);
        Ok(linkat(&from, first, &directory, last, AtFlags::empty())?)
    }

    /// A symbolic link if there is a target, otherwise a pipe.
    fn special(
        &mut self,
        name: &RelPath,
        target: Option<&[u8]>,
        meta: &FileMeta,
    ) -> io::Result<()> {
        self.remove(name)?;
        let (directory, last) = self.tree.locate(name)?;
        match target {
            Some(target) => symlinkat(target, &directory, last)?,
            None => mknodat(&directory, last, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?,
        }
        meta.apply_at(&directory, last, target.is_some())
    }
}

fn make_directory(tree: &Tree, name: &RelPath) -> io::Result<()> {
    let (parent, last) = tree.locate(name)?;
    mkdirat(&parent, last, Mode::RWXU)?;
    // The mode of directories that the archive does not list, whatever the umask.
    Ok(fchmod(tree.dir(&name.0)?, Mode::from_raw_mode(0o755))?)
}

/// Returns false if a parent exists and is not a directory.
fn make_parents(tree: &Tree, name: &RelPath) -> io::Result<bool> {
    if tree.locate(name).is_ok() {
        return Ok(true);
    }
    for end in (0..name.0.len()).filter(|at| name.0[*at] == b'/') {
        let parent = RelPath(name.0[..end].into());
        match tree.lookup(&parent) {
            Ok(found) if found.kind == FileKind::Directory => {}
            Ok(_) => return Ok(false),
            Err(_) => make_directory(tree, &parent)?,
        }
    }
    Ok(true)
}

/// Writes the runs of pages that are not all zeros.
fn write_sparsely(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let zeros: Vec<bool> = bytes.chunks(PAGE).map(pages::is_zeros).collect();
    let mut from = 0;
    for run in zeros.chunk_by(|one, other| one == other) {
        let to = bytes.len().min(from + run.len() * PAGE);
        if !run[0] {
            file.write_all_at(&bytes[from..to], offset + from as u64)?;
        }
        from = to;
    }
    Ok(())
}
