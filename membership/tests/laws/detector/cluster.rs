//! A deterministic cluster of detectors in virtual time, with latency, loss, partitions, crashes, freezes and gossiped
//! reports.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use membership::detector::{Detector, EdgeReport, ProbeAction, ReportAggregator, Timing, Verdict};
use membership::id::{Incarnation, NodeId};
use membership::time::Instant;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const GOSSIP_EVERY: u64 = 1_000;
const FANOUT: usize = 4;

/// A node's published incarnation and report.
#[derive(Clone, Debug)]
struct NodeUpdate {
    incarnation: Incarnation,
    seq: u64,
    report: Rc<EdgeReport>,
}

#[derive(Clone, Debug)]
enum SimMessage {
    Ping(u64),
    Ack(u64),
    PingFor {
        seq: u64,
        target: usize,
    },
    IndirectAck {
        seq: u64,
        target: usize,
    },
    PortCheck,
    PortRefused,
    Push(Rc<BTreeMap<usize, NodeUpdate>>),
    /// The sender's full state. The receiver responds with any newer entries.
    Gossip(Rc<BTreeMap<usize, NodeUpdate>>),
}

#[derive(Clone, Debug)]
enum Event {
    Wake(usize),
    Gossip(usize),
    Arrive { from: usize, to: usize, message: SimMessage },
    Thaw(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Process {
    Running,
    Frozen,
    /// The host is up, but the port is closed.
    Gone,
    /// The host is off.
    Off,
}

struct Node {
    process: Process,
    detector: Detector,
    aggregator: ReportAggregator,
    members: BTreeMap<NodeId, Incarnation>,
    known: Rc<BTreeMap<usize, NodeUpdate>>,
    seq: u64,
    wake: u64,
    /// Messages queued in a frozen process's sockets.
    inbox: Vec<(usize, SimMessage)>,
    last_verdicts: BTreeMap<NodeId, Verdict>,
    /// The delay that the event loop adds to every event.
    slowness: u64,
}

/// A change in one node's verdict on a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VerdictChange {
    pub(crate) at: u64,
    pub(crate) viewer: usize,
    pub(crate) target: usize,
    pub(crate) verdict: Verdict,
}

pub(crate) struct Cluster {
    pub(crate) now: u64,
    /// Message loss in parts per thousand.
    pub(crate) loss: u32,
    pub(crate) log: Vec<VerdictChange>,
    pub(crate) pings: usize,
    timing: Timing,
    nodes: Vec<Node>,
    indexes: BTreeMap<NodeId, usize>,
    blocked_links: BTreeSet<(usize, usize)>,
    queue: BTreeMap<(u64, u64), Event>,
    tie: u64,
    rng: ChaCha8Rng,
}

pub(crate) fn id(index: usize) -> NodeId {
    // Spread like real ids, which are hashes.
    NodeId((index as u128 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835))
}

fn version(known: &BTreeMap<usize, NodeUpdate>) -> u64 {
    known.values().map(|update| update.incarnation.0 + update.seq).sum()
}

impl Node {
    fn set_members(&mut self) {
        self.aggregator.set_members(&self.members);
        self.detector.follow(&mut self.aggregator);
    }
}

impl Cluster {
    /// Creates a cluster and runs it for five seconds without faults.
    pub(crate) fn new(size: usize, timing: Timing, seed: u64) -> Self {
        let members: BTreeMap<NodeId, Incarnation> =
            (0..size).map(|n| (id(n), Incarnation(1))).collect();
        let mut cluster = Self {
            now: 0,
            loss: 0,
            pings: 0,
            log: Vec::new(),
            timing,
            nodes: Vec::new(),
            indexes: (0..size).map(|n| (id(n), n)).collect(),
            blocked_links: BTreeSet::new(),
            queue: BTreeMap::new(),
            tie: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
        };
        for n in 0..size {
            let mut detector = Detector::new(id(n), timing);
            let mut aggregator = ReportAggregator::new(Some(id(n)), &timing);
            aggregator.set_members(&members);
            detector.follow(&mut aggregator);
            cluster.nodes.push(Node {
                process: Process::Running,
                detector,
                aggregator,
                members: members.clone(),
                known: Rc::default(),
                seq: 0,
                wake: 0,
                inbox: Vec::new(),
                last_verdicts: BTreeMap::new(),
                slowness: 0,
            });
            cluster.push(0, Event::Wake(n));
            let phase = cluster.rng.random_range(0..GOSSIP_EVERY);
            cluster.push(phase, Event::Gossip(n));
        }
        cluster.run_for(5_000);
        cluster.log.clear();
        cluster
    }

