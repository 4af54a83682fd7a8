//! Volumes as tar archives, for backup and restore.
//!
//! Archives are written in the pax format. Holes are written as zeros, because busybox reads no sparse format, and become holes
//! again on import. The `tar` crate is not used: it takes an archive that is cut at an entry boundary for complete, and does not
//! read the pax sparse files that bsdtar writes by default.

mod acl;
mod export;
mod header;
mod import;
mod reader;

pub use export::export;
pub use import::import;

use crate::Error;

/// Bytes that are copied at a time.
const CHUNK: usize = 256 * 1024;

fn invalid(why: impl Into<String>) -> Error {
    Error::Archive(why.into())
}

/// A name from an archive, quoted and with control characters escaped.
fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}
