//! Owner, permissions, modification time and extended attributes of a file or directory.
//!
//! They are set in a fixed order, because each can undo an earlier one: changing the owner clears setuid and
//! capabilities, an ACL changes the permissions, and everything changes the time.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

use rustix::fs::{
    AtFlags, Gid, Mode, Timespec, Timestamps, UTIME_OMIT, Uid, XattrFlags, chmodat, chownat,
    fchmod, fchown, fgetxattr, flistxattr, fremovexattr, fsetxattr, futimens, utimensat,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use shoal_archive::SELINUX_XATTR;
use shoal_archive::reader::EntryMeta;

use crate::tree::{FileKind, TreeEntry};

/// File metadata, as shown by `ls -l` and `getfattr`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileMeta {
    /// Permissions with setuid, setgid and sticky.
    pub(crate) mode: u16,
    pub(crate) owner: u32,
    pub(crate) group: u32,
    /// Modification time, in seconds and nanoseconds.
    pub(crate) time: (i64, u32),
    /// Extended attributes, including ACLs, sorted by name. Recorded only for regular files and directories.
    pub(crate) attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl From<EntryMeta> for FileMeta {
    fn from(EntryMeta { mode, owner, group, time, attributes }: EntryMeta) -> Self {
        Self { mode, owner, group, time, attributes }
    }
}

impl FileMeta {
    /// Returns an entry's metadata without extended attributes.
    pub(crate) fn without_xattrs(found: &TreeEntry) -> Self {
        Self {
            // A symbolic link has no permissions of its own.
            mode: if found.kind == FileKind::Symlink { 0o777 } else { found.mode },
            owner: found.owner,
            group: found.group,
            time: found.stamp.modified,
            attributes: Vec::new(),
        }
    }

    pub(crate) fn of(found: &TreeEntry, file: impl AsFd) -> io::Result<Self> {
        let attributes = attributes(file.as_fd())?.into_iter().collect();
        Ok(Self { attributes, ..Self::without_xattrs(found) })
    }

    fn times(&self) -> Timestamps {
        // The conversion is a no-op on some architectures and necessary on others.
        #[allow(clippy::useless_conversion, reason = "the width differs between architectures")]
        let tv_nsec = self.time.1.min(999_999_999).into();
        Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            last_modification: Timespec { tv_sec: self.time.0, tv_nsec },
        }
    }

    /// Applies the metadata to an open file or directory.
    pub(crate) fn apply_to(&self, file: impl AsFd) -> io::Result<()> {
        let file = file.as_fd();
        let owned = fchown(file, Some(Uid::from_raw(self.owner)), Some(Gid::from_raw(self.group)));
        warn_if_unsupported(owned, "the owner")?;
        fchmod(file, Mode::from_raw_mode(self.mode.into()))?;
        let mut old = attributes(file)?;
        for (name, value) in &self.attributes {
            if old.remove(name).as_ref() != Some(value) {
                warn_if_unsupported(
                    fsetxattr(file, name.as_slice(), value, XattrFlags::empty()),
                    "an extended attribute",
                )?;
            }
        }
        for name in old.keys() {
            warn_if_unsupported(fremovexattr(file, name.as_slice()), "an extended attribute")?;
        }
        Ok(futimens(file, &self.times())?)
    }

    /// Applies the metadata by name to a symbolic link or FIFO, which cannot be opened for this.
    pub(crate) fn apply_at(
        &self,
        dir: impl AsFd,
        name: &std::ffi::OsStr,
        is_link: bool,
    ) -> io::Result<()> {
        let dir = dir.as_fd();
        let (owner, group) = (Uid::from_raw(self.owner), Gid::from_raw(self.group));
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        warn_if_unsupported(chownat(dir, name, Some(owner), Some(group), flags), "the owner")?;
        if !is_link {
            chmodat(dir, name, Mode::from_raw_mode(self.mode.into()), AtFlags::empty())?;
        }
        Ok(utimensat(dir, name, &self.times(), flags)?)
    }
}

/// Logs and ignores errors for metadata that this file system or user cannot set, because the content matters more.
fn warn_if_unsupported(done: Result<(), Errno>, property: &str) -> io::Result<()> {
    match done {
        Err(error @ (Errno::PERM | Errno::OPNOTSUPP)) => {
            tracing::warn!(%error, "cannot preserve {property} of a file in a copy");
            Ok(())
        }
        done => Ok(done?),
    }
}

fn attributes(file: impl AsFd) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let file = file.as_fd();
    let mut names = Vec::new();
    read_growing(&mut names, |buffer| flistxattr(file, buffer))?;
    let mut all = BTreeMap::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if name == SELINUX_XATTR {
            continue;
        }
        let mut value = Vec::new();
        match read_growing(&mut value, |buffer| fgetxattr(file, name, buffer)) {
            // Removed since they were listed.
            Err(error) if error.raw_os_error() == Some(Errno::NODATA.raw_os_error()) => {}
            read => {
                read?;
                all.insert(name.to_vec(), value);
            }
        }
    }
    Ok(all)
}

/// Reads into a buffer, growing it until the value fits. The kernel's limit is 64 KiB.
fn read_growing(
    buffer: &mut Vec<u8>,
    read: impl Fn(&mut [u8]) -> Result<usize, Errno>,
) -> io::Result<()> {
    buffer.resize(256, 0);
    loop {
        let len = match read(buffer) {
            Err(Errno::RANGE) if buffer.len() < 1024 * 1024 => {
                buffer.resize(buffer.len() * 4, 0);
                continue;
            }
            Err(Errno::OPNOTSUPP) => 0,
            len => len?,
        };
        buffer.truncate(len);
        return Ok(());
    }
}
