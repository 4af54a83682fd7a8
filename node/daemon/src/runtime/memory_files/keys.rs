//! A secret or config with several keys, as a directory with one file per key.
//!
//! Each key is a symbolic link through `..data`, which points to the current version's directory. Replacing that one link
//! changes all values at once. This is Kubernetes' layout, which programs that reload their configuration know.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use node::spec::files::TaskFile;

use super::{FilesError, Layout, write_if_changed};
use crate::asset_keys::{self, Keys};

const CURRENT: &str = "..data";

pub(super) fn content_error(file: &TaskFile, reason: String) -> FilesError {
    FilesError::Content { kind: file.kind.name(), name: file.name.clone(), reason }
}

pub(super) fn of(file: &TaskFile, content: &[u8]) -> Result<Keys, FilesError> {
    let format = file.keys.ok_or_else(|| content_error(file, "it has no keys".to_owned()))?;
    asset_keys::parse(format, content).map_err(|reason| content_error(file, reason))
}

/// Ensures that the directory `host` has exactly these keys. Returns whether a value changed.
pub(super) fn write_dir(
    layout: Layout,
    dir: &Path,
    host: &Path,
    file: &TaskFile,
    keys: &Keys,
) -> io::Result<bool> {
    let current = host.join(CURRENT);
    let is_current = fs::read_dir(&current).is_ok_and(|entries| entries.count() == keys.len())
        && keys
            .iter()
            .all(|(key, value)| fs::read(current.join(key)).is_ok_and(|it| it == value.as_bytes()));
    let number = |link: &Path| link.to_str()?.strip_prefix("..")?.parse::<u64>().ok();
    let last = fs::read_link(&current).ok().and_then(|link| number(&link)).unwrap_or(0);
    let version = format!("..{}", last + u64::from(!is_current));
    if !is_current {
        let (data, link) = (host.join(&version), host.join("..link"));
        // An interrupted attempt may have left both.
        let _ = (fs::remove_dir_all(&data), fs::remove_file(&link));
        super::create_parents(layout, dir, host)?;
        for path in [host, &data] {
            fs::create_dir_all(path)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
        }
        for (key, value) in keys {
            write_if_changed(layout, dir, &data.join(key), file, value.as_bytes())?;
        }
        symlink(&version, &link)?;
        fs::rename(link, &current)?;
    }
    for key in keys.keys().filter(|key| !host.join(key).is_symlink()) {
        symlink(Path::new(CURRENT).join(key), host.join(key))?;
    }
    for entry in fs::read_dir(host)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name != CURRENT && name != version && !keys.contains_key(&name) {
            // This does not follow a link.
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(!is_current)
}
