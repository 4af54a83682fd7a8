//! The nodes of a membership run and their event loop: real cores, each with a real chitchat instance, over the
//! simulated network. Nodes have no containers and their disks never fail, so only membership is exercised.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::facts::{FactGossip, FactGossipConfig};
use gossip::trust::signature::SIGNATURE_BYTES;
use gossip::{GossipEvent, NetworkProfile, Signer};
use membership::fact::{FactKey, SignedFact};
use membership::id::{CellId, Incarnation, NodeId};
use membership::member::{MemberState, Profile, Resources};
use membership::time::{Instant, Now, Wall};
use membership::wire;
use shoal_core::{Node, NodeInit, Settings};
use shoal_model::io::runtime::{ActionResult, RuntimeEvent};
use shoal_model::io::{Effect, Input, Notice};
use tokio::sync::mpsc;

use super::net::{Event, Ix, NetTransport, SharedNet};
use super::tracking::{TrackedFact, Verdicts};
use crate::kernel::rng::{SimRng, Stream};
use crate::models::node_factory::CLUSTER;

/// Nodes start within this many milliseconds, so that their rounds are not synchronized.
const START_WITHIN_MS: u64 = 1_000;
/// Connection setup time in ms. QUIC retransmits the handshake, so it is never lost.
const DIAL_MS: u64 = 10;
/// Duration of a synced write, in ms.
const WRITE_MS: u64 = 5;
/// How long a connection survives without an answer, in ms.
const IDLE_MS: u64 = gossip::silence_timeout(NetworkProfile::Lan).as_secs() * 1_000;
/// Capacity of the channels that carry chitchat's reports to the event loop.
const REPORTS: usize = 1024;
/// Wall-clock time at the start.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// Signs with zeros of a real signature's length: nothing is forged here, but bytes are counted.
#[derive(Debug)]
struct BlankSignature(NodeId);

impl Signer for BlankSignature {
    fn node(&self) -> NodeId {
        self.0
    }

    fn sign(&self, fact: &mut SignedFact) {
        fact.signature = vec![0; SIGNATURE_BYTES];
    }

    fn verify(&self, fact: &SignedFact) -> bool {
        fact.signature.len() == SIGNATURE_BYTES
    }
}

impl shoal_core::Sign for BlankSignature {
    fn sign(&self, fact: &mut SignedFact) {
        Signer::sign(self, fact);
    }
}

struct RunningNode {
    core: Node,
    facts: FactGossip,
    incarnation: Incarnation,
    wake_at: u64,
}

pub(crate) struct Cluster {
    pub(crate) net: SharedNet,
    pub(crate) rng: SimRng,
    ids: Vec<NodeId>,
    by_id: BTreeMap<NodeId, Ix>,
    addrs: Vec<SocketAddr>,
    running: BTreeMap<Ix, RunningNode>,
    crashed: BTreeSet<Ix>,
    wakes: BTreeSet<(u64, Ix)>,
    dialling: BTreeSet<(Ix, Ix)>,
    reports: mpsc::Receiver<(Ix, GossipEvent)>,
    report: mpsc::Sender<(Ix, GossipEvent)>,
    pub(crate) tracked: Option<TrackedFact>,
    pub(crate) verdicts: Verdicts,
}

impl Cluster {
    /// Creates `nodes` nodes that start within a second and join through the first node.
    pub(crate) fn new(nodes: usize, loss_per_mille: u32, seed: u64) -> Self {
        let mut rng = SimRng::new(seed, Stream::Hosts);
        let ids: Vec<NodeId> = (0..nodes).map(|_| NodeId(rng.id())).collect();
        let addrs: Vec<SocketAddr> = (0..nodes)
            .map(|ix| SocketAddr::from(([10, 0, (ix >> 8) as u8, (ix & 0xff) as u8], 7946)))
            .collect();
        let net = SharedNet::new(SimRng::new(seed, Stream::Links), loss_per_mille, &addrs);
        for ix in 0..nodes {
            let after = if ix == 0 { 0 } else { rng.between(1, START_WITHIN_MS) };
            net.lock().schedule(after, Event::Start(ix));
        }
        let (report, reports) = mpsc::channel(REPORTS);
        Self {
            net,
            rng,
            by_id: ids.iter().enumerate().map(|(ix, id)| (*id, ix)).collect(),
            ids,
            addrs,
            running: BTreeMap::new(),
            crashed: BTreeSet::new(),
            wakes: BTreeSet::new(),
            dialling: BTreeSet::new(),
            reports,
            report,
            tracked: None,
            verdicts: Verdicts::default(),
        }
    }

    pub(crate) fn now(&self) -> u64 {
        self.net.lock().now()
    }

    pub(crate) fn live_nodes(&self) -> Vec<Ix> {
        self.running.keys().copied().collect()
    }