    pub(crate) fn size(&self) -> usize {
        self.nodes.len()
    }

    // Faults.

    pub(crate) fn crash(&mut self, n: usize) {
        self.nodes[n].process = Process::Off;
    }

    pub(crate) fn kill_process(&mut self, n: usize) {
        self.nodes[n].process = Process::Gone;
    }

    pub(crate) fn start_process(&mut self, n: usize) {
        let incarnation = Incarnation(self.incarnation(n).0 + 1);
        let node = &mut self.nodes[n];
        node.members.insert(id(n), incarnation);
        node.process = Process::Running;
        node.detector = Detector::new(id(n), self.timing);
        node.aggregator = ReportAggregator::new(Some(id(n)), &self.timing);
        node.set_members();
        node.known = Rc::default();
        node.last_verdicts.clear();
        node.wake = self.now;
        self.push(self.now, Event::Wake(n));
        self.push(self.now, Event::Gossip(n));
    }

    /// Notifies `viewer` that `n` was removed from the cluster.
    pub(crate) fn notify_removal(&mut self, viewer: usize, n: usize) {
        let node = &mut self.nodes[viewer];
        node.members.remove(&id(n));
        node.set_members();
    }

    pub(crate) fn freeze(&mut self, n: usize, millis: u64) {
        self.nodes[n].process = Process::Frozen;
        self.push(self.now + millis, Event::Thaw(n));
    }

    pub(crate) fn slow_down(&mut self, n: usize, slowness: u64) {
        self.nodes[n].slowness = slowness;
    }

    pub(crate) fn block_one_way(&mut self, from: usize, to: usize) {
        self.blocked_links.insert((from, to));
    }

    /// Partitions the nodes below `first` from the others.
    pub(crate) fn partition(&mut self, first: usize) {
        for a in 0..first {
            for b in first..self.size() {
                self.blocked_links.extend([(a, b), (b, a)]);
            }
        }
    }

    pub(crate) fn heal(&mut self) {
        self.blocked_links.clear();
    }

    // Inspection.

    pub(crate) fn incarnation(&self, n: usize) -> Incarnation {
        self.nodes[n].members[&id(n)]
    }

    /// Returns how often node `n` saw node `of` recover.
    pub(crate) fn flaps(&self, n: usize, of: usize) -> usize {
        self.nodes[n].aggregator.flaps(id(of), &self.timing, self.now())
    }

    pub(crate) fn detector(&self, n: usize) -> &Detector {
        &self.nodes[n].detector
    }

    pub(crate) fn verdict(&self, viewer: usize, target: usize) -> Verdict {
        self.nodes[viewer].last_verdicts[&id(target)]
    }

    /// Returns the members that `viewer` considers down.
    pub(crate) fn down(&self, viewer: usize) -> Vec<usize> {
        (0..self.size()).filter(|t| self.verdict(viewer, *t) == Verdict::Down).collect()
    }

    pub(crate) fn now(&self) -> Instant {
        Instant(self.now)
    }

    // Time.

    pub(crate) fn run_for(&mut self, millis: u64) {
        self.run_until(millis, |_| false);
    }

    /// Runs until `done`, which is checked after every verdict change. Returns false if it does not hold within
    /// `millis`.
    pub(crate) fn run_until(&mut self, millis: u64, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + millis;
        while let Some(entry) = self.queue.first_entry() {
            let (at, _) = *entry.key();
            if at > end {
                break;
            }
            let event = entry.remove();
            self.now = at;
            let before = self.log.len();
            self.handle(event);
            if self.log.len() > before && done(self) {
                return true;
            }
        }
        self.now = end;
        done(self)
    }

