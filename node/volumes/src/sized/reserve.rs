//! Space in an image that is set aside for shoal's own files, so that a task can start in a full volume and delete data.
//!
//! btrfs runs out of data and metadata space separately, and frees an extent only as a whole. The reserve is therefore a set of
//! files, each of which has one extent and large extended attributes. Together they take 18 MiB.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fsetxattr};
use shoal_volume_sync::{Error, damage};
use tracing::debug;

use super::Image;

const FILES: usize = 24;
const DATA_BYTES: u64 = 256 << 10;
const ATTRIBUTES: usize = 32;
/// Nearly a whole tree node.
const ATTRIBUTE_BYTES: usize = 15_000;

fn paths(image: &Image) -> impl Iterator<Item = PathBuf> {
    (0..FILES).map(|number| image.dir.join(format!("shoal-reserve-{number}")))
}

/// Creates the missing files, as far as there is space.
pub(super) fn refill(image: &Image) {
    for path in paths(image).filter(|path| !path.exists()) {
        let created = File::create(&path).and_then(|file| {
            fallocate(&file, FallocateFlags::empty(), 0, DATA_BYTES)?;
            let value = [0; ATTRIBUTE_BYTES];
            Ok((0..ATTRIBUTES).try_for_each(|number| {
                fsetxattr(&file, format!("user.{number}"), &value, XattrFlags::empty())
            }))
        });
        match created {
            Ok(Ok(())) => {}
            Ok(Err(error)) => debug!(%error, "a reserve file holds less metadata space than usual"),
            Err(error) => {
                debug!(%error, "cannot refill the reserve of an image");
                // The next attempt creates it again.
                let _ = fs::remove_file(path);
                return;
            }
        }
    }
}

/// Frees one file. Returns false if none is left.
fn release_one(image: &Image) -> io::Result<bool> {
    let Some(path) = paths(image).find(|path| path.exists()) else { return Ok(false) };
    fs::remove_file(path)?;
    // The space is free once the transaction is committed. This also records lost writes, which are reported only once.
    damage::sync_image(&image.dirs().data).map_err(io::Error::other)?;
    Ok(true)
}

/// Repeats `write` with more and more of the images' reserves while it lacks space, and then takes back what it has left.
pub(crate) fn spend_on(
    images: &[Image],
    mut write: impl FnMut() -> Result<(), Error>,
) -> Result<(), Error> {
    let mut result = write();
    while result.as_ref().is_err_and(Error::is_full) {
        if images.iter().filter(|image| release_one(image).unwrap_or(false)).count() == 0 {
            break;
        }
        result = write();
    }
    images.iter().for_each(refill);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_gets_as_much_of_the_reserve_as_it_needs_each_time() {
        let directory = tempfile::tempdir().unwrap();
        let images = [Image { dir: directory.path().to_owned() }];
        let left = || paths(&images[0]).filter(|path| path.exists()).count();
        let write_needing = |files| {
            let mut attempts = 0;
            let result = spend_on(&images, || {
                attempts += 1;
                let full = Error::Stream(io::ErrorKind::StorageFull.into());
                if FILES - left() >= files { Ok(()) } else { Err(full) }
            });
            (result.is_ok(), attempts, left())
        };
        refill(&images[0]);
        assert_eq!([0, 3, 3].map(write_needing), [1, 4, 4].map(|attempts| (true, attempts, FILES)));
        assert_eq!(write_needing(FILES + 1), (false, FILES + 1, FILES));
    }
}
