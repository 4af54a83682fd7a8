//! Moves a directory into its volume during an adoption, and back. It is renamed, or copied if the volume is on another
//! file system.
//!
//! The directory is first exchanged with a marker file, in one atomic step. Compose would start on an empty directory if the path
//! were missing, but fails on a file. Each step is synced, and the next one follows from what is on the disk, so either direction
//! can continue after a power cut.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::Deserialize;
use serde_json::json;
use shoal_compose::{DIRECTORY_LABEL, Directory, Stack};

use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::note;
use tempfile::NamedTempFile;

/// The first line of a marker. Later releases must recognise it.
const MARKER: &str = "shoal has moved this directory into a volume.\n";

pub(super) fn is_marker(path: &Path) -> bool {
    let mut start = [0; MARKER.len()];
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == MARKER.as_bytes()
}

/// The path that holds the marker before the exchange, and the directory after it.
fn aside(path: &Path) -> PathBuf {
    let mut aside = path.as_os_str().to_owned();
    aside.push(".shoal-move");
    aside.into()
}

pub(super) fn is_set_aside(path: &Path) -> bool {
    aside(path).is_dir()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to).and(sync_parent(from))
}

fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?;
    sync_parent(one)
}

/// Copies a directory, which appears at `to` once it is complete and on the disk.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    // The `cp` of a command that was killed may still be writing, so each attempt has its own place.
    let staging =
        tempfile::Builder::new().prefix(".shoal-copy-").tempdir_in(to.with_file_name(""))?;
    let copy = staging.path().join("data");
    run(Command::new("cp").arg("-a").arg(from).arg(&copy))?;
    run(Command::new("sync").arg("-f").arg(&copy))?;
    rename(&copy, to)
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(errors.lines().next().unwrap_or("the copy was interrupted").to_owned()))
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    if path.try_exists()? {
        fs::remove_dir_all(path)?;
    }
    Ok(())
}

