//! An external snapshot of the cluster, taken once per virtual second. All kinds of run use this format, so they share
//! one live view and one report.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::member::MemberState;

use crate::kernel::time::At;
use crate::metrics::MarkKind;
use crate::run::Run;
use crate::world::host::Host;

/// A read-only observer that receives a snapshot once per virtual second, to draw the run or record its history.
pub trait Watcher: std::fmt::Debug {
    fn second(&mut self, snapshot: &ClusterSnapshot<'_>);
}

/// The cluster's state at one instant, and the events since the previous snapshot.
#[derive(Clone, Debug, Default)]
pub struct ClusterSnapshot<'a> {
    pub sample: Sample,
    /// The number of violations so far.
    pub violations: u64,
    /// All hosts, in a fixed order.
    pub hosts: Vec<HostSnapshot<'a>>,
    pub events: Vec<ClusterEvent>,
}

/// The state of one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostSnapshot<'a> {
    pub name: &'a str,
    pub state: HostState,
    /// The number of ready containers.
    pub replicas: u64,
}

/// The category of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Fault,
    Command,
    Heal,
    Verdict,
}

/// An event with a short description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    pub at: At,
    pub kind: EventKind,
    pub text: String,
}

/// Cluster-wide counters at one virtual second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    pub at: At,
    pub desired: u64,
    /// Slots that are ready somewhere.
    pub ready: u64,
    /// Ready tasks beyond one for each slot.
    pub duplicates: u64,
    /// Starts and stops so far.
    pub starts: u64,
    pub stops: u64,
}

/// A host's externally visible state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostState {
    Up,
    /// Has not joined yet.
    Absent,
    Off,
    Frozen,
    /// shoal is not running.
    NoShoal,
    /// The engine is unresponsive.
    NoEngine,
    /// Its loop is slow.
    Slow,
    /// Outside the largest network partition.
    Partitioned,
}

impl HostState {
    pub const ALL: [Self; 8] = [
        Self::Up,
        Self::Absent,
        Self::Off,
        Self::Frozen,
        Self::NoShoal,
        Self::NoEngine,
        Self::Slow,
        Self::Partitioned,
    ];

    pub fn of(run: &Run, host: &Host) -> Self {
        let truth = &run.checks.truth;
        let largest = truth.partition_sizes.iter().max().copied().unwrap_or(0);
        let partitioned = truth.partition_of.get(&host.ix).is_some_and(|part_of| {
            let size = truth.partition_sizes.get(*part_of).copied().unwrap_or(0);
            let first = truth.partition_sizes.iter().position(|size| *size == largest);
            size < largest || first != Some(*part_of)
        });
        match &host.process {
            _ if !host.powered && host.boots.0 == 0 => Self::Absent,
            _ if !host.powered => Self::Off,
            None => Self::NoShoal,
            Some(process) if process.frozen => Self::Frozen,
            Some(_) if host.engine.state() != crate::models::engine::EngineState::Responsive => {
                Self::NoEngine
            }
            Some(_) if partitioned => Self::Partitioned,
            Some(_) if host.slow.0 > 0 => Self::Slow,
            Some(_) => Self::Up,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Absent => "not joined yet",
            Self::Off => "powered off",
            Self::Frozen => "frozen",
            Self::NoShoal => "shoal down",
            Self::NoEngine => "engine down",
            Self::Slow => "slow",
            Self::Partitioned => "partitioned",
        }
    }
}

/// The number of marks and verdicts already reported as events.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EventCursor {
    marks: usize,
    verdicts: usize,
}

impl Run {
    pub(crate) fn snapshot(&self, cursor: &mut EventCursor) -> ClusterSnapshot<'_> {
        let ready = &self.checks.truth.ready;
        let host_snapshot = |host| HostSnapshot::of(self, host);
        ClusterSnapshot {
            sample: Sample {
                at: self.world.now,
                desired: self.metrics.latest.0,
                ready: ready.len() as u64,
                duplicates: ready.values().map(|tasks| tasks.len() as u64 - 1).sum(),
                starts: self.metrics.starts,
                stops: self.metrics.stops,
            },
            violations: self.checks.findings.count(),
            hosts: self.world.hosts.iter().map(host_snapshot).collect(),
            events: self.new_events(cursor),
        }
    }

    /// Returns the new events. Equal verdicts about a member within one second are merged into one, with their count.
    fn new_events(&self, cursor: &mut EventCursor) -> Vec<ClusterEvent> {
        let marks = self.metrics.marks.iter().skip(cursor.marks).map(|mark| {
            let kind = match mark.kind {
                MarkKind::Fault => EventKind::Fault,
                MarkKind::Heal => EventKind::Heal,
                MarkKind::Command | MarkKind::Note => EventKind::Command,
            };
            ClusterEvent { at: mark.at, kind, text: mark.text.clone() }
        });
        let mut events: Vec<ClusterEvent> = marks.collect();
        let mut counts: BTreeMap<(NodeId, MemberState), (At, usize)> = BTreeMap::new();
        for (at, about, to) in self.metrics.verdicts.iter().skip(cursor.verdicts) {
            counts.entry((*about, *to)).or_insert((*at, 0)).1 += 1;
        }
        let verdicts = counts.into_iter().map(|((about, to), (at, agree))| {
            let host = self.world.host_of(about);
            let name = host.map_or("a node", |host| &self.world.hosts[host.i()].spec.name);
            let word = format!("{to:?}").to_lowercase();
            ClusterEvent {
                at,
                kind: EventKind::Verdict,
                text: format!("{agree} marked {name} as {word}"),
            }
        });
        events.extend(verdicts);
        events.sort_by_key(|event| event.at);
        *cursor =
            EventCursor { marks: self.metrics.marks.len(), verdicts: self.metrics.verdicts.len() };
        events
    }
}

impl<'a> HostSnapshot<'a> {
    fn of(run: &Run, host: &'a Host) -> Self {
        Self {
            name: &host.spec.name,
            state: HostState::of(run, host),
            replicas: host.ready() as u64,
        }
    }
}
