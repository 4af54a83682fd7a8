//! The btrfs system calls for snapshots and tree searches, with the layouts of `linux/btrfs.h`. They need `CAP_SYS_ADMIN`.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::ioctl::ioctl_num_type;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, statfs};
use nix::{request_code_read, request_code_readwrite, request_code_write};

/// The inode number of every subvolume's root directory.
pub(crate) const ROOT_INODE: u64 = 256;

const MAGIC: u8 = 0x94;
const READ_ONLY: u64 = 2;
const MAX_NAME_BYTES: usize = 255;
/// The sizes of `btrfs_ioctl_vol_args` in both versions, `btrfs_ioctl_get_subvol_info_args`,
/// `btrfs_ioctl_search_args_v2` and `btrfs_ioctl_search_header`.
const VOLUME_ARGS: usize = 4096;
const INFO_ARGS: usize = 504;
const SEARCH_ARGS: usize = 112;
const ITEM_HEADER: usize = 32;
/// The size of `btrfs_ioctl_fs_info_args`.
const FILE_SYSTEM_ARGS: usize = 1024;
/// The size of `btrfs_ioctl_get_subvol_rootref_args` and of `btrfs_ioctl_ino_lookup_user_args`.
const NESTED_ARGS: usize = 4096;
/// The sizes of `btrfs_ioctl_space_args` and `btrfs_ioctl_space_info`, and the number of entries that are requested.
const SPACE_ARGS: usize = 16;
const SPACE_INFO: usize = 24;
const SPACE_SLOTS: usize = 16;
const SPACE_METADATA: u64 = 4;
const SPACE_GLOBAL_RESERVE: u64 = 1 << 49;
/// No item is larger than a tree node, which has at most this size.
const SEARCH_BUFFER: usize = 64 * 1024;

/// Whether `path` is the root directory of a btrfs subvolume.
pub fn is_subvolume(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.ino() == ROOT_INODE)
        && statfs(path).is_ok_and(|found| found.filesystem_type() == BTRFS_SUPER_MAGIC)
}

/// Creates a read-only snapshot of a subvolume at `to`.
///
/// # Errors
/// When `to` exists or is on another file system, or the file system is full or read-only.
pub fn create_snapshot(subvolume: &Path, to: &Path) -> io::Result<()> {
    let source = File::open(subvolume)?;
    let head = [source.as_raw_fd() as u64, 0, READ_ONLY, 0, 0, 0, 0];
    call_with_name(request_code_write!(MAGIC, 23, VOLUME_ARGS), &head, to)
}

/// Deletes a subvolume or snapshot. The kernel frees its space later.
///
/// # Errors
/// When `path` is not a subvolume, or contains one.
pub fn delete_subvolume(path: &Path) -> io::Result<()> {
    call_with_name(request_code_write!(MAGIC, 15, VOLUME_ARGS), &[0], path)
}

/// Makes a call on the parent of `path`, whose arguments are `head` and the last component.
fn call_with_name(code: ioctl_num_type, head: &[u64], path: &Path) -> io::Result<()> {
    let name = path.file_name().filter(|name| name.len() <= MAX_NAME_BYTES);
    let (parent, name) = path.parent().zip(name).ok_or(io::ErrorKind::InvalidInput)?;
    let mut arguments: Vec<u8> = head.iter().flat_map(|field| field.to_ne_bytes()).collect();
    arguments.extend(name.as_bytes());
    arguments.resize(VOLUME_ARGS, 0);
    call(File::open(parent)?.as_fd(), code, &mut arguments)
}

