//! The elements of differences and inventories. Hosts of different versions exchange them, so variants may only be
//! appended. The payloads of `Data` and `Hashes` follow them in the stream as raw bytes.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};

use crate::metadata::FileMeta;

/// Maximum accepted path length in bytes, matching Linux's limit.
pub(crate) const MAX_PATH_BYTES: usize = 4096;

/// A path relative to the volume's root, without a leading or trailing slash. Empty for the root itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct RelPath(pub(crate) Box<[u8]>);

impl RelPath {
    pub(crate) fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }

    pub(crate) fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Splits the path into its parent and its last component.
    pub(crate) fn split(&self) -> (&[u8], &[u8]) {
        match self.0.iter().rposition(|byte| *byte == b'/') {
            Some(at) => (&self.0[..at], &self.0[at + 1..]),
            None => (&[], &self.0),
        }
    }

    pub(crate) fn parent(&self) -> Option<Self> {
        (!self.is_root()).then(|| Self(self.split().0.into()))
    }

    pub(crate) fn child(&self, name: &[u8]) -> Self {
        if self.is_root() {
            return Self(name.into());
        }
        Self([&self.0, &b"/"[..], name].concat().into())
    }

    /// Whether the path, which may be untrusted, stays within the volume.
    pub(crate) fn is_valid(&self) -> bool {
        self.is_root()
            || self.0.len() <= MAX_PATH_BYTES
                && self.0.split(|byte| *byte == b'/').all(|part| {
                    !part.is_empty() && part != b"." && part != b".." && !part.contains(&0)
                })
    }
}

/// A file's initial content, before the changed pages are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FileSource {
    /// The existing file with the same name.
    Same,
    /// A new, empty file.
    New,
    /// The stashed file with this number.
    Stash(u32),
}

/// One step of a difference. Each step, and the whole sequence, is idempotent, so that it can be replayed after a
/// crash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StreamStep {
    /// The first step, which identifies the stream that this one follows. `None` empties the directory.
    Begin {
        after: Option<u64>,
    },
    /// Stashes a file that was renamed or must not be overwritten. These steps precede all steps that change anything.
    Stash {
        number: u32,
        name: RelPath,
    },
    /// Removes an entry recursively.
    Remove {
        name: RelPath,
    },
    /// Creates a directory.
    Directory {
        name: RelPath,
    },
    File {
        name: RelPath,
        source: FileSource,
        len: u64,
        meta: FileMeta,
    },
    /// Data for the preceding `File`. The bytes follow the step.
    Data {
        at: u64,
        len: u32,
    },
    /// A range of zeros that needs no disk space.
    Hole {
        at: u64,
        len: u64,
    },
    /// Creates a hard link.
    Link {
        name: RelPath,
        to: RelPath,
    },
    Symlink {
        name: RelPath,
        target: Vec<u8>,
        meta: FileMeta,
    },
    Pipe {
        name: RelPath,
        meta: FileMeta,
    },
    /// Sets a directory's metadata, after all steps for its contents.
    Finish {
        name: RelPath,
        meta: FileMeta,
    },
    /// Like `Data`, but the bytes are at the same offset in this file of the spool.
    Spooled {
        file: u64,
        at: u64,
        len: u32,
    },
    /// Allocates all blocks of the preceding `File`, after its data.
    Allocate,
    /// Ends a difference that leads to a snapshot.
    Trailer(Trailer),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trailer {
    /// The snapshot's id, which identifies the stream in place of its checksum.
    pub(crate) id: u64,
    pub(crate) slice: Option<Slice>,
    /// The time since a comparison of all content last ended, provided that the slice matches.
    pub(crate) verified_ago: Option<Duration>,
}

/// A part of a volume that the scrub compares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slice {
    pub(crate) from: Cursor,
    /// Exclusive; `None` is the end of the volume.
    pub(crate) to: Option<Cursor>,
    pub(crate) digest: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(crate) name: RelPath,
    pub(crate) offset: u64,
}

impl Versioned for StreamStep {
    const TAG: u8 = b'd';
    const VERSION: u8 = 1;
    /// Extended attributes dominate the size, at up to 64 KiB each.
    const LIMIT: usize = 1024 * 1024;
}

/// One element of an inventory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InventoryItem {
    Directory {
        name: RelPath,
        meta: FileMeta,
    },
    File {
        name: RelPath,
        len: u64,
        meta: FileMeta,
    },
    /// Page hashes of the preceding `File`. They follow the element, 8 bytes each.
    Hashes {
        part: u64,
        count: u32,
    },
    Link {
        name: RelPath,
        to: RelPath,
    },
    Symlink {
        name: RelPath,
        target: Vec<u8>,
        meta: FileMeta,
    },
    Pipe {
        name: RelPath,
        meta: FileMeta,
    },
    /// An entry that a difference cannot create, and will remove.
    Other {
        name: RelPath,
    },
    /// The only element if the copy equals a snapshot that the writer has offered.
    Snapshot {
        id: u64,
    },
}

