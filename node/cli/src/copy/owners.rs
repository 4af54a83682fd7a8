//! Keeps the owners of files that are copied out of a replica, and perhaps into another.
//!
//! Only root can give a file away. For any other user, an extended attribute of the local file records its owner in the replica.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, lgetxattr, lsetxattr, major, minor};
use serde::{Deserialize, Serialize};

use crate::output::note;

const ATTRIBUTE: &str = "user.shoal.owner";

/// A user and a group.
pub(super) type Owner = (u32, u32);

#[derive(Serialize, Deserialize)]
struct Recorded {
    replica: Owner,
    /// The record no longer applies once the file has been given to someone else.
    local: Owner,
}

fn owner_of(metadata: &Metadata) -> Owner {
    (metadata.uid(), metadata.gid())
}

/// Gives the files that were unpacked into `root` the owners that they have in the archive.
pub(super) fn restore(archive: File, root: &Path) -> io::Result<()> {
    let mut owners: BTreeMap<PathBuf, Owner> = BTreeMap::new();
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        let ids = [entry.header().uid()?, entry.header().gid()?].map(u32::try_from);
        let path = entry.path()?;
        if let [Ok(uid), Ok(gid)] = ids {
            owners.insert(root.join(path.strip_prefix("/").unwrap_or(&path)), (uid, gid));
        }
    }
    // The archive's paths may lead through links, so only the entries that are really there are changed.
    let (mut pending, mut failure) = (vec![root.to_owned()], None);
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            pending
                .extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|one| one.path()));
        }
        if let Some(&(uid, gid)) = owners.get(&path)
            && lchown(&path, Some(uid), Some(gid)).is_err()
            && !metadata.is_symlink()
        {
            failure = record(&path, &metadata, (uid, gid)).err().or(failure);
        }
    }
    if let Some(error) = failure {
        note(format!("warning: the files' owners cannot be kept on this file system: {error}"));
    }
    Ok(())
}

fn record(path: &Path, metadata: &Metadata, replica: Owner) -> io::Result<()> {
    let value = serde_json::to_vec(&Recorded { replica, local: owner_of(metadata) })?;
    // Setting an attribute needs the permission to write.
    fs::set_permissions(path, Permissions::from_mode(metadata.mode() | 0o200))?;
    let recorded = lsetxattr(path, ATTRIBUTE, &value, XattrFlags::empty());
    fs::set_permissions(path, metadata.permissions())?;
    Ok(recorded?)
}

fn read_record(path: &Path, metadata: &Metadata) -> Option<Owner> {
    let mut value = [0; 128];
    let length = lgetxattr(path, ATTRIBUTE, &mut value[..]).ok()?;
    let Recorded { replica, local } = serde_json::from_slice(&value[..length]).ok()?;
    (local == owner_of(metadata)).then_some(replica)
}

/// Whether a file belongs to this user only because the user has written it, as an editor does that replaces the file.
pub(super) fn is_incidental(path: &Path) -> bool {
    let Ok(path) = path.canonicalize() else { return false };
    path.metadata().is_ok_and(|file| {
        file.is_file()
            && file.uid() == rustix::process::geteuid().as_raw()
            && read_record(&path, &file).is_none()
    })
}

/// The owner of the regular file with which an archive starts.
pub(super) fn of_first_file(start: &[u8]) -> Option<Owner> {
    let mut archive = tar::Archive::new(start);
    let entry = archive.entries().ok()?.next()?.ok()?;
    let header = entry.header();
    let [uid, gid] = [header.uid(), header.gid()].map(|id| u32::try_from(id.ok()?).ok());
    if header.entry_type().is_file() { uid.zip(gid) } else { None }
}

/// Adds one entry to an archive, with `owner`, or else its recorded owner, or else its own.
pub(super) fn append(
    builder: &mut tar::Builder<File>,
    path: &Path,
    metadata: &Metadata,
    name: &Path,
    owner: Option<Owner>,
) -> io::Result<()> {
    // The library refuses a socket.
    if metadata.is_symlink() || metadata.file_type().is_socket() {
        return builder.append_path_with_name(path, name);
    }
    let (uid, gid) = owner.or_else(|| read_record(path, metadata)).unwrap_or(owner_of(metadata));
    let mut header = tar::Header::new_gnu();
    header.set_metadata(metadata);
    header.set_uid(uid.into());
    header.set_gid(gid.into());
    header.set_device_major(major(metadata.rdev() as _))?;
    header.set_device_minor(minor(metadata.rdev() as _))?;
    if metadata.is_file() {
        builder.append_data(&mut header, name, io::Read::take(File::open(path)?, metadata.len()))
    } else {
        builder.append_data(&mut header, name, io::empty())
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::super::{pack, unpack};
    use super::*;

    /// The owners and the permissions in an upload of `path`.
    fn upload(path: &Path) -> Vec<(u64, u64, u32)> {
        let archive = pack(tempfile::tempfile().unwrap(), path, Path::new("data"), None).unwrap();
        let mut archive = tar::Archive::new(archive);
        let headers = archive.entries().unwrap().map(|entry| entry.unwrap().header().clone());
        headers
            .map(|of| (of.uid().unwrap(), of.gid().unwrap(), of.mode().unwrap() & 0o777))
            .collect()
    }

    #[test]
    fn files_go_back_with_the_owners_that_they_came_with() {
        let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
        for (name, kind, mode) in [
            ("data/", tar::EntryType::Directory, 0o700),
            ("data/rows", tar::EntryType::Regular, 0o400),
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(mode);
            header.set_size(0);
            header.set_uid(999);
            header.set_gid(998);
            builder.append_data(&mut header, name, io::empty()).unwrap();
        }
        let root = tempfile::tempdir_in("/var/tmp").unwrap();
        let local = root.path().join("local");
        unpack(builder.into_inner().unwrap(), root.path(), Some(OsStr::new("data")), &local)
            .unwrap();
        assert_eq!(upload(&local), [(999, 998, 0o700), (999, 998, 0o400)]);
    }

    #[test]
    fn a_recorded_owner_takes_the_place_of_the_local_one() {
        let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
        fs::write(&file, "rows").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o400)).unwrap();
        record(file.path(), &file.path().metadata().unwrap(), (999, 998)).unwrap();
        assert_eq!(upload(file.path()), [(999, 998, 0o400)]);
    }
}
