//! Labels the tasks' files for an engine that confines containers with SELinux. The engine does not relabel bind mounts.
//!
//! A new file inherits the type of its directory, so only the node's directory is labelled. The label has no categories,
//! because the containers of a pod have different ones.

use std::path::Path;
use std::{fs, io};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use shoal_system::task::spawn_blocking;

use super::{MemoryFiles, prepare_dir};

const ATTRIBUTE: &str = "security.selinux";
const CONTAINER_FILE: &[u8] = b"system_u:object_r:container_file_t:s0\0";

pub(crate) fn label(path: &Path) -> io::Result<()> {
    Ok(setxattr(path, ATTRIBUTE, CONTAINER_FILE, XattrFlags::empty())?)
}

pub(crate) fn is_labelled(path: &Path) -> bool {
    let mut value = [0; CONTAINER_FILE.len()];
    getxattr(path, ATTRIBUTE, &mut value[..]).is_ok() && value == CONTAINER_FILE
}

/// Tests that secrets and configs can be labelled for containers.
///
/// # Errors
/// The policy lacks the type, or does not let this process set it.
pub fn probe_selinux_label() -> io::Result<()> {
    let directory = format!("/run/shoal-label.{}", std::process::id());
    fs::create_dir_all(&directory)?;
    let labelled = label(Path::new(&directory));
    // A concurrent test may have removed it.
    let _ = fs::remove_dir(&directory);
    labelled
}

impl MemoryFiles {
    /// Lets containers read the files that are written afterwards. A failure stops no start, because most tasks have no files.
    pub(crate) async fn label_for_containers(&self) {
        let (Ok(root), layout) = (self.root.clone(), self.layout) else { return };
        let labelling =
            spawn_blocking(move || prepare_dir(&root, layout).and_then(|()| label(&root)));
        if let Ok(Err(error)) = labelling.await {
            tracing::warn!(%error, "cannot label secrets and configs for SELinux: see `shoal doctor`");
        }
    }
}
