//! The entries of a volume at one moment: a listing of a plain directory, or a snapshot in which they are looked up as needed.
//! Both have the same fingerprint, so either can check a seal that the other has made.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;

use crate::footprint::{Expected, Footprint, Watch};
use crate::steps::RelPath;
use crate::subvolume::store::{Snapshot, Summary, current_snapshot};
use crate::subvolume::view::View;
use crate::tree::{BLOCK, FileKind, Tree, TreeEntry};
use crate::{Error, seal};

pub(crate) enum Contents {
    /// Sorted by path.
    Listing(Vec<TreeEntry>),
    Snapshot(Snapshot),
}

impl Contents {
    pub(crate) fn read(data: &Path) -> Result<Self, Error> {
        match current_snapshot(data) {
            Some(snapshot) => Ok(Self::Snapshot(snapshot)),
            None => Tree::open(data)?.walk(None).map(Self::Listing),
        }
    }

    /// Like [`Self::read`], with the guarantee of [`seal::settled_walk`].
    pub(crate) fn read_settled(data: &Path) -> Result<Self, Error> {
        match current_snapshot(data) {
            Some(snapshot) => Ok(Self::Snapshot(snapshot)),
            None => seal::settled_walk(data).map(Self::Listing),
        }
    }

    pub(crate) fn snapshot(&self) -> Option<&Snapshot> {
        if let Self::Snapshot(snapshot) = self { Some(snapshot) } else { None }
    }

    pub(crate) fn fingerprint(&self) -> u64 {
        match self {
            Self::Listing(entries) => seal::fingerprint(entries),
            Self::Snapshot(snapshot) => snapshot.record.summary.fingerprint,
        }
    }

    pub(crate) fn summary(&self) -> Summary {
        let entries = match self {
            Self::Listing(entries) => entries,
            Self::Snapshot(snapshot) => return snapshot.record.summary,
        };
        let mut linked = HashSet::new();
        let counted = entries.iter().filter(|found| match found.kind {
            FileKind::Other => false,
            FileKind::File if found.stamp.links > 1 => linked.insert(found.stamp.inode),
            _ => true,
        });
        let bytes = counted.map(|found| found.blocks * BLOCK).sum();
        Summary { fingerprint: self.fingerprint(), entries: entries.len() as u64, bytes }
    }

    /// Visits entries once each, in path order: at least those with these names, or all for `None`.
    pub(crate) fn visit(
        &self,
        names: Option<&BTreeSet<RelPath>>,
        visit: &mut dyn FnMut(&TreeEntry) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let view = match self {
            Self::Listing(entries) => return entries.iter().try_for_each(visit),
            Self::Snapshot(snapshot) => snapshot.view()?,
        };
        if let Some(names) = names {
            return names
                .iter()
                .try_for_each(|name| view.find(name)?.map_or(Ok(()), |found| visit(&found)));
        }
        let mut walk = view.walk(RelPath::default());
        while let Some(found) = walk.next()? {
            visit(&found)?;
        }
        Ok(())
    }

    /// Starts to watch files for a difference. Of a snapshot, only the `touched` ones are known.
    pub(crate) fn watch(&self, touched: &[TreeEntry]) -> Watch {
        match self {
            Self::Listing(entries) => Watch::new(entries),
            Self::Snapshot(_) => Watch::bounded(touched),
        }
    }

    /// Returns the state that a difference should leave, and the entries that it touches.
    pub(crate) fn expect(
        &self,
        footprint: &mut Footprint,
    ) -> Result<(Expected, Vec<TreeEntry>), Error> {
        Ok(match self {
            Self::Listing(entries) => footprint.expect(entries, self.fingerprint()),
            Self::Snapshot(snapshot) => {
                let touched = self.find_touched(&snapshot.view()?, footprint)?;
                footprint.expect(&touched, self.fingerprint())
            }
        })
    }

    /// Returns the touched entries of a snapshot with all their hard links.
    fn find_touched(&self, view: &View, footprint: &Footprint) -> Result<Vec<TreeEntry>, Error> {
        let mut touched = BTreeMap::new();
        self.visit(footprint.names.as_ref(), &mut |found| {
            if footprint.touches(&found.name)
                && touched.insert(found.name.clone(), found.clone()).is_none()
                && footprint.clears(&found.name)
            {
                let mut walk = view.walk_below(found.name.clone());
                while let Some(below) = walk.next()? {
                    touched.insert(below.name.clone(), below);
                }
            }
            Ok(())
        })?;
        let linked = touched.values().filter(|found| found.stamp.links > 1);
        for inode in linked.map(|found| found.stamp.inode).collect::<BTreeSet<_>>() {
            for name in view.paths(inode)? {
                touched.extend(view.find(&name)?.map(|found| (name, found)));
            }
        }
        Ok(touched.into_values().collect())
    }

    /// Whether nothing but a difference has changed the volume.
    pub(crate) fn meets(&self, expected: &Expected, watch: &Watch) -> Result<bool, Error> {
        let (mut untouched, mut present, mut is_intact) =
            (self.fingerprint(), 0, !watch.saw_external_change);
        self.visit(watch.names.as_ref(), &mut |found| {
            let key = crate::footprint::key(&found.name.0);
            let is_required = expected.required.contains(&key);
            if is_required || expected.optional.contains(&key) {
                untouched = untouched.wrapping_sub(seal::entry_hash(found));
            }
            present += usize::from(is_required);
            is_intact &= watch.is_met_by(found);
            Ok(())
        })?;
        Ok(is_intact && untouched == expected.untouched && present == expected.required.len())
    }
}
