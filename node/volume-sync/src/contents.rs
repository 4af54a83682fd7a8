//! The entries of a volume at one moment: a listing of a plain directory, or a snapshot or a tracked directory in which they are looked
//! up as needed. All have the same fingerprint, so each can check a seal that another has made.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::footprint::{Expected, Footprint, Watch};
use crate::steps::RelPath;
use crate::subvolume::store::{SubvolumeSnapshot, Summary, current_snapshot};
use crate::subvolume::view::View;
use crate::tracking::{self, Totals};
use crate::tree::{BLOCK, FileKind, Tree, TreeEntry};
use crate::{Error, seal};

pub(crate) enum Contents {
    /// Sorted by path.
    Listing(Vec<TreeEntry>),
    Snapshot(SubvolumeSnapshot),
    /// Only the totals are those of the moment; entries are looked up in the directory as it is now.
    Tracked(PathBuf, Totals),
}

impl Contents {
    pub(crate) fn read(data: &Path) -> Result<Self, Error> {
        match current_snapshot(data) {
            Some(snapshot) => Ok(Self::Snapshot(snapshot)),
            None => Ok(Self::walked(data, Tree::open(data)?.walk(None)?)),
        }
    }

    /// Like [`Self::read`], with the guarantee of [`seal::settled_walk`].
    pub(crate) fn read_settled(data: &Path) -> Result<Self, Error> {
        match current_snapshot(data) {
            Some(snapshot) => Ok(Self::Snapshot(snapshot)),
            None => Ok(Self::walked(data, seal::settled_walk(data)?)),
        }
    }

    /// A tracker that disagrees with a walk is verified, so that later readings agree with this one.
    pub(crate) fn walked(data: &Path, entries: Vec<TreeEntry>) -> Self {
        let tracked = Self::tracked(data, None);
        if tracked.is_some_and(|tracked| tracked.fingerprint() != seal::fingerprint(&entries)) {
            tracking::verify_tracking(data);
        }
        tracking::note_walk(data, entries.len());
        Self::Listing(entries)
    }

    /// Reads a tracked volume without a walk, and checks the entries with these `names` even if they have had no event.
    /// Callers must confirm a sign of an external change by a walk, because that costs the copy.
    pub(crate) fn tracked(data: &Path, names: Option<&BTreeSet<RelPath>>) -> Option<Self> {
        let totals = tracking::find(data)?.totals(names.into_iter().flatten())?;
        Some(Self::Tracked(data.into(), totals))
    }

    /// Like [`Self::tracked`], with the guarantee of [`seal::settled_walk`].
    pub(crate) fn tracked_settled(data: &Path, names: Option<&BTreeSet<RelPath>>) -> Option<Self> {
        let contents = Self::tracked(data, names)?;
        if let Self::Tracked(_, totals) = &contents {
            std::thread::sleep(totals.settled_at.saturating_duration_since(Instant::now()));
        }
        Some(contents)
    }

    /// Reads a volume after a difference, and returns whether nothing else has changed it.
    pub(crate) fn read_after(
        data: &Path,
        expected: &Expected,
        watch: &Watch,
    ) -> Result<(Self, bool), Error> {
        if let Some(names) = &watch.names
            && let Some(after) = Self::tracked_settled(data, Some(names))
            && after.meets(expected, watch)?
        {
            return Ok((after, true));
        }
        let after = Self::read_settled(data)?;
        let is_intact = after.meets(expected, watch)?;
        Ok((after, is_intact))
    }

    /// Returns contents that stay as they are when the volume is written.
    pub(crate) fn detach(self) -> Result<Self, Error> {
        match &self {
            Self::Tracked(data, _) => self.walk_unchanged(data).map(Self::Listing),
            _ => Ok(self),
        }
    }

    fn walk_unchanged(&self, data: &Path) -> Result<Vec<TreeEntry>, Error> {
        let entries = Tree::open(data)?.walk(None)?;
        if seal::fingerprint(&entries) == self.fingerprint() {
            return Ok(entries);
        }
        // The inspection that follows must see the change too.
        tracking::verify_tracking(data);
        Err(Error::BasisMismatch)
    }

    pub(crate) fn snapshot(&self) -> Option<&SubvolumeSnapshot> {
        if let Self::Snapshot(snapshot) = self { Some(snapshot) } else { None }
    }

    pub(crate) fn fingerprint(&self) -> u64 {
        match self {
            Self::Listing(entries) => seal::fingerprint(entries),
            Self::Snapshot(snapshot) => snapshot.record.summary.fingerprint,
            Self::Tracked(_, totals) => totals.summary.fingerprint,
        }
    }

    pub(crate) fn summary(&self) -> Summary {
        let entries = match self {
            Self::Listing(entries) => entries,
            Self::Snapshot(snapshot) => return snapshot.record.summary,
            Self::Tracked(_, totals) => return totals.summary,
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
            Self::Tracked(data, _) => {
                let Some(names) = names else {
                    return self.walk_unchanged(data)?.iter().try_for_each(visit);
                };
                let tree = Tree::open(data)?;
                return (names.iter())
                    .try_for_each(|name| tree.find(name)?.map_or(Ok(()), |found| visit(&found)));
            }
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

    /// Starts to watch files for a difference. Without a listing, only the `touched` ones are known.
    pub(crate) fn watch(&self, touched: &[TreeEntry]) -> Watch {
        match self {
            Self::Listing(entries) => Watch::new(entries),
            Self::Snapshot(_) => Watch::bounded(touched),
            Self::Tracked(..) => Watch::new(touched),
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
            Self::Tracked(data, _) => {
                let entries = match self.look_up_touched(data, footprint)? {
                    Some(touched) => touched,
                    None => self.walk_unchanged(data)?,
                };
                footprint.expect(&entries, self.fingerprint())
            }
        })
    }

    /// Returns the touched entries of a tracked volume with all their hard links, if they are still those of the fingerprint.
    fn look_up_touched(
        &self,
        data: &Path,
        footprint: &Footprint,
    ) -> Result<Option<Vec<TreeEntry>>, Error> {
        let Some((names, tracker)) = footprint.names.as_ref().zip(tracking::find(data)) else {
            return Ok(None);
        };
        let (tree, mut touched) = (Tree::open(data)?, Vec::new());
        for name in names {
            let Some(found) = tree.find(name)? else { continue };
            if found.kind == FileKind::Directory && footprint.clears(name) {
                tree.walk_below(vec![name.clone()], &mut touched, None)?;
            }
            touched.push(found);
        }
        let linked = touched
            .iter()
            .filter(|found| found.kind != FileKind::Directory && found.stamp.links > 1);
        let linked = Vec::from_iter(linked.map(|found| found.name.clone()));
        let Some(links) = tracker.links_of(&linked) else { return Ok(None) };
        for name in &links {
            touched.extend(tree.find(name)?);
        }
        touched.sort_by(|one, other| one.name.cmp(&other.name));
        touched.dedup_by(|one, other| one.name == other.name);
        let now = tracker.totals(touched.iter().map(|found| &found.name).chain(names));
        Ok(now.is_some_and(|now| now.summary.fingerprint == self.fingerprint()).then_some(touched))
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
