//! The gossip layer that spreads facts in addition to pushes: one interface, two implementations.
//!
//! `real` is chitchat itself ([`crate::models::real_gossip`]). `modelled` is a compact model of the same exchange
//! (Scuttlebutt: van Renesse et al., "Efficient Reconciliation and Flow Control for Anti-Entropy Protocols", 2008). In
//! each round a node sends its summary to three random live members, and sometimes a silent one. If the summaries
//! differ, the two compare versions and each side sends the facts that the other lacks. The gossip crate's own
//! [`Pacer`] decides when. The model draws its choices from the run's seed, which makes it replayable and cheap.
//! [`crate::workloads::fidelity`] shows that the two agree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::facts::GRACE;
use gossip::facts::pacing::{self, Pacer};
use gossip::facts::summary::{SUMMARY_BYTES, Summary};
use membership::fact::{FactKey, SignedFact};
use membership::id::{Incarnation, NodeId};

use crate::kernel::rng::SimRng;
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;

/// A gossip message. The links only need its size.
#[derive(Debug)]
pub enum Payload {
    Modelled(Box<Exchange>),
    Real(Box<chitchat::ChitchatMessage>),
}

/// One packet to send.
#[derive(Debug)]
pub struct Outgoing {
    pub from: HostIx,
    pub to: HostIx,
    pub bytes: usize,
    pub payload: Payload,
}

/// The effects of a call to the gossip layer.
#[derive(Debug, Default)]
pub struct GossipOut {
    pub sends: Vec<Outgoing>,
    /// Newly received facts, for the core of each host.
    pub facts: Vec<(HostIx, SignedFact)>,
}

/// The interface of both implementations. Messages arrive only through [`GossipLayer::deliver`].
pub trait GossipLayer: std::fmt::Debug {
    /// A shoal process starts on a host.
    fn start(
        &mut self,
        at: At,
        host: HostIx,
        id: NodeId,
        incarnation: Incarnation,
        seeds: &[HostIx],
    );
    /// The process exits without notifying its peers.
    fn stop(&mut self, host: HostIx);
    /// The process is frozen or thawed.
    fn freeze(&mut self, at: At, host: HostIx, frozen: bool);
    /// A connection came up, so the two hosts compare their state.
    fn connected(&mut self, at: At, host: HostIx, peer: HostIx, out: &mut GossipOut);
    /// `host` has noticed that its connection to `peer` is gone.
    fn disconnected(&mut self, host: HostIx, peer: HostIx);
    fn publish(&mut self, at: At, host: HostIx, fact: SignedFact);
    fn deliver(&mut self, at: At, to: HostIx, from: HostIx, payload: Payload, out: &mut GossipOut);
    /// When [`GossipLayer::due`] must be called next.
    fn next_due(&self) -> Option<At>;
    fn due(&mut self, at: At, rng: &mut SimRng, out: &mut GossipOut);
}

/// The gossip interval, the fanout, and the timeout after which a silent member counts as dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GossipTiming {
    pub interval: Span,
    pub fanout: usize,
    pub silence: Span,
}

impl Default for GossipTiming {
    /// chitchat's defaults, with the `lan` profile's 500 ms interval.
    fn default() -> Self {
        Self { interval: Span::ms(500), fanout: 3, silence: Span::secs(10) }
    }
}

impl GossipTiming {
    /// Returns the base interval, as the gossip crate takes it.
    pub fn base(self) -> Duration {
        Duration::from_micros(self.interval.0)
    }

    /// Returns the time between two rounds, which run on the tick that is nearest to their interval.
    pub fn round_every(self, members: usize, active: bool) -> Span {
        let wait = span(pacing::round_interval(self.base(), members, active) - self.base() / 2);
        Span(wait.0.next_multiple_of(self.interval.0.max(1)))
    }
}

/// Converts a time of the gossip crate, rounding up.
pub(crate) fn span(duration: Duration) -> Span {
    Span(u64::try_from(duration.as_nanos().div_ceil(1_000)).unwrap_or(u64::MAX))
}

/// Returns the time on a [`Pacer`]'s clock.
fn clock(at: At) -> Duration {
    Duration::from_micros(at.0)
}

/// The version of one owner's state that a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    incarnation: Incarnation,
    heartbeat: u64,
    seq: u64,
}

type Digest = Vec<(NodeId, Version)>;

#[derive(Clone, Debug)]
pub struct Delta {
    owner: NodeId,
    host: HostIx,
    version: Version,
    facts: Vec<Arc<SignedFact>>,
}