    /// Runs until `done` returns true, for at most `within_ms`. Returns false on timeout.
    pub(crate) async fn run(&mut self, within_ms: u64, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now().saturating_add(within_ms);
        loop {
            while let Ok((ix, report)) = self.reports.try_recv() {
                self.handle_report(ix, report);
            }
            let now = self.now();
            self.process_due(now);
            if done(self) {
                return true;
            }
            if now >= end {
                return false;
            }
            let due = self.net.lock().next_due();
            let wake = self.wakes.first().map(|(at, _)| *at);
            let next = due.into_iter().chain(wake).chain([end]).min().unwrap_or(end);
            let pause = Duration::from_millis(next.saturating_sub(now));
            let notify = self.net.notify.clone();
            tokio::select! {
                Some((ix, report)) = self.reports.recv() => self.handle_report(ix, report),
                () = notify.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Processes all due events and wake-ups.
    fn process_due(&mut self, now: u64) {
        loop {
            let event = self.net.lock().take_due(now);
            let Some(event) = event else { break };
            match event {
                Event::Start(ix) => self.start(ix),
                Event::Dialled(a, b) => self.dialled(a, b),
                Event::Core { from, to, message } => {
                    let from = self.ids[from];
                    self.feed(to, Input::Message { from, message });
                }
                Event::Chitchat { from, to, message } => {
                    self.net.lock().deliver_chitchat(from, to, message);
                }
                Event::Input { to, input } => self.feed(to, *input),
                Event::IdleTimeout(gone) => {
                    self.net.lock().disconnect(gone);
                    self.running.values().for_each(|it| it.facts.disconnected(self.ids[gone]));
                    for ix in self.live_nodes() {
                        self.feed(ix, Input::Disconnected { peer: self.ids[gone] });
                    }
                }
            }
        }
        while let Some((at, ix)) = self.wakes.first().copied().filter(|(at, _)| *at <= now) {
            self.wakes.remove(&(at, ix));
            self.feed(ix, Input::Tick);
        }
    }

    fn clocks(&self) -> Now {
        let ms = self.now();
        Now { at: Instant(ms), wall: Wall(EPOCH_MS + ms) }
    }

    fn start(&mut self, ix: Ix) {
        let (id, addr, incarnation) = (self.ids[ix], self.addrs[ix], Incarnation(1));
        let now = self.clocks();
        let start = NodeInit {
            me: id,
            cluster: CLUSTER,
            cell: CellId(0),
            incarnation,
            profile: profile(ix, addr, now.wall),
            wireguard: None,
            settings: Settings::lan(),
            records: Vec::new(),
            seed: self.rng.next_u64(),
            now,
        };
        let (core, effects) = Node::new(start, Box::new(BlankSignature(id)));
        let config = FactGossipConfig {
            cluster: CLUSTER,
            cell: CellId(0),
            generation: incarnation,
            advertise: addr,
            profile: NetworkProfile::Lan,
        };
        let carrier = NetTransport { shared: self.net.clone(), me: ix, addr };
        let (out, mut reports) = mpsc::channel(REPORTS);
        let facts = FactGossip::spawn(config, Arc::new(carrier), Arc::new(BlankSignature(id)), out);
        let all = self.report.clone();
        // Exits when its chitchat instance does.
        tokio::spawn(async move {
            while let Some(report) = reports.recv().await {
                if all.send((ix, report)).await.is_err() {
                    return;
                }
            }
        });
        let wake_at = now.at.0 + 1;
        self.wakes.insert((wake_at, ix));
        self.running.insert(ix, RunningNode { core, facts, incarnation, wake_at });
        self.apply_effects(ix, effects);
        if ix != 0 {
            self.dial(ix, 0);
        }
    }

    /// Crashes a node without notifying its peers.
    pub(crate) fn crash(&mut self, ix: Ix) {
        if let Some(gone) = self.running.remove(&ix) {
            self.wakes.remove(&(gone.wake_at, ix));
            self.crashed.insert(ix);
            let mut net = self.net.lock();
            net.close(ix);
            net.schedule(IDLE_MS, Event::IdleTimeout(ix));
        }
    }

    /// Makes a node publish a new fact, and tracks its propagation.
    pub(crate) fn publish_update(&mut self, ix: Ix, version: String) {
        self.tracked = None;
        let now = self.clocks();
        let Some(running) = self.running.get_mut(&ix) else { return };
        let effects =
            running.core.handle(now, Input::Runtime(RuntimeEvent::EngineBack { version }));
        let fact = effects.iter().find_map(|effect| match effect {
            Effect::Publish(fact) if fact.key == FactKey::Profile => Some(fact),
            _ => None,
        });
        self.tracked = fact.map(|fact| TrackedFact::new(fact, now.at.0));
        self.apply_effects(ix, effects);
        self.schedule_wake(ix);
    }

    /// Returns whether all nodes are running and each sees all of them as alive.
    pub(crate) fn is_converged(&self, nodes: usize) -> bool {
        self.running.len() == nodes
            && self.running.values().all(|running| {
                let members = running.core.members();
                members.len() == nodes && members.iter().all(|m| m.state == MemberState::Alive)
            })
    }

    fn dial(&mut self, from: Ix, to: Ix) {
        let up = from == to || self.crashed.contains(&to) || self.net.lock().is_connected(from, to);
        if !up && self.dialling.insert((from.min(to), from.max(to))) {
            self.net.lock().schedule(DIAL_MS, Event::Dialled(from, to));
        }
    }

    fn dialled(&mut self, a: Ix, b: Ix) {
        self.dialling.remove(&(a.min(b), a.max(b)));
        let both = self.running.contains_key(&a) && self.running.contains_key(&b);
        if !both || !self.net.lock().connect(a, b) {
            return;
        }
        for (me, peer) in [(a, b), (b, a)] {
            let addr = self.addrs[peer];
            if let Some(running) = self.running.get(&me) {
                running.facts.connected(self.ids[peer], addr, wire::PROTOCOL_VERSION);
            }
            self.feed(me, Input::Connected { peer: self.ids[peer], addr });
        }
    }

    fn handle_report(&mut self, ix: Ix, report: GossipEvent) {
        match report {
            GossipEvent::Fact(fact) => self.feed(ix, Input::Fact(fact)),
            GossipEvent::IncarnationNeeded { above, .. } => self.raise_incarnation(ix, above),
            GossipEvent::Restarted { .. } => self.feed(ix, Input::Republish),
            _ => {}
        }
    }

    fn raise_incarnation(&mut self, ix: Ix, above: Incarnation) {
        let Some(running) = self.running.get_mut(&ix) else { return };
        running.incarnation = Incarnation(running.incarnation.max(above).0 + 1);
        running.facts.set_incarnation(running.incarnation);
        let input = Box::new(Input::Incarnation(running.incarnation));
        self.net.lock().schedule(WRITE_MS, Event::Input { to: ix, input });
    }

    fn feed(&mut self, ix: Ix, input: Input) {
        let now = self.clocks();
        let Some(running) = self.running.get_mut(&ix) else { return };
        // Ignore the fact when it returns to its owner.
        let id = self.ids[ix];
        if let Some(tracked) = self.tracked.as_mut().filter(|tracked| tracked.owner != id) {
            tracked.record(ix, &input, now.at.0);
        }
        let effects = running.core.handle(now, input);
        self.apply_effects(ix, effects);
        self.schedule_wake(ix);
    }

    fn schedule_wake(&mut self, ix: Ix) {
        let now = self.now();
        if let Some(running) = self.running.get_mut(&ix) {
            self.wakes.remove(&(running.wake_at, ix));
            running.wake_at = running.core.next_wake().0.max(now + 1);
            self.wakes.insert((running.wake_at, ix));
        }
    }

    fn apply_effects(&mut self, ix: Ix, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    if let Some(to) = self.by_id.get(&to) {
                        self.net.lock().send(ix, *to, message);
                    }
                }
                Effect::Publish(fact) => {
                    if let Some(running) = self.running.get(&ix) {
                        // Publishing fails only for oversized facts, and a profile is small.
                        let _ = running.facts.publish(fact);
                    }
                }
                Effect::Persist { id, .. } => {
                    let input = Box::new(Input::Persisted { id, result: Ok(()) });
                    self.net.lock().schedule(WRITE_MS, Event::Input { to: ix, input });
                }
                Effect::Peers(peers) => {
                    let targets: Vec<Ix> =
                        peers.keys().filter_map(|id| self.by_id.get(id).copied()).collect();
                    targets.into_iter().for_each(|to| self.dial(ix, to));
                }
                // There are no services, so the only runtime action is listing containers.
                Effect::Runtime { id, .. } => {
                    let result = ActionResult::Listed(Vec::new());
                    let input = Box::new(Input::Done { id, result });
                    self.net.lock().schedule(WRITE_MS, Event::Input { to: ix, input });
                }
                Effect::RaiseIncarnation { above } => self.raise_incarnation(ix, above),
                Effect::Notice(Notice::Member { id, from, to, .. }) => {
                    let (now, crashed) = (self.now(), &self.crashed);
                    if let Some(about) = self.by_id.get(&id) {
                        self.verdicts.record(ix, (*about, crashed.contains(about)), from, to, now);
                    }
                }
                // A live node's port responds only to QUIC and a dead host does not respond at all, so there is no
                // reply in either case.
                Effect::ProbeHost { .. }
                | Effect::Refuse(_)
                | Effect::Reply { .. }
                | Effect::Measure(_)
                | Effect::CountRequests
                | Effect::Hosts(_)
                | Effect::Volumes(_)
                | Effect::Leases(_)
                | Effect::JoinPolicy(_)
                | Effect::Pools(_)
                | Effect::AssessCapacity(_)
                | Effect::Notice(_)
                | Effect::Forget(_)
                | Effect::Rewrite { .. }
                | Effect::Network(_)
                | Effect::Certificates(_)
                | Effect::Exit => {}
            }
        }
    }
}

fn profile(ix: Ix, addr: SocketAddr, started: Wall) -> Profile {
    Profile {
        name: format!("host-{ix}"),
        addr,
        zone: String::new(),
        labels: BTreeMap::new(),
        capacity: Resources { cpu_milli: 8_000, memory_bytes: 16 << 30 },
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        runtime: "docker".to_owned(),
        engine_version: "28.0.0".to_owned(),
        shoal_version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol_version: wire::PROTOCOL_VERSION,
        placement_version: placement::PLACEMENT_VERSION,
        started,
    }
}
