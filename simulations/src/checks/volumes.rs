//! Replicated volumes: a new writer starts from the newest data, histories are never mixed, and superseded writes are
//! kept. [`super::data_loss`] bounds the loss in a crash.
//!
//! [`super::entries`] tracks when each entry was written and where it is.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, TaskId};

use membership::time::Millis;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::models::volumes::{Entry, NOTHING};
use crate::world::observation::{Observation, StoredRecord, VolumeChange, WritePolicy};

/// Hosts that have been connected for this long know of each other.
const KNOWN: Span = Span::secs(30);

/// How long a new writer may rely on the position that a standby reported. The standby may still receive a round.
const DESCRIPTION_LIFETIME: Span = Span::secs(1);
/// Writes this close together are concurrent, since each writer writes once per second.
const CONCURRENT_WITHIN: Span = Span::ms(1_500);
/// A planned move starts from content that was compared this recently.
const VERIFIED: Span = Span::secs(180);

#[derive(Debug, Default)]
pub(super) struct Volumes {
    /// The last entry written by each container.
    tasks: BTreeMap<(TaskId, String), Entry>,
    /// The latest write: its task, its volume, and the entry that it followed.
    latest: Option<(TaskId, String, Entry)>,
    /// The entries that were written to the second volume of a bundle, each directly after one to the first.
    paired: BTreeSet<Entry>,
    /// The last entry at the time the driver reported that a writer term can begin.
    begun: BTreeMap<(HostIx, String), Entry>,
    /// By asking host, responding host and volume: when the copy was last described, and its last entry then.
    described: BTreeMap<(HostIx, HostIx, String), (At, Entry)>,
    /// The time of each host's last write, by volume.
    writers: BTreeMap<String, BTreeMap<HostIx, At>>,
    /// The containers that wrote each volume, with their nodes, in order of their first write.
    order: BTreeMap<String, Vec<(TaskId, HostIx, Option<NodeId>)>>,
    /// The disks that have stored each writer term.
    stored_terms: BTreeMap<(String, NodeId, u64), BTreeSet<HostIx>>,
    /// The writer of each term, by volume and epoch.
    term_writers: BTreeMap<(String, u64), NodeId>,
    /// The epoch of the term that a host stored last, by volume and writer.
    latest_terms: BTreeMap<(HostIx, String, NodeId), u64>,
    /// Since when two hosts have been in the same partition.
    connected_since: BTreeMap<(HostIx, HostIx), At>,
    /// When two hosts were last separated.
    separated_at: BTreeMap<(HostIx, HostIx), At>,
    /// Since when each host has been healthy. Meaningless while the host is impaired.
    healthy: BTreeMap<HostIx, At>,

    /// When a container was last requested on a host for a volume that two services share.
    shared: BTreeMap<(HostIx, String), At>,
    /// The entries written by a node that had a running clone.
    by_clones: BTreeSet<Entry>,
    /// When an operator last took each volume over.
    taken_over: BTreeMap<String, At>,
    /// Until when a container outside the cluster writes a host's volume. Only the next term there is judged by it.
    second_writers: BTreeMap<(HostIx, String), At>,
    /// A member has been removed, or has lost its records and is a cluster of its own until it meets another.
    has_lost_member: bool,
    reported: BTreeSet<(HostIx, HostIx, String)>,
}

impl Volumes {
    /// Whether the host has had no impairment for `span`.
    fn was_healthy(&self, at: At, host: HostIx, span: Span, truth: &GroundTruth) -> bool {
        !truth.is_impaired(host)
            && self.healthy.get(&host).is_some_and(|since| at.since(*since) > span)
    }

    fn parts(&mut self, at: At, parts: &[Vec<HostIx>]) {
        let pairs = parts.iter().flat_map(|part| {
            part.iter().flat_map(|a| part.iter().filter(move |b| a < b).map(|b| (*a, *b)))
        });
        let before = std::mem::take(&mut self.connected_since);
        self.connected_since =
            pairs.map(|pair| (pair, before.get(&pair).copied().unwrap_or(at))).collect();
        let separated = before.into_keys().filter(|pair| !self.connected_since.contains_key(pair));
        self.separated_at.extend(separated.map(|pair| (pair, at)));
        let here: BTreeSet<HostIx> = parts.iter().flatten().copied().collect();
        self.healthy.retain(|host, _| here.contains(host));
        for host in here {
            self.healthy.entry(host).or_insert(at);
        }
    }