/// An invitation to an exchange, and the three steps of one.
#[derive(Clone, Debug)]
pub enum Exchange {
    Summary(Option<Summary>),
    Syn(Digest),
    SynAck(Digest, Vec<Delta>),
    Ack(Vec<Delta>),
}

/// Bytes of one line of a digest, by chitchat 0.11 with our names and IPv4.
pub(crate) const DIGEST_LINE_BYTES: usize = 66;
/// Maximum size of a delta. The rest is sent in the next round.
const MAX_DELTA_BYTES: usize = 60_000;
pub(crate) const FACT_HEADER_BYTES: usize = 120;
/// Rounds without a heartbeat after which a member counts as silent, if that exceeds the silence timeout.
const SILENT_ROUNDS: u64 = 8;

#[derive(Debug)]
struct Owner {
    host: HostIx,
    version: Version,
    facts: BTreeMap<FactKey, Arc<SignedFact>>,
    last_heard: At,
}

#[derive(Debug)]
struct GossipNode {
    me: NodeId,
    seeds: Vec<HostIx>,
    owners: BTreeMap<NodeId, Owner>,
    host: HostIx,
    connected: BTreeSet<HostIx>,
    pacer: Pacer<HostIx>,
    first_tick: At,
    /// This node's entry in [`Modelled::due`]. It has none while it is frozen.
    wake: Option<At>,
    frozen: bool,
}

/// The modelled gossip layer.
#[derive(Debug, Default)]
pub struct Modelled {
    timing: GossipTiming,
    sides: BTreeMap<HostIx, GossipNode>,
    due: BTreeSet<(At, HostIx)>,
}

impl Modelled {
    pub fn new(timing: GossipTiming) -> Self {
        Self { timing, ..Self::default() }
    }
}

impl GossipNode {
    fn digest(&self) -> Digest {
        self.owners.iter().map(|(id, owner)| (*id, owner.version)).collect()
    }

    /// Returns the facts that the peer lacks, oldest first per owner, so that a truncated delta leaves no gap.
    fn delta(&self, theirs: &Digest) -> (Vec<Delta>, usize) {
        let (mut deltas, mut bytes) = (Vec::new(), 0);
        for (id, owner) in &self.owners {
            let known = theirs.binary_search_by_key(id, |(id, _)| *id).ok().map(|i| theirs[i].1);
            let known =
                known.unwrap_or(Version { incarnation: Incarnation(0), heartbeat: 0, seq: 0 });
            // Heartbeats travel in the digests.
            let (theirs, ours) = (known, owner.version);
            if (theirs.incarnation, theirs.seq) >= (ours.incarnation, ours.seq) || ours.seq == 0 {
                continue;
            }
            let after = if known.incarnation == owner.version.incarnation { known.seq } else { 0 };
            let mut facts: Vec<_> =
                owner.facts.values().filter(|fact| fact.seq > after).cloned().collect();
            facts.sort_by_key(|fact| fact.seq);
            let mut version = owner.version;
            bytes += DIGEST_LINE_BYTES;
            for (n, fact) in facts.iter().enumerate() {
                bytes += fact_bytes(fact);
                if bytes > MAX_DELTA_BYTES && n > 0 {
                    facts.truncate(n);
                    version.seq = facts[n - 1].seq;
                    break;
                }
            }
            deltas.push(Delta { owner: *id, host: owner.host, version, facts });
            if bytes > MAX_DELTA_BYTES {
                break;
            }
        }
        (deltas, bytes)
    }

    /// Takes other members' heartbeats from a digest.
    fn on_digest(&mut self, at: At, digest: &Digest) {
        for (id, version) in digest {
            let Some(owner) = self.owners.get_mut(id) else { continue };
            if *id == self.me {
                continue;
            }
            if owner.version.incarnation == version.incarnation
                && owner.version.heartbeat < version.heartbeat
            {
                owner.version.heartbeat = version.heartbeat;
                owner.last_heard = at;
            }
        }
    }

    fn summary(&self) -> Summary {
        Summary::of(
            self.owners
                .iter()
                .map(|(id, owner)| (*id, owner.version.incarnation, owner.version.seq)),
        )
    }

    /// Returns true if the members that chitchat would still list are exactly the connected peers.
    fn is_settled(&self, at: At) -> bool {
        let is_listed = |owner: &&Owner| {
            self.connected.contains(&owner.host) || at.since(owner.last_heard) <= span(GRACE / 2)
        };
        let others = self.owners.iter().filter(|(id, _)| **id != self.me).map(|(_, owner)| owner);
        let listed: BTreeSet<HostIx> = others.filter(is_listed).map(|owner| owner.host).collect();
        listed == self.connected
    }

