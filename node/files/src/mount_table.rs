//! Lists the mounted file systems.
//!
//! A path may contain any bytes. procfs leaves the kernel's escapes in it, and rejects a whole table that is not UTF-8, so it is
//! given one line at a time, with all other bytes escaped too.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use procfs_core::process::{MountInfo, MountOptFields};

/// A mounted file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    pub point: PathBuf,
    pub source: PathBuf,
    /// The device number, as `major:minor`.
    pub device: String,
    pub fs_type: String,
    /// Mounts below it do not propagate back to the namespace that it came from.
    pub is_slave: bool,
}

impl Mount {
    /// Returns the mounts of this thread's namespace. A mount comes after those that it hides.
    ///
    /// # Errors
    /// The system has no `/proc`.
    pub fn list() -> io::Result<Vec<Self>> {
        Ok(Self::parse_table(&std::fs::read("/proc/thread-self/mountinfo")?))
    }

    /// Parses the contents of a file `mountinfo`.
    pub fn parse_table(table: &[u8]) -> Vec<Self> {
        table.split(|byte| *byte == b'\n').filter_map(Self::parse).collect()
    }

    fn parse(line: &[u8]) -> Option<Self> {
        let mut text = String::with_capacity(line.len());
        for chunk in line.utf8_chunks() {
            text.push_str(chunk.valid());
            text.extend(chunk.invalid().iter().map(|byte| format!("\\{byte:03o}")));
        }
        let mount = MountInfo::from_line(&text).ok()?;
        let is_master = |field: &MountOptFields| matches!(field, MountOptFields::Master(_));
        Some(Self {
            point: unescape_path(mount.mount_point.to_str()?),
            source: unescape_path(&mount.mount_source.unwrap_or_default()),
            device: mount.majmin,
            fs_type: mount.fs_type,
            is_slave: mount.opt_fields.iter().any(is_master),
        })
    }
}

/// Decodes the octal escapes, such as `\040` for a space, in a path from the mount table or from `/etc/fstab`.
pub fn unescape_path(field: &str) -> PathBuf {
    let (mut path, mut rest) = (Vec::new(), field.as_bytes());
    loop {
        let (byte, length) = match *rest {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', ..] => {
                ((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'), 4)
            }
            [byte, ..] => (byte, 1),
            [] => return OsString::from_vec(path).into(),
        };
        path.push(byte);
        rest = &rest[length..];
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn a_path_keeps_its_bytes_and_hides_no_other_mount() {
        let mounts = Mount::parse_table(
            b"21 1 8:1 / /a\\040-\\011b\\012\\134040 rw shared:9 master:1 - ext4 /dev/my\\040disk rw\n\
              22 1 0:40 / /caf\xe9/\xc3\xa9 rw - tmpfs  rw,name=\xff\n\
              23 1 0:41 / /last rw unknown:1 - nfs4 nas:/a rw\n",
        );
        let points = Vec::from_iter(mounts.iter().map(|mount| mount.point.as_os_str().as_bytes()));
        assert_eq!(points, [b"/a -\tb\n\\040".as_slice(), b"/caf\xe9/\xc3\xa9", b"/last"]);
        let Mount { source, device, fs_type, is_slave, .. } = &mounts[0];
        assert_eq!(source.to_str(), Some("/dev/my disk"));
        assert_eq!((device.as_str(), fs_type.as_str(), *is_slave), ("8:1", "ext4", true));
        assert!(!mounts[2].is_slave);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_kernels_table_is_read() {
        assert!(Mount::list().unwrap().iter().any(|mount| mount.fs_type == "proc"));
    }
}