#[allow(unsafe_code, reason = "neither nix nor rustix has these calls")]
fn call(file: BorrowedFd<'_>, code: ioctl_num_type, arguments: &mut [u8]) -> io::Result<()> {
    // SAFETY: every caller in this file passes a buffer of the size that its request declares, without pointers.
    if unsafe { nix::libc::ioctl(file.as_raw_fd(), code, arguments.as_mut_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Returns the `N` bytes at an offset of a structure from the kernel.
pub(crate) fn field<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().ok_or_else(truncated)
}

pub(crate) fn truncated() -> io::Error {
    io::Error::other("btrfs returned a truncated item")
}

pub(crate) struct SubvolumeInfo {
    /// A hash of the subvolume's random UUID.
    pub(crate) id: u64,
    /// The transaction that created it. A snapshot has all changes up to and including that transaction.
    pub(crate) generation: u64,
}

pub(crate) fn describe(subvolume: &File) -> io::Result<SubvolumeInfo> {
    let mut info = [0; INFO_ARGS];
    call(subvolume.as_fd(), request_code_read!(MAGIC, 60, INFO_ARGS), &mut info)?;
    let (uuid, otransid) = (field::<16>(&info, 296)?, field(&info, 352)?);
    Ok(SubvolumeInfo {
        id: twox_hash::XxHash3_64::oneshot(&uuid),
        generation: u64::from_ne_bytes(otransid),
    })
}

/// Returns the UUID of a file system. Unlike [`describe`], this works after its disk has failed.
pub(crate) fn file_system_id(file: &File) -> io::Result<u128> {
    let mut info = [0; FILE_SYSTEM_ARGS];
    call(file.as_fd(), request_code_read!(MAGIC, 31, FILE_SYSTEM_ARGS), &mut info)?;
    field(&info, 16).map(u128::from_be_bytes)
}

/// Returns the relative path of a subvolume inside this one, if there is any.
pub(crate) fn find_nested_subvolume(subvolume: &Path) -> io::Result<Option<PathBuf>> {
    let (directory, mut list) = (File::open(subvolume)?, [0; NESTED_ARGS]);
    match call(directory.as_fd(), request_code_readwrite!(MAGIC, 61, NESTED_ARGS), &mut list) {
        // The list is full.
        Err(error) if error.raw_os_error() == Some(nix::libc::EOVERFLOW) => {}
        listed => listed?,
    }
    let (id, parent, [count]) =
        (field::<8>(&list, 8)?, field::<8>(&list, 16)?, field(&list, 4088)?);
    if count == 0 {
        return Ok(None);
    }
    let mut lookup = [parent, id].concat();
    lookup.resize(NESTED_ARGS, 0);
    call(directory.as_fd(), request_code_readwrite!(MAGIC, 62, NESTED_ARGS), &mut lookup)?;
    let text = |at: usize| {
        OsStr::from_bytes(lookup[at..].split(|byte| *byte == 0).next().unwrap_or_default())
    };
    Ok(Some(Path::new(text(272)).join(text(16))))
}

/// How a file system has divided its space into chunks, in bytes. A chunk holds either data or metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allocation {
    /// All chunks.
    pub allocated: u64,
    pub metadata: u64,
    /// Includes the reserve that btrfs keeps for itself.
    pub metadata_used: u64,
}

/// # Errors
/// When `path` is not on btrfs.
pub fn read_allocation(path: &Path) -> io::Result<Allocation> {
    let mut spaces = (SPACE_SLOTS as u64).to_ne_bytes().to_vec();
    spaces.resize(SPACE_ARGS + SPACE_SLOTS * SPACE_INFO, 0);
    call(File::open(path)?.as_fd(), request_code_readwrite!(MAGIC, 20, SPACE_ARGS), &mut spaces)?;
    let mut allocation = Allocation::default();
    for space in spaces[SPACE_ARGS..].chunks(SPACE_INFO) {
        let number = |at| field(space, at).map(u64::from_ne_bytes);
        let (flags, total, used) = (number(0)?, number(8)?, number(16)?);
        if flags & SPACE_GLOBAL_RESERVE != 0 {
            allocation.metadata_used += total;
            continue;
        }
        allocation.allocated += total;
        if flags & SPACE_METADATA != 0 {
            allocation.metadata += total;
            allocation.metadata_used += used;
        }
    }
    Ok(allocation)
}

/// The key by which the items of a subvolume's tree are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) inode: u64,
    pub(crate) kind: u8,
    pub(crate) offset: u64,
}

impl Key {
    fn successor(self) -> Option<Self> {
        let next_offset = self.offset.checked_add(1).map(|offset| Self { offset, ..self });
        next_offset
            .or_else(|| Some(Self { kind: self.kind.checked_add(1)?, offset: 0, ..self }))
            .or_else(|| Some(Self { inode: self.inode.checked_add(1)?, kind: 0, offset: 0 }))
    }
}

/// Reads a range of a subvolume's tree in key order (`BTRFS_IOC_TREE_SEARCH_V2`).
pub(crate) struct Search<'a> {
    subvolume: BorrowedFd<'a>,
    from: Option<Key>,
    to: Key,
    min_generation: u64,
    buffer: Vec<u8>,
    /// The offset and the number of the unread items in the buffer.
    at: usize,
    remaining: u32,
}

impl<'a> Search<'a> {
    /// The kernel skips all subtrees that were last written before `min_generation`.
    pub(crate) fn new(
        subvolume: BorrowedFd<'a>,
        inodes: RangeInclusive<u64>,
        kinds: RangeInclusive<u8>,
        min_generation: u64,
    ) -> Self {
        let from = Some(Key { inode: *inodes.start(), kind: *kinds.start(), offset: 0 });
        let to = Key { inode: *inodes.end(), kind: *kinds.end(), offset: u64::MAX };
        let buffer = vec![0; SEARCH_ARGS + SEARCH_BUFFER];
        Self { subvolume, from, to, min_generation, buffer, at: 0, remaining: 0 }
    }

    /// Returns the next item. Its fields are little-endian, as on the disk.
    pub(crate) fn next(&mut self) -> io::Result<Option<(Key, &[u8])>> {
        if self.remaining == 0 {
            self.fetch()?;
        }
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        let header = &self.buffer[self.at..];
        let key = Key {
            inode: u64::from_ne_bytes(field(header, 8)?),
            offset: u64::from_ne_bytes(field(header, 16)?),
            kind: u32::from_ne_bytes(field(header, 24)?) as u8,
        };
        let end = ITEM_HEADER + u32::from_ne_bytes(field(header, 28)?) as usize;
        let item = header.get(ITEM_HEADER..end).ok_or_else(truncated)?;
        (self.at, self.remaining, self.from) = (self.at + end, remaining, key.successor());
        Ok(Some((key, item)))
    }

    fn fetch(&mut self) -> io::Result<()> {
        let to = self.to;
        let Some(from) = self.from.take().filter(|from| *from <= to) else { return Ok(()) };
        // Tree 0 is the subvolume of the descriptor.
        let bounds =
            [0, from.inode, to.inode, from.offset, to.offset, self.min_generation, u64::MAX];
        let kinds_and_count = [from.kind.into(), to.kind.into(), u32::MAX];
        self.buffer[..56].copy_from_slice(bounds.map(u64::to_ne_bytes).as_flattened());
        self.buffer[56..68].copy_from_slice(kinds_and_count.map(u32::to_ne_bytes).as_flattened());
        self.buffer[104..SEARCH_ARGS].copy_from_slice(&(SEARCH_BUFFER as u64).to_ne_bytes());
        call(self.subvolume, request_code_readwrite!(MAGIC, 17, SEARCH_ARGS), &mut self.buffer)?;
        (self.at, self.remaining) = (SEARCH_ARGS, u32::from_ne_bytes(field(&self.buffer, 64)?));
        Ok(())
    }
}
