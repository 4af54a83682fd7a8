//! Tests of the crate's public guarantees: merging, anti-entropy, encoding and failure detection.

mod detector;
mod registers;
mod sync;
mod wire;
