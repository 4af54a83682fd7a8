//! Files that outlive a power cut, text as people save it, and a clock that outlives a suspend.
//!
//! Everything that a node must find again after its host has lost power is written through [`Draft`]: whole, or
//! not at all. Everything that people write for shoal (settings, tokens, scenarios) is read through [`text`].

mod clock;
mod draft;
mod text;

pub use clock::since_boot;
pub use draft::{Draft, forget_cache, write_whole};
pub use text::{TextError, decode, read_bytes, read_text, with_unseen_cause};
