//! Volumes as tar archives, for backup and restore.
//!
//! Archives are written in the pax format. Files with large holes use GNU's sparse format. Other pages of zeros become
//! holes on import unless the file is marked as [`ALLOCATED`]. The `tar` crate is not used: it treats an archive
//! truncated at an entry boundary as complete, and cannot read the pax sparse files that bsdtar writes by default.

mod export;
mod import;
mod live;
mod sparse;
#[cfg(test)]
mod tests;
mod unwritten;

pub use export::{export, outline};
pub use import::import;
pub use live::{Survey, export_live};