    fn check_history(
        &mut self,
        at: At,
        (host, volume): (HostIx, &str),
        change: &VolumeChange,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let VolumeChange::Wrote { task, entry, after, .. } = change else { return };
        let key = (host, volume.to_owned());
        if truth.has_clone(at, host) {
            self.by_clones.insert(*entry);
        }
        let own = self.tasks.insert((*task, volume.to_owned()), *entry);
        let before = self.latest.replace((*task, volume.to_owned(), *after));
        if let Some((_, first, theirs)) =
            before.filter(|earlier| earlier.0 == *task && earlier.1.as_str() < volume)
        {
            self.paired.insert(*entry);
            // An operator may have replaced either volume, with data that no container wrote.
            if self.paired.contains(after)
                && self.paired.contains(&(theirs + 1))
                && theirs + 1 != *after
            {
                let text = format!(
                    "a container on {host} finds {first} at entry {theirs} and {volume} at {after}, which are from different points in time"
                );
                findings.push(at, Invariant::LinearHistory, text);
            }
        }
        findings.judge(Invariant::LinearHistory);
        let expected = own.or_else(|| self.begun.get(&key).copied());
        // Another container on this host may have written in between, which is still a linear history.
        let continues =
            expected.is_none_or(|expected| truth.entries.beyond(expected, *after).is_some());
        let alone = !self.shared.contains_key(&key);
        if !continues || alone && own.is_some_and(|own| own != *after) {
            let text = format!(
                "a container on {host} writes {volume} after entry {after}, but last saw {expected:?}: the data changed underneath it"
            );
            findings.push(at, Invariant::LinearHistory, text);
        }
        self.writers.entry(volume.to_owned()).or_default().insert(host, at);
    }

    /// Checks that the holder of a leased volume never writes after another host has started to: not even briefly,
    /// after a pause, or with a wrong clock.
    fn check_writer_order(
        &mut self,
        at: At,
        (host, volume): (HostIx, &str),
        task: TaskId,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        if let Some(other) = self.overtaken_by(at, (host, volume), task, truth) {
            let text =
                format!("{volume} is fenced, but {host} keeps writing after {other} has started");
            findings.push(at, Invariant::FencedData, text);
        }
    }

    /// Checks that no standby has taken over from a writer that is still at work. An operator may ask for that, or remove the writer.
    fn check_kept_writer(
        &mut self,
        at: At,
        (host, volume): (HostIx, &str),
        task: TaskId,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let is_judged = !self.has_lost_member
            && !self.taken_over.contains_key(volume)
            && truth.cloned.is_empty();
        if findings.applies(Invariant::KeptWriter, is_judged)
            && let Some(other) = self.overtaken_by(at, (host, volume), task, truth)
        {
            let text =
                format!("{other} has started on {volume} by itself, while {host} keeps writing");
            findings.push(at, Invariant::KeptWriter, text);
        }
    }

    /// Notes a write, and returns another host that has started to write since the task did. Each pair of hosts is returned once.
    fn overtaken_by(
        &mut self,
        at: At,
        (host, volume): (HostIx, &str),
        task: TaskId,
        truth: &GroundTruth,
    ) -> Option<HostIx> {
        let order = self.order.entry(volume.to_owned()).or_default();
        let Some(turn) = order.iter().position(|(known, ..)| *known == task) else {
            order.push((task, host, truth.processes.get(&host).copied()));
            return None;
        };
        // Leases are granted to nodes, so they cannot fence a host from its own clone.
        let is_clone = |node: Option<NodeId>| node.is_some() && node == order[turn].2;
        let mut later = order.iter().skip(turn).filter(|(.., node)| !is_clone(*node));
        let &(_, other, _) = later.find(|(_, other, _)| *other != host)?;
        let key = (host.min(other), host.max(other), volume.to_owned());
        (!truth.has_clone(at, other) && self.reported.insert(key)).then_some(other)
    }

