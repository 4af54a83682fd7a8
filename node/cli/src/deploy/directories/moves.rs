//! Moves a directory into its volume and back. It is renamed, or copied if the volume is on another
//! file system.
//!
//! The directory is first exchanged with a [`marker`]. Each step is synced, and the next one follows from what is on the disk, so
//! either direction can continue after a power cut.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde_json::json;
use shoal_compose::{DIRECTORY_LABEL, Directory};

use super::marker::{self, aside, is_marker, is_set_aside, remove_if_present, rename};
use super::space::{self, Original, PlannedCopy};
use crate::client::Client;
use crate::deploy::Project;
use crate::deploy::environment::{create_volume, find_mountpoint};
use crate::exit::{Failure, Outcome};
use crate::output::note;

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

/// A complete copy that is about to become the directory of the volume at `mountpoint`.
fn incoming(mountpoint: &Path) -> PathBuf {
    mountpoint.with_file_name("shoal-incoming")
}

pub(in crate::deploy) fn accept_copy(mountpoint: &Path) -> io::Result<()> {
    if incoming(mountpoint).try_exists()? {
        rename(&incoming(mountpoint), mountpoint)?;
    }
    Ok(())
}

fn is_moved(path: &Path) -> bool {
    is_marker(path) && !is_set_aside(path)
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

    /// Tries the operations of the move on temporary files.
    fn check(&mut self) -> io::Result<()> {
        marker::check(&self.directory)?;
        if !is_moved(self.path()) {
            // It is missing after an interrupted way back.
            fs::create_dir_all(&self.mountpoint)?;
            if fs::read_dir(&self.mountpoint)?.next().is_some() {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
        }
        self.needs_copy = !marker::can_rename(&self.mountpoint, self.path())?;
        Ok(())
    }

    /// Takes the directory from its place beside the marker. The original of a copy is kept under another name.
    fn take(&self) -> io::Result<()> {
        let aside = aside(self.path());
        if !is_set_aside(self.path()) {
            return Ok(());
        }
        remove_if_present(&incoming(&self.mountpoint))?;
        if !self.needs_copy {
            // This fails unless the volume is empty.
            return rename(&aside, &self.mountpoint);
        }
        copy(&aside, &incoming(&self.mountpoint))?;
        marker::keep_original(self.path())
    }

    fn enter(&self) -> io::Result<()> {
        marker::set_aside(&self.directory)?;
        self.take()?;
        accept_copy(&self.mountpoint)
    }

    fn leave_volume(&self) -> io::Result<()> {
        if !is_moved(self.path()) {
            return Ok(());
        }
        accept_copy(&self.mountpoint)?;
        if !self.needs_copy {
            return rename(&self.mountpoint, &aside(self.path()));
        }
        copy(&self.mountpoint, &aside(self.path()))?;
        remove_if_present(&self.mountpoint)
    }

    fn go_back(&self) -> io::Result<()> {
        self.leave_volume()?;
        marker::put_back(self.path())?;
        remove_if_present(&incoming(&self.mountpoint))?;
        marker::create_directory(&self.mountpoint)
    }
}

/// The directories of an adopted project, or of services that lose their pin.
pub(in crate::deploy) struct Moves(Vec<Move>);

impl Moves {
    /// Creates the volumes, and checks that each directory can be moved, while the containers still run.
    pub(in crate::deploy) async fn prepare(
        client: &Client,
        directories: &[Directory],
    ) -> Result<Self, Failure> {
        let mut moves = Vec::new();
        for directory in directories {
            let Directory { path, name, volume } = directory;
            // The volume of a moved directory must not be created again, because it would be empty.
            let mountpoint = if is_moved(Path::new(path)) {
                find_mountpoint(client, volume).await?.ok_or_else(|| {
                    Failure::failed(format!(
                        "{name} was moved into volume {volume}, which this host does not have"
                    ))
                })?
            } else {
                create_volume(client, volume, &json!({DIRECTORY_LABEL: name})).await?
            };
            let mut next = Move { directory: directory.clone(), mountpoint, needs_copy: false };
            next.check().map_err(|error| {
                let remedy = if error.kind() == io::ErrorKind::PermissionDenied {
                    "Run the command as root".to_owned()
                } else if error.kind() == io::ErrorKind::DirectoryNotEmpty {
                    format!("If {name} has the data that you want, run `shoal volume rm --data {volume}`")
                } else {
                    format!(
                        "To upload it instead, stop its containers, and run `shoal deploy --fill {name}` as root"
                    )
                };
                Failure::failed(format!(
                    "cannot move {name} to {}: {error}. {remedy}. The containers and their data are unchanged",
                    next.mountpoint.display()
                ))
            })?;
            moves.push(next);
        }
        let moves = Self(moves);
        moves.check_copies()?;
        Ok(moves)
    }

    fn check_copies(&self) -> Outcome {
        let copied = self.0.iter().filter(|next| next.needs_copy);
        let copies = Vec::from_iter(copied.map(|next| PlannedCopy {
            name: &next.directory.name,
            from: Original::Local(next.path()),
            to: &next.mountpoint,
        }));
        // After an interruption the application is down already, and only a failed copy would bring it back.
        if !self.has_begun() {
            space::check(&copies).map_err(|reason| {
                Failure::failed(format!(
                    "{reason}. Make room there, or keep the data in its place with `x-shoal: {{pin: HOST}}`. The containers and their data are unchanged"
                ))
            })?;
        }
        for PlannedCopy { name, .. } in copies {
            note(format!(
                "{name} is on another file system than the volumes, so the application is down until it has been copied"
            ));
        }
        Ok(())
    }

    /// Whether an earlier command has moved one of the directories.
    pub(super) fn has_begun(&self) -> bool {
        self.0.iter().any(|next| is_marker(next.path()))
    }

    /// No container may be using the directories.
    pub(in crate::deploy) fn enter(&self, project: &Project<'_>) -> Outcome {
        for next in &self.0 {
            let Directory { name, volume, .. } = &next.directory;
            let verb = if next.needs_copy { "copying" } else { "moving" };
            note(format!("{verb} {name} into volume {volume}"));
            next.enter().map_err(|error| {
                Failure::failed(format!("cannot move {name} into volume {volume}: {error}"))
            })?;
        }
        // Compose's description of the project does not say which files it has read, such as an `env_file`.
        if self.0.is_empty() || project.compose.load().is_ok_and(|model| model == project.loaded) {
            return Ok(());
        }
        // A signal also ends Compose, which then says nothing about the project.
        crate::interrupt::check()?;
        Err(Failure::failed(
            "the project is no longer the same without its mounted directories: move the files that Compose reads, such as an env_file, out of them",
        ))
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

    type MoveStep = fn(&Move) -> io::Result<()>;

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
        let steps: [MoveStep; 5] = [
            |moving| fs::write(aside(moving.path()), marker::MARKER),
            |moving| marker::set_aside(&moving.directory),
            Move::take,
            |moving| accept_copy(&moving.mountpoint),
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
                let (finish, place): (MoveStep, _) = if goes_back {
                    (Move::go_back, it.path())
                } else {
                    (Move::enter, &it.mountpoint)
                };
                finish(&it).and_then(|()| finish(&it)).unwrap();
                assert_eq!(fs::read(place.join("rows")).unwrap(), b"rows", "after {done} steps");
                assert!(needs_copy || place.metadata().unwrap().ino() == inode);
                assert_eq!(is_marker(it.path()), !goes_back);
                assert_eq!(fs::read_dir(&it.mountpoint).unwrap().next().is_none(), goes_back);
                assert!(!aside(it.path()).exists() && !incoming(&it.mountpoint).exists());
            }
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
