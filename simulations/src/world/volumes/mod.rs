//! The driver of volumes whose data follows their replica, as the daemon has it: it does what the core says of each, and tells the
//! core how far it is.
//!
//! What it remembers goes with the process; what is on the disks ([`crate::volumes`]) stays. Containers write whether anybody looks
//! after them or not.

mod begin;
mod follow;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use membership::time::Instant;
use node::io::command::{Command, CommandError, Reply};
use node::io::volumes::{Duties, Duty, Lease, Leases, News, Part};
use node::io::{CommandId, Input};

pub use self::follow::Round;
use self::follow::Stream;
pub use self::write::{Writer, Writes};
use super::{Event, World};
use crate::engine::{Boot, Mood};
use crate::links::HostIx;
use crate::seen::{Data, Seen};
use crate::time::{At, Span};
use crate::volumes::{Kept, Mark, NOTHING, Volume};

/// The numbers of its commands begin here. Operators never come so far.
const FIRST: u64 = 1 << 62;
/// How often it looks at what is due.
const LOOK: Span = Span::ms(500);
/// After something went wrong it is tried again after this.
const AGAIN: Span = Span::secs(3);
/// A member that has confirmed nothing for so long is behind.
const BEHIND: Span = Span::secs(30);
/// How often the core is told who has copies, if that has changed.
const TELL_EVERY: Span = Span::secs(2);
/// How long a copy that nobody needs is kept.
const UNNEEDED: Span = Span::secs(60);

/// Ways in which the driver is broken on purpose, to see that the checks see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sloppy {
    /// What has changed is sent every minute.
    SendsSeldom,
    /// What was written here alone makes room for a copy without being set aside.
    KeepsNothing,
    /// An older state is put back while a container writes.
    WritesBeneath,
    /// Changes are sent while there are none.
    NeverRests,
    /// Containers write on when nobody lends them the volume any more.
    NeverStandsStill,
    /// Who wrote last goes on with whatever its folder has, and gives that to the others.
    TrustsItsFolder,
    /// What a process has set aside, the next one does not list.
    ForgetsWhatItKept,
}

/// What a process knows of its volumes.
#[derive(Debug, Default)]
pub struct Driver {
    duties: Arc<Duties>,
    works: BTreeMap<String, Work>,
    /// When the core is told again of what was set aside and is not listed, by the names it has now.
    asides: BTreeMap<String, At>,
    started: At,
    look_at: Option<At>,
    next: u64,
    asked: BTreeMap<CommandId, (String, Asked)>,
}

#[derive(Clone, Debug)]
enum Asked {
    Ready,
    Copied(BTreeSet<NodeId>),
    Aside(String),
    Waits,
}

/// What is done about one volume.
#[derive(Debug, Default)]
struct Work {
    /// Since when it has the present duty.
    since: At,
    /// Nothing is to be done before.
    next: At,
    /// The duty is done, but for what goes on.
    done: bool,
    /// A command about it is on its way to the core.
    asking: bool,
    follows: Option<NodeId>,
    stream: Option<Stream>,
    heard: Freshness,
    /// Members that follow what is written here, and when each confirmed last that it has everything.
    followers: BTreeMap<NodeId, At>,
    told: Option<BTreeSet<NodeId>>,
    why: String,
    /// Counts the moments of this writer.
    moment: u64,
    /// The latest moment when a task began to write here: those up to it say nothing of what it wrote.
    writes_since: u64,
}

/// What this host's copy is worth.
#[derive(Clone, Copy, Debug, Default)]
struct Freshness {
    writer: Option<NodeId>,
    /// When the writer was heard last.
    at: Option<At>,
    /// When the copy was as the original.
    equal_at: Option<At>,
    /// Nobody writes the original any more, and all of it is here.
    last: bool,
    /// This host ceased to follow, and the writer went on.
    left: bool,
}

impl Driver {
    pub(super) fn begin_at(&mut self, now: At) {
        self.started = now;
    }
}