    /// Checks that two partitions never write at the same time. A write from before the partition may be the last one of a
    /// handover; [`Self::check_writer_order`] reports it if it is not.
    fn check_single_writer(
        &mut self,
        at: At,
        host: HostIx,
        volume: &str,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let writers = self.writers.get(volume).into_iter().flatten();
        let concurrent = writers.filter(|(other, when)| {
            let pair = (host.min(**other), host.max(**other));
            **other != host
                && self.separated_at.get(&pair).is_none_or(|since| *when >= since)
                && at.since(**when) <= CONCURRENT_WITHIN
                && truth.partition_of.get(*other) != truth.partition_of.get(&host)
        });
        let concurrent: Vec<HostIx> = concurrent
            .map(|(other, _)| *other)
            .filter(|other| !truth.has_clone(at, *other))
            .collect();
        for other in concurrent {
            let key = (host.min(other), host.max(other), volume.to_owned());
            if self.reported.insert(key) {
                let text = format!(
                    "{volume} is fenced, but is written on {host} and on {other}, which cannot reach each other"
                );
                findings.push(at, Invariant::FencedData, text);
            }
        }
    }

    /// Checks that a new writer term starts from the newest available data.
    fn check_promotion(
        &mut self,
        at: At,
        host: HostIx,
        volume: &str,
        (lost, reaches): (Option<Millis>, &[HostIx]),
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let entries = &truth.entries;
        let key = (host, volume.to_owned());
        let mine = entries.last.get(&key).copied().unwrap_or(NOTHING);
        self.begun.insert(key, mine);
        let others = entries.last.iter().filter(|((other, of), _)| *other != host && of == volume);
        for ((other, _), theirs) in others.filter(|(_, last)| !entries.is_removed(**last)) {
            let pair = (host.min(*other), host.max(*other));
            let known =
                self.connected_since.get(&pair).is_some_and(|since| at.since(*since) > KNOWN);
            // A host that was slow may have been marked down.
            let is_known = known && self.was_healthy(at, *other, KNOWN, truth);
            if !reaches.contains(other) || !findings.applies(Invariant::NewestData, is_known) {
                continue;
            }
            let Some(more) = entries.beyond(mine, *theirs).filter(|more| !more.is_empty()) else {
                continue;
            };
            // An operator who force-promotes a copy chooses to leave newer data behind, as a conflict copy.
            let oldest = more.last().and_then(|entry| entries.get(*entry)).map(|entry| entry.at);
            if oldest <= self.taken_over.get(volume).copied() {
                continue;
            }
            // Two clones have separate histories, and the one that loses becomes a conflict copy.
            let by_clone = more.iter().all(|entry| self.by_clones.contains(entry));
            if lost.is_none() && (by_clone || truth.has_clone(at, host)) {
                continue;
            }
            let described = self.described.get(&(host, *other, volume.to_owned()));
            let came_later = described.is_some_and(|(when, last)| {
                at.since(*when) <= DESCRIPTION_LIFETIME && entries.beyond(*last, mine).is_some()
            });
            if !came_later {
                let text = format!(
                    "{host} becomes the writer of {volume} at entry {mine}, but the reachable host {other} has {} more",
                    more.len()
                );
                findings.push(at, Invariant::NewestData, text);
            }
        }
    }

    /// Checks that no container writes before its node's writer term is on two disks.
    fn check_term_stored(
        &self,
        at: At,
        host: HostIx,
        volume: &str,
        (epoch, alive): (u64, usize),
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Some(id) = truth.processes.get(&host) else { return };
        // A service that shares the volume starts in its owner's term, which is the node's latest on this host. A clone
        // of the node has terms of its own, and a restored disk may have erased a term with a higher epoch. A former owner keeps
        // the epoch of its claim, whose term has ended.
        let shared = self.shared.get(&(host, volume.to_owned())) == Some(&at);
        let latest =
            if shared { self.latest_terms.get(&(host, volume.to_owned(), *id)) } else { None };
        let owners =
            latest.and_then(|latest| self.stored_terms.get(&(volume.to_owned(), *id, *latest)));
        let own = self.stored_terms.get(&(volume.to_owned(), *id, epoch));
        let disks = owners.or(own).map_or(0, BTreeSet::len);
        findings.judge(Invariant::WriterTerm);
        if disks < alive.clamp(1, 2) {
            let text = format!(
                "{host} starts a container that writes {volume} in writer term {epoch}, which is on {disks} disks, with {alive} members alive"
            );
            findings.push(at, Invariant::WriterTerm, text);
        }
    }

    /// Checks that a task's data does not count as ready while a container outside the cluster writes it.
    fn check_second_writer(&mut self, at: At, host: HostIx, volume: &str, findings: &mut Findings) {
        let Some(until) = self.second_writers.remove(&(host, volume.to_owned())) else { return };
        findings.judge(Invariant::SecondWriters);
        if at < until {
            let text = format!(
                "{host} lets a task start on {volume}, which another container writes until {until}"
            );
            findings.push(at, Invariant::SecondWriters, text);
        }
    }

