//! Before a task writes a volume: the newest data that there is comes to its host.

use membership::id::NodeId;
use membership::time::Millis;
use node::io::volumes::{Begins, Lost, News, Part};

use super::{AGAIN, Asked, Freshness, World};
use crate::links::HostIx;
use crate::seen::{Data, Seen};
use crate::time::Span;
use crate::volumes::{Mark, Position, Volume};

/// After a start of everything at once, the host with the newest data may come up last: for so long it is waited for.
const LAST_UP: Span = Span::secs(300);

/// What is missing, at most, where the writer is lost.
type Missing = Option<Lost>;

/// A task goes on from this copy. Its writer may have gone on for so long.
fn after(Position { epoch, round }: Position, lost: Span) -> Missing {
    Some(Lost { span: Millis(lost.as_ms()), epoch, round })
}

impl World {
    pub(super) fn begins(
        &mut self,
        ix: HostIx,
        name: &str,
        begins: &Begins,
    ) -> Option<(Asked, News)> {
        if self.work(ix, name)?.done {
            return None;
        }
        let (volume, epoch) = (name.to_owned(), begins.epoch);
        match self.is_here(ix, name, begins) {
            Ok(lost) => {
                self.tell_what_begins(ix, name, lost.map(|lost| lost.span));
                Some((Asked::Ready, News::Ready { volume, epoch, lost }))
            }
            Err(why) => {
                let now = self.now;
                let work = self.work(ix, name)?;
                // News of the writer wakes it: those come within a second.
                let reached = begins.reached;
                work.next = now + if reached { Span::ZERO } else { AGAIN };
                if work.why == why {
                    return None;
                }
                work.why.clone_from(&why);
                Some((Asked::Waits, News::Waits { volume, epoch, why }))
            }
        }
    }

    /// With the hosts that could have been asked.
    fn tell_what_begins(&mut self, ix: HostIx, name: &str, lost: Option<Millis>) {
        let others = self.hosts.iter().map(|host| host.ix).filter(|other| *other != ix);
        let reaches = |other: &HostIx| self.talks(ix, *other) && !self.links.loses(ix, *other);
        let reaches: Vec<HostIx> = others.filter(reaches).collect();
        let there = self.hosts[ix.i()].volumes.here.get(name).copied();
        self.trace.note(self.now, true, format_args!("{ix} can write {name} from {there:?}"));
        let what = Data::Begins { lost, reaches };
        self.seen.push(Seen::Volume { host: ix, volume: name.to_owned(), what });
    }

    fn is_here(&mut self, ix: HostIx, name: &str, begins: &Begins) -> Result<Missing, String> {
        let me = self.hosts[ix.i()].id;
        let Some(last) = begins.last.filter(|last| *last != me) else {
            return self.is_here_still(ix, name, begins);
        };
        let heard = self.work(ix, name).map(|work| work.heard).unwrap_or_default();
        if begins.reached {
            // It may have said so before another task began to write there.
            let from = self.named(ix, last).filter(|from| self.talks(ix, *from));
            let closed = from.is_some_and(|from| self.copy_of(from, name).is_some());
            let whole = heard.writer == Some(last) && heard.last && closed;
            return if whole { Ok(None) } else { Err("waits for the last changes".to_owned()) };
        }
        let mine = self.copy_of(ix, name);
        if let Some((member, volume, position, lost)) = self.newest(ix, name, begins, mine) {
            self.fetch(ix, name, member, volume)?;
            return Ok(after(position, lost));
        }
        let Some(mine) = mine else {
            return Err("no host that can be reached has a whole copy".to_owned());
        };
        let started = self.hosts[ix.i()].process.as_ref().map(|process| process.volumes.started);
        let up = self.now.since(started.unwrap_or_default());
        match heard.lost(self.now) {
            Some(lost) => Ok(after(mine, lost)),
            None if begins.anyway || up >= LAST_UP => Ok(after(mine, up)),
            None => Err("the copy here may be old".to_owned()),
        }
    }

    /// Nobody has written it yet, or this host was the last to do so. Its folder is the newest then, unless that was lost.
    fn is_here_still(
        &mut self,
        ix: HostIx,
        name: &str,
        begins: &Begins,
    ) -> Result<Missing, String> {
        if begins.anyway || !self.doubts(ix, name) {
            return Ok(None);
        }
        let mine = self.epoch_of(ix, name).map(|epoch| Position { epoch, round: u64::MAX });
        match self.newest(ix, name, begins, mine) {
            Some((member, volume, position, lost)) => {
                self.fetch(ix, name, member, volume)?;
                Ok(after(position, lost))
            }
            None if mine.is_some() => Ok(None),
            None => Err("it is missing here, and no host with a copy can be reached".to_owned()),
        }
    }

    fn copy_of(&self, ix: HostIx, name: &str) -> Option<Position> {
        match self.hosts[ix.i()].volumes.here.get(name)?.mark? {
            Mark::Copy(position) => Some(position),
            Mark::Filling | Mark::Written { .. } => None,
        }
    }

    /// A member whose copy is newer than this host's.
    fn newest(
        &self,
        ix: HostIx,
        name: &str,
        begins: &Begins,
        mine: Option<Position>,
    ) -> Option<(NodeId, Volume, Position, Span)> {
        let mut best = (mine, None);
        for member in &begins.ask {
            let Some(other) = self.named(ix, *member).filter(|other| self.talks(ix, *other)) else {
                continue;
            };
            let process = self.hosts[other.i()].process.as_ref();
            let work = process.and_then(|process| process.volumes.works.get(name));
            let keeps = Part::Keeps { writer: self.hosts[ix.i()].id };
            // The writer itself has nobody to wait for, however old the copy is.
            let is_writer = self.duty(other, name).is_some_and(|duty| duty.part == keeps);
            let up = process.filter(|_| is_writer).map(|it| self.now.since(it.volumes.started));
            let lost = work.and_then(|work| work.heard.lost(self.now)).or(up);
            let (Some(position), Some(lost)) = (self.copy_of(other, name), lost) else { continue };
            if Some(position) > best.0 {
                let volume = self.hosts[other.i()].volumes.here[name];
                best = (Some(position), Some((*member, volume, position, lost)));
            }
        }
        best.1
    }

    /// Takes over what another copy has more.
    fn fetch(
        &mut self,
        ix: HostIx,
        name: &str,
        from: NodeId,
        volume: Volume,
    ) -> Result<(), String> {
        self.set_aside(ix, name).map_err(|()| "a container still has the volume".to_owned())?;
        self.hosts[ix.i()].volumes.here.insert(name.to_owned(), Volume { own: false, ..volume });
        self.became(ix, name, volume.last);
        let now = Some(self.now);
        if let Some(work) = self.work(ix, name) {
            work.heard =
                Freshness { writer: Some(from), at: now, equal_at: now, last: true, left: false };
        }
        Ok(())
    }
}