impl World {
    pub(super) fn hand_volumes(&mut self, ix: HostIx, duties: Arc<Duties>) {
        let now = self.now;
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        let driver = &mut process.volumes;
        driver.works.retain(|name, _| duties.contains_key(name));
        for (name, duty) in duties.iter() {
            let work = driver.works.entry(name.clone()).or_default();
            let writes = |duty: &Duty| matches!(duty.part, Part::Writes { running: true, .. });
            if writes(duty) && !driver.duties.get(name).is_some_and(writes) {
                work.writes_since = work.moment;
            }
            let before = driver.duties.get(name).cloned();
            if before.map(|before| Duty { copied: duty.copied, ..before }).as_ref() != Some(duty) {
                (work.since, work.next, work.done) = (now, now, false);
                (work.told, work.why) = (None, String::new());
            }
        }
        driver.duties = duties;
        self.plan_look(ix, Span::ms(20));
    }

    pub(super) fn hand_leases(&mut self, ix: HostIx, leases: &Leases) {
        let host = &mut self.hosts[ix.i()];
        let before = std::mem::take(&mut host.leases);
        let until = |(name, lease): (&String, &Lease)| {
            // What a new process does not know yet is as the one before it said.
            let known = lease.until != Instant::default();
            let until = if known { host.moment(lease.until) } else { *before.get(name)? };
            Some((name.clone(), until))
        };
        host.leases = leases.iter().filter_map(until).collect();
    }

    fn plan_look(&mut self, ix: HostIx, after: Span) {
        let at = self.now + after;
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        if process.volumes.look_at.is_none_or(|planned| at < planned) {
            process.volumes.look_at = Some(at);
            let boot = process.boot;
            self.queue.push(at, Event::Volumes { host: ix, boot, at });
        }
    }

    fn work(&mut self, ix: HostIx, name: &str) -> Option<&mut Work> {
        self.hosts[ix.i()].process.as_mut()?.volumes.works.get_mut(name)
    }

    fn duty(&self, ix: HostIx, name: &str) -> Option<&Duty> {
        self.hosts[ix.i()].process.as_ref()?.volumes.duties.get(name)
    }

    /// The tenure that a host's folder is marked with, if it is whole.
    fn epoch_of(&self, ix: HostIx, name: &str) -> Option<u64> {
        self.hosts[ix.i()].volumes.here.get(name)?.epoch()
    }

    /// See [`Duty::doubts`].
    fn doubts(&self, ix: HostIx, name: &str) -> bool {
        let doubts = |duty: &Duty| duty.doubts(self.hosts[ix.i()].id, self.epoch_of(ix, name));
        self.sloppy != Some(Sloppy::TrustsItsFolder) && self.duty(ix, name).is_some_and(doubts)
    }

    /// Something else is in a host's folder than what was written there, or the folder is gone.
    pub fn spoil_volume(&mut self, ix: HostIx, name: &str, left: Option<Volume>) {
        let here = &mut self.hosts[ix.i()].volumes.here;
        here.remove(name);
        here.extend(left.map(|left| (name.to_owned(), left)));
        self.became(ix, name, left.map_or(NOTHING, |left| left.last));
    }

    pub(super) fn look_after_volumes(&mut self, ix: HostIx, boot: Boot, at: At) {
        let well = self.hosts[ix.i()].engine.mood() == Mood::Answers;
        let process = self.hosts[ix.i()].process.as_mut().filter(|process| process.boot == boot);
        let Some(process) = process.filter(|process| process.volumes.look_at == Some(at)) else {
            return;
        };
        process.volumes.look_at = None;
        let (duties, frozen) = (Arc::clone(&process.volumes.duties), process.frozen);
        if duties.is_empty() && self.hosts[ix.i()].volumes.kept.values().all(|kept| kept.listed) {
            return;
        }
        if !frozen && well {
            for (name, duty) in duties.iter() {
                self.follow(ix, name, duty);
                if let Some((asked, news)) = self.act(ix, name, duty) {
                    self.tell_core(ix, name, asked, news);
                }
            }
            self.tell_of_asides(ix);
        }
        self.plan_look(ix, LOOK);
    }

