//! Owner, permissions, time and extended attributes of a file or folder.
//!
//! They are set in one order, for each may undo one before it: a new owner takes setuid and capabilities away, an access list
//! changes permissions, and everything changes the time.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

use rustix::fs::{
    AtFlags, Gid, Mode, Timespec, Timestamps, UTIME_OMIT, Uid, XattrFlags, chmodat, chownat,
    fchmod, fchown, fgetxattr, flistxattr, fremovexattr, fsetxattr, futimens, utimensat,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::tree::{Found, Kind};

/// What `ls -l` and `getfattr` show.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Looks {
    /// Permissions with setuid, setgid and sticky.
    pub(crate) mode: u16,
    pub(crate) owner: u32,
    pub(crate) group: u32,
    /// When it was changed: seconds and nanoseconds.
    pub(crate) time: (i64, u32),
    /// Extended attributes, access lists among them, ordered by name. Only files and folders have any here.
    pub(crate) attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Says which processes of a host may use it, and means something else on another one.
pub(crate) const OF_THE_HOST: &[u8] = b"security.selinux";

impl Looks {
    /// Without attributes.
    pub(crate) fn plain(found: &Found) -> Self {
        Self {
            // A link has no permissions of its own.
            mode: if found.kind == Kind::Symlink { 0o777 } else { found.mode },
            owner: found.owner,
            group: found.group,
            time: found.stamp.modified,
            attributes: Vec::new(),
        }
    }

    pub(crate) fn of(found: &Found, file: impl AsFd) -> io::Result<Self> {
        let attributes = attributes(file.as_fd())?.into_iter().collect();
        Ok(Self { attributes, ..Self::plain(found) })
    }

    fn times(&self) -> Timestamps {
        // `try_into` does nothing on some processors and is needed on others.
        #[allow(clippy::useless_conversion, reason = "the width differs between processors")]
        let tv_nsec = self.time.1.min(999_999_999).into();
        Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            last_modification: Timespec { tv_sec: self.time.0, tv_nsec },
        }
    }

    /// Gives them to an open file or folder.
    pub(crate) fn put_on(&self, file: impl AsFd) -> io::Result<()> {
        let file = file.as_fd();
        let owned = fchown(file, Some(Uid::from_raw(self.owner)), Some(Gid::from_raw(self.group)));
        permitted(owned, "the owner")?;
        fchmod(file, Mode::from_raw_mode(self.mode.into()))?;
        let mut old = attributes(file)?;
        for (name, value) in &self.attributes {
            if old.remove(name).as_ref() != Some(value) {
                permitted(
                    fsetxattr(file, name.as_slice(), value, XattrFlags::empty()),
                    "an extended attribute",
                )?;
            }
        }
        for name in old.keys() {
            permitted(fremovexattr(file, name.as_slice()), "an extended attribute")?;
        }
        Ok(futimens(file, &self.times())?)
    }

    /// Gives them to a link or a pipe, which cannot be opened for it.
    pub(crate) fn put_at(
        &self,
        folder: impl AsFd,
        name: &std::ffi::OsStr,
        is_link: bool,
    ) -> io::Result<()> {
        let folder = folder.as_fd();
        let (owner, group) = (Uid::from_raw(self.owner), Gid::from_raw(self.group));
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        permitted(chownat(folder, name, Some(owner), Some(group), flags), "the owner")?;
        if !is_link {
            chmodat(folder, name, Mode::from_raw_mode(self.mode.into()), AtFlags::empty())?;
        }
        Ok(utimensat(folder, name, &self.times(), flags)?)
    }
}

/// What this file system or this user cannot do is told and left: the content counts for more.
fn permitted(done: Result<(), Errno>, what: &str) -> io::Result<()> {
    match done {
        Err(error @ (Errno::PERM | Errno::OPNOTSUPP)) => {
            tracing::warn!(%error, "cannot keep {what} of a file in a copy");
            Ok(())
        }
        done => Ok(done?),
    }
}

fn attributes(file: impl AsFd) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let file = file.as_fd();
    let mut names = Vec::new();
    grown(&mut names, |buffer| flistxattr(file, buffer))?;
    let mut all = BTreeMap::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if name == OF_THE_HOST {
            continue;
        }
        let mut value = Vec::new();
        match grown(&mut value, |buffer| fgetxattr(file, name, buffer)) {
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

/// Reads into a buffer that is made larger until it is large enough. The kernel's limit is 64 KiB.
fn grown(buffer: &mut Vec<u8>, read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> io::Result<()> {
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
