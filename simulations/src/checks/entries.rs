//! All that was written into volumes whose data follows their replica, and on which disks it is.
//!
//! Every entry of a run is known with the one that it was written after. So the last entry of a disk says all that is on it, and of
//! two disks whether one has everything of the other.

use std::collections::{BTreeMap, BTreeSet};

use crate::links::HostIx;
use crate::seen::{Data, Seen};
use crate::time::At;
use crate::volumes::{Entry, NOTHING};

#[derive(Clone, Debug)]
pub struct Written {
    pub at: At,
    pub after: Entry,
    pub volume: String,
}

#[derive(Debug, Default)]
pub struct Entries {
    /// The first is 1.
    all: Vec<Written>,
    /// What stands last in each volume of each host.
    pub last: BTreeMap<(HostIx, String), Entry>,
    /// The same of what was set aside, by the names it has now.
    kept: BTreeMap<(HostIx, String), Entry>,
    /// What stood last on disks that are gone: nobody can be asked for it.
    gone: Vec<Entry>,
}

impl Entries {
    pub(super) fn see(&mut self, at: At, seen: &Seen) {
        match seen {
            Seen::VolumesLost { host } => self.disk_lost(*host),
            Seen::Volume { host, volume, what } => {
                let key = (*host, volume.clone());
                match what {
                    Data::Deleted => self.gone.extend(self.last.remove(&key)),
                    Data::Unpacked { entry, kept } => {
                        self.all.push(Written { at, after: NOTHING, volume: volume.clone() });
                        self.kept.insert((*host, kept.clone()), *entry);
                    }
                    Data::Wrote { entry, after, .. } | Data::Edited { entry, after } => {
                        self.all.push(Written { at, after: *after, volume: volume.clone() });
                        self.last.insert(key, *entry);
                    }
                    Data::Became { last } => drop(self.last.insert(key, *last)),
                    Data::Aside { kept } => {
                        let last = self.last.insert(key, NOTHING).unwrap_or(NOTHING);
                        self.kept.insert((*host, kept.clone()), last);
                    }
                    Data::Promoted { kept } => {
                        let last = self.kept.remove(&(*host, kept.clone())).unwrap_or(NOTHING);
                        self.last.insert(key, last);
                    }
                    Data::Shared
                    | Data::Starts { .. }
                    | Data::Begins { .. }
                    | Data::TakenOver
                    | Data::StartsCorrupt { .. } => {}
                }
            }
            _ => {}
        }
    }

    fn disk_lost(&mut self, host: HostIx) {
        for all in [&mut self.last, &mut self.kept] {
            let gone = all.iter().filter(|((of, _), _)| *of == host).map(|(_, last)| *last);
            self.gone.extend(gone);
            all.retain(|(of, _), _| *of != host);
        }
    }

    pub fn get(&self, entry: Entry) -> Option<&Written> {
        self.all.get(usize::try_from(entry).ok()?.checked_sub(1)?)
    }

    /// Where `end` has all of `start` in it: the entries that it has more, the latest first.
    pub fn beyond(&self, start: Entry, end: Entry) -> Option<Vec<Entry>> {
        let (mut more, mut at) = (Vec::new(), end);
        // An entry has a higher number than what it was written after.
        while at > start {
            more.push(at);
            at = self.get(at)?.after;
        }
        (at == start).then_some(more)
    }

    /// What is on no disk any more, though no disk was lost that had it; by volume.
    pub(super) fn missing(&self) -> BTreeMap<&str, Vec<Entry>> {
        let mut there: BTreeSet<Entry> = BTreeSet::new();
        for last in self.last.values().chain(self.kept.values()).chain(&self.gone) {
            let mut entry = *last;
            while entry != NOTHING && there.insert(entry) {
                entry = self.get(entry).map_or(NOTHING, |written| written.after);
            }
        }
        let mut missing: BTreeMap<&str, Vec<Entry>> = BTreeMap::new();
        for (entry, written) in (1..).zip(&self.all) {
            if !there.contains(&entry) {
                missing.entry(&written.volume).or_default().push(entry);
            }
        }
        missing
    }
}
