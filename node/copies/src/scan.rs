//! Finds what differs from what the other side has, and writes the steps that bring it there.
//!
//! Names are compared first, without opening anything: what has moved is set aside there and what is gone is removed. Then the
//! files whose stamps have changed are read and compared page by page. Nothing is kept but hashes, however much differs.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use rustix::fs::{OFlags, readlinkat};

use crate::Error;
use crate::known::{Body, Known, Stirred, Thing};
use crate::looks::Looks;
use crate::packing::Gathering;
use crate::pages::{PART, Pages, Run};
use crate::reading::{self, Part, Wanted};
use crate::sources::{Begin, Sources};
use crate::steps::{Name, Source, Step};
use crate::tree::{Found, Kind, Tree, is_gone};

/// What the other side has once it has taken the steps.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) removed: Vec<Name>,
    pub(crate) found: Vec<(Name, Known)>,
}

/// What a scan came to; see [`crate::Difference`].
#[derive(Debug, Default)]
pub(crate) struct Done {
    pub(crate) files: u64,
    pub(crate) read: u64,
    pub(crate) differ: u64,
    pub(crate) left_out: u64,
    pub(crate) steps: u64,
    pub(crate) changes: Changes,
}

pub(crate) struct Scan<'a, 'g> {
    sources: &'a Sources<'a>,
    stirred: &'a HashMap<u64, Stirred>,
    tree: &'a Tree,
    until: Option<Instant>,
    gathering: &'g mut Gathering,
    /// Files that are another one there than before under their first name, so that other names have to be linked anew.
    replaced: HashSet<u64>,
    /// What was listed and is gone since. Only where nobody is frozen.
    missing: HashSet<&'a Name>,
    /// Folders to look at, and whether something was made or removed there: their time has to be set again.
    folders: BTreeMap<Name, bool>,
    done: Done,
}

impl<'a, 'g> Scan<'a, 'g> {
    pub(crate) fn new(
        sources: &'a Sources<'a>,
        stirred: &'a HashMap<u64, Stirred>,
        tree: &'a Tree,
        until: Option<Instant>,
        gathering: &'g mut Gathering,
    ) -> Self {
        Self {
            sources,
            stirred,
            tree,
            until,
            gathering,
            replaced: HashSet::new(),
            missing: HashSet::new(),
            folders: BTreeMap::new(),
            done: Done::default(),
        }
    }

    pub(crate) fn run(mut self, after: Option<u64>) -> Result<Done, Error> {
        self.gathering.put(&Step::Begin { after })?;
        let (mut known, mut changed) = (0, Vec::new());
        for found in self.sources.found {
            let before = self.sources.known.get(&found.name);
            known += usize::from(before.is_some());
            self.done.left_out += u64::from(found.kind == Kind::Other);
            if !before.is_some_and(|before| before.is_still(found)) {
                changed.push(found);
            }
        }
        let begins = self.set_aside(&changed)?;
        if known < self.sources.known.len() {
            self.remove_the_vanished()?;
        }
        for found in changed {
            self.in_time()?;
            let parent = found.name.parent();
            if parent.is_some_and(|parent| self.missing.contains(&parent)) {
                self.missing.insert(&found.name);
                continue;
            }
            let begin = begins.get(&found.name).copied();
            match self.one(found, begin) {
                Ok(Some(thing)) => self.know(found, thing),
                Ok(None) => {}
                // It will be missed by the next difference.
                Err(Error::File { cause, .. }) if is_gone(&cause) => {
                    self.missing.insert(&found.name);
                }
                Err(error) => return Err(error),
            }
        }
        self.finish_folders()?;
        self.in_time()?;
        Ok(self.done)
    }

    fn in_time(&self) -> Result<(), Error> {
        match self.until {
            Some(until) if Instant::now() > until => Err(Error::TooSlow),
            _ => Ok(()),
        }
    }

    fn put(&mut self, step: &Step) -> Result<(), Error> {
        self.done.steps += 1;
        self.gathering.put(step)
    }

    /// Something was made or removed under this name.
    fn touch(&mut self, name: &Name) {
        if let Some(parent) = name.parent() {
            self.folders.insert(parent, true);
        }
    }

