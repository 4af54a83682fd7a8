//! Keeping a copy of what another host writes, and what that host does for it.

use membership::id::NodeId;
use node::io::volumes::{Duty, Part};

use super::{AGAIN, Freshness, Sloppy, World};
use crate::engine::{Boot, Mood};
use crate::links::HostIx;
use crate::time::{At, Span};
use crate::volumes::{Entry, Mark, Position, Volume};
use crate::world::Event;

/// How often a round begins, at most.
const EVERY: Span = Span::secs(5);
/// How often a member hears that there is nothing new.
const SAYS_EVERY: Span = Span::secs(2);
/// A writer says something at least this often.
const SILENCE: Span = Span::secs(20);

/// What one host gets from another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    from: HostIx,
    boot: Boot,
    /// When the next round is due.
    due: At,
    /// When the other side said something last.
    said: At,
    /// What was sent last, of which moment, and whether nobody wrote any more.
    sent: Option<(Entry, Position, bool)>,
    /// Since when somebody wrote there, by then.
    writes_since: u64,
    /// When the last round arrives: none overtakes another.
    arrives: At,
}

/// The state of one moment, on its way.
#[derive(Clone, Debug)]
pub struct Round {
    pub volume: String,
    from: HostIx,
    boot: Boot,
    taken: At,
    entry: Entry,
    position: Position,
    last: bool,
}

impl Freshness {
    /// For how long the writer may have gone on after what is here; `None`: it was not heard in the life of this process.
    pub(super) fn lost(&self, now: At) -> Option<Span> {
        let at = if self.left { now } else { self.at? };
        Some(at.since(self.equal_at?) + SAYS_EVERY)
    }
}

impl World {
    /// A connection is there, and both sides can use it.
    pub(super) fn talks(&self, a: HostIx, b: HostIx) -> bool {
        self.is_connected(a, b)
            && self.links.both_ways(a, b)
            && self.hosts[a.i()].is_awake()
            && self.hosts[b.i()].is_awake()
    }

    /// The host of a node, as `ix` reaches it.
    pub(in crate::world) fn named(&self, ix: HostIx, node: NodeId) -> Option<HostIx> {
        let host = self.reached(ix, self.host_of(node)?);
        (host != ix && self.hosts[host.i()].id == node).then_some(host)
    }

    pub(super) fn follow(&mut self, ix: HostIx, name: &str, duty: &Duty) {
        let now = self.now;
        // Whoever takes the volume over goes on following the writer up to the last difference.
        let writer = match &duty.part {
            Part::Keeps { writer } => Some(*writer),
            Part::Begins(begins) if begins.reached => begins.last,
            _ => None,
        };
        let Some(work) = self.work(ix, name) else { return };
        if work.follows != writer {
            (work.follows, work.stream, work.next) = (writer, None, now);
            work.heard.last = false;
            work.heard.left |= matches!(duty.part, Part::Rests { .. });
        }
        let Some(writer) = writer else { return };
        match work.stream {
            Some(stream) => self.go_on(ix, name, stream),
            None if work.next <= now => {
                let stream = self.begin_following(ix, name, writer);
                let Some(work) = self.work(ix, name) else { return };
                work.stream = stream;
                if stream.is_none() {
                    work.heard.last = false;
                    work.next = now + AGAIN;
                }
            }
            None => {}
        }
    }

    fn begin_following(&mut self, ix: HostIx, name: &str, writer: NodeId) -> Option<Stream> {
        self.set_aside(ix, name).ok()?;
        let from = self.named(ix, writer).filter(|from| self.talks(ix, *from))?;
        self.duty(from, name)?;
        self.hosts[from.i()].volumes.here.get(name)?;
        let theirs = self.epoch_of(from, name);
        if self.doubts(from, name) && (theirs.is_none() || theirs < self.epoch_of(ix, name)) {
            return None;
        }
        let volume = self.hosts[ix.i()].volumes.here.entry(name.to_owned()).or_default();
        let whole = matches!(volume.mark, Some(Mark::Copy(_)));
        let takes = if whole {
            self.chances.volumes.span(Span::ms(50), Span::ms(800))
        } else {
            volume.mark = Some(Mark::Filling);
            self.chances.volumes.tailed(Span::ms(500), Span::secs(15))
        };
        let boot = self.hosts[from.i()].boots;
        Some(Stream {
            from,
            boot,
            due: self.now + takes,
            said: self.now,
            sent: None,
            writes_since: 0,
            arrives: self.now,
        })
    }

    fn break_off(&mut self, ix: HostIx, name: &str) {
        let now = self.now;
        if let Some(work) = self.work(ix, name) {
            (work.stream, work.heard.last, work.next) = (None, false, now + AGAIN);
        }
    }

