//! A shard: one cohort and its hosts, which share a view and can run in parallel with other cohorts.
//!
//! Cohorts exchange facts only at 20 ms boundaries ([`super::propagation`]), so each runs independently on its own CPU
//! in between. A shard records timestamped output for the other cohorts and the checks. [`super::world`] processes it
//! in time order, so a run does not depend on thread scheduling.

use std::collections::{BTreeMap, BTreeSet};

use membership::fact::SignedFact;
use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Instant, Now, Wall};
use shoal_core::Node;
use shoal_core::cohort::Cohort;
use shoal_model::io::Input;
use shoal_model::io::runtime::ActionId;
use shoal_model::slot::{Slot, SlotId};

use super::boot::FleetLayout;
use super::checks::SlotIx;
use super::engine::{Call, FleetEngine};
use super::propagation::Inbox;
use super::{Traffic, WALL_START};
use crate::kernel::queue::Queue;
use crate::kernel::rng::SimRng;
use crate::kernel::time::{At, Span};

#[derive(Debug)]
pub(super) enum ShardEvent {
    Wake { host: usize, at: At },
    Replies { host: usize },
    CallDone { host: usize, action: ActionId, call: Call },
    Poll,
}

#[derive(Debug)]
pub(super) struct FleetHost {
    /// `None` once the host has crashed.
    pub(super) node: Option<Node>,
    pub(super) engine: FleetEngine,
    pub(super) wake: Option<At>,
    /// Probe replies in flight.
    pub(super) replies: Vec<Input>,
}

/// State shared by all shards, immutable while they run.
pub(super) struct SharedState {
    pub(super) layout: FleetLayout,
    pub(super) host_indexes: BTreeMap<NodeId, usize>,
    pub(super) services: BTreeMap<ServiceId, usize>,
    /// Whether each host is alive.
    pub(super) alive: Vec<bool>,
}

impl SharedState {
    pub(super) fn slot_ix(&self, slot_id: SlotId) -> SlotIx {
        let slot = match slot_id.slot {
            Slot::Index(index) => index.saturating_sub(1) as usize,
            Slot::Node(_) => 0,
        };
        SlotIx { service: self.services.get(&slot_id.service).copied().unwrap_or_default(), slot }
    }
}

/// An event that a shard reports to the other cohorts or the checks.
#[derive(Debug)]
pub(super) enum ShardOutput {
    Published(usize, Box<SignedFact>),
    Starting(usize, SlotIx),
    Ready(usize, SlotIx),
    Released {
        host: usize,
        slot_ix: SlotIx,
        served: bool,
    },
    DeclaredDown(usize),
    FailoverSuspended(usize),
    /// Members newly considered down.
    Down(Vec<NodeId>),
}

/// A cohort and its hosts: every `cohorts`-th host of the fleet.
pub(super) struct Shard {
    pub(super) cohorts: usize,
    pub(super) now: At,
    pub(super) queue: Queue<ShardEvent>,
    pub(super) hosts: Vec<FleetHost>,
    pub(super) cohort: Cohort,
    pub(super) inbox: Inbox,
    /// When the cohort next processes its inbox.
    pub(super) next_poll: Option<At>,
    /// Members that the cohort considers down.
    pub(super) down: BTreeSet<NodeId>,
    pub(super) links: SimRng,
    pub(super) engines: SimRng,
    pub(super) outbox: Vec<(At, ShardOutput)>,
    /// Traffic of probes and their replies.
    pub(super) sent: Traffic,
}

/// Returns the clock reading shared by all hosts.
pub(super) fn clock_at(at: At) -> Now {
    // Offset from zero, as on a host that has been up for a while.
    let ms = at.0 / 1000;
    Now { at: Instant(1_000_000 + ms), wall: Wall(WALL_START.0 + ms) }
}

impl Shard {
    /// Returns one of this shard's hosts by its fleet-wide index.
    pub(super) fn host(&mut self, n: usize) -> &mut FleetHost {
        &mut self.hosts[n / self.cohorts]
    }

    pub(super) fn emit(&mut self, output: ShardOutput) {
        self.outbox.push((self.now, output));
    }

    /// Runs the shard independently up to, but not including, `end`.
    pub(super) fn run(&mut self, shared: &SharedState, end: At) {
        while self.queue.next_at().is_some_and(|at| at < end) {
            if let Some((at, event)) = self.queue.pop() {
                self.now = at;
                self.dispatch(shared, event);
            }
        }
    }

    fn dispatch(&mut self, shared: &SharedState, event: ShardEvent) {
        match event {
            ShardEvent::Wake { host, at } if self.host(host).wake == Some(at) => {
                self.host(host).wake = None;
                self.handle(shared, host, vec![Input::Tick]);
            }
            ShardEvent::Wake { .. } => {}
            ShardEvent::Replies { host } => {
                let replies = std::mem::take(&mut self.host(host).replies);
                self.handle(shared, host, replies);
            }
            ShardEvent::CallDone { host, action, call } => {
                self.on_call_done(shared, host, action, call)
            }
            ShardEvent::Poll => {
                if self.next_poll == Some(self.now) {
                    self.next_poll = None;
                    self.poll(shared);
                }
            }
        }
    }

    /// Applies the facts that have arrived and notifies the affected nodes.
    pub(super) fn poll(&mut self, shared: &SharedState) {
        let now = clock_at(self.now);
        for fact in self.inbox.take(self.now) {
            // Facts published by a node always decode.
            let _ = self.cohort.on_fact(&fact, now);
        }
        let calls = self.cohort.update(now);
        let down: BTreeSet<NodeId> = self.cohort.members_in_state(MemberState::Down).collect();
        let newly_down: Vec<NodeId> = down.difference(&self.down).copied().collect();
        if !newly_down.is_empty() {
            self.emit(ShardOutput::Down(newly_down));
        }
        self.down = down;
        let next_call = self.cohort.next_wake();
        for (id, services) in calls {
            let Some(n) = shared.host_indexes.get(&id).copied() else { continue };
            // Other nodes are notified by their own cohort.
            let here = self.hosts.get_mut(n / self.cohorts);
            let node = here.and_then(|host| host.node.as_mut()).filter(|node| node.me() == id);
            if let Some(node) = node {
                node.mark_services_dirty(services);
                self.schedule_wake(n);
            }
        }
        let next_call =
            next_call.map(|at| At((at.0 - 1_000_000) * 1000).max(self.now + Span::ms(5)));
        let next = self.inbox.next_at().into_iter().chain(next_call).min();
        if let Some(at) = next {
            self.schedule_poll(at);
        }
    }

    pub(super) fn schedule_poll(&mut self, at: At) {
        if self.next_poll.is_none_or(|poll| at < poll) {
            self.next_poll = Some(at);
            self.queue.push(at, ShardEvent::Poll);
        }
    }

    pub(super) fn schedule_wake(&mut self, n: usize) {
        let Some(deadline) = self.host(n).node.as_ref().map(Node::next_wake) else { return };
        self.schedule_wake_at(n, deadline);
    }

    /// Schedules a wake-up no later than `deadline` on the host's clock.
    pub(super) fn schedule_wake_at(&mut self, n: usize, deadline: Instant) {
        let deadline = At(deadline.0.saturating_sub(1_000_000).saturating_mul(1000));
        let at = deadline.max(self.now + Span::ms(1));
        let host = self.host(n);
        if host.wake.is_none_or(|wake| at < wake) {
            host.wake = Some(at);
            self.queue.push(at, ShardEvent::Wake { host: n, at });
        }
    }
}
