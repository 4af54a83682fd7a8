//! Finds out from `/proc` whether the processes of containers can make [late writes](crate::late_writes).
//!
//! Asynchronous I/O needs an AIO context or an io_uring, and both show as mappings. For most programs, reading the list of
//! mappings is therefore the whole cost. Having one proves little, because nginx always creates an AIO context, and Node.js an
//! io_uring for its sockets. Such a process is cleared if it has no descriptor for direct writes and no sign of having had one.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::libc::{ESRCH, O_ACCMODE, O_DIRECT, O_RDONLY};

use crate::cgroups::cgroup_of;
use crate::late_writes::LateWrites;

const AIO_RING: &str = "/[aio]";
const IO_URING: &str = "anon_inode:[io_uring]";
/// The offset of the first event's field `obj` in the kernel's `struct aio_ring`. It is zero until a request has completed.
const FIRST_COMPLETION: u64 = 40;
/// An inspection can fail because the process is just exiting, or because its io_uring is busy.
const ATTEMPTS: usize = 8;

impl LateWrites {
    /// Inspects all processes of the containers with these main PIDs.
    pub fn of_containers(pids: impl IntoIterator<Item = u32>) -> Self {
        let mut processes = Vec::new();
        for pid in pids {
            let listed = match cgroup_of(pid) {
                Some(cgroup) => list_processes(&cgroup, &mut processes),
                None => Err(io::Error::other("its cgroup is not visible")),
            };
            if let Err(error) = listed
                && directory_of(pid).exists()
            {
                return assume_any_file(pid, &error);
            }
        }
        Self::of_processes(processes)
    }

    pub fn of_processes(pids: impl IntoIterator<Item = u32>) -> Self {
        let mut mapped = HashSet::new();
        for pid in pids {
            match inspect_with_retries(&directory_of(pid)) {
                Ok(Self::AnyFile) => return Self::AnyFile,
                Ok(Self::Mapped(inodes)) => mapped.extend(inodes),
                // cgroup v2 lists a process of another PID namespace as 0.
                Err(error) if is_gone(&error) && pid != 0 => {}
                Err(error) => return assume_any_file(pid, &error),
            }
        }
        Self::Mapped(mapped)
    }
}

fn assume_any_file(pid: u32, error: &io::Error) -> LateWrites {
    static WARNING: std::sync::Once = std::sync::Once::new();
    WARNING.call_once(|| {
        tracing::warn!(pid, %error, "cannot inspect a process that writes to a volume, so it is assumed to use asynchronous direct I/O, which lengthens freezes");
    });
    LateWrites::AnyFile
}

fn directory_of(pid: u32) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}"))
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(ESRCH)
}

/// Returns `None` if the process, descriptor or cgroup no longer exists.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_gone(&error) => Ok(None),
        result => result.map(Some),
    }
}

fn unexpected(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("unexpected text from the kernel: {text:?}"))
}

/// Adds the processes of a cgroup and of those below it.
fn list_processes(cgroup: &Path, pids: &mut Vec<u32>) -> io::Result<()> {
    for line in fs::read_to_string(cgroup.join("cgroup.procs"))?.lines() {
        pids.push(line.parse().map_err(|_| unexpected(line))?);
    }
    for entry in fs::read_dir(cgroup)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            unless_gone(list_processes(&entry.path(), pids))?;
        }
    }
    Ok(())
}

/// A line of `/proc/PID/maps`.
struct Mapping<'a> {
    address: u64,
    inode: u64,
    /// The name up to its first space.
    name: &'a str,
}

