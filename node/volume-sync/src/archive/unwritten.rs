//! Finds the preallocated parts of a file with `FS_IOC_FIEMAP`, whose layouts are in `linux/fiemap.h`.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;

use nix::request_code_readwrite;

const EXTENT_UNWRITTEN: u32 = 0x800;
const EXTENTS_PER_CALL: usize = 64;

#[repr(C)]
#[derive(Default)]
struct Request {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct ExtentMap {
    request: Request,
    extents: [Extent; EXTENTS_PER_CALL],
}

/// Returns the parts of `range` whose blocks are allocated and have not been written, in order. They may still have data in
/// the page cache. The list is incomplete if the file system cannot tell.
pub(super) fn find_unwritten(file: &File, range: &Range<u64>) -> Vec<Range<u64>> {
    let (mut found, mut at) = (Vec::new(), range.start);
    while at < range.end {
        let (extents, before) = (list_extents(file, at..range.end), at);
        for extent in &extents {
            let start = extent.logical.clamp(at, range.end);
            at = extent.logical.saturating_add(extent.length).clamp(start, range.end);
            if extent.flags & EXTENT_UNWRITTEN != 0 {
                found.push(start..at);
            }
        }
        if extents.len() < EXTENTS_PER_CALL || at == before {
            break;
        }
    }
    found
}

/// Returns the first extents that overlap `range`, or none if the call fails.
#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
fn list_extents(file: &File, range: Range<u64>) -> Vec<Extent> {
    let request = Request {
        start: range.start,
        length: range.end - range.start,
        extent_count: EXTENTS_PER_CALL as u32,
        ..Request::default()
    };
    let mut map = ExtentMap { request, extents: [Extent::default(); EXTENTS_PER_CALL] };
    let code = request_code_readwrite!(b'f', 11, size_of::<Request>());
    // SAFETY: the kernel writes the request, and at most `extent_count` extents behind it. Neither has pointers.
    if unsafe { nix::libc::ioctl(file.as_raw_fd(), code, &raw mut map) } < 0 {
        return Vec::new();
    }
    map.extents.into_iter().take(map.request.mapped_extents as usize).collect()
}
