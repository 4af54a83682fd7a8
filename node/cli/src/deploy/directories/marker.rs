//! The file that stands in for a directory whose data is in a volume, and the synced renames that put it there.
//!
//! Compose would start on an empty directory if the path were missing, but fails on a file. The directory and its marker are
//! therefore exchanged in one atomic step, with a second path beside them. Each change first confirms the command's locks.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use shoal_compose::Directory;
use shoal_files::Mount;
use tempfile::NamedTempFile;

use crate::deploy::paths::RealPath;
use crate::lease::confirm_blocking;
use crate::output::note;

/// The first line of a marker. Later releases must recognise it.
pub(super) const MARKER: &str = "shoal has moved this directory into a volume.\n";
/// Follows a directory's path, and precedes a number, in the name of an original that is kept.
const KEPT: &str = ".before-shoal-";

pub(in crate::deploy) fn is_marker(path: &Path) -> bool {
    let mut start = [0; MARKER.len()];
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == MARKER.as_bytes()
}

/// The path that holds the marker before the exchange, and the directory after it.
pub(in crate::deploy) fn aside(path: &Path) -> PathBuf {
    let mut aside = path.as_os_str().to_owned();
    aside.push(".shoal-move");
    aside.into()
}

pub(in crate::deploy) fn is_set_aside(path: &Path) -> bool {
    aside(path).is_dir()
}

/// Whether a path is the directory's own, or one at which a move leaves its files.
pub(in crate::deploy) fn stands_for(path: &Path, directory: &Directory) -> bool {
    let own = Path::new(&directory.path);
    let is_kept = path.to_string_lossy().starts_with(&format!("{}{KEPT}", directory.path));
    path == own || path == aside(own) || is_kept
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

pub(in crate::deploy) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    confirm_blocking()?;
    fs::rename(from, to)?;
    sync_parent(to).and(sync_parent(from))
}

fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    confirm_blocking()?;
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?;
    sync_parent(one)
}

pub(in crate::deploy) fn create_directory(path: &Path) -> io::Result<()> {
    confirm_blocking()?;
    fs::create_dir_all(path)?;
    sync_parent(path)
}

pub(in crate::deploy) fn remove_if_present(directory: &Path) -> io::Result<()> {
    if directory.try_exists()? {
        confirm_blocking()?;
        fs::remove_dir_all(directory)?;
    }
    Ok(())
}

/// Exchanges a directory with a marker, unless it has one.
pub(in crate::deploy) fn set_aside(Directory { path, volume, .. }: &Directory) -> io::Result<()> {
    let path = Path::new(path);
    if is_marker(path) {
        return Ok(());
    }
    confirm_blocking()?;
    let mut marker = File::create(aside(path))?;
    write!(
        marker,
        "{MARKER}This file keeps Compose from starting without the data, which is in volume {volume}.\n\n\
         To get the data back, run `sudo shoal down --to-compose` in the project's directory.\n\n\
         If {} exists, a move was interrupted: repeat its command.\n",
        aside(path).display()
    )?;
    marker.sync_all()?;
    exchange(path, &aside(path))
}

/// Undoes [`set_aside`].
pub(in crate::deploy) fn put_back(path: &Path) -> io::Result<()> {
    if is_marker(path) {
        exchange(path, &aside(path))?;
    }
    if is_marker(&aside(path)) {
        confirm_blocking()?;
        fs::remove_file(aside(path))?;
        sync_parent(path)?;
    }
    Ok(())
}

/// Gives the directory that was set aside a name of its own, because other data takes its place.
pub(in crate::deploy) fn keep_original(path: &Path) -> io::Result<()> {
    let mut names = (1..u32::MAX).map(|number| format!("{}{KEPT}{number}", path.display()));
    let kept = names.find(|name| !Path::new(name).exists()).unwrap_or_default();
    rename(&aside(path), Path::new(&kept))?;
    note(format!("the earlier files are kept in {kept}: delete it once the application works"));
    Ok(())
}

fn create_probe(beside: &Path) -> io::Result<NamedTempFile> {
    NamedTempFile::new_in(beside.with_file_name(""))
}

/// Fails unless the directory could be exchanged with a marker.
pub(in crate::deploy) fn check(directory: &Directory) -> io::Result<()> {
    // A rename would fail on such a directory, or take a share or a disk along.
    if RealPath::of(&directory.path).has_mount_point(&Mount::list()?) {
        return Err(io::Error::other("a file system is mounted at or below it"));
    }
    let path = Path::new(&directory.path);
    let exchanged = exchange(create_probe(path)?.path(), create_probe(path)?.path());
    // Otherwise a power cut would bring the probes back.
    exchanged.and(sync_parent(path))
}

/// Whether the two paths are on one mount, so that a rename can replace a copy.
pub(in crate::deploy) fn can_rename(one: &Path, other: &Path) -> io::Result<bool> {
    let renamed = fs::rename(create_probe(one)?.path(), create_probe(other)?.path());
    sync_parent(other)?;
    match renamed {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => Ok(false),
        renamed => renamed.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_of_protocol_22_is_recognised() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        fs::write(&path, include_bytes!("../../../../store/tests/released-22/marker")).unwrap();
        assert!(is_marker(&path));
    }
}