/// A rename would fail on such a directory, or take a share or a disk along into the volume.
fn has_mount_point(mountinfo: &str, directory: &Directory) -> bool {
    let mut points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    points.any(|point| directory.contains(&point.replace("\\040", " ")))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineVolume {
    mountpoint: PathBuf,
}

struct Move {
    directory: Directory,
    /// The volume's directory in the engine.
    mountpoint: PathBuf,
    /// The two cannot be renamed into each other.
    needs_copy: bool,
}

impl Move {
    fn path(&self) -> &Path {
        Path::new(&self.directory.path)
    }

    /// A complete copy that is about to become the volume's directory.
    fn incoming(&self) -> PathBuf {
        self.mountpoint.with_file_name("shoal-incoming")
    }

    /// Tries the operations of the move on temporary files.
    fn check(&mut self) -> io::Result<()> {
        if has_mount_point(&fs::read_to_string("/proc/self/mountinfo")?, &self.directory) {
            return Err(io::Error::other("a file system is mounted at or below it"));
        }
        let is_moved = is_marker(self.path()) && !is_set_aside(self.path());
        if !is_moved {
            // It is missing after an interrupted way back.
            fs::create_dir_all(&self.mountpoint)?;
            if fs::read_dir(&self.mountpoint)?.next().is_some() {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
        }
        let probe = |beside: &Path| NamedTempFile::new_in(beside.with_file_name(""));
        let (one, other) = (probe(self.path())?, probe(self.path())?);
        exchange(one.path(), other.path())?;
        match fs::rename(probe(&self.mountpoint)?.path(), one.path()) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => self.needs_copy = true,
            renamed => renamed?,
        }
        Ok(())
    }

    fn set_aside(&self) -> io::Result<()> {
        let (path, volume) = (self.path(), &self.directory.volume);
        if is_marker(path) {
            return Ok(());
        }
        let mut marker = File::create(aside(path))?;
        write!(
            marker,
            "{MARKER}This file keeps Compose from starting without the data, which is in volume {volume}.\n\n\
             To get the data back, run `shoal down`, replace this file with an empty directory, and run there:\n\
             shoal volume export {volume} | sudo tar -xp --numeric-owner\n\n\
             If {} exists, it has the data instead, because the move was interrupted.\n",
            aside(path).display()
        )?;
        marker.sync_all()?;
        exchange(path, &aside(path))
    }

    /// Takes the directory from its place beside the marker. The original of a copy is kept under another name.
    fn take(&self) -> io::Result<()> {
        let (aside, path) = (aside(self.path()), &self.directory.path);
        if !is_set_aside(self.path()) {
            return Ok(());
        }
        remove_if_present(&self.incoming())?;
        if !self.needs_copy {
            // This fails unless the volume is empty.
            return rename(&aside, &self.mountpoint);
        }
        copy(&aside, &self.incoming())?;
        let mut names = (1..u32::MAX).map(|number| format!("{path}.before-shoal-{number}"));
        let kept = names.find(|name| !Path::new(name).exists()).unwrap_or_default();
        rename(&aside, Path::new(&kept))?;
        note(format!("the original is kept as {kept}: delete it once the stack works"));
        Ok(())
    }

    fn accept_copy(&self) -> io::Result<()> {
        if self.incoming().try_exists()? {
            rename(&self.incoming(), &self.mountpoint)?;
        }
        Ok(())
    }

    fn enter(&self) -> io::Result<()> {
        self.set_aside()?;
        self.take()?;
        self.accept_copy()
    }

    fn leave_volume(&self) -> io::Result<()> {
        if !is_marker(self.path()) || is_set_aside(self.path()) {
            return Ok(());
        }
        self.accept_copy()?;
        if !self.needs_copy {
            return rename(&self.mountpoint, &aside(self.path()));
        }
        copy(&self.mountpoint, &aside(self.path()))?;
        fs::remove_dir_all(&self.mountpoint)
    }

    fn go_back(&self) -> io::Result<()> {
        self.leave_volume()?;
        let (path, aside) = (self.path(), aside(self.path()));
        if is_marker(path) {
            exchange(path, &aside)?;
        }
        if is_marker(&aside) {
            fs::remove_file(aside)?;
        }
        remove_if_present(&self.incoming())?;
        fs::create_dir_all(&self.mountpoint)?;
        sync_parent(&self.mountpoint)
    }
}

/// The directories of an adopted project.
pub(in crate::deploy) struct Moves(Vec<Move>);

impl Moves {
    /// Creates the volumes, and checks that each directory can be moved, while the containers still run.
    pub(in crate::deploy) async fn prepare(
        client: &Client,
        stack: &Stack,
    ) -> Result<Self, Failure> {
        let mut moves = Vec::new();
        for directory in stack.mounted_directories() {
            let Directory { path, name, volume } = directory;
            // The volume of a moved directory must not be created again, because it would be empty.
            if !is_marker(Path::new(path)) || is_set_aside(Path::new(path)) {
                let request = json!({"Name": volume, "Labels": {DIRECTORY_LABEL: name}});
                client.post("/volumes/create", &request).await?;
            }
            let EngineVolume { mountpoint } =
                client.get_as(&format!("/volumes/{}", url_encode(volume))).await?;
            let mut next = Move { directory: directory.clone(), mountpoint, needs_copy: false };
            next.check().map_err(|error| {
                let remedy = if error.kind() == io::ErrorKind::PermissionDenied {
                    "Run the command as root".to_owned()
                } else if error.kind() == io::ErrorKind::DirectoryNotEmpty {
                    format!("If {name} has the data that you want, run `shoal volume rm --data {volume}`")
                } else {
                    format!(
                        "To upload it instead, run `docker compose down`, and then `shoal deploy --fill {name}` as root"
                    )
                };
                Failure::failed(format!(
                    "cannot move {name} to {}: {error}. {remedy}. Compose's containers and their data are unchanged",
                    next.mountpoint.display()
                ))
            })?;
            if next.needs_copy {
                note(format!(
                    "{name} is on another file system than the volumes, so the application is down until it has been copied"
                ));
            }
            moves.push(next);
        }
        Ok(Self(moves))
    }

    pub(in crate::deploy) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// No container may be using the directories.
    pub(in crate::deploy) fn enter(&self) -> Outcome {
        for next in &self.0 {
            let Directory { name, volume, .. } = &next.directory;
            let verb = if next.needs_copy { "copying" } else { "moving" };
            note(format!("{verb} {name} into volume {volume}"));
            next.enter().map_err(|error| {
                Failure::failed(format!("cannot move {name} into volume {volume}: {error}"))
            })?;
        }
        Ok(())
    }

    /// Puts the directories back, with all that the stack has written. No task may be using them.
    pub(in crate::deploy) fn undo(&self) -> Outcome {
        for next in &self.0 {
            let Directory { name, volume, .. } = &next.directory;
            next.go_back().map_err(|error| {
                Failure::failed(format!("cannot move {name} back from volume {volume}: {error}"))
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    type Step = fn(&Move) -> io::Result<()>;

    fn project(root: &Path) -> Move {
        let (path, mountpoint) = (root.join("data"), root.join("volume/_data"));
        fs::create_dir_all(&mountpoint).unwrap();
        fs::create_dir(&path).unwrap();
        fs::write(path.join("rows"), "rows").unwrap();
        let path = path.to_str().unwrap().to_owned();
        let directory = Directory { path, name: "./data".to_owned(), volume: "v".to_owned() };
        Move { directory, mountpoint, needs_copy: false }
    }

    #[test]
    fn a_move_continues_in_either_direction_after_each_of_its_steps() {
        let steps: [Step; 5] = [
            |it| fs::write(aside(it.path()), MARKER),
            Move::set_aside,
            Move::take,
            Move::accept_copy,
            Move::leave_volume,
        ];
        let variants = [(false, false), (false, true), (true, false), (true, true)];
        for (needs_copy, goes_back) in variants {
            for done in 0..=steps.len() {
                let root = tempfile::tempdir().unwrap();
                let it = Move { needs_copy, ..project(root.path()) };
                let inode = it.path().metadata().unwrap().ino();
                for step in &steps[..done] {
                    step(&it).unwrap();
                    assert!(is_marker(it.path()) || it.path().join("rows").exists());
                }
                let (finish, place): (Step, _) = if goes_back {
                    (Move::go_back, it.path())
                } else {
                    (Move::enter, &it.mountpoint)
                };
                finish(&it).and_then(|()| finish(&it)).unwrap();
                assert_eq!(fs::read(place.join("rows")).unwrap(), b"rows", "after {done} steps");
                assert!(needs_copy || place.metadata().unwrap().ino() == inode);
                assert_eq!(is_marker(it.path()), !goes_back);
                assert_eq!(fs::read_dir(&it.mountpoint).unwrap().next().is_none(), goes_back);
                assert!(!aside(it.path()).exists() && !it.incoming().exists());
            }
        }
    }

    #[test]
    fn a_share_inside_a_directory_is_found() {
        let path = "/my app/data".to_owned();
        let directory = Directory { path, name: String::new(), volume: String::new() };
        for (point, is_found) in
            [("/data/media", true), ("/data", true), ("/database", false), ("", false)]
        {
            let line = format!("36 35 98:0 / /my\\040app{point} rw - nfs server:/media rw");
            assert_eq!(has_mount_point(&line, &directory), is_found, "{point}");
        }
    }

    #[test]
    fn a_volume_with_files_is_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        let mut it = project(root.path());
        fs::write(it.mountpoint.join("other"), "").unwrap();
        assert!(it.check().is_err() && it.enter().is_err());
        it.go_back().unwrap();
        assert!(it.path().join("rows").exists() && it.mountpoint.join("other").exists());
    }
}
