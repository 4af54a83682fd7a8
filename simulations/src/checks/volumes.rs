//! Volumes whose data follows their replica: what is written is not lost, but for the last seconds before a crash, and never mixed.
//!
//! What was written when, and where it is, stands in [`super::entries`].

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, TaskId};
use membership::time::Millis;

use super::{Check, Found, Truth};
use crate::links::HostIx;
use crate::seen::{Data, Seen, Stored};
use crate::time::{At, Span};
use crate::volumes::{Entry, NOTHING};

/// Hosts that were together for so long know of each other.
const KNOWN: Span = Span::secs(30);
/// What a crash may take: what was written since the last round, five seconds before, and during one.
const WINDOW: Span = Span::secs(10);
/// Two that write at such a distance write at the same time: each does once a second.
const AT_ONCE: Span = Span::ms(1_500);
/// A planned move starts from content that was compared this recently.
const VERIFIED: Span = Span::secs(180);
/// How long a host must have been well to have stopped what it must not go on with.
const WELL: Span = Span::secs(90);

#[derive(Debug, Default)]
pub(super) struct Volumes {
    /// What each container wrote last.
    tasks: BTreeMap<(TaskId, String), Entry>,
    /// The latest write: its task, its volume, and the entry that it followed.
    latest: Option<(TaskId, String, Entry)>,
    /// The entries that were written to the second volume of a group, each directly after one to the first.
    paired: BTreeSet<Entry>,
    /// What was there when the driver said that a tenure can begin.
    begun: BTreeMap<(HostIx, String), Entry>,
    /// Who writes or wrote: by volume, when last.
    writers: BTreeMap<String, BTreeMap<HostIx, At>>,
    /// The containers that wrote each volume, in the order in which they began to, with their nodes.
    order: BTreeMap<String, Vec<(TaskId, HostIx, Option<NodeId>)>>,
    /// The disks on which it stood that a node writes a volume.
    tenures: BTreeMap<(String, NodeId, u64), BTreeSet<HostIx>>,
    /// Since when two hosts have been in one part.
    together: BTreeMap<(HostIx, HostIx), At>,
    /// Since when each host has been well; none that is ill.
    well: BTreeMap<HostIx, At>,
    ill: BTreeMap<HostIx, u32>,
    disturbed: Vec<At>,
    /// When a container was last ordered on a host for a volume that two services share.
    shared: BTreeMap<(HostIx, String), At>,
    /// When an operator last took each volume over.
    taken_over: BTreeMap<String, At>,
    reported: BTreeSet<(HostIx, HostIx, String)>,
}

impl Volumes {
    /// Nothing began or ended in this time. What strikes at its end is the crash itself.
    fn calm(&self, from: At, to: At) -> bool {
        !self.disturbed.iter().any(|at| (from..to).contains(at))
    }

    fn health(&mut self, at: At, host: HostIx, well: bool) {
        let ill = self.ill.entry(host).or_default();
        *ill = if well { ill.saturating_sub(1) } else { *ill + 1 };
        self.well.insert(host, at);
    }

    fn is_well(&self, at: At, host: HostIx, truth: &Truth) -> bool {
        truth.part.contains_key(&host)
            && !truth.has_clone(at, host)
            && self.was_well(at, host, WELL)
    }

    /// Nothing has ailed it for so long.
    fn was_well(&self, at: At, host: HostIx, span: Span) -> bool {
        let ill = self.ill.get(&host).is_some_and(|count| *count > 0);
        !ill && self.well.get(&host).is_some_and(|since| at.since(*since) > span)
    }

    fn parts(&mut self, at: At, parts: &[Vec<HostIx>]) {
        let pairs = parts.iter().flat_map(|part| {
            part.iter().flat_map(|a| part.iter().filter(move |b| a < b).map(|b| (*a, *b)))
        });
        let before = std::mem::take(&mut self.together);
        self.together =
            pairs.map(|pair| (pair, before.get(&pair).copied().unwrap_or(at))).collect();
        let here: BTreeSet<HostIx> = parts.iter().flatten().copied().collect();
        self.well.retain(|host, _| here.contains(host));
        for host in here {
            self.well.entry(host).or_insert(at);
        }
    }

