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

const BLOCK: usize = 512;

/// Builds the archive if this host has busybox. The caller runs the image to check that the binary is static.
pub(super) fn from_busybox() -> Option<Vec<u8>> {
    let binary = fs::read(find_busybox()?).ok()?;
    let mut tar = Vec::with_capacity(binary.len() + 64 * BLOCK);
    for dir in ["bin/", "etc/", "tmp/"] {
        append_entry(
            &mut tar,
            dir,
            if dir == "tmp/" { 0o1777 } else { 0o755 },
            EntryKind::Directory,
        );
    }
    append_entry(&mut tar, "bin/busybox", 0o755, EntryKind::File(&binary));
    append_entry(&mut tar, "etc/passwd", 0o644, EntryKind::File(b"root:x:0:0:root:/:/bin/sh\n"));
    for applet in APPLETS {
        append_entry(&mut tar, &format!("bin/{applet}"), 0o777, EntryKind::Link("busybox"));
    }
    // Two empty blocks end an archive.
    tar.resize(tar.len() + 2 * BLOCK, 0);
    Some(tar)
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

#[derive(Clone, Copy)]
enum EntryKind<'a> {
    File(&'a [u8]),
    Directory,
    Link(&'a str),
}

/// Appends a ustar entry (POSIX.1-1988): a 512-byte header, then the content padded to whole blocks.
fn append_entry(tar: &mut Vec<u8>, name: &str, mode: u32, kind: EntryKind<'_>) {
    let (flag, content, target): (u8, &[u8], &str) = match kind {
        EntryKind::File(content) => (b'0', content, ""),
        EntryKind::Directory => (b'5', &[], ""),
        EntryKind::Link(target) => (b'2', &[], target),
    };
    let mut header = [0_u8; BLOCK];
    let mut put = |at: usize, bytes: &[u8]| header[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, name.as_bytes());
    put(100, format!("{mode:07o}").as_bytes());
    put(108, b"0000000");
    put(116, b"0000000");
    put(124, format!("{:011o}", content.len()).as_bytes());
    put(136, b"00000000000");
    // The checksum is computed with its own field filled with spaces.
    put(148, b"        ");
    put(156, &[flag]);
    put(157, target.as_bytes());
    put(257, b"ustar\x0000");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    tar.extend_from_slice(&header);
    tar.extend_from_slice(content);
    tar.resize(tar.len().next_multiple_of(BLOCK), 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tar_can_extract_the_archive() {
        let mut tar = Vec::new();
        append_entry(&mut tar, "bin/", 0o755, EntryKind::Directory);
        append_entry(&mut tar, "bin/busybox", 0o755, EntryKind::File(&[7; 700]));
        append_entry(&mut tar, "bin/sh", 0o777, EntryKind::Link("busybox"));
        tar.resize(tar.len() + 2 * BLOCK, 0);
        assert_eq!(tar.len() % BLOCK, 0);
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
