//! Objects as files in a directory, which is usually a network share. All functions block.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use crate::cipher::MAX_OBJECT_BYTES;
use crate::manifest::{MARKER, ObjectSizes};

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn put(root: &Path, name: &str, object: &[u8]) -> io::Result<()> {
    if let Some((directory, _)) = name.split_once('/') {
        // If a share is unmounted during a backup, the rest must not go to the disk below it.
        if !root.join(MARKER).try_exists()? {
            return Err(io::Error::other(
                "the repository has disappeared: check that it is mounted",
            ));
        }
        match fs::create_dir(root.join(directory)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => created.and_then(|()| File::open(root)?.sync_all())?,
        }
    }
    let path = root.join(name);
    shoal_files::write_atomic(&path, object)?;
    // Otherwise a verification would read this host's memory instead of the disk.
    #[cfg(target_os = "linux")]
    shoal_files::drop_page_cache(&File::open(path)?);
    Ok(())
}

pub(crate) fn get(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = if_found(File::open(path))? else { return Ok(None) };
    let mut object = Vec::new();
    file.take(MAX_OBJECT_BYTES as u64).read_to_end(&mut object)?;
    Ok(Some(object))
}

pub(crate) fn delete(path: &Path) -> io::Result<()> {
    if_found(fs::remove_file(path)).map(drop)
}

pub(crate) fn list(root: &Path, prefix: &str) -> io::Result<ObjectSizes> {
    let directory = prefix.split('/').next().unwrap_or_default();
    let mut objects = ObjectSizes::new();
    for entry in if_found(fs::read_dir(root.join(directory)))?.into_iter().flatten() {
        let entry = entry?;
        let name = format!("{directory}/{}", entry.file_name().to_string_lossy());
        if name.starts_with(prefix)
            && let Some(metadata) = if_found(entry.metadata())?
        {
            objects.insert(name, metadata.len());
        }
    }
    Ok(objects)
}
