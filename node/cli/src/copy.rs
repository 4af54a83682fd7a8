//! `shoal cp`: copies files between this machine and a replica on any host, through Docker's archive API.
//!
//! The archive passes through a temporary file. An unreadable source then changes nothing in the replica, and a broken download nothing here.

mod owners;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use futures_util::stream;
use http_body_util::{Empty, StreamBody};
use hyper::Method;
use hyper::body::Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::client::{Client, ClientError, next_chunk, url_encode};
use crate::deploy::{StackFlag, Target};
use crate::exit::{Code, Failure, Outcome};
use crate::interrupt;

const CHUNK_BYTES: usize = 128 * 1024;

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
As with docker cp, a source is copied into an existing directory, and otherwise gets the destination's name.
A source that ends with /. stands for its content. Files outside a volume are gone when the task is replaced.
The command needs the role admin.

Examples:
  shoal cp db:/data/dump.sql .
  shoal cp ./themes/. web.2:/srv/themes")]
pub(crate) struct CopyFlags {
    #[command(flatten)]
    stack: StackFlag,
    /// A local path, or REPLICA:PATH with a replica as for exec
    source: String,
    /// REPLICA:PATH if the source is local, and otherwise a local path
    destination: String,
}

/// A local path that has a colon needs a slash before it, as in `./a:b`.
fn split_replica(argument: &str) -> Option<(&str, &str)> {
    argument.split_once(':').filter(|(replica, _)| !replica.is_empty() && !replica.contains('/'))
}

/// The name of the source within a destination directory. `None` if it stands for its content.
fn name_of(source: &str) -> Option<&OsStr> {
    let is_content = source.trim_end_matches('/').ends_with("/.");
    if is_content { None } else { Path::new(source).file_name() }
}

fn ends_in_parent(source: &str) -> bool {
    source.trim_end_matches('/').rsplit('/').next() == Some("..")
}

/// Gives a local source that ends in `..` the name of the directory that it stands for.
fn resolve_local(source: &str) -> io::Result<String> {
    if !ends_in_parent(source) {
        return Ok(source.to_owned());
    }
    let resolved = fs::canonicalize(source)?.into_os_string().into_string();
    resolved.map_err(|_| io::Error::other("its full path is not valid UTF-8"))
}

/// Like [`resolve_local`] for a path in a replica, from which the engine removes `..` without following links.
fn resolve_remote(source: &str) -> String {
    if !ends_in_parent(source) {
        return source.to_owned();
    }
    let mut resolved = PathBuf::from("/");
    for component in Path::new(source).components() {
        match component {
            Component::ParentDir => _ = resolved.pop(),
            other => resolved.push(other),
        }
    }
    resolved.to_string_lossy().into_owned()
}

pub(crate) async fn run(target: &Target, flags: &CopyFlags) -> Outcome {
    let (source, destination) = (flags.source.as_str(), flags.destination.as_str());
    let (replica, path, is_upload) = match (split_replica(source), split_replica(destination)) {
        (Some((replica, path)), None) if !path.is_empty() => (replica, path, false),
        (None, Some((replica, path))) if !path.is_empty() => (replica, path, true),
        _ => return Err(Failure::usage("write exactly one of the two paths as REPLICA:PATH")),
    };
    let (client, replica) = (&target.client, flags.stack.find_service(target, replica).await?);
    let id = client.replica_container(&replica).await?.id;
    let url = format!("/containers/{}/archive?path=", url_encode(&id));
    let copied = if is_upload {
        interrupt::cancellable(Box::pin(upload(client, &url, source, path))).await
    } else {
        interrupt::cancellable(Box::pin(download(client, &url, path, destination))).await
    };
    let state =
        if is_upload { "the replica may have a part of the files" } else { "nothing was copied" };
    copied.unwrap_or_else(|_| Err(Failure::new(Code::Interrupted, format!("interrupted: {state}"))))
}