    fn send(&self, to: HostIx, exchange: Exchange, bytes: usize, out: &mut GossipOut) {
        let payload = Payload::Modelled(Box::new(exchange));
        out.sends.push(Outgoing { from: self.host, to, bytes, payload });
    }

    fn send_digest(&self, to: HostIx, out: &mut GossipOut) {
        self.send(to, Exchange::Syn(self.digest()), self.owners.len() * DIGEST_LINE_BYTES, out);
    }

    /// Sends each of `peers` a summary, or the digest if it is not connected.
    fn open(&mut self, at: At, peers: &[HostIx], settled: bool, out: &mut GossipOut) {
        let ours = settled.then(|| self.summary());
        for to in peers {
            if self.connected.contains(to) {
                let summary = self.pacer.summary_to_send(clock(at), ours);
                self.send(*to, Exchange::Summary(summary), SUMMARY_BYTES, out);
            } else {
                self.send_digest(*to, out);
            }
        }
    }

    fn run_round(&mut self, at: At, timing: GossipTiming, rng: &mut SimRng, out: &mut GossipOut) {
        let settled = self.is_settled(at);
        for (id, owner) in &mut self.owners {
            owner.version.heartbeat += u64::from(*id == self.me);
            if settled && self.connected.contains(&owner.host) {
                owner.last_heard = at;
            }
        }
        self.open(at, &self.peers(at, timing, rng), settled, out);
    }

    fn start_exchange(&mut self, at: At, out: &mut GossipOut) {
        while let Some(peer) = self.pacer.start_exchange(clock(at)) {
            if self.pacer.confirm_exchange(peer, self.summary()) {
                self.send_digest(peer, out);
            }
        }
    }

    /// Returns the first tick from `at` on that starts a round.
    fn next_round(&self, at: At, timing: GossipTiming) -> At {
        let wait = at.max(At::ZERO + span(self.pacer.next_round())).since(self.first_tick);
        self.first_tick + Span(wait.0.next_multiple_of(timing.interval.0.max(1)))
    }

    fn apply(&mut self, at: At, me: HostIx, deltas: Vec<Delta>, out: &mut GossipOut) {
        for delta in deltas {
            if delta.owner == self.me {
                // Another process uses this node's key with a higher incarnation. The core must learn of it.
                let own = self.owners.get(&self.me).map(|owner| owner.version.incarnation);
                let later = own.is_some_and(|own| delta.version.incarnation > own);
                let fact = if later { delta.facts.first() } else { None };
                out.facts.extend(fact.map(|fact| (me, (**fact).clone())));
                continue;
            }
            let owner = self.owners.entry(delta.owner).or_insert_with(|| Owner {
                host: delta.host,
                version: Version { incarnation: Incarnation(0), heartbeat: 0, seq: 0 },
                facts: BTreeMap::new(),
                last_heard: at,
            });
            if delta.version.incarnation < owner.version.incarnation {
                continue;
            }
            if delta.version.incarnation > owner.version.incarnation {
                owner.facts.clear();
                owner.version = Version { seq: 0, ..delta.version };
                owner.last_heard = at;
            }
            if delta.version.heartbeat > owner.version.heartbeat {
                owner.version.heartbeat = delta.version.heartbeat;
                owner.last_heard = at;
            }
            for fact in delta.facts {
                if fact.seq > owner.version.seq {
                    owner.version.seq = fact.seq;
                    out.facts.push((me, (*fact).clone()));
                    owner.facts.insert(fact.key, fact);
                }
            }
        }
    }

    fn peers(&self, at: At, timing: GossipTiming, rng: &mut SimRng) -> Vec<HostIx> {
        let others = || self.owners.iter().filter(|(id, _)| **id != self.me);
        let quiet = timing.round_every(self.owners.len(), false);
        let silence = timing.silence.max(Span(quiet.0 * SILENT_ROUNDS));
        let silent = |owner: &Owner| at.since(owner.last_heard) > silence;
        let mut live: Vec<HostIx> =
            others().filter(|(_, o)| !silent(o)).map(|(_, o)| o.host).collect();
        let dead: Vec<HostIx> = others().filter(|(_, o)| silent(o)).map(|(_, o)| o.host).collect();
        rng.shuffle(&mut live);
        live.truncate(timing.fanout);
        // Like chitchat, add a silent member with a probability that grows with their number, so that partitions
        // reconnect, and a seed if there is no other peer.
        if !dead.is_empty() && rng.below((live.len() + 1) as u64) < dead.len() as u64 {
            live.extend(rng.pick(&dead));
        }
        if live.is_empty() {
            live.extend(rng.pick(&self.seeds));
        }
        // Like the gossip crate, turn to connected peers that are still unknown, whose first summaries were lost.
        if at.since(self.first_tick) > timing.silence {
            let is_known = |host: &HostIx| self.owners.values().any(|owner| owner.host == *host);
            live.extend(self.connected.iter().filter(|host| !is_known(host)));
        }
        live
    }
}