    /// What the other side does for a copy, and says.
    fn go_on(&mut self, ix: HostIx, name: &str, mut stream: Stream) {
        let (now, from) = (self.now, stream.from);
        let serves = self.hosts[from.i()].runs(stream.boot) && self.is_connected(ix, from);
        let Some(duty) = self.duty(from, name).filter(|_| serves) else {
            self.break_off(ix, name);
            return;
        };
        let (written, epoch) = match duty.part {
            Part::Writes { running, .. } => (running, Some(duty.epoch)),
            _ => (false, None),
        };
        let since = self.work(from, name).map_or(0, |work| work.writes_since);
        if stream.writes_since != since {
            // What the latest one wrote is to be sent, also if it has ended by now.
            (stream.writes_since, stream.sent, stream.due) = (since, None, now);
        }
        let last = !written && !self.is_used(from, name);
        let answers = self.hosts[from.i()].engine.mood() == Mood::Answers;
        // Between the two it is being stopped: somebody may write, and nothing is of one moment.
        if !self.talks(ix, from) || !answers || !written && !last {
            if now.since(stream.said) > SILENCE {
                self.break_off(ix, name);
            }
            return;
        }
        let told_last = stream.sent.is_some_and(|(.., last)| last);
        if (now >= stream.due || !written && stream.sent.is_some()) && (written || !told_last) {
            if !self.send_round(ix, name, &mut stream, epoch, last) {
                self.break_off(ix, name);
                return;
            }
        } else if now.since(stream.said) >= SAYS_EVERY
            && now >= stream.arrives
            && let Some((_, position, last)) = stream.sent
        {
            stream.said = now;
            if let Some(work) = self.work(ix, name) {
                (work.heard.at, work.heard.last) = (Some(now), last);
            }
            self.confirmed(ix, from, name, position, last);
        }
        if let Some(work) = self.work(ix, name) {
            work.stream = Some(stream);
        }
    }

    /// False where there is nothing whole to send.
    fn send_round(
        &mut self,
        ix: HostIx,
        name: &str,
        stream: &mut Stream,
        epoch: Option<u64>,
        last: bool,
    ) -> bool {
        let (now, from) = (self.now, stream.from);
        let Some(volume) = self.hosts[from.i()].volumes.here.get(name).copied() else {
            return false;
        };
        let seldom = self.sloppy == Some(Sloppy::SendsSeldom);
        stream.due = now + if seldom { Span::secs(60) } else { EVERY };
        if let Some((entry, position, before)) = stream.sent
            && entry == volume.last
            && before == last
            && now >= stream.arrives
            && self.sloppy != Some(Sloppy::NeverRests)
        {
            if let Some(work) = self.work(ix, name) {
                (work.heard.at, work.heard.equal_at) = (Some(now), Some(now));
            }
            self.confirmed(ix, from, name, position, last);
            return true;
        }
        let position = match (epoch, volume.mark) {
            (Some(epoch), _) => {
                let wall = self.hosts[from.i()].now(now).wall.0;
                let Some(work) = self.work(from, name) else { return false };
                // It goes on rising after a restart of the process.
                work.moment = wall.max(work.moment + 1);
                Position { epoch, round: work.moment }
            }
            (None, Some(Mark::Copy(position))) => position,
            _ => return false,
        };
        (stream.said, stream.sent) = (now, Some((volume.last, position, last)));
        let round = Round {
            volume: name.to_owned(),
            from,
            boot: stream.boot,
            taken: now,
            entry: volume.last,
            position,
            last,
        };
        let boot = self.hosts[ix.i()].boots;
        let after = self.chances.volumes.tailed(Span::ms(5), Span::ms(800));
        stream.arrives = stream.arrives.max(now + after) + Span::us(1);
        let event = Event::Round { host: ix, boot, round: Box::new(round) };
        self.queue.push(stream.arrives, event);
        true
    }

    /// A round has come to the disk of a host that keeps a copy.
    pub(crate) fn round_comes(&mut self, ix: HostIx, boot: Boot, round: Box<Round>) {
        let (name, from) = (round.volume.as_str(), round.from);
        if !self.hosts[ix.i()].runs(boot) {
            return;
        }
        let stream = self.work(ix, name).and_then(|work| work.stream);
        if stream.is_none_or(|stream| (stream.from, stream.boot) != (from, round.boot)) {
            return;
        }
        if !self.talks(ix, from) {
            self.later(Span::ms(500), Event::Round { host: ix, boot, round });
            return;
        }
        let mark = Some(Mark::Copy(round.position));
        let volume = Volume { last: round.entry, mark, own: false };
        self.hosts[ix.i()].volumes.here.insert(name.to_owned(), volume);
        self.became(ix, name, round.entry);
        let ends = if round.last { ", all of it" } else { "" };
        self.trace.note(
            self.now,
            true,
            format_args!("{ix} has {name} up to {} from {from}{ends}", round.entry),
        );
        let (writer, now) = (self.hosts[from.i()].id, self.now);
        if let Some(work) = self.work(ix, name) {
            let (at, equal_at) = (Some(now), Some(round.taken));
            work.heard =
                Freshness { writer: Some(writer), at, equal_at, last: round.last, left: false };
        }
        self.confirmed(ix, from, name, round.position, round.last);
    }

    /// The other side hears that `ix` has everything up to this moment. Where that was the last one, what is there is a copy like
    /// any other.
    fn confirmed(&mut self, ix: HostIx, from: HostIx, name: &str, position: Position, last: bool) {
        let (member, now) = (self.hosts[ix.i()].id, self.now);
        let duty = self.duty(from, name).map(|duty| duty.part.clone());
        let Some(work) = self.work(from, name) else { return };
        work.followers.insert(member, now);
        let closes = duty.is_some_and(|duty| duty.closes_for(member));
        if !closes || !last || position.round <= work.writes_since {
            return;
        }
        let Some(volume) = self.hosts[from.i()].volumes.here.get_mut(name) else { return };
        let closes = match volume.mark {
            Some(Mark::Written { epoch }) => epoch == position.epoch,
            // Each member has had moments of its own. It is the same, and any of them may go on from it.
            Some(Mark::Copy(other)) => other.epoch == position.epoch && other > position,
            _ => false,
        };
        if closes {
            (volume.mark, volume.own) = (Some(Mark::Copy(position)), true);
        }
    }
}
