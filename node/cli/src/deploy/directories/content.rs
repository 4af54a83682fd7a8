//! Reads a directory of the project: what is at its path, a fingerprint of its files, and an archive of them.

use std::io::{self, PipeReader, PipeWriter, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;
use std::{fs, thread};

use serde_json::Value;
use shoal_secrets::credentials::hash;

use super::marker;

/// Files up to this total are compared by content, so that another checkout has the same fingerprint. The rest is compared by
/// size and time.
const MAX_HASHED_BYTES: u64 = 32 << 20;
/// The files that keep an empty directory in git.
const PLACEHOLDERS: [&str; 3] = [".gitkeep", ".gitignore", ".keep"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Missing,
    Empty,
    /// This includes a directory that cannot be read.
    Files {
        fingerprint: String,
    },
    /// An adoption has set the directory aside, but not put it into the volume yet.
    Moving,
    /// An adoption has left its marker.
    Moved,
}

/// Whether a path is a directory, has been one before an adoption, or is missing and not named like a file. A symbolic link is
/// none of these, because it may lead to a share.
pub(in crate::deploy) fn is_directory(path: &Path) -> bool {
    match path.symlink_metadata() {
        Ok(metadata) => metadata.is_dir() || marker::is_marker(path),
        Err(error) => error.kind() == io::ErrorKind::NotFound && path.extension().is_none(),
    }
}

/// Whether a directory is inside a build context of the project `model`, and git tracks files in it.
pub(super) fn is_source_code(path: &Path, model: &Value) -> bool {
    let services = model["services"].as_object().into_iter().flatten();
    let mut contexts = services.filter_map(|(_, service)| service["build"]["context"].as_str());
    let is_tracked = || {
        let listed = Command::new("git").args(["ls-files", "-z"]).current_dir(path).output();
        let names = listed.map(|output| output.stdout).unwrap_or_default();
        let names = String::from_utf8_lossy(&names);
        names.split_terminator('\0').any(|name| !PLACEHOLDERS.iter().any(|end| name.ends_with(end)))
    };
    contexts.any(|context| path.starts_with(context)) && is_tracked()
}

impl Content {
    pub(super) fn read(path: &Path, with_fingerprint: bool) -> Self {
        if marker::is_marker(path) {
            return if marker::is_set_aside(path) { Self::Moving } else { Self::Moved };
        }
        let is_placeholder = |entry: io::Result<fs::DirEntry>| {
            entry.is_ok_and(|entry| PLACEHOLDERS.iter().any(|name| entry.file_name() == *name))
        };
        match fs::read_dir(path).map(|mut entries| entries.all(is_placeholder)) {
            Ok(true) => Self::Empty,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::Missing,
            _ if with_fingerprint => Self::Files { fingerprint: fingerprint(path) },
            _ => Self::Files { fingerprint: String::new() },
        }
    }
}

fn fingerprint(root: &Path) -> String {
    let (mut digest, mut budget) = (String::new(), MAX_HASHED_BYTES);
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let name = path.strip_prefix(root).unwrap_or(&path).as_os_str().as_bytes();
        // Of an entry that cannot be read, only the size and the time can show a change.
        let content = read_entry(&path, &mut pending, &mut budget).unwrap_or_else(|| {
            let stamp = path.symlink_metadata().map(|of| (of.len(), of.mtime(), of.mtime_nsec()));
            let (size, seconds, nanos) = stamp.unwrap_or_default();
            format!("{size} {seconds} {nanos}").into_bytes()
        });
        digest = hash(&[digest.as_bytes(), name, b"\0", &content].concat()).0;
    }
    digest
}

/// Returns the content of a small file or a link, and adds the entries of a directory to `pending`.
fn read_entry(path: &Path, pending: &mut Vec<PathBuf>, budget: &mut u64) -> Option<Vec<u8>> {
    let metadata = path.symlink_metadata().ok()?;
    if metadata.is_dir() {
        let entries = fs::read_dir(path).ok()?.map(|entry| Some(entry.ok()?.path()));
        let mut entries = entries.collect::<Option<Vec<_>>>()?;
        entries.sort();
        pending.extend(entries);
        Some(Vec::new())
    } else if metadata.is_file() {
        *budget = budget.checked_sub(metadata.len())?;
        let is_executable = metadata.mode() & 0o100 != 0;
        Some([fs::read(path).ok()?, vec![u8::from(is_executable)]].concat())
    } else {
        Some(fs::read_link(path).ok()?.as_os_str().as_bytes().to_owned())
    }
}

/// Keeps hard links and extended attributes, and skips sockets.
#[cfg(feature = "node")]
fn write_archive(path: &Path, mut output: PipeWriter) -> io::Result<()> {
    if let Some(skipped) = shoal_volume_sync::find_skipped(path).map_err(io::Error::other)? {
        let text = format!("{} is a mount point or a subvolume, or too long", skipped.display());
        return Err(io::Error::other(text));
    }
    shoal_volume_sync::export(path, &mut output, &mut |_| {}).map(drop).map_err(io::Error::other)
}

#[cfg(not(feature = "node"))]
fn write_archive(path: &Path, output: PipeWriter) -> io::Result<()> {
    let mut builder = tar::Builder::new(output);
    builder.follow_symlinks(false);
    builder.sparse(false);
    builder.append_dir_all(".", path)?;
    builder.finish()
}

/// A tar archive of a directory. Its last read fails if the archive is incomplete, or the directory has changed since the plan.
pub(super) struct Archive {
    pipe: PipeReader,
    writer: Option<JoinHandle<io::Result<()>>>,
}

impl Archive {
    pub(super) fn start(path: PathBuf, planned: Content) -> io::Result<Self> {
        let (pipe, input) = io::pipe()?;
        let writer = thread::spawn(move || {
            write_archive(&path, input)?;
            if Content::read(&path, true) == planned {
                return Ok(());
            }
            Err(io::Error::other("its files have changed meanwhile: stop what writes them"))
        });
        Ok(Self { pipe, writer: Some(writer) })
    }
}

impl Read for Archive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.pipe.read(buffer)?;
        if let Some(writer) = self.writer.take_if(|_| length == 0 && !buffer.is_empty()) {
            writer.join().map_err(|_| io::Error::other("the archive is incomplete"))??;
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkout() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("dags")).unwrap();
        fs::write(root.path().join("dags/daily.py"), "one").unwrap();
        root
    }

    #[test]
    fn a_fingerprint_shows_an_edit_but_not_another_checkout() {
        let (one, other) = (checkout(), checkout());
        assert_eq!(Content::read(one.path(), true), Content::read(other.path(), true));
        fs::write(other.path().join("dags/daily.py"), "two").unwrap();
        assert_ne!(Content::read(one.path(), true), Content::read(other.path(), true));
    }

    #[test]
    fn an_archive_fails_if_the_directory_has_changed_since_the_plan() {
        let root = checkout();
        if cfg!(feature = "node") {
            std::os::unix::net::UnixListener::bind(root.path().join("socket")).unwrap();
        }
        let planned = Content::read(root.path(), true);
        let read = || {
            let mut archive = Archive::start(root.path().to_owned(), planned.clone()).unwrap();
            io::copy(&mut archive, &mut io::sink())
        };
        assert!(read().unwrap() > 0);
        fs::write(root.path().join("new"), "").unwrap();
        assert!(read().unwrap_err().to_string().contains("changed meanwhile"));
    }
}