impl GossipLayer for Modelled {
    fn start(
        &mut self,
        at: At,
        host: HostIx,
        id: NodeId,
        incarnation: Incarnation,
        seeds: &[HostIx],
    ) {
        self.stop(host);
        let version = Version { incarnation, heartbeat: 1, seq: 0 };
        let owners = [(id, Owner { host, version, facts: BTreeMap::new(), last_heard: at })].into();
        // Stagger hosts over the interval by index, as independent starts would be.
        let first_tick = at + Span(self.timing.interval.0 / 16 * u64::from(host.0 % 16 + 1));
        let side = GossipNode {
            me: id,
            seeds: seeds.iter().copied().filter(|seed| *seed != host).collect(),
            owners,
            host,
            connected: BTreeSet::new(),
            pacer: Pacer::new(self.timing.base(), clock(at)),
            first_tick,
            wake: None,
            frozen: false,
        };
        self.sides.insert(host, side);
        self.with_side(at, host, |side| side.pacer.note_update(clock(at)));
    }

    fn stop(&mut self, host: HostIx) {
        if let Some(wake) = self.sides.remove(&host).and_then(|side| side.wake) {
            self.due.remove(&(wake, host));
        }
    }

    fn freeze(&mut self, at: At, host: HostIx, frozen: bool) {
        self.with_side(at, host, |side| side.frozen = frozen);
    }

    fn connected(&mut self, at: At, host: HostIx, peer: HostIx, out: &mut GossipOut) {
        self.with_side(at, host, |side| {
            side.connected.insert(peer);
            if !side.frozen && side.pacer.allow_initial_summary(clock(at)) {
                side.open(at, &[peer], side.is_settled(at), out);
            }
        });
    }

    fn disconnected(&mut self, host: HostIx, peer: HostIx) {
        if let Some(side) = self.sides.get_mut(&host) {
            side.connected.remove(&peer);
        }
    }

    fn publish(&mut self, at: At, host: HostIx, fact: SignedFact) {
        self.with_side(at, host, |side| {
            side.publish(fact);
            side.pacer.note_update(clock(at));
        });
    }

    fn deliver(&mut self, at: At, to: HostIx, from: HostIx, payload: Payload, out: &mut GossipOut) {
        let Payload::Modelled(exchange) = payload else { return };
        self.with_side(at, to, |side| {
            side.receive(at, from, *exchange, out);
            side.start_exchange(at, out);
        });
    }

    fn next_due(&self) -> Option<At> {
        self.due.first().map(|(at, _)| *at)
    }

    fn due(&mut self, at: At, rng: &mut SimRng, out: &mut GossipOut) {
        let timing = self.timing;
        while let Some((when, host)) = self.due.first().copied().filter(|(when, _)| *when <= at) {
            self.with_side(at, host, |side| {
                if side.next_round(when, timing) <= at && side.pacer.start_round(clock(at)) {
                    side.run_round(at, timing, rng, out);
                }
                side.start_exchange(at, out);
            });
        }
    }
}

impl Modelled {
    /// Runs `f` on a host's state and reschedules the host.
    fn with_side(&mut self, at: At, host: HostIx, f: impl FnOnce(&mut GossipNode)) {
        let Some(side) = self.sides.get_mut(&host) else { return };
        f(side);
        side.pacer.set_members(side.owners.len());
        let round = side.next_round(at, self.timing);
        let exchange = side.pacer.next_exchange().map_or(round, |due| At::ZERO + span(due));
        let wake = (!side.frozen).then_some(round.min(exchange).max(at));
        if wake != side.wake {
            if let Some(before) = std::mem::replace(&mut side.wake, wake) {
                self.due.remove(&(before, host));
            }
            self.due.extend(wake.map(|wake| (wake, host)));
        }
    }
}