impl Versioned for InventoryItem {
    const TAG: u8 = b'p';
    const VERSION: u8 = 1;
    const LIMIT: usize = 1024 * 1024;
}

#[cfg(test)]
mod tests {
    use membership::wire::{decode, encode};

    use super::*;

    /// Fails when the wire format changes: append variants, or raise the version.
    #[test]
    fn wire_format_is_stable() {
        let name = || RelPath(b"a/b"[..].into());
        let meta = || FileMeta {
            mode: 0o4751,
            owner: 1000,
            group: 7,
            time: (-1, 999_999_999),
            attributes: vec![(b"user.x".to_vec(), b"\0".to_vec())],
        };
        let steps = [
            StreamStep::Begin { after: None },
            StreamStep::Begin { after: Some(300) },
            StreamStep::Stash { number: 1, name: name() },
            StreamStep::Remove { name: name() },
            StreamStep::Directory { name: RelPath::default() },
            StreamStep::File { name: name(), source: FileSource::Same, len: 5000, meta: meta() },
            StreamStep::File {
                name: name(),
                source: FileSource::New,
                len: 0,
                meta: FileMeta::default(),
            },
            StreamStep::File {
                name: name(),
                source: FileSource::Stash(1),
                len: 1,
                meta: FileMeta::default(),
            },
            StreamStep::Data { at: 4096, len: 904 },
            StreamStep::Hole { at: 0, len: 4096 },
            StreamStep::Link { name: name(), to: name() },
            StreamStep::Symlink { name: name(), target: b"/x".to_vec(), meta: FileMeta::default() },
            StreamStep::Pipe { name: name(), meta: FileMeta::default() },
            StreamStep::Finish { name: name(), meta: FileMeta::default() },
        ];
        let pieces = [
            InventoryItem::Directory { name: name(), meta: FileMeta::default() },
            InventoryItem::File { name: name(), len: 5000, meta: FileMeta::default() },
            InventoryItem::Hashes { part: 300, count: 64 },
            InventoryItem::Link { name: name(), to: name() },
            InventoryItem::Symlink {
                name: name(),
                target: b"/x".to_vec(),
                meta: FileMeta::default(),
            },
            InventoryItem::Pipe { name: name(), meta: FileMeta::default() },
            InventoryItem::Other { name: name() },
        ];
        let mut all: Vec<String> = Vec::new();
        for step in steps {
            let bytes = encode(&step).unwrap();
            assert_eq!(decode::<StreamStep>(&bytes).unwrap(), step);
            all.push(hex::encode(bytes));
        }
        for piece in pieces {
            let bytes = encode(&piece).unwrap();
            assert_eq!(decode::<InventoryItem>(&bytes).unwrap(), piece);
            all.push(hex::encode(bytes));
        }
        assert_eq!(all, GOLDEN);
    }

    const GOLDEN: [&str; 21] = [
        "64010000",
        "64010001fb2c01",
        "6401010103612f62",
        "64010203612f62",
        "64010300",
        "64010403612f6200fb8813fbe909fbe8030701fcffc99a3b0106757365722e780100",
        "64010403612f620100000000000000",
        "64010403612f62020101000000000000",
        "640105fb0010fb8803",
        "64010600fb0010",
        "64010703612f6203612f62",
        "64010803612f62022f78000000000000",
        "64010903612f62000000000000",
        "64010a03612f62000000000000",
        "70010003612f62000000000000",
        "70010103612f62fb8813000000000000",
        "700102fb2c0140",
        "70010303612f6203612f62",
        "70010403612f62022f78000000000000",
        "70010503612f62000000000000",
        "70010603612f62",
    ];

    #[test]
    fn wire_format_of_snapshots_is_stable() {
        let from = Cursor { name: RelPath(b"a"[..].into()), offset: 3 };
        let slice = Some(Slice { from, to: None, digest: 4 });
        let trailer =
            StreamStep::Trailer(Trailer { id: 2, slice, verified_ago: Some(Duration::new(5, 6)) });
        assert_eq!(encode(&trailer).unwrap(), [b'd', 1, 13, 2, 1, 1, b'a', 3, 0, 4, 1, 5, 6]);
        assert_eq!(encode(&InventoryItem::Snapshot { id: 2 }).unwrap(), [b'p', 1, 7, 2]);
    }

    #[test]
    fn paths_cannot_escape_the_volume() {
        for valid in ["", "a", "a/b", "..a/.b", "a b"] {
            assert!(RelPath(valid.as_bytes().into()).is_valid(), "{valid:?}");
        }
        for bad in ["/", "/a", "a/", "a//b", ".", "..", "a/..", "../a", "a/./b", "a\0b"] {
            assert!(!RelPath(bad.as_bytes().into()).is_valid(), "{bad:?}");
        }
        assert!(!RelPath(vec![b'a'; MAX_PATH_BYTES + 1].into()).is_valid());
    }
}