/// Returns the mappings that are shared and writable. A container chooses the names, and procfs fails on one that is not UTF-8
/// and panics on one like `/SYSV1`.
fn parse_mappings(maps: &str) -> io::Result<Vec<Mapping<'_>>> {
    let mut mappings = Vec::new();
    for line in maps.lines() {
        let mut fields = line.split_ascii_whitespace();
        let (range, access) = fields.next().zip(fields.next()).ok_or_else(|| unexpected(line))?;
        if access.contains('w') && access.ends_with('s') {
            let address = range.split('-').next().and_then(|at| u64::from_str_radix(at, 16).ok());
            let inode = fields.nth(2).and_then(|inode| inode.parse().ok());
            let (address, inode) = address.zip(inode).ok_or_else(|| unexpected(line))?;
            mappings.push(Mapping { address, inode, name: fields.next().unwrap_or_default() });
        }
    }
    Ok(mappings)
}

/// Returns the directory of a thread of the process, and its mappings. The main thread has none if it has exited before the others.
fn find_live_thread(process: &Path) -> io::Result<(PathBuf, Vec<u8>)> {
    let maps = fs::read(process.join("maps"))?;
    if maps.is_empty() {
        for thread in fs::read_dir(process.join("task"))? {
            let thread = thread?.path();
            let maps = unless_gone(fs::read(thread.join("maps")))?.unwrap_or_default();
            if !maps.is_empty() {
                return Ok((thread, maps));
            }
        }
    }
    Ok((process.to_owned(), maps))
}

fn inspect_with_retries(process: &Path) -> io::Result<LateWrites> {
    for _ in 1..ATTEMPTS {
        if let Ok(found) = inspect(process) {
            return Ok(found);
        }
    }
    inspect(process)
}

fn inspect(process: &Path) -> io::Result<LateWrites> {
    let (thread, maps) = find_live_thread(process)?;
    let maps = String::from_utf8_lossy(&maps);
    let mappings = parse_mappings(&maps)?;
    let named = |name| mappings.iter().filter(move |mapping| mapping.name == name);
    // A program may close a file while its write is in flight, so a context that is in use suffices.
    for ring in named(AIO_RING) {
        let mut completion = [0; 8];
        let memory = File::open(thread.join("mem"))?;
        memory.read_exact_at(&mut completion, ring.address + FIRST_COMPLETION)?;
        if completion != [0; 8] {
            return Ok(LateWrites::AnyFile);
        }
    }
    let mut io_urings: HashSet<u64> = named(IO_URING).map(|ring| ring.inode).collect();
    if !io_urings.is_empty() || named(AIO_RING).next().is_some() {
        if scan_descriptors(&thread, &mut io_urings)? {
            return Ok(LateWrites::AnyFile);
        }
        if !io_urings.is_empty() {
            return Err(io::Error::other("it has an io_uring without a descriptor"));
        }
    }
    Ok(LateWrites::Mapped(mappings.iter().map(|mapping| mapping.inode).collect()))
}

/// Returns whether a file may be open for direct writes, and removes the rings that it has inspected from `io_urings`. The flags of
/// a file that is registered with a ring are not visible.
fn scan_descriptors(thread: &Path, io_urings: &mut HashSet<u64>) -> io::Result<bool> {
    for entry in fs::read_dir(thread.join("fd"))? {
        let entry = entry?;
        let Some(target) = unless_gone(fs::read_link(entry.path()))? else { continue };
        let is_ring = target.as_os_str() == IO_URING;
        if !is_ring && !target.is_absolute() {
            continue;
        }
        let info = fs::read(thread.join("fdinfo").join(entry.file_name()));
        let Some(info) = unless_gone(info)? else { continue };
        let info = String::from_utf8_lossy(&info);
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        if is_ring {
            if field("UserFiles:").ok_or_else(|| io::Error::other("its io_uring is busy"))? != "0" {
                return Ok(true);
            }
            if let Some(ring) = unless_gone(fs::metadata(entry.path()))? {
                io_urings.remove(&ring.ino());
            }
            continue;
        }
        let flags = field("flags:").and_then(|flags| i32::from_str_radix(flags, 8).ok());
        let flags = flags.ok_or_else(|| unexpected(&info))?;
        if flags & O_DIRECT != 0 && flags & O_ACCMODE != O_RDONLY {
            return Ok(true);
        }
    }
    Ok(false)
}