impl GossipNode {
    fn publish(&mut self, fact: SignedFact) {
        let Some(own) = self.owners.get_mut(&self.me) else { return };
        if fact.owner != self.me {
            return;
        }
        if fact.incarnation > own.version.incarnation {
            own.facts.clear();
            own.version =
                Version { incarnation: fact.incarnation, heartbeat: own.version.heartbeat, seq: 0 };
        }
        own.version.seq = own.version.seq.max(fact.seq);
        own.facts.insert(fact.key, Arc::new(fact));
    }

    fn receive(&mut self, at: At, from: HostIx, exchange: Exchange, out: &mut GossipOut) {
        let now = clock(at);
        let deltas = match exchange {
            Exchange::Summary(theirs) => {
                if theirs != Some(self.summary()) {
                    self.pacer.request(from, theirs);
                }
                return;
            }
            Exchange::Syn(theirs) => {
                if self.pacer.accept_exchange(now) {
                    self.on_digest(at, &theirs);
                    let (deltas, bytes) = self.delta(&theirs);
                    self.pacer.note_sent(now, bytes);
                    let size = bytes + self.owners.len() * DIGEST_LINE_BYTES;
                    self.send(from, Exchange::SynAck(self.digest(), deltas), size, out);
                }
                return;
            }
            Exchange::SynAck(theirs, deltas) => {
                self.pacer.finish_exchange(now, from);
                self.on_digest(at, &theirs);
                let (mine, bytes) = self.delta(&theirs);
                self.pacer.note_sent(now, bytes);
                // Empty replies are not sent.
                if !mine.is_empty() {
                    self.send(from, Exchange::Ack(mine), bytes, out);
                }
                deltas
            }
            Exchange::Ack(deltas) => deltas,
        };
        let facts = deltas.iter().flat_map(|delta| &delta.facts);
        self.pacer.note_received(now, facts.map(|fact| fact_bytes(fact)).sum());
        self.apply(at, self.host, deltas, out);
    }
}

fn fact_bytes(fact: &SignedFact) -> usize {
    FACT_HEADER_BYTES + fact.value.as_ref().map_or(0, Vec::len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rng::Stream;
    use membership::id::CellId;

    fn fact(owner: u128, incarnation: u64, seq: u64, key: FactKey) -> SignedFact {
        SignedFact {
            cell: CellId(0),
            owner: NodeId(owner),
            incarnation: Incarnation(incarnation),
            seq,
            key,
            value: Some(vec![seq as u8]),
            signature: Vec::new(),
        }
    }

    /// Runs rounds with instant delivery and returns the facts that each host received.
    fn run(layer: &mut Modelled, rounds: u64, from: At) -> BTreeMap<HostIx, Vec<SignedFact>> {
        let mut rng = SimRng::new(1, Stream::Gossip);
        let mut heard: BTreeMap<HostIx, Vec<SignedFact>> = BTreeMap::new();
        for n in 0..rounds {
            let at = from + Span::ms(100 * n);
            let mut out = GossipOut::default();
            layer.due(at, &mut rng, &mut out);
            while !out.sends.is_empty() {
                for send in std::mem::take(&mut out.sends) {
                    layer.deliver(at, send.to, send.from, send.payload, &mut out);
                }
            }
            out.facts
                .into_iter()
                .for_each(|(host, fact)| heard.entry(host).or_default().push(fact));
        }
        heard
    }

    #[test]
    fn every_fact_arrives_once_and_a_restart_replaces_old_facts() {
        let mut layer = Modelled::new(GossipTiming::default());
        for n in 0..10u32 {
            layer.start(
                At::ZERO,
                HostIx(n),
                NodeId(u128::from(n) + 1),
                Incarnation(1),
                &[HostIx(0)],
            );
            let facts = [(1, FactKey::Profile), (2, FactKey::Health)];
            for (seq, key) in facts {
                layer.publish(At::ZERO, HostIx(n), fact(u128::from(n) + 1, 1, seq, key));
            }
        }
        let heard = run(&mut layer, 100, At::ZERO);
        for n in 0..10 {
            assert_eq!(heard[&HostIx(n)].len(), 18, "host {n}");
        }
        layer.start(At(10_000_000), HostIx(3), NodeId(4), Incarnation(2), &[HostIx(0)]);
        layer.publish(At(10_000_000), HostIx(3), fact(4, 2, 1, FactKey::Profile));
        let heard = run(&mut layer, 100, At(10_000_000));
        for n in (0..10).filter(|n| *n != 3) {
            let own: Vec<_> = heard[&HostIx(n)].iter().map(|f| (f.incarnation.0, f.seq)).collect();
            assert_eq!(own, [(2, 1)], "host {n}");
        }
    }
}