    fn wrote(
        &mut self,
        at: At,
        (host, volume): (HostIx, &str),
        what: &Data,
        truth: &Truth,
        found: &mut Found,
    ) {
        let Data::Wrote { task, entry, after, .. } = what else { return };
        let key = (host, volume.to_owned());
        let own = self.tasks.insert((*task, volume.to_owned()), *entry);
        let before = self.latest.replace((*task, volume.to_owned(), *after));
        if let Some((_, first, theirs)) =
            before.filter(|it| it.0 == *task && it.1.as_str() < volume)
        {
            self.paired.insert(*entry);
            // An operator may have replaced either volume, with data that no container wrote.
            if self.paired.contains(after)
                && self.paired.contains(&(theirs + 1))
                && theirs + 1 != *after
            {
                let text = format!(
                    "a container on {host} finds {first} at entry {theirs} and {volume} at {after}, which are of different moments"
                );
                found.push(at, "history", text);
            }
        }
        let expected = own.or_else(|| self.begun.get(&key).copied());
        // Another container of this host may have written in between: that is one history still.
        let goes_on =
            expected.is_none_or(|expected| truth.entries.beyond(expected, *after).is_some());
        let alone = !self.shared.contains_key(&key);
        if !goes_on || alone && own.is_some_and(|own| own != *after) {
            let text = format!(
                "a container on {host} writes {volume} after entry {after}, and had {expected:?} before it: the data changed beneath it"
            );
            found.push(at, "history", text);
        }
        self.writers.entry(volume.to_owned()).or_default().insert(host, at);
    }

    /// Who has a volume that is lent to one host at a time writes no more once another host has begun to: not after a pause, not
    /// by a wrong clock, not for a moment.
    fn in_turn(
        &mut self,
        at: At,
        (host, volume): (HostIx, &str),
        task: TaskId,
        truth: &Truth,
        found: &mut Found,
    ) {
        let order = self.order.entry(volume.to_owned()).or_default();
        let Some(turn) = order.iter().position(|(known, ..)| *known == task) else {
            order.push((task, host, truth.processes.get(&host).copied()));
            return;
        };
        // Leases are granted to nodes, so they cannot fence a host from its own clone.
        let is_clone = |node: Option<NodeId>| node.is_some() && node == order[turn].2;
        let mut later = order.iter().skip(turn).filter(|(.., node)| !is_clone(*node));
        let Some(&(_, other, _)) = later.find(|(_, other, _)| *other != host) else { return };
        let key = (host.min(other), host.max(other), volume.to_owned());
        if !truth.any_clone(at) && self.reported.insert(key) {
            let text =
                format!("{volume} is fenced, and {host} writes on after {other} has begun to");
            found.push(at, "fenced data", text);
        }
    }

    /// Two parts must not write at the same time.
    fn alone(&mut self, at: At, host: HostIx, volume: &str, truth: &Truth, found: &mut Found) {
        let writers = self.writers.get(volume).into_iter().flatten();
        let at_once = writers.filter(|(other, when)| {
            **other != host
                && at.since(**when) <= AT_ONCE
                && truth.part.get(*other) != truth.part.get(&host)
        });
        let both =
            |other: &HostIx| self.is_well(at, *other, truth) && self.is_well(at, host, truth);
        let at_once: Vec<HostIx> =
            at_once.map(|(other, _)| *other).filter(|other| both(other)).collect();
        for other in at_once {
            let key = (host.min(other), host.max(other), volume.to_owned());
            if self.reported.insert(key) {
                let text = format!(
                    "{volume} is fenced, and is written on {host} and on {other}, which cannot reach each other"
                );
                found.push(at, "fenced data", text);
            }
        }
    }

    /// The data for a new tenure is the newest that could be had, and what a crash took is little.
    fn begins(
        &mut self,
        at: At,
        host: HostIx,
        volume: &str,
        (lost, reaches): (Option<Millis>, &[HostIx]),
        truth: &Truth,
        found: &mut Found,
    ) {
        let entries = &truth.entries;
        let key = (host, volume.to_owned());
        let mine = entries.last.get(&key).copied().unwrap_or(NOTHING);
        self.begun.insert(key, mine);
        let others = entries.last.iter().filter(|((other, of), _)| *other != host && of == volume);
        for ((other, _), theirs) in others {
            let Some(more) = entries.beyond(mine, *theirs).filter(|more| !more.is_empty()) else {
                continue;
            };
            // An operator who takes a volume over chooses to leave newer data behind, as a conflict copy.
            let oldest = more.last().and_then(|entry| entries.get(*entry)).map(|entry| entry.at);
            if oldest <= self.taken_over.get(volume).copied() {
                continue;
            }
            let pair = (host.min(*other), host.max(*other));
            let known = self.together.get(&pair).is_some_and(|since| at.since(*since) > KNOWN);
            // Who has been slow may have been called lost.
            if reaches.contains(other) && known && self.was_well(at, *other, KNOWN) {
                let text = format!(
                    "{host} is to write {volume} from entry {mine}, and {other}, which it can reach, has {} more",
                    more.len()
                );
                found.push(at, "newest data", text);
                continue;
            }
            let first = more.last().and_then(|entry| entries.get(*entry)).map(|entry| entry.at);
            let end = entries.get(*theirs).map(|entry| entry.at);
            let (Some(first), Some(end)) = (first, end) else { continue };
            let took = end.since(first);
            let calm = self.calm(first - KNOWN, end);
            if calm && took > WINDOW {
                let text = format!(
                    "{host} is to write {volume} without the last {took} that were written on {other}, and nothing had been wrong there"
                );
                found.push(at, "lost data", text);
            } else if calm && lost.is_some_and(|lost| took > Span::from(lost) + Span::secs(2)) {
                let text = format!(
                    "{host} is to write {volume} without the last {took} that were written on {other}, and says that it is {lost:?}"
                );
                found.push(at, "lost data", text);
            }
        }
    }

