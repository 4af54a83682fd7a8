//! The place on this host where the data of a volume waits while the cluster's volume is deleted.
//!
//! It is beside the directory that gets the data, or else in a volume of its own, which the node protects from pruning. Data
//! enters and leaves it with one rename, so it is complete whenever it is there.

use std::fs;
use std::io::{self, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use http_body_util::Empty;
use hyper::Method;
use serde_json::json;
use shoal_compose::DIRECTORY_LABEL;
use shoal_system::task::spawn_blocking;

use super::plan::{Place, Return};
use crate::client::{Client, url_encode};
use crate::deploy::directories::{marker, moves};
use crate::deploy::environment::{create_volume, find_mountpoint};
use crate::exit::{Failure, Outcome};
use crate::lease::confirm_blocking;
use crate::output::note;
use crate::volumes::archive::{self, Output};

/// Also true if the directory cannot be read.
pub(super) fn has_files(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => {
            !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
        }
    }
}

/// The data of a sized volume is on a file system of its own.
pub(super) fn can_be_renamed(data: &Path, to: &Path) -> io::Result<bool> {
    let (own, parent) = (data.symlink_metadata()?, data.with_file_name("").metadata()?);
    Ok(own.is_dir() && own.dev() == parent.dev() && marker::can_rename(data, to)?)
}

/// Stops the unpacking once the command has lost its lock, because another one may be using the same directory.
struct GuardedArchive(PipeReader);

impl Read for GuardedArchive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        confirm_blocking().map(|()| length)
    }
}

#[cfg(feature = "node")]
fn unpack(mut archive: GuardedArchive, directory: &Path) -> io::Result<()> {
    shoal_volume_sync::import(&mut archive, directory, &mut |_| {}).map_err(io::Error::other)?;
    io::copy(&mut archive, &mut io::sink()).map(drop)
}

#[cfg(not(feature = "node"))]
fn unpack(_: GuardedArchive, _: &Path) -> io::Result<()> {
    Err(io::Error::other("this is a client-only build: use the host's own shoal"))
}

pub(super) struct Holding<'a> {
    pub(super) of: &'a Return,
    pub(super) path: PathBuf,
}

fn volume_name(of: &Return) -> String {
    format!("{}.to-compose", of.volume)
}

async fn create_protected(client: &Client, name: &str, of: &Return) -> Result<PathBuf, Failure> {
    create_volume(client, name, &json!({DIRECTORY_LABEL: of.volume})).await
}

impl<'a> Holding<'a> {
    /// Returns `None` if there is nothing to do for the volume.
    pub(super) async fn open(client: &Client, of: &'a Return) -> Result<Option<Self>, Failure> {
        let path = match &of.place {
            Place::Directory(directory) => Some(marker::aside(Path::new(&directory.path))),
            _ if of.source.is_some() => Some(create_protected(client, &volume_name(of), of).await?),
            _ => find_mountpoint(client, &volume_name(of)).await?,
        };
        Ok(path.map(|path| Self { of, path }))
    }

    pub(super) fn fail(&self, error: &io::Error) -> Failure {
        let (volume, place) = (&self.of.volume, self.of.describe_place());
        Failure::failed(format!("cannot move volume {volume} to {place}: {error}"))
    }

    /// Where a copy is unpacked.
    fn staging(&self) -> PathBuf {
        self.path.with_extension("shoal-copy")
    }

    fn has_data(&self) -> bool {
        has_files(&self.path)
    }