    /// What is known of it from when everybody went on, if it did not change since.
    fn stirred(&self, found: &Found) -> Option<&'a Stirred> {
        self.stirred.get(&found.stamp.inode).filter(|stirred| stirred.stamp == found.stamp)
    }

    fn know(&mut self, found: &Found, thing: Thing) {
        let before = self.sources.known.get(&found.name);
        let settled =
            before.is_some_and(|before| before.is_still(found)) || self.stirred(found).is_some();
        let confirmed = self.stirred(found).is_some_and(|stirred| stirred.confirmed);
        let known = Known { stamp: Some(found.stamp), settled, confirmed, thing };
        self.done.changes.found.push((found.name.clone(), known));
    }

    /// What each changed file begins with, by its first name. Before anything is removed or written over.
    fn set_aside(
        &mut self,
        changed: &[&'a Found],
    ) -> Result<HashMap<&'a Name, (Source, Option<&'a Body>)>, Error> {
        let mut begins = HashMap::new();
        let mut number = 0;
        for found in changed.iter().copied().filter(|found| found.kind == Kind::File) {
            if self.sources.names(found).first().is_some_and(|first| **first != found.name) {
                continue;
            }
            let begin = match self.sources.choose(found) {
                Begin::Nothing => (Source::New, None),
                Begin::Same(body) => (Source::Same, Some(body)),
                Begin::Moved(name, body) => {
                    self.put(&Step::Aside { number, name: name.clone() })?;
                    number += 1;
                    (Source::Aside(number - 1), Some(body))
                }
            };
            if begin.0 != Source::Same {
                self.replaced.insert(found.stamp.inode);
            }
            begins.insert(&found.name, begin);
        }
        Ok(begins)
    }

    fn remove_the_vanished(&mut self) -> Result<(), Error> {
        let known = self.sources.known;
        let found: HashSet<&Name> = self.sources.found.iter().map(|found| &found.name).collect();
        let vanished: BTreeSet<&Name> = known.keys().filter(|name| !found.contains(name)).collect();
        for name in &vanished {
            let parent = name.parent();
            // What is in a folder goes with it.
            if !parent.as_ref().is_some_and(|parent| vanished.contains(parent)) {
                self.put(&Step::Remove { name: (*name).clone() })?;
                self.touch(name);
            }
        }
        self.done.changes.removed = vanished.into_iter().cloned().collect();
        Ok(())
    }

    /// Writes the steps for one name. None: it is a folder, which is finished later.
    fn one(
        &mut self,
        found: &'a Found,
        begin: Option<(Source, Option<&'a Body>)>,
    ) -> Result<Option<Thing>, Error> {
        let name = &found.name;
        let before = self.sources.known.get(name).map(|known| &known.thing);
        let (thing, step) = match found.kind {
            Kind::File => match begin {
                Some((source, body)) => return self.file(found, source, body).map(Some),
                None => return self.link(found, before),
            },
            Kind::Folder => {
                if !matches!(before, Some(Thing::Folder(_))) {
                    self.put(&Step::Folder { name: name.clone() })?;
                    self.touch(name);
                }
                self.folders.entry(name.clone()).or_insert(false);
                return Ok(None);
            }
            Kind::Symlink => {
                let target = self.tree.place(name).and_then(|(folder, last)| {
                    Ok(readlinkat(&folder, last, Vec::new())?.into_bytes())
                });
                let target = target.map_err(Error::file("read", &self.tree.full(name)))?;
                let looks = Looks::plain(found);
                if matches!(before, Some(Thing::Symlink(old, l)) if *old == target && *l == looks) {
                    return Ok(before.cloned());
                }
                let step = Step::Symlink {
                    name: name.clone(),
                    target: target.clone(),
                    looks: looks.clone(),
                };
                (Thing::Symlink(target, looks), step)
            }
            Kind::Pipe => {
                let looks = Looks::plain(found);
                if matches!(before, Some(Thing::Pipe(old)) if *old == looks) {
                    return Ok(before.cloned());
                }
                (Thing::Pipe(looks.clone()), Step::Pipe { name: name.clone(), looks })
            }
            Kind::Other => {
                if matches!(before, None | Some(Thing::Nothing)) {
                    return Ok(Some(Thing::Nothing));
                }
                (Thing::Nothing, Step::Remove { name: name.clone() })
            }
        };
        self.put(&step)?;
        self.touch(name);
        Ok(Some(thing))
    }

    /// A name that is not the first one of its file.
    fn link(&mut self, found: &'a Found, before: Option<&Thing>) -> Result<Option<Thing>, Error> {
        let name = &found.name;
        let Some(to) = self.sources.names(found).first().copied() else { return Ok(None) };
        if self.missing.contains(to) {
            self.missing.insert(name);
            return Ok(None);
        }
        let is_there = matches!(before, Some(Thing::Link(old)) if old == to)
            && !self.replaced.contains(&found.stamp.inode);
        if !is_there {
            self.put(&Step::Link { name: name.clone(), to: to.clone() })?;
            self.touch(name);
        }
        Ok(Some(Thing::Link(to.clone())))
    }

    fn file(
        &mut self,
        found: &'a Found,
        source: Source,
        before: Option<&Body>,
    ) -> Result<Thing, Error> {
        let name = &found.name;
        let failed = |error: io::Error| Error::file("read", &self.tree.full(name))(error);
        let file = self.tree.file(name, OFlags::RDONLY).map_err(failed)?;
        let looks = Looks::of(found, &file).map_err(failed)?;
        let len = found.stamp.len;
        let mut first = Some(Step::File { name: name.clone(), source, len, looks: looks.clone() });
        if source != Source::Same || before.is_none_or(|old| old.len != len || old.looks != looks) {
            self.first(&mut first)?;
        }
        if source != Source::Same {
            self.touch(name);
        }
        self.done.files += 1;
        let old = before.map(|before| before.pages.clone()).unwrap_or_default();
        let fresh = self.stirred(found).and_then(|stirred| stirred.pages.clone());
        let pages = self.pages(name, (&file, len), &old, fresh, &mut first)?;
        let names = self.sources.names(found).len().max(1);
        Ok(Thing::File(Body { looks, len, pages, names }))
    }

    /// Says which file the next data belong to, unless that was said.
    fn first(&mut self, step: &mut Option<Step>) -> Result<(), Error> {
        step.take().map_or(Ok(()), |step| self.put(&step))
    }

    fn pages(
        &mut self,
        name: &Name,
        (file, len): (&File, u64),
        old: &Pages,
        fresh: Option<Arc<Pages>>,
        first: &mut Option<Step>,
    ) -> Result<Arc<Pages>, Error> {
        let failed = Error::file("read", &self.tree.full(name));
        let mut pages = Pages::default();
        let wanted = match &fresh {
            Some(fresh) => Wanted::Differing(old, fresh),
            None => Wanted::Data(old),
        };
        let read = reading::parts(file, len, wanted, &mut |part| {
            self.in_time()?;
            self.part(part, first)?;
            pages.push(part.number, &part.hashes);
            Ok(())
        });
        read.map_err(|error| error.or(failed))?;
        Ok(fresh.unwrap_or_else(|| Arc::new(pages)))
    }

    fn part(&mut self, part: &Part, first: &mut Option<Step>) -> Result<(), Error> {
        self.done.read += part.len as u64;
        let mut bytes = part.bytes.as_slice();
        for run in &part.runs {
            self.first(first)?;
            let begin = part.number * PART as u64;
            match *run {
                Run::Data(from, to) => {
                    let len = (to - from) as u32;
                    self.put(&Step::Data { at: begin + from as u64, len })?;
                    let (data, rest) = bytes.split_at(to - from);
                    self.gathering.bytes(data)?;
                    bytes = rest;
                    self.done.differ += u64::from(len);
                }
                Run::Zeros(from, to) => {
                    let len = (to - from) as u64;
                    self.put(&Step::Hole { at: begin + from as u64, len })?;
                }
            }
        }
        Ok(())
    }

    /// Owner, permissions and time of folders, from the innermost on: whatever is done in a folder changes its time.
    fn finish_folders(&mut self) -> Result<(), Error> {
        let folders = std::mem::take(&mut self.folders);
        let sources = self.sources;
        for (name, touched) in folders.iter().rev() {
            let Ok(at) = sources.found.binary_search_by(|found| found.name.cmp(name)) else {
                continue;
            };
            let found = &sources.found[at];
            if found.kind != Kind::Folder {
                continue;
            }
            let looks = match self.tree.folder(&name.0).and_then(|fd| Looks::of(found, fd)) {
                Err(error) if is_gone(&error) => continue,
                looks => looks.map_err(Error::file("read", &self.tree.full(name)))?,
            };
            let before = sources.known.get(name).map(|known| &known.thing);
            if *touched || !matches!(before, Some(Thing::Folder(old)) if *old == looks) {
                self.put(&Step::Finish { name: name.clone(), looks: looks.clone() })?;
            }
            self.know(found, Thing::Folder(looks));
        }
        Ok(())
    }
}
