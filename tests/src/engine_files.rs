//! Keeps the engines' images and containers in memory.
//!
//! Unmounting an overlay syncs the whole file system below it, and an engine does that several times per container. On the
//! machine's disk, every container would wait for the writes of all other tests and builds. The data roots are therefore in a
//! tmpfs, which is mounted in the switch's namespace and so survives the crash of a host. Volumes stay on the disk.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::testbed::Testbed;

/// The mount point of the tmpfs in the testbed's directory.
const DIRECTORY: &str = "engines";

/// Returns the commands that mount the tmpfs in the switch's namespace.
pub(crate) fn switch_setup(bed: &Path) -> String {
    format!("mount -t tmpfs -o mode=755,X-mount.mkdir tmpfs '{}'", bed.join(DIRECTORY).display())
}

/// Returns the commands that mount the data root of the host `name`, whose files are in `directory`.
pub(crate) fn host_setup(directory: &Path, name: &str) -> String {
    format!(
        "
        mkdir -p '{root}/volumes' '{memory}/volumes'
        mount --bind '{root}/volumes' '{memory}/volumes'
        mount --rbind '{memory}' '{root}'
        umount '{memory}/volumes'",
        root = directory.join("docker").display(),
        memory = directory.with_file_name(DIRECTORY).join(name).display(),
    )
}

impl Testbed {
    /// Returns the directory with each host's data root, as seen from outside the hosts. It lacks the volumes.
    pub fn engine_files(&self) -> Result<PathBuf> {
        let switch = self.state.switch()?.namespaces.pid();
        Ok(format!("/proc/{switch}/root{}/{DIRECTORY}", self.directory().display()).into())
    }
}
