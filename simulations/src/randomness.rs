//! Replaces the operating system's randomness with a seeded generator, in this binary only.
//!
//! chitchat's peer selection (`rand`'s thread generator), the branch order of tokio's `select!` and the keys of std
//! hash maps are all seeded by `getrandom(2)`. A symbol of that name in the binary overrides the C library's, which
//! makes a run with real gossip deterministic. `shoal` generates keys and must never be linked with this file, which is
//! why it belongs to `main.rs` and not to the library.
#![allow(
    unsafe_code,
    reason = "overriding a C function is impossible in safe Rust; nothing else here is unsafe"
)]

use std::cell::Cell;
use std::ffi::{c_uint, c_void};

thread_local! {
    /// Per-thread state, so that one thread's numbers do not depend on other threads.
    static STATE: Cell<u64> = const { Cell::new(0) };
}

/// Reseeds this thread's generator.
pub(crate) fn reseed(seed: u64) {
    STATE.set(seed);
}

/// The splitmix64 generator (Steele, Lea and Flood, "Fast splittable pseudorandom number generators",
/// 2014).
fn next(state: &Cell<u64>) -> u64 {
    let seed = state.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
    state.set(seed);
    let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Fills the whole buffer and ignores `flags`.
///
/// # Safety
/// As for the C library's function: `buffer` points to `length` bytes that may be written.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
    let fallback = Cell::new(0);
    for n in 0..length {
        // An exiting thread has lost its state, so any numbers will do.
        let byte = STATE.try_with(next).unwrap_or_else(|_| next(&fallback)) as u8;
        // SAFETY: the caller guarantees that `length` bytes are writable.
        unsafe { buffer.cast::<u8>().add(n).write(byte) };
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}
