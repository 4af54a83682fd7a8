//! Compares paths of this machine. Compose and the engine keep the symbolic links in the source of a mount, while the project's
//! directory and the kernel's mount table have none, so one place can have several spellings.

use std::fs;
use std::path::{Path, PathBuf};

use shoal_files::Mount;

/// Linux follows no more links than this in one path.
const MAX_LINKS: u32 = 40;

/// Resolves the links in an absolute path, whose end need not exist. Any other text, such as the name of a volume, is unchanged.
fn resolve(path: &Path, links: u32) -> PathBuf {
    if path.is_relative() {
        return path.to_owned();
    }
    if let Ok(resolved) = path.canonicalize() {
        return resolved;
    }
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return path.to_owned() };
    let parent = resolve(parent, links);
    match fs::read_link(parent.join(name)) {
        Ok(target) if links < MAX_LINKS => resolve(&parent.join(target), links + 1),
        _ => parent.join(name),
    }
}

/// A path without symbolic links.
pub(super) struct RealPath(PathBuf);

impl RealPath {
    pub(super) fn of(path: impl AsRef<Path>) -> Self {
        Self(resolve(path.as_ref(), 0))
    }

    /// The way from this directory to `path`, if that leads to the directory or into it.
    pub(super) fn locate(&self, path: impl AsRef<Path>) -> Option<PathBuf> {
        Some(Self::of(path).0.strip_prefix(&self.0).ok()?.to_owned())
    }

    pub(super) fn contains(&self, path: impl AsRef<Path>) -> bool {
        self.locate(path).is_some()
    }

    pub(super) fn is(&self, path: impl AsRef<Path>) -> bool {
        self.0 == Self::of(path).0
    }

    /// Whether a file system is mounted at or below this path.
    pub(super) fn has_mount_point(&self, mounts: &[Mount]) -> bool {
        // These paths have no links, and looking one up could hang on an unrelated share.
        mounts.iter().any(|mount| mount.point.starts_with(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_path_is_found_under_each_of_its_spellings() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::create_dir_all(path("disk/data")).unwrap();
        for (target, link) in [
            ("disk", "srv"),
            ("srv/data/gone", "dangling"),
            ("/", "disk/data/out"),
            ("loop", "loop"),
        ] {
            symlink(target, path(link)).unwrap();
        }
        let data = RealPath::of(path("srv/data"));
        for (name, expected) in [
            ("disk/data/", Some("")),
            ("srv/data/new/file", Some("new/file")),
            ("dangling", Some("gone")),
            ("disk/database", None),
            ("disk/data/out", None),
            ("loop", None),
        ] {
            assert_eq!(data.locate(path(name)), expected.map(PathBuf::from), "{name}");
        }
        // The tests run in a directory that has `src`.
        assert!(!RealPath::of(std::env::current_dir().unwrap()).contains("src"));
    }

    #[test]
    fn a_share_inside_a_directory_is_found_through_a_link() {
        let root = tempfile::tempdir().unwrap();
        let real = root.path().canonicalize().unwrap();
        fs::create_dir_all(real.join("my disk/data")).unwrap();
        symlink("my disk", real.join("srv")).unwrap();
        let data = RealPath::of(real.join("srv/data"));
        for (point, is_found) in
            [("/data/media", true), ("/data", true), ("/database", false), ("", false)]
        {
            let line =
                format!("36 35 98:0 / {}/my\\040disk{point} rw - nfs a:/b rw", real.display());
            assert_eq!(
                data.has_mount_point(&Mount::parse_table(line.as_bytes())),
                is_found,
                "{point}"
            );
        }
    }
}
