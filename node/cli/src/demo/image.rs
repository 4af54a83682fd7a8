//! Builds a minimal image without a registry: a tar archive of this host's static busybox.

use std::fs;
use std::path::{Path, PathBuf};

/// Applets for the demo's replicas and for users who explore them.
const APPLETS: [&str; 16] = [
    "sh", "sleep", "echo", "hostname", "cat", "ls", "ps", "kill", "date", "env", "head", "tail",
    "wget", "httpd", "nc", "top",
];
/// busybox is about 1 to 2 MB, so a much larger file is not busybox.
const MAX_BYTES: u64 = 16 * 1024 * 1024;

/// Builds the archive if this host has busybox. The caller runs the image to check that the binary is static.
pub(super) fn from_busybox() -> Option<Vec<u8>> {
    let binary = fs::read(find_busybox()?).ok()?;
    write_archive(&binary).ok()
}

fn write_archive(binary: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let header = |kind: tar::EntryType, mode: u32, size: usize| {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(size as u64);
        header
    };
    for (name, mode) in [("bin/", 0o755), ("etc/", 0o755), ("tmp/", 0o1777)] {
        archive.append_data(
            &mut header(tar::EntryType::Directory, mode, 0),
            name,
            std::io::empty(),
        )?;
    }
    let users = b"root:x:0:0:root:/:/bin/sh\n".as_slice();
    for (name, mode, content) in [("bin/busybox", 0o755, binary), ("etc/passwd", 0o644, users)] {
        archive.append_data(
            &mut header(tar::EntryType::Regular, mode, content.len()),
            name,
            content,
        )?;
    }
    for applet in APPLETS {
        archive.append_link(
            &mut header(tar::EntryType::Symlink, 0o777, 0),
            format!("bin/{applet}"),
            "busybox",
        )?;
    }
    archive.into_inner()
}

fn find_busybox() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain([PathBuf::from("/bin"), PathBuf::from("/usr/bin")])
        .map(|dir| dir.join("busybox"))
        .find(|file| is_candidate(file))
}

fn is_candidate(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|meta| meta.is_file() && meta.len() <= MAX_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tar_can_extract_the_archive() {
        let tar = write_archive(&[7; 700]).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.tar");
        fs::write(&file, &tar).unwrap();
        let done = std::process::Command::new("tar")
            .args(["-xf", "a.tar"])
            .current_dir(dir.path())
            .status()
            .unwrap();
        assert!(done.success());
        assert_eq!(fs::read(dir.path().join("bin/busybox")).unwrap(), [7; 700]);
        let link = fs::read_link(dir.path().join("bin/sh")).unwrap();
        assert_eq!(link, Path::new("busybox"));
    }
}