    fn act(&mut self, ix: HostIx, name: &str, duty: &Duty) -> Option<(Asked, News)> {
        let now = self.now;
        let work = self.work(ix, name)?;
        if work.asking || now < work.next {
            return None;
        }
        match &duty.part {
            Part::Writes { running, .. } => self.writes(ix, name, duty.epoch, *running),
            Part::Keeps { .. } => None,
            Part::Begins(begins) => self.begins(ix, name, begins),
            Part::Rests { .. } => {
                self.rests(ix, name);
                None
            }
            Part::Removed => {
                self.hosts[ix.i()].volumes.here.remove(name);
                None
            }
        }
    }

    /// Notes that the volume is written, and says which members have copies.
    fn writes(
        &mut self,
        ix: HostIx,
        name: &str,
        epoch: u64,
        running: bool,
    ) -> Option<(Asked, News)> {
        let now = self.now;
        if running && !self.work(ix, name)?.done {
            let Some(volume) = self.hosts[ix.i()].volumes.here.get_mut(name) else {
                // Its task has not made it yet.
                self.work(ix, name)?.next = now + AGAIN;
                return None;
            };
            volume.mark = Some(Mark::Written { epoch });
        }
        if running
            && self.sloppy == Some(Sloppy::WritesBeneath)
            && let Some(volume) = self.hosts[ix.i()].volumes.here.get_mut(name)
        {
            volume.last = volume.last.saturating_sub(3);
        }
        let doubts = self.doubts(ix, name);
        let work = self.work(ix, name)?;
        work.done = true;
        work.next = now + TELL_EVERY;
        let fresh = work.followers.iter().filter(|(_, at)| now.since(**at) < BEHIND);
        let to: BTreeSet<NodeId> = fresh.map(|(member, _)| *member).collect();
        // Who had it before this process may confirm it in a moment.
        let early = work.told.is_none() && now.since(work.since) < BEHIND && to.is_empty();
        // Those that are refused a folder which is in doubt have the data still.
        if work.told.as_ref() == Some(&to) || early || doubts {
            return None;
        }
        let news = News::Copied { volume: name.to_owned(), epoch, to: to.clone() };
        Some((Asked::Copied(to), news))
    }

    /// Others write it and keep copies: what is here is set aside if it is all there is of something, and goes if it is a copy.
    fn rests(&mut self, ix: HostIx, name: &str) {
        let now = self.now;
        let aside = self.set_aside(ix, name).is_ok();
        let used = self.is_used(ix, name);
        let Some(work) = self.work(ix, name) else { return };
        work.next = now + AGAIN;
        if !aside || used || now.since(work.since) < UNNEEDED {
            return;
        }
        let here = &mut self.hosts[ix.i()].volumes.here;
        if here.remove(name).is_some_and(|gone| gone.last != NOTHING) {
            self.became(ix, name, NOTHING);
        }
    }

    /// Makes room for a copy where something else is.
    ///
    /// # Errors
    /// A container still has the volume.
    fn set_aside(&mut self, ix: HostIx, name: &str) -> Result<(), ()> {
        let Some(volume) = self.hosts[ix.i()].volumes.here.get(name).copied() else {
            return Ok(());
        };
        let duty = self.duty(ix, name);
        let alone = match volume.mark {
            Some(Mark::Copy(position)) => duty
                .is_some_and(|duty| duty.is_only_here(position.epoch, position.round, volume.own)),
            Some(Mark::Filling) => false,
            Some(Mark::Written { .. }) => true,
            None => volume.last != NOTHING,
        };
        if !alone {
            return Ok(());
        }
        if self.is_used(ix, name) {
            return Err(());
        }
        let now = self.now;
        let volumes = &mut self.hosts[ix.i()].volumes;
        volumes.here.insert(name.to_owned(), Volume::default());
        if self.sloppy == Some(Sloppy::KeepsNothing) {
            self.became(ix, name, NOTHING);
            return Ok(());
        }
        let kept = format!("{name}.kept-{}", now.0 / 1_000);
        let of = name.to_owned();
        volumes.kept.insert(kept.clone(), Kept { of, listed: false, may_be_forgotten: false });
        self.trace.note(now, true, format_args!("{ix} keeps {name} as {kept}: {}", volume.last));
        let what = Data::Aside { kept: kept.clone() };
        self.seen.push(Seen::Volume { host: ix, volume: name.to_owned(), what });
        if let Some(process) = self.hosts[ix.i()].process.as_mut() {
            process.volumes.asides.insert(kept, now);
        }
        Ok(())
    }

