//! The formats of volume backups: tar archives, and outlines of them.
//!
//! This crate only reads and writes streams, so a client on any system can use it. `shoal-volume-sync` exports and imports
//! directories.

pub mod acl;
pub mod digest;
pub mod header;
pub mod outline;
pub mod reader;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the stream was interrupted: {0}")]
    Stream(std::io::Error),
    #[error("the stream is damaged: {0}")]
    Damaged(String),
    #[error("the archive cannot be imported: {0}")]
    Archive(String),
}

/// The SELinux label, which is host-specific and therefore not replicated.
pub const SELINUX_XATTR: &[u8] = b"security.selinux";
/// The pax comment of a file that owns all its blocks. Other programs ignore comments, but warn of unknown keywords.
pub const ALLOCATED: &[u8] = b"shoal.allocated";
/// Size of the copy buffer.
pub const CHUNK: usize = 256 * 1024;

fn invalid(reason: impl Into<String>) -> Error {
    Error::Archive(reason.into())
}

/// Quotes a name from an archive and escapes its control characters.
pub fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}
