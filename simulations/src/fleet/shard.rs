//! A cohort with its hosts: what shares a view, and may run beside the other cohorts.
//!
//! Cohorts hear of each other's news at the marks of a grid of 20 ms ([`super::news`]), so until the next each goes on by
//! itself, on a processor of its own. What it has to say to the others, and to the checks, it writes down with the
//! time; [`super::world`] reads that in order, so that a run is the same however the threads took turns.

use std::collections::{BTreeMap, BTreeSet};

use membership::fact::SignedFact;
use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Instant, Now, Wall};
use node::Node;
use node::cohort::Cohort;
use node::io::Input;
use node::io::runtime::ActionId;
use node::slot::{Place, Slot};

use super::boot::Plot;
use super::checks::Spot;
use super::engine::{Call, Engine};
use super::news::Inbox;
use super::{Traffic, WALL_START};
use crate::chance::Chance;
use crate::queue::Queue;
use crate::time::{At, Span};

#[derive(Debug)]
pub(super) enum Event {
    Wake { host: usize, at: At },
    Answers { host: usize },
    Called { host: usize, action: ActionId, call: Call },
    Hear,
}

#[derive(Debug)]
pub(super) struct Host {
    /// `None` once it is lost.
    pub(super) node: Option<Node>,
    pub(super) engine: Engine,
    pub(super) wake: Option<At>,
    /// Answers to probes that are on their way back.
    pub(super) answers: Vec<Input>,
}

/// What all look at, and nobody changes while they run.
pub(super) struct Ground {
    pub(super) plot: Plot,
    pub(super) numbers: BTreeMap<NodeId, usize>,
    pub(super) services: BTreeMap<ServiceId, usize>,
    /// Which hosts are not lost.
    pub(super) runs: Vec<bool>,
}

impl Ground {
    pub(super) fn spot(&self, place: Place) -> Spot {
        let slot = match place.slot {
            Slot::Index(index) => index.saturating_sub(1) as usize,
            Slot::Node(_) => 0,
        };
        Spot { service: self.services.get(&place.service).copied().unwrap_or_default(), slot }
    }
}

/// What a cohort did that others hear of, or the checks.
#[derive(Debug)]
pub(super) enum Said {
    Published(usize, Box<SignedFact>),
    Starts(usize, Spot),
    Serves(usize, Spot),
    GivesUp {
        host: usize,
        spot: Spot,
        served: bool,
    },
    CalledDown(usize),
    Doubts(usize),
    /// These members are held for down, and were not before.
    Down(Vec<NodeId>),
}

/// A cohort, and every so-many-th host.
pub(super) struct Shard {
    pub(super) cohorts: usize,
    pub(super) now: At,
    pub(super) queue: Queue<Event>,
    pub(super) hosts: Vec<Host>,
    pub(super) cohort: Cohort,
    pub(super) inbox: Inbox,
    /// When it looks up next.
    pub(super) look: Option<At>,
    /// Whom it holds for down.
    pub(super) down: BTreeSet<NodeId>,
    pub(super) links: Chance,
    pub(super) engines: Chance,
    pub(super) said: Vec<(At, Said)>,
    /// Probes and their answers.
    pub(super) sent: Traffic,
}

/// What the clocks of all hosts show.
pub(super) fn moment(at: At) -> Now {
    // Past zero, as on any host that has been up for a while.
    let ms = at.0 / 1000;
    Now { at: Instant(1_000_000 + ms), wall: Wall(WALL_START.0 + ms) }
}

impl Shard {
    /// One of its hosts, by the number that it has among all.
    pub(super) fn host(&mut self, n: usize) -> &mut Host {
        &mut self.hosts[n / self.cohorts]
    }

    pub(super) fn say(&mut self, said: Said) {
        self.said.push((self.now, said));
    }

    /// Goes on by itself to this moment, which is not in it.
    pub(super) fn run(&mut self, ground: &Ground, end: At) {
        while self.queue.next_at().is_some_and(|at| at < end) {
            if let Some((at, event)) = self.queue.pop() {
                self.now = at;
                self.happen(ground, event);
            }
        }
    }

    fn happen(&mut self, ground: &Ground, event: Event) {
        match event {
            Event::Wake { host, at } if self.host(host).wake == Some(at) => {
                self.host(host).wake = None;
                self.handle(ground, host, vec![Input::Tick]);
            }
            Event::Wake { .. } => {}
            Event::Answers { host } => {
                let answers = std::mem::take(&mut self.host(host).answers);
                self.handle(ground, host, answers);
            }
            Event::Called { host, action, call } => self.called(ground, host, action, call),
            Event::Hear => {
                if self.look == Some(self.now) {
                    self.look = None;
                    self.look(ground);
                }
            }
        }
    }

    /// The cohort takes in what has arrived, and its nodes look at what concerns them.
    pub(super) fn look(&mut self, ground: &Ground) {
        let now = moment(self.now);
        for fact in self.inbox.take(self.now) {
            // What a node published it can read.
            let _ = self.cohort.on_fact(&fact, now);
        }
        let calls = self.cohort.update(now);
        let down: BTreeSet<NodeId> = self.cohort.members_that_are(MemberState::Down).collect();
        let more: Vec<NodeId> = down.difference(&self.down).copied().collect();
        if !more.is_empty() {
            self.say(Said::Down(more));
        }
        self.down = down;
        let next_call = self.cohort.next_call();
        for (id, services) in calls {
            let Some(n) = ground.numbers.get(&id).copied() else { continue };
            // Others are called by their own cohort.
            let here = self.hosts.get_mut(n / self.cohorts);
            let node = here.and_then(|host| host.node.as_mut()).filter(|node| node.me() == id);
            if let Some(node) = node {
                node.call(services);
                self.plan_wake(n);
            }
        }
        let next_call =
            next_call.map(|at| At((at.0 - 1_000_000) * 1000).max(self.now + Span::ms(5)));
        let next = self.inbox.next_at().into_iter().chain(next_call).min();
        if let Some(at) = next {
            self.plan_look(at);
        }
    }

    pub(super) fn plan_look(&mut self, at: At) {
        if self.look.is_none_or(|look| at < look) {
            self.look = Some(at);
            self.queue.push(at, Event::Hear);
        }
    }

    pub(super) fn plan_wake(&mut self, n: usize) {
        let Some(wanted) = self.host(n).node.as_ref().map(Node::next_wake) else { return };
        self.plan_wake_at(n, wanted);
    }

    /// It wants to be woken at this moment of its clock, at the latest.
    pub(super) fn plan_wake_at(&mut self, n: usize, wanted: Instant) {
        let wanted = At(wanted.0.saturating_sub(1_000_000).saturating_mul(1000));
        let at = wanted.max(self.now + Span::ms(1));
        let host = self.host(n);
        if host.wake.is_none_or(|wake| at < wake) {
            host.wake = Some(at);
            self.queue.push(at, Event::Wake { host: n, at });
        }
    }
}