    /// No container writes before it stands on two disks that its node is the writer.
    fn starts(
        &self,
        at: At,
        host: HostIx,
        volume: &str,
        (epoch, alive): (u64, usize),
        truth: &Truth,
        found: &mut Found,
    ) {
        let Some(id) = truth.processes.get(&host) else { return };
        // A service that shares the volume starts in its owner's term, which is the node's latest.
        let terms = (volume.to_owned(), *id, 0)..=(volume.to_owned(), *id, u64::MAX);
        let shared = self.shared.get(&(host, volume.to_owned())) == Some(&at);
        let owners = self.tenures.range(terms).next_back().filter(|_| shared).map(|it| it.1);
        let own = self.tenures.get(&(volume.to_owned(), *id, epoch));
        let disks = own.or(owners).map_or(0, BTreeSet::len);
        if disks < alive.clamp(1, 2) {
            let text = format!(
                "{host} starts a container that writes {volume} in tenure {epoch}, which stands on {disks} disks, with {alive} members alive"
            );
            found.push(at, "tenure", text);
        }
    }

    fn stored(&mut self, host: HostIx, records: &[Stored]) {
        for tenure in records.iter().filter_map(|record| record.tenure.as_ref()) {
            self.tenures.entry(tenure.clone()).or_default().insert(host);
        }
    }
}

impl Check for Volumes {
    fn see(&mut self, at: At, seen: &Seen, truth: &Truth, found: &mut Found) {
        match seen {
            Seen::Parts(parts) if parts.len() < 100 => self.parts(at, parts),
            Seen::Disturbed => self.disturbed.push(at),
            Seen::Engine { host, well } => self.health(at, *host, *well),
            Seen::Strained { host, strained } => self.health(at, *host, !strained),
            Seen::Process { host, .. } => drop(self.well.insert(*host, at)),
            Seen::Written { host, records } | Seen::Rewritten { host, records } => {
                self.stored(*host, records);
            }
            Seen::VolumesLost { host } => self.begun.retain(|(of, _), _| of != host),
            Seen::Volume { host, volume, what } => match what {
                Data::Starts { epoch, alive } => {
                    self.starts(at, *host, volume, (*epoch, *alive), truth, found);
                }
                Data::Wrote { task, fenced, .. } => {
                    self.wrote(at, (*host, volume), what, truth, found);
                    if *fenced {
                        self.in_turn(at, (*host, volume), *task, truth, found);
                        self.alone(at, *host, volume, truth, found);
                    }
                }
                Data::Begins { lost, reaches } => {
                    self.begins(at, *host, volume, (*lost, reaches), truth, found);
                }
                Data::Shared => _ = self.shared.insert((*host, volume.clone()), at),
                Data::TakenOver => _ = self.taken_over.insert(volume.clone(), at),
                Data::StartsCorrupt { since } if at.since(*since) > VERIFIED => {
                    let text = format!(
                        "{host} starts from a copy of {volume} that has been corrupt since {since}, in a planned move"
                    );
                    found.push(at, "verified data", text);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Everything that was written is somewhere still: in the history that goes on, or in what was set aside.
    fn end(&mut self, at: At, truth: &Truth, found: &mut Found) {
        let entries = &truth.entries;
        for (volume, missing) in entries.missing() {
            let (count, first) = (missing.len(), missing[0]);
            let when = entries.get(first).map(|written| written.at).unwrap_or_default();
            let text = format!(
                "{count} entries of {volume}, from {first} written at {when}, are on no disk any more, and no disk was lost"
            );
            found.push(at, "kept data", text);
        }
    }
}
