//! What a cluster looks like from outside, once in a virtual second: the same for every kind of run, so that one live
//! picture and one report serve all of them.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::member::MemberState;

use crate::history::MarkKind;
use crate::host::Host;
use crate::run::Run;
use crate::time::At;

/// Looks at a run once in a virtual second, to draw it or to keep its history. It sees everything and
/// changes nothing.
pub trait Watcher: std::fmt::Debug {
    fn second(&mut self, scene: &Scene<'_>);
}

/// The cluster at one moment, and what has happened since the one before.
#[derive(Clone, Debug, Default)]
pub struct Scene<'a> {
    pub sample: Sample,
    /// Found so far.
    pub violations: u64,
    /// All of them, always in one order.
    pub hosts: Vec<Sight<'a>>,
    pub news: Vec<News>,
}

/// One host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sight<'a> {
    pub name: &'a str,
    pub state: State,
    /// Containers that serve.
    pub replicas: u64,
}

/// What kind of thing happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    Fault,
    Command,
    Heal,
    Verdict,
}

/// Something that happened, in a few words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct News {
    pub at: At,
    pub tone: Tone,
    pub text: String,
}

/// The cluster in one virtual second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    pub at: At,
    pub wanted: u64,
    /// Slots that are ready somewhere.
    pub ready: u64,
    /// Ready tasks beyond one for each slot.
    pub copies: u64,
    /// Starts and stops so far.
    pub starts: u64,
    pub stops: u64,
}

/// What a host is to somebody who looks at it from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Up,
    /// Not there yet.
    Absent,
    Off,
    Frozen,
    /// shoal does not run.
    NoShoal,
    /// The engine does not answer.
    NoEngine,
    /// Its loop is slow.
    Slow,
    /// In a part of the network that is not the largest.
    CutOff,
}

impl State {
    pub const ALL: [Self; 8] = [
        Self::Up,
        Self::Absent,
        Self::Off,
        Self::Frozen,
        Self::NoShoal,
        Self::NoEngine,
        Self::Slow,
        Self::CutOff,
    ];

    pub fn of(run: &Run, host: &Host) -> Self {
        let part = &run.checks.truth;
        let largest = part.part_sizes.iter().max().copied().unwrap_or(0);
        let cut_off = part.part.get(&host.ix).is_some_and(|part_of| {
            let size = part.part_sizes.get(*part_of).copied().unwrap_or(0);
            let first = part.part_sizes.iter().position(|size| *size == largest);
            size < largest || first != Some(*part_of)
        });
        match &host.process {
            _ if !host.powered && host.boots.0 == 0 => Self::Absent,
            _ if !host.powered => Self::Off,
            None => Self::NoShoal,
            Some(process) if process.frozen => Self::Frozen,
            Some(_) if host.engine.mood() != crate::engine::Mood::Answers => Self::NoEngine,
            Some(_) if cut_off => Self::CutOff,
            Some(_) if host.slow.0 > 0 => Self::Slow,
            Some(_) => Self::Up,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Absent => "not there yet",
            Self::Off => "without power",
            Self::Frozen => "frozen",
            Self::NoShoal => "shoal is gone",
            Self::NoEngine => "engine is gone",
            Self::Slow => "slow",
            Self::CutOff => "cut off",
        }
    }
}

/// How many marks and verdicts of a run have been told as news.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Told {
    marks: usize,
    verdicts: usize,
}

impl Run {
    pub(crate) fn scene(&self, told: &mut Told) -> Scene<'_> {
        let ready = &self.checks.truth.ready;
        let sight = |host| Sight::of(self, host);
        Scene {
            sample: Sample {
                at: self.world.now,
                wanted: self.figures.latest.0,
                ready: ready.len() as u64,
                copies: ready.values().map(|tasks| tasks.len() as u64 - 1).sum(),
                starts: self.figures.starts,
                stops: self.figures.stops,
            },
            violations: self.checks.found.count(),
            hosts: self.world.hosts.iter().map(sight).collect(),
            news: self.news(told),
        }
    }

    /// Verdicts of one second about one member make one line, with the number of those who agree.
    fn news(&self, told: &mut Told) -> Vec<News> {
        let marks = self.figures.marks.iter().skip(told.marks).map(|mark| {
            let tone = match mark.kind {
                MarkKind::Fault => Tone::Fault,
                MarkKind::Heal => Tone::Heal,
                MarkKind::Command | MarkKind::Note => Tone::Command,
            };
            News { at: mark.at, tone, text: mark.text.clone() }
        });
        let mut news: Vec<News> = marks.collect();
        let mut said: BTreeMap<(NodeId, MemberState), (At, usize)> = BTreeMap::new();
        for (at, about, to) in self.figures.verdicts.iter().skip(told.verdicts) {
            said.entry((*about, *to)).or_insert((*at, 0)).1 += 1;
        }
        let verdicts = said.into_iter().map(|((about, to), (at, agree))| {
            let host = self.world.host_of(about);
            let name = host.map_or("a node", |host| &self.world.hosts[host.i()].spec.name);
            let word = format!("{to:?}").to_lowercase();
            News { at, tone: Tone::Verdict, text: format!("{agree} say that {name} is {word}") }
        });
        news.extend(verdicts);
        news.sort_by_key(|news| news.at);
        *told = Told { marks: self.figures.marks.len(), verdicts: self.figures.verdicts.len() };
        news
    }
}

impl<'a> Sight<'a> {
    fn of(run: &Run, host: &'a Host) -> Self {
        Self { name: &host.spec.name, state: State::of(run, host), replicas: host.ready() as u64 }
    }
}
