//! How much room a difference takes on the disk beyond what it gives back, worked out before anything is changed: packed it tells
//! nothing of that.

use std::os::unix::fs::MetadataExt;

use crate::steps::{Name, Source, Step};
use crate::tree::{BLOCK, Found, Kind, Tree};

#[derive(Debug, Default)]
pub(crate) struct Growth {
    takes: u64,
    gives: u64,
    /// The allocated size of each file that is set aside.
    asides: Vec<u64>,
    /// The last file: how long it becomes, what it has already, and what came for it.
    file: Option<(u64, u64, u64)>,
}

impl Growth {
    /// Everything that is there goes first.
    pub(crate) fn of_a_whole_copy(all: &[Found]) -> Self {
        let files = all.iter().filter(|found| found.kind == Kind::File);
        Self { gives: files.map(|found| found.blocks * BLOCK).sum(), ..Self::default() }
    }

    pub(crate) fn see(&mut self, step: &Step, tree: &Tree) {
        match step {
            Step::Aside { name, .. } => self.asides.push(tree.room_of(name)),
            Step::File { name, source, len, .. } => {
                self.end_file();
                let there = match source {
                    Source::Same => tree.room_of(name),
                    Source::Aside(number) => {
                        self.asides.get(*number as usize).copied().unwrap_or(0)
                    }
                    Source::New => {
                        self.gives += tree.room_of(name);
                        0
                    }
                };
                self.file = Some((*len, there, 0));
            }
            Step::Data { len, .. } => {
                if let Some((_, _, came)) = &mut self.file {
                    *came += u64::from(*len);
                }
            }
            Step::Remove { name } => self.gives += tree.room_of(name),
            _ => {}
        }
    }

    /// What is written over something takes no room.
    fn end_file(&mut self) {
        if let Some((len, there, came)) = self.file.take() {
            self.takes += came.min(len.saturating_sub(there));
        }
    }

    pub(crate) fn bytes(mut self) -> u64 {
        self.end_file();
        self.takes.saturating_sub(self.gives)
    }
}

impl Tree {
    /// What removing a file would give back, or what it has to be written over; nothing for all else.
    fn room_of(&self, name: &Name) -> u64 {
        let found = self.file(name, rustix::fs::OFlags::RDONLY).and_then(|file| file.metadata());
        found.map_or(0, |found| found.blocks() * BLOCK)
    }
}