    fn tell_of_asides(&mut self, ix: HostIx) {
        let (now, forgets) = (self.now, self.sloppy == Some(Sloppy::ForgetsWhatItKept));
        let host = &mut self.hosts[ix.i()];
        let Some(process) = host.process.as_mut() else { return };
        let mut due = Vec::new();
        for (name, kept) in host.volumes.kept.iter().filter(|(_, kept)| !kept.listed) {
            if process.volumes.asides.get(name).map_or(!forgets, |at| *at <= now) {
                // By then the core has answered.
                process.volumes.asides.insert(name.clone(), now + AGAIN + AGAIN + AGAIN + AGAIN);
                due.push((kept.of.clone(), name.clone()));
            }
        }
        for (volume, kept) in due {
            let news = News::Aside { volume: volume.clone(), kept: kept.clone() };
            self.tell_core(ix, &volume, Asked::Aside(kept), news);
        }
    }

    fn tell_core(&mut self, ix: HostIx, name: &str, asked: Asked, news: News) {
        let aside = matches!(asked, Asked::Aside(_));
        if let Some(work) = self.work(ix, name)
            && !aside
        {
            work.asking = true;
        }
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        let driver = &mut process.volumes;
        driver.next += 1;
        let id = CommandId(FIRST + driver.next);
        driver.asked.insert(id, (name.to_owned(), asked));
        self.feed(ix, Input::Command { id, command: Command::Volume(news) });
    }

    /// A command of this driver, by its number.
    pub(super) fn is_of_volumes(id: CommandId) -> bool {
        (FIRST..FIRST * 2).contains(&id.0)
    }

    /// The core has answered.
    pub(super) fn volumes_heard(
        &mut self,
        ix: HostIx,
        id: CommandId,
        result: &Result<Reply, CommandError>,
    ) {
        let now = self.now;
        if let Err(error) = result {
            self.trace.note(now, true, format_args!("{ix} refuses {}: {error:?}", id.0));
        }
        let host = &mut self.hosts[ix.i()];
        let Some(process) = host.process.as_mut() else { return };
        let driver = &mut process.volumes;
        let Some((name, asked)) = driver.asked.remove(&id) else { return };
        if let (Asked::Aside(kept), Ok(_)) = (&asked, result) {
            host.volumes.kept.entry(kept.clone()).and_modify(|kept| kept.listed = true);
        }
        let Some(work) = driver.works.get_mut(&name) else { return };
        match (asked, result) {
            (Asked::Aside(_), _) => return,
            (Asked::Ready, Ok(_)) => work.done = true,
            (Asked::Copied(to), Ok(_)) => work.told = Some(to),
            (Asked::Ready, Err(_)) => work.next = now + AGAIN,
            (Asked::Copied(_), Err(_)) | (Asked::Waits, _) => {}
        }
        work.asking = false;
    }

    /// Something else is in a volume now than what its container wrote.
    fn became(&mut self, ix: HostIx, name: &str, last: crate::volumes::Entry) {
        self.seen.push(Seen::Volume {
            host: ix,
            volume: name.to_owned(),
            what: Data::Became { last },
        });
    }
}