    /// Checks that no two writers share an epoch, because their copies could not be told apart.
    fn stored(&mut self, at: At, host: HostIx, records: &[StoredRecord], findings: &mut Findings) {
        for term in records.iter().filter_map(|record| record.writer_term.as_ref()) {
            self.stored_terms.entry(term.clone()).or_default().insert(host);
            let (volume, node, epoch) = term.clone();
            let first = *self.term_writers.entry((volume.clone(), epoch)).or_insert(node);
            if first != node {
                let text = format!("{first} and {node} both write {volume} in term {epoch}");
                findings.push(at, Invariant::WriterTerm, text);
            }
            self.latest_terms.insert((host, volume, node), epoch);
        }
    }
}

impl Check for Volumes {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Partitions(parts) if parts.len() < 100 => self.parts(at, parts),

            Observation::Engine { host, .. } | Observation::Overloaded { host, .. } => {
                self.healthy.insert(*host, at);
            }
            Observation::ProcessStarted { host, .. } => drop(self.healthy.insert(*host, at)),
            Observation::Written { host, records } | Observation::Rewritten { host, records } => {
                self.stored(at, *host, records, findings);
            }
            Observation::NodeRemoved { .. } | Observation::DiskLost { .. } => {
                self.has_lost_member = true
            }
            Observation::VolumesLost { host } => self.begun.retain(|(of, _), _| of != host),
            Observation::Volume { host, volume, change } => match change {
                VolumeChange::Starts { epoch, alive } => {
                    self.check_term_stored(at, *host, volume, (*epoch, *alive), truth, findings);
                }
                VolumeChange::Wrote { task, policy, .. } => {
                    self.check_history(at, (*host, volume), change, truth, findings);
                    if *policy == WritePolicy::Fenced
                        && findings.applies(Invariant::FencedData, !truth.has_clone(at, *host))
                    {
                        self.check_writer_order(at, (*host, volume), *task, truth, findings);
                        self.check_single_writer(at, *host, volume, truth, findings);
                    } else if *policy == WritePolicy::Default {
                        self.check_kept_writer(at, (*host, volume), *task, truth, findings);
                    }
                }
                VolumeChange::SecondWriter { until } => {
                    self.second_writers.insert((*host, volume.clone()), *until);
                }
                VolumeChange::TermBegins { lost, reaches, .. } => {
                    self.check_second_writer(at, *host, volume, findings);
                    let last_writer = self
                        .writers
                        .get(volume)
                        .into_iter()
                        .flatten()
                        .max_by_key(|(_, when)| **when);
                    let is_planned_move = lost.is_none()
                        && last_writer.is_some_and(|(writer, _)| reaches.contains(writer));
                    if is_planned_move {
                        findings.judge(Invariant::VerifiedData);
                    }
                    self.check_promotion(at, *host, volume, (*lost, reaches), truth, findings);
                }
                VolumeChange::Described { to } => {
                    let last = truth.entries.last.get(&(*host, volume.clone()));
                    let description = (at, last.copied().unwrap_or(NOTHING));
                    self.described.insert((*to, *host, volume.clone()), description);
                }
                VolumeChange::Shared => _ = self.shared.insert((*host, volume.clone()), at),
                VolumeChange::TakenOver => _ = self.taken_over.insert(volume.clone(), at),
                VolumeChange::StartsCorrupt { since }
                    if findings.applies(Invariant::VerifiedData, at.since(*since) > VERIFIED) =>
                {
                    let text = format!(
                        "{host} starts from a copy of {volume} that has been corrupt since {since}, in a planned move"
                    );
                    findings.push(at, Invariant::VerifiedData, text);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Checks that every write still exists, in the current history or in a conflict copy.
    fn end(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        let entries = &truth.entries;
        self.writers.keys().for_each(|_| findings.judge(Invariant::KeptData));
        for (volume, missing) in entries.missing() {
            let (count, first) = (missing.len(), missing[0]);
            let when = entries.get(first).map(|written| written.at).unwrap_or_default();
            let text = format!(
                "{count} entries of {volume}, from {first} written at {when}, are no longer on any disk, although no disk was lost"
            );
            findings.push(at, Invariant::KeptData, text);
        }
    }
}