    fn push(&mut self, at: u64, event: Event) {
        self.tie += 1;
        self.queue.insert((at, self.tie), event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Wake(n) => {
                let node = &self.nodes[n];
                if node.process == Process::Running && node.wake == self.now {
                    self.tick(n);
                    self.after_input(n);
                }
            }
            Event::Gossip(n) => {
                if self.nodes[n].process != Process::Off && self.nodes[n].process != Process::Gone {
                    self.push(self.now + GOSSIP_EVERY, Event::Gossip(n));
                }
                if self.nodes[n].process == Process::Running && self.size() > 1 {
                    let all = self.nodes[n].known.clone();
                    for peer in self.random_peers(n) {
                        self.send(n, peer, SimMessage::Gossip(all.clone()));
                    }
                }
            }
            Event::Thaw(n) => {
                if self.nodes[n].process == Process::Frozen {
                    self.nodes[n].process = Process::Running;
                    self.tick(n);
                    for (from, message) in std::mem::take(&mut self.nodes[n].inbox) {
                        self.receive(n, from, message);
                    }
                    self.after_input(n);
                }
            }
            Event::Arrive { from, to, message } => match self.nodes[to].process {
                Process::Off => {}
                Process::Gone => {
                    if matches!(message, SimMessage::PortCheck) {
                        self.send(to, from, SimMessage::PortRefused);
                    }
                }
                // Socket buffers are finite.
                Process::Frozen if self.nodes[to].inbox.len() < 1_000 => {
                    self.nodes[to].inbox.push((from, message));
                }
                Process::Frozen => {}
                Process::Running => {
                    let is_ping = matches!(message, SimMessage::Ping(_));
                    self.receive(to, from, message);
                    if !is_ping {
                        self.after_input(to);
                    }
                }
            },
        }
    }

    /// Picks a few distinct random peers, regardless of their state.
    fn random_peers(&mut self, n: usize) -> BTreeSet<usize> {
        let mut others = BTreeSet::new();
        while others.len() < FANOUT.min(self.size() - 1) {
            let peer = self.rng.random_range(0..self.size());
            if peer != n {
                others.insert(peer);
            }
        }
        others
    }

    fn send(&mut self, from: usize, to: usize, message: SimMessage) {
        self.pings += usize::from(matches!(message, SimMessage::Ping(_)));
        let lost = self.rng.random_range(0..1000) < self.loss;
        if !lost && !self.blocked_links.contains(&(from, to)) {
            let at = self.now + self.nodes[to].slowness + self.rng.random_range(1..4);
            self.push(at, Event::Arrive { from, to, message });
        }
    }

    fn index(&self, node: NodeId) -> usize {
        self.indexes[&node]
    }

    fn tick(&mut self, n: usize) {
        let now = self.now();
        let node = &mut self.nodes[n];
        for action in node.detector.tick(&mut node.aggregator, now, &mut self.rng) {
            self.perform(n, action);
        }
    }

    fn perform(&mut self, n: usize, action: ProbeAction) {
        let (to, message) = match action {
            ProbeAction::Ping { to, seq } => (to, SimMessage::Ping(seq)),
            ProbeAction::PingFor { helper, seq, target } => {
                (helper, SimMessage::PingFor { seq, target: self.index(target) })
            }
            ProbeAction::IndirectAck { to, seq, target } => {
                (to, SimMessage::IndirectAck { seq, target: self.index(target) })
            }
            ProbeAction::AskHost { target } => (target, SimMessage::PortCheck),
        };
        let to = self.index(to);
        self.send(n, to, message);
    }