    /// Returns the directory that has the volume's latest data and can be renamed into this place, after copying the data if
    /// necessary. Returns `None` if an earlier run has done that. The cluster's volume is not changed.
    pub(super) async fn stage(
        &self,
        client: &Client,
        here: &str,
    ) -> Result<Option<PathBuf>, Failure> {
        let fail = |error: io::Error| self.fail(&error);
        self.discard_copy().map_err(fail)?;
        let (volume, Some(source)) = (&self.of.volume, &self.of.source) else { return Ok(None) };
        if source == here
            && let Some(data) = find_mountpoint(client, volume).await?
        {
            moves::accept_copy(&data).map_err(fail)?;
            if !has_files(&data) && self.has_data() {
                return marker::create_directory(&data).map(|()| None).map_err(fail);
            }
            // The node's export tells an empty volume from one that has lost its data.
            if has_files(&data) && can_be_renamed(&data, &self.path).map_err(fail)? {
                // The node refuses to export data that is incomplete or being replaced.
                let export = format!("/shoal/v1/volumes/{}/export", url_encode(volume));
                drop(client.transfer(Method::GET, &export, Empty::new()).await?);
                return Ok(Some(data));
            }
        }
        let (staging, (reader, writer)) = (self.staging(), io::pipe().map_err(fail)?);
        marker::create_directory(&staging).map_err(fail)?;
        let unpacking = spawn_blocking(move || unpack(GuardedArchive(reader), &staging));
        let output = Output::from(fs::File::from(OwnedFd::from(writer)));
        let exported =
            archive::export_to(client, volume, ("the copy", output), Some(source), false).await;
        match (exported, unpacking.await.unwrap_or_else(|error| Err(io::Error::other(error)))) {
            (Ok(()), Ok(())) => Ok(Some(self.staging())),
            (Ok(()), Err(error)) => Err(fail(error)),
            (Err(failure), Ok(())) => Err(failure),
            // Either may be the cause of the other.
            (Err(failure), Err(error)) => Err(failure.with_state(fail(error).message)),
        }
    }

    pub(super) fn discard_copy(&self) -> io::Result<()> {
        marker::remove_if_present(&self.staging())
    }

    /// Takes the result of [`Self::stage`]. Files that are in the way are kept under another name.
    pub(super) async fn take(&self, client: &Client, data: &Path) -> Outcome {
        let fail = |error: io::Error| self.fail(&error);
        if let Place::Directory(directory) = &self.of.place {
            let path = Path::new(&directory.path);
            if !path.exists() {
                marker::create_directory(path).map_err(fail)?;
            }
            marker::set_aside(directory).map_err(fail)?;
            if self.has_data() {
                marker::keep_original(path).map_err(fail)?;
            }
        } else if self.has_data() {
            let name =
                format!("{}.before-shoal-{}", self.of.volume, shoal_system::clock::wall_now().0);
            let kept = create_protected(client, &name, self.of).await?;
            marker::rename(&self.path, &kept).map_err(fail)?;
            note(format!(
                "the files of an interrupted run are kept: once the application works, delete them with `shoal volume rm --data {name}`"
            ));
        }
        marker::rename(data, &self.path).map_err(fail)?;
        if data != self.staging() {
            // The engine fails on a volume without its directory.
            marker::create_directory(data).map_err(fail)?;
        }
        Ok(())
    }

    /// Renames the data into the empty volume at `mountpoint`, unless an earlier run has done so, and removes this place.
    pub(super) async fn move_to(&self, client: &Client, mountpoint: &Path) -> Outcome {
        let fail = |error: io::Error| self.fail(&error);
        if self.has_data() || self.path.exists() && !has_files(mountpoint) {
            marker::rename(&self.path, mountpoint).map_err(|error| {
                let name = volume_name(self.of);
                fail(error).with_state(format!(
                    "Its data is in volume {name}. If Compose has started without it, remove what that has created"
                ))
            })?;
        }
        marker::create_directory(&self.path).map_err(fail)?;
        self.remove_if_empty(client).await
    }

    pub(super) async fn remove_if_empty(&self, client: &Client) -> Outcome {
        if !self.has_data() && !matches!(self.of.place, Place::Directory(_)) {
            client.delete(&format!("/volumes/{}", url_encode(&volume_name(self.of)))).await?;
        }
        Ok(())
    }
}
