//! Finds the mounts that a symbolic link leads into a directory, or that go through a link inside it.
//!
//! The translation assigns a mount to a volume by the text of its path, because the result must be the same on every machine and
//! after the directory has gone. A mount whose links say otherwise would show the marker, outdated files, or nothing.

use std::path::Path;

use shoal_compose::Directory;

use crate::deploy::paths::RealPath;

/// Describes each of the sources of bind mounts that would show something else once the directory is a volume.
pub(super) fn find_misleading(directory: &Directory, binds: &[&Path]) -> Vec<String> {
    let (name, real) = (&directory.name, RealPath::of(&directory.path));
    let mut reasons = Vec::new();
    for bind in binds {
        let (source, actual) = (bind.display(), real.locate(bind));
        if actual.as_deref() == bind.strip_prefix(&directory.path).ok() {
            continue;
        }
        reasons.push(match actual {
            Some(part) => format!(
                "{source} leads into {name} through a symbolic link, which a volume cannot follow. Write that mount's source as {}",
                Path::new(name).join(part).display()
            ),
            None => format!(
                "{source} leads out of {name} through a symbolic link, which a volume cannot follow. Mount the link's target instead"
            ),
        });
    }
    reasons.sort();
    reasons.dedup();
    reasons
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_mount_must_name_a_part_of_a_directory_without_a_link() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::create_dir_all(path("data/v2")).unwrap();
        for (target, link) in [("v2", "data/current"), ("/", "data/share"), ("data/v2", "alias")] {
            symlink(target, path(link)).unwrap();
        }
        let [root, data] = [root.path(), &path("data")].map(|path| path.display().to_string());
        let directory = Directory::new("shop", &root, &data);
        let reasons = |name: &str| find_misleading(&directory, &[&path(name)]).concat();
        assert_eq!(["data", "data/v2/", "data/new", "other"].map(reasons), [""; 4]);
        assert!(reasons("data/current").ends_with("as ./data/v2"));
        assert!(reasons("alias").ends_with("as ./data/v2"));
        assert!(reasons("data/share").contains("leads out of ./data"));
    }
}
