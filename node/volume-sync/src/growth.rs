//! Estimates the net disk space that a difference needs, before anything is changed. Its compressed size is no
//! indication of that.

use std::os::unix::fs::MetadataExt;

use crate::steps::{FileSource, RelPath, StreamStep};
use crate::tree::{BLOCK, FileKind, Tree, TreeEntry};

#[derive(Debug, Default)]
pub(crate) struct Growth {
    allocated: u64,
    freed: u64,
    /// All data bytes. Where a snapshot keeps the old blocks, each needs new space.
    pub(crate) written: u64,
    /// The allocated size of each stashed file.
    stashed: Vec<u64>,
    /// For the current file: its final length, its allocated size, and the data bytes received.
    file: Option<(u64, u64, u64)>,
}

impl Growth {
    /// Starts an estimate for a full transfer, which first removes all existing files.
    pub(crate) fn for_full_transfer(all: &[TreeEntry]) -> Self {
        let files = all.iter().filter(|found| found.kind == FileKind::File);
        Self { freed: files.map(|found| found.blocks * BLOCK).sum(), ..Self::default() }
    }

    pub(crate) fn record(&mut self, step: &StreamStep, tree: &Tree) {
        match step {
            StreamStep::Stash { name, .. } => self.stashed.push(tree.allocated_size(name)),
            StreamStep::File { name, source, len, .. } => {
                self.end_file();
                let existing = match source {
                    FileSource::Same => tree.allocated_size(name),
                    FileSource::Stash(number) => {
                        self.stashed.get(*number as usize).copied().unwrap_or(0)
                    }
                    FileSource::New => {
                        self.freed += tree.allocated_size(name);
                        0
                    }
                };
                self.file = Some((*len, existing, 0));
            }
            StreamStep::Allocate => {
                if let Some((len, _, received)) = &mut self.file {
                    *received = *len;
                }
            }
            StreamStep::Data { len, .. } | StreamStep::Spooled { len, .. } => {
                self.written += u64::from(*len);
                if let Some((_, _, received)) = &mut self.file {
                    *received += u64::from(*len);
                }
            }
            StreamStep::Remove { name } => self.freed += tree.allocated_size(name),
            _ => {}
        }
    }

    /// Accounts for the current file. Overwriting allocated data needs no extra space.
    fn end_file(&mut self) {
        if let Some((len, existing, received)) = self.file.take() {
            self.allocated =
                self.allocated.saturating_add(received.min(len.saturating_sub(existing)));
        }
    }

    pub(crate) fn bytes(mut self) -> u64 {
        self.end_file();
        self.allocated.saturating_sub(self.freed)
    }
}

impl Tree {
    /// Returns a regular file's allocated size, or 0 for any other entry.
    fn allocated_size(&self, name: &RelPath) -> u64 {
        let found = self.file(name, rustix::fs::OFlags::RDONLY).and_then(|file| file.metadata());
        found.map_or(0, |found| found.blocks() * BLOCK)
    }
}
