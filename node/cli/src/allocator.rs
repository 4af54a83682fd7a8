//! Makes glibc's allocator return freed memory to the kernel.
//!
//! A volume transfer or a backup fills buffers of several megabytes on a thread of its own. By default, such threads spread over
//! eight arenas per core, each of which keeps up to 64 MiB at its end and everything that was freed below a live block. A node's
//! resident memory would then grow with every transfer for hours.
#![allow(unsafe_code, reason = "no crate wraps these functions of <malloc.h>")]

use std::time::Duration;

use nix::libc::{M_ARENA_MAX, M_MMAP_THRESHOLD, M_TRIM_THRESHOLD, c_int, malloc_trim, mallopt};

const MIB: c_int = 1024 * 1024;
/// One for each worker thread, and one for the main thread.
const ARENAS: c_int = crate::MAX_THREADS as c_int + 1;
/// Larger blocks get a mapping of their own. The blocks of a transfer have 1 MiB, and must be reused without page faults.
const MAX_BLOCK_IN_ARENA: c_int = 2 * MIB;
/// The free space that stays at the end of an arena.
const MAX_FREE_END: c_int = 4 * MIB;
const TRIM_INTERVAL: Duration = Duration::from_secs(30);

/// Must be called before any thread starts.
pub(crate) fn limit_arenas() {
    let limits = [
        (M_ARENA_MAX, ARENAS),
        (M_MMAP_THRESHOLD, MAX_BLOCK_IN_ARENA),
        (M_TRIM_THRESHOLD, MAX_FREE_END),
    ];
    for (parameter, value) in limits {
        // SAFETY: the call takes no pointer. It fails only for a value out of range, and then leaves the default.
        unsafe { mallopt(parameter, value) };
    }
}

/// Releases the free pages between live blocks, which `free` never does.
pub(crate) async fn trim_periodically() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        tokio::task::spawn_blocking(trim);
    }
}

fn trim() {
    // SAFETY: the call takes no pointer, and locks each arena while it works on it.
    unsafe { malloc_trim(0) };
}
