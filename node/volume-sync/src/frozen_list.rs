//! A file that lists frozen cgroups, so that they can be thawed after the processes that froze them were killed.
//!
//! The file is padded with empty lines and overwritten in place, so it can be updated on a full disk. If that fails
//! nevertheless, as on a copy-on-write file system, freezing proceeds without it.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Enough for more than 100 cgroups.
const RESERVED_BYTES: usize = 16 * 1024;

/// Allocates the blocks of a list of frozen cgroups, unless it has any. Does nothing on a full disk.
pub fn reserve_list(list: &Path) {
    if !list.metadata().is_ok_and(|file| file.len() > 0) {
        write(list, []);
    }
}

pub(crate) fn read(list: &Path) -> io::Result<Vec<PathBuf>> {
    let content = match std::fs::read(list) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        content => content?,
    };
    let names = content.split(|byte| *byte == b'\n').filter(|name| !name.is_empty());
    Ok(names.map(|name| PathBuf::from(OsStr::from_bytes(name))).collect())
}

pub(crate) fn write<'a>(list: &Path, groups: impl IntoIterator<Item = &'a PathBuf>) {
    let mut content = Vec::new();
    for group in groups {
        content.extend_from_slice(group.as_os_str().as_bytes());
        content.push(b'\n');
    }
    content.resize(content.len().max(RESERVED_BYTES), b'\n');
    let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(list);
    let _ = opened.and_then(|mut file| {
        file.write_all(&content)?;
        file.set_len(content.len() as u64)
    });
}
