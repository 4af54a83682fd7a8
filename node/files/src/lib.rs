//! Crash-safe file writes, text decoding, the mount table, and a clock that counts suspended time.
//!
//! All state that must survive a power failure is written through [`AtomicFile`]. All user-written files (settings,
//! tokens, scenarios) are read through [`text`].

mod atomic;
mod clock;
mod mount_table;
mod text;

#[cfg(target_os = "linux")]
pub use atomic::drop_page_cache;
pub use atomic::{AtomicFile, write_atomic};
pub use clock::since_boot;
pub use mount_table::{Mount, unescape_path};
pub use text::{TextError, decode, decode_lossy, read_pem, read_text, unindent};
