//! Volumes as tar archives, for backup and restore.
//!
//! Archives are written in the pax format. Files with large holes use GNU's sparse format. Other pages of zeros become
//! holes on import unless the file is marked as [`ALLOCATED`]. The `tar` crate is not used: it treats an archive
//! truncated at an entry boundary as complete, and cannot read the pax sparse files that bsdtar writes by default.

mod acl;
mod export;
mod header;
mod import;
mod live;
mod outline;
mod reader;
mod sparse;

pub use export::{export, outline};
pub use import::import;
pub use live::{Survey, export_live};
pub use outline::{Outline, OutlinedFile, fill_outline, find_in_outline};

use crate::Error;

/// The pax comment of a file that owns all its blocks. Other programs ignore comments, but warn of unknown keywords.
const ALLOCATED: &[u8] = b"shoal.allocated";
/// Size of the copy buffer.
const CHUNK: usize = 256 * 1024;

fn invalid(reason: impl Into<String>) -> Error {
    Error::Archive(reason.into())
}

/// Quotes a name from an archive and escapes its control characters.
fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}