    fn receive(&mut self, n: usize, from: usize, message: SimMessage) {
        let now = self.now();
        let Node { detector, aggregator, .. } = &mut self.nodes[n];
        let action = match message {
            SimMessage::Ping(seq) => return self.send(n, from, SimMessage::Ack(seq)),
            SimMessage::Ack(seq) => detector.on_ack(aggregator, id(from), seq, now),
            SimMessage::PingFor { seq, target } => {
                detector.on_ping_for(aggregator, id(from), seq, id(target), now)
            }
            SimMessage::IndirectAck { seq, target } => {
                detector.note_helper(id(from), id(target));
                detector.on_indirect_ack(aggregator, id(target), seq, now);
                None
            }
            SimMessage::PortCheck => None,
            SimMessage::PortRefused => {
                detector.on_host_answer(aggregator, id(from), true, now);
                None
            }
            SimMessage::Push(all) => {
                self.merge_updates(n, &all);
                None
            }
            SimMessage::Gossip(all) => {
                self.merge_updates(n, &all);
                if self.nodes[n].known.len() == all.len()
                    && version(&self.nodes[n].known) == version(&all)
                {
                    return;
                }
                let mut newer = BTreeMap::clone(&self.nodes[n].known);
                newer.retain(|owner, ours| {
                    all.get(owner)
                        .is_none_or(|t| (t.incarnation, t.seq) < (ours.incarnation, ours.seq))
                });
                if !newer.is_empty() {
                    self.send(n, from, SimMessage::Push(Rc::new(newer)));
                }
                None
            }
        };
        if let Some(action) = action {
            self.perform(n, action);
        }
    }

    /// Merges newer entries and forwards them.
    fn merge_updates(&mut self, n: usize, all: &BTreeMap<usize, NodeUpdate>) {
        let node = &mut self.nodes[n];
        let mut fresh = BTreeMap::new();
        for (owner, update) in all.iter().filter(|(owner, _)| **owner != n) {
            let stored = node.known.get(owner).map(|stored| (stored.incarnation, stored.seq));
            if stored.is_some_and(|stored| stored >= (update.incarnation, update.seq)) {
                continue;
            }
            Rc::make_mut(&mut node.known).insert(*owner, update.clone());
            fresh.insert(*owner, update.clone());
            let incarnation = node.members.entry(id(*owner)).or_default();
            *incarnation = update.incarnation.max(*incarnation);
        }
        if !fresh.is_empty() {
            node.set_members();
            for (owner, update) in &fresh {
                let report = EdgeReport::clone(&update.report);
                node.aggregator.on_report(id(*owner), update.incarnation, report);
            }
            self.spread(n, fresh);
        }
    }

    fn spread(&mut self, n: usize, update: BTreeMap<usize, NodeUpdate>) {
        let update = Rc::new(update);
        for peer in self.random_peers(n) {
            self.send(n, peer, SimMessage::Push(update.clone()));
        }
    }

    /// Does the driver's work after each input: records verdicts, refutes, publishes and sets the timer.
    fn after_input(&mut self, n: usize) {
        let now = self.now();
        let node = &mut self.nodes[n];
        node.aggregator.judge(now);
        let verdicts = node.aggregator.verdicts();
        if *verdicts != node.last_verdicts {
            for (target, verdict) in verdicts {
                if node.last_verdicts.get(target).copied().unwrap_or(Verdict::Up) != *verdict {
                    self.log.push(VerdictChange {
                        at: self.now,
                        viewer: n,
                        target: self.indexes[target],
                        verdict: *verdict,
                    });
                }
            }
            node.last_verdicts.clone_from(verdicts);
        }
        let refute = node.detector.refute_needed();
        if refute {
            let incarnation = node.members.get_mut(&id(n)).expect("a node is its own member");
            incarnation.0 += 1;
            node.set_members();
        }
        let report = node.detector.take_changed_report();
        if refute || report.is_some() {
            node.seq += 1;
            let update = NodeUpdate {
                incarnation: node.members[&id(n)],
                seq: node.seq,
                report: Rc::new(node.detector.report().clone()),
            };
            Rc::make_mut(&mut node.known).insert(n, update.clone());
            if self.size() > 1 {
                self.spread(n, BTreeMap::from([(n, update)]));
            }
        }
        let node = &mut self.nodes[n];
        let evaluation = node.aggregator.next_evaluation().unwrap_or(Instant(u64::MAX));
        let wake = node.detector.next_wake().min(evaluation).0.max(self.now) + node.slowness;
        if wake != node.wake && wake < u64::MAX / 2 {
            // On a slow loop, further inputs must not postpone a pending wake-up.
            let pending = node.wake > self.now && node.slowness > 0;
            if !pending {
                node.wake = wake;
                self.push(wake, Event::Wake(n));
            }
        }
    }
}