async fn upload(client: &Client, url: &str, source: &str, destination: &str) -> Outcome {
    let unreadable = |error: io::Error| {
        Failure::failed(format!("cannot read {source}: {error}. Nothing was copied"))
    };
    let source = &resolve_local(source).map_err(unreadable)?;
    let is_directory = fs::metadata(source).map_err(unreadable)?.is_dir();
    // The suffix makes the engine follow a link, and refuse a file.
    let probe = format!("{url}{}", url_encode(&format!("{destination}/.")));
    let has_directory = match client.transfer(Method::HEAD, &probe, Empty::<Bytes>::new()).await {
        Ok(_) => true,
        Err(ClientError::Refused { .. }) => false,
        Err(error) => return Err(error.into()),
    };
    let path = Path::new(destination);
    let (directory, name) = match (path.parent(), path.file_name()) {
        _ if has_directory => (path, name_of(source).unwrap_or(OsStr::new(""))),
        (Some(parent), Some(name)) if is_directory || !destination.ends_with('/') => (parent, name),
        _ => return Err(Failure::failed(format!("the replica has no directory {destination}"))),
    };
    let owner = if owners::is_incidental(Path::new(source)) {
        find_owner(client, url, &Path::new("/").join(directory).join(name)).await?
    } else {
        None
    };
    let scratch = scratch_directory();
    let unwritable = |error: io::Error| {
        Failure::failed(format!(
            "cannot write a temporary file in {}: {error}. Set TMPDIR to another directory. Nothing was copied",
            scratch.display()
        ))
    };
    let archive = tempfile::tempfile_in(&scratch).map_err(unwritable)?;
    let archive = pack(archive, Path::new(source), Path::new(name), owner).map_err(|error| {
        let is_full =
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        if is_full { unwritable(error) } else { unreadable(error) }
    })?;
    let archive = tokio::fs::File::from(archive);
    let chunks = stream::try_unfold(archive, |mut archive| async move {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let length = archive.read_buf(&mut chunk).await?;
        Ok::<_, io::Error>((length > 0).then(|| (Frame::data(Bytes::from(chunk)), archive)))
    });
    let directory = url_encode(&Path::new("/").join(directory).to_string_lossy());
    let url = format!("{url}{directory}&noOverwriteDirNonDir=true");
    match client.transfer(Method::PUT, &url, StreamBody::new(Box::pin(chunks))).await {
        Ok(_) => Ok(()),
        Err(ClientError::Interrupted(reason)) => Err(Failure::failed(format!(
            "lost the connection to the node ({reason}): the replica may have a part of the files. Run the command again"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// The owner of the replica's file at `path`, if there is one. The engine tells it only in an archive.
async fn find_owner(
    client: &Client,
    url: &str,
    path: &Path,
) -> Result<Option<owners::Owner>, Failure> {
    let url = format!("{url}{}", url_encode(&path.to_string_lossy()));
    let mut body = match client.transfer(Method::GET, &url, Empty::<Bytes>::new()).await {
        Ok(response) => response.into_body(),
        Err(ClientError::Refused { .. }) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let broken = |reason| Failure::failed(format!("{reason}. Nothing was copied"));
    let mut start = Vec::new();
    while start.len() < CHUNK_BYTES
        && let Some(data) = next_chunk(&mut body).await.map_err(broken)?
    {
        start.extend_from_slice(&data);
    }
    Ok(owners::of_first_file(&start))
}

/// `/tmp` is in memory on many systems, and an upload can be large.
fn scratch_directory() -> PathBuf {
    let on_disk = Path::new("/var/tmp");
    let is_usable = rustix::fs::access(on_disk, rustix::fs::Access::WRITE_OK).is_ok();
    if is_usable && std::env::var_os("TMPDIR").is_none() {
        on_disk.to_owned()
    } else {
        std::env::temp_dir()
    }
}

/// With an empty `name`, the archive has only the directory's content, so that the destination keeps its owner and mode.
fn pack(
    archive: File,
    source: &Path,
    name: &Path,
    owner: Option<owners::Owner>,
) -> io::Result<File> {
    let mut builder = tar::Builder::new(archive);
    builder.follow_symlinks(false);
    // The engine does not unpack GNU's sparse entries on all versions.
    builder.sparse(false);
    let mut pending = vec![(source.canonicalize()?, name.to_owned())];
    while let Some((path, name)) = pending.pop() {
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                let child = entry?.file_name();
                pending.push((path.join(&child), name.join(child)));
            }
        }
        if !name.as_os_str().is_empty() {
            owners::append(&mut builder, &path, &metadata, &name, owner)?;
        }
    }
    let mut archive = builder.into_inner()?;
    archive.rewind()?;
    Ok(archive)
}

async fn download(client: &Client, url: &str, source: &str, destination: &str) -> Outcome {
    let unwritable =
        |error: io::Error| Failure::failed(format!("cannot write {destination}: {error}"));
    let path = fs::canonicalize(destination).or_else(|_| std::path::absolute(destination));
    let path = path.map_err(unwritable)?;
    // It would be replaced by a file.
    let is_special =
        fs::metadata(destination).is_ok_and(|found| !found.is_file() && !found.is_dir());
    if is_special || destination == "-" {
        return Err(Failure::usage(format!(
            "{destination} is neither a file nor a directory. To write to a pipe, use `shoal exec REPLICA cat FILE`"
        )));
    }
    let is_into_directory = path.is_dir();
    let directory = if is_into_directory { &path } else { path.parent().unwrap_or(&path) };
    let mut archive = tokio::fs::File::from(tempfile::tempfile_in(directory).map_err(unwritable)?);
    let source = &resolve_remote(source);
    let url = format!("{url}{}", url_encode(source));
    let mut body = client.transfer(Method::GET, &url, Empty::<Bytes>::new()).await?.into_body();
    let broken =
        |reason| Failure::failed(format!("the download broke off: {reason}. Nothing was copied"));
    while let Some(data) = next_chunk(&mut body).await.map_err(broken)? {
        archive.write_all(&data).await.map_err(unwritable)?;
    }
    archive.flush().await.map_err(unwritable)?;
    let archive = archive.into_std().await;
    let name = name_of(source);
    let target = if is_into_directory { path.join(name.unwrap_or_default()) } else { path.clone() };
    unpack(archive, directory, name, &target).map_err(unwritable)
}

/// Moves the entry `name` of the archive, or else all its entries, to `target`. `scratch` is a directory on the same file system.
fn unpack(
    mut archive: File,
    scratch: &Path,
    name: Option<&OsStr>,
    target: &Path,
) -> io::Result<()> {
    // The files' owners must not reach them before they are in place.
    let private = fs::Permissions::from_mode(0o700);
    let unpacked =
        tempfile::Builder::new().prefix(".shoal-cp-").permissions(private).tempdir_in(scratch)?;
    let root = unpacked.path().join("root");
    archive.rewind()?;
    // This writes nothing outside the directory, whatever paths and links the container has.
    tar::Archive::new(&archive).unpack(&root)?;
    archive.rewind()?;
    owners::restore(archive, &root)?;
    merge(&name.map_or_else(|| root.clone(), |name| root.join(name)), target)
}

/// Replaces files, and adds to directories. A link below the destination is never followed.
fn merge(source: &Path, target: &Path) -> io::Result<()> {
    let is_directory =
        |path: &Path| path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
    if !(is_directory(source) && is_directory(target)) {
        return fs::rename(source, target);
    }
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        merge(&entry.path(), &target.join(entry.file_name()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_merged_without_following_the_links_of_an_earlier_copy() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for (name, text) in [
            ("new/a", "new"),
            ("new/link/b", "new"),
            ("old/a", "old"),
            ("old/c", "old"),
            ("outside/b", "mine"),
        ] {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), text).unwrap();
        }
        let copy = || {
            let archive =
                pack(tempfile::tempfile().unwrap(), &path("new"), Path::new("data"), None).unwrap();
            unpack(archive, root.path(), Some(OsStr::new("data")), &path("old"))
        };
        std::os::unix::fs::symlink(path("outside"), path("old/link")).unwrap();
        assert!(copy().is_err());
        fs::remove_file(path("old/link")).unwrap();
        copy().unwrap();
        let texts = ["old/a", "old/link/b", "old/c", "outside/b"]
            .map(|name| fs::read_to_string(path(name)).unwrap());
        assert_eq!(texts, ["new", "new", "old", "mine"]);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 3);
    }

    #[test]
    fn a_source_that_ends_in_two_dots_has_the_name_of_that_directory() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("site/css")).unwrap();
        for (end, name) in
            [("css/..", Some("site")), ("css/../", Some("site")), ("css/../.", None), ("./", None)]
        {
            let local = resolve_local(&format!("{}/site/{end}", root.path().display())).unwrap();
            let remote = resolve_remote(&format!("srv/site/{end}"));
            assert_eq!([name_of(&local), name_of(&remote)], [name.map(OsStr::new); 2], "{end}");
        }
        assert_eq!(resolve_remote("/srv/../.."), "/");
    }

    #[test]
    fn a_colon_after_a_slash_belongs_to_a_local_path() {
        assert_eq!(split_replica("web.2:/a:b"), Some(("web.2", "/a:b")));
        assert_eq!(["./a:b", "/a:b", "a"].map(split_replica), [None; 3]);
    }
}
