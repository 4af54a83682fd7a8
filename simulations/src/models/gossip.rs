//! The gossip layer that spreads facts in addition to pushes: one interface, two implementations.
//!
//! `real` is chitchat itself ([`crate::models::real_gossip`]). `modelled` is a compact model of the same exchange
//! (Scuttlebutt: van Renesse et al., "Efficient Reconciliation and Flow Control for Anti-Entropy Protocols", 2008). In
//! every interval a node compares versions with three random live members, and sometimes a silent one, and each side
//! sends the facts that the other lacks. Without updates it gossips at a quarter of the rate, as chitchat does under
//! the gossip crate's guard. The model draws its choices from the run's seed, which makes it replayable and cheap.
//! [`crate::workloads::fidelity`] shows that the two agree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::facts::{FULL_RATE_MEMBERS, quiet_factor};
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
    /// A connection came up, so the two hosts exchange digests immediately.
    fn connected(&mut self, at: At, host: HostIx, peer: HostIx, out: &mut GossipOut);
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
    /// Scales the interval as the gossip crate does: a digest names every member, so larger groups gossip less often.
    fn interval_for(self, members: usize) -> Span {
        let factor = members.clamp(FULL_RATE_MEMBERS, FULL_RATE_MEMBERS * 30) as u64;
        Span(self.interval.0 * factor / FULL_RATE_MEMBERS as u64)
    }

    /// Returns the time between rounds for a group of this size. It is longer without recent updates.
    pub fn round_every(self, members: usize, active: bool) -> Span {
        let mut interval = self.interval_for(members);
        if !active {
            interval = interval.max(self.quiet_for(members));
        }
        self.between_rounds(interval)
    }

    fn quiet_for(self, members: usize) -> Span {
        Span(self.interval.0 * u64::from(quiet_factor(members)))
    }

    /// Returns how long rounds run at the full rate after an update.
    pub fn active_period(self, members: usize) -> Span {
        Span(self.interval_for(members).0 * ACTIVE_ROUNDS)
    }

    /// Returns the time between two rounds: chitchat ticks at the base interval, and a round runs on the first tick
    /// after `interval` minus half a tick.
    fn between_rounds(self, interval: Span) -> Span {
        let wait = interval.0.saturating_sub(self.interval.0 / 2);
        Span(wait.div_ceil(self.interval.0.max(1)).max(1) * self.interval.0)
    }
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

/// The three steps of an exchange.
#[derive(Clone, Debug)]
pub enum Exchange {
    Syn(Digest),
    SynAck(Digest, Vec<Delta>),
    Ack(Vec<Delta>),
}

/// Bytes of one line of a digest, by chitchat 0.11 with our names and IPv4.
pub(crate) const DIGEST_LINE_BYTES: usize = 66;
/// Maximum size of a delta. The rest is sent in the next round.
const MAX_DELTA_BYTES: usize = 60_000;
pub(crate) const FACT_HEADER_BYTES: usize = 120;
/// The guard's settings: the number of full-rate rounds after an update, and the delta size at which the receiver
/// counts as lagging and gossips again immediately.
const ACTIVE_ROUNDS: u64 = 10;
const CATCH_UP_BYTES: usize = 8 * 1024;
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
    next_round: At,
    last_round: Option<At>,
    /// When an update was last published, sent or received.
    last_update: Option<At>,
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
                bytes += FACT_HEADER_BYTES + fact.value.as_ref().map_or(0, Vec::len);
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
            let Some(owner) = self.owners.get_mut(id).filter(|_| *id != self.me) else { continue };
            if owner.version.incarnation == version.incarnation
                && owner.version.heartbeat < version.heartbeat
            {
                owner.version.heartbeat = version.heartbeat;
                owner.last_heard = at;
            }
        }
    }

    fn is_active(&self, at: At, timing: GossipTiming) -> bool {
        let recent = timing.active_period(self.owners.len());
        self.last_update.is_some_and(|last_update| at < last_update + recent)
    }

    /// Switches to the full rate after an update, shortening the current pause.
    fn mark_active(&mut self, at: At, timing: GossipTiming, bytes: usize) {
        if !self.is_active(at, timing)
            && let Some(last) = self.last_round
        {
            let full = timing.between_rounds(timing.interval_for(self.owners.len()));
            let ticks = at.since(last).0.div_ceil(timing.interval.0.max(1));
            let next = (last + full).max(last + Span(ticks * timing.interval.0));
            self.next_round = self.next_round.min(next);
        }
        self.last_update = Some(at);
        if bytes >= CATCH_UP_BYTES {
            let ticks =
                self.last_round.map_or(0, |last| at.since(last).0 / timing.interval.0.max(1));
            let next = self.last_round.map(|last| last + Span((ticks + 1) * timing.interval.0));
            self.next_round = self.next_round.min(next.unwrap_or(at));
        }
    }

    fn apply(&mut self, at: At, me: HostIx, deltas: Vec<Delta>, out: &mut GossipOut) {
        for delta in deltas {
            if delta.owner == self.me {
                // Another process uses this node's key with a higher incarnation. The core must learn of it.
                let own = self.owners.get(&self.me).map(|owner| owner.version.incarnation);
                let later = own.is_some_and(|own| delta.version.incarnation > own);
                let fact = delta.facts.first().filter(|_| later);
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
        let members = self.owners.len();
        let quiet = timing.quiet_for(members).max(timing.interval_for(members));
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
        let next_round = at + Span(self.timing.interval.0 / 16 * u64::from(host.0 % 16 + 1));
        let seeds = seeds.iter().copied().filter(|seed| *seed != host).collect();
        let (last_round, last_update, frozen) = (None, Some(at), false);
        let side =
            GossipNode { me: id, seeds, owners, next_round, last_round, last_update, frozen };
        self.sides.insert(host, side);
        self.due.insert((next_round, host));
    }

    fn stop(&mut self, host: HostIx) {
        if let Some(side) = self.sides.remove(&host) {
            self.due.remove(&(side.next_round, host));
        }
    }

    fn freeze(&mut self, at: At, host: HostIx, frozen: bool) {
        let Some(side) = self.sides.get_mut(&host) else { return };
        side.frozen = frozen;
        self.due.remove(&(side.next_round, host));
        if !frozen {
            side.next_round = at;
            self.due.insert((at, host));
        }
    }

    fn connected(&mut self, _: At, host: HostIx, peer: HostIx, out: &mut GossipOut) {
        let Some(side) = self.sides.get(&host).filter(|side| !side.frozen) else { return };
        let digest = side.digest();
        let bytes = digest.len() * DIGEST_LINE_BYTES;
        let payload = Payload::Modelled(Box::new(Exchange::Syn(digest)));
        out.sends.push(Outgoing { from: host, to: peer, bytes, payload });
    }

    fn publish(&mut self, at: At, host: HostIx, fact: SignedFact) {
        let timing = self.timing;
        self.with_side(host, |side| {
            side.publish(fact);
            side.mark_active(at, timing, 0);
        });
    }

    fn deliver(&mut self, at: At, to: HostIx, from: HostIx, payload: Payload, out: &mut GossipOut) {
        let Payload::Modelled(exchange) = payload else { return };
        let timing = self.timing;
        self.with_side(to, |side| side.receive(at, timing, (to, from), *exchange, out));
    }

    fn next_due(&self) -> Option<At> {
        self.due.first().map(|(at, _)| *at)
    }

    fn due(&mut self, at: At, rng: &mut SimRng, out: &mut GossipOut) {
        while let Some((when, host)) = self.due.first().copied().filter(|(when, _)| *when <= at) {
            self.due.remove(&(when, host));
            let Some(side) = self.sides.get_mut(&host) else { continue };
            let pause = self.timing.round_every(side.owners.len(), side.is_active(at, self.timing));
            side.last_round = Some(at);
            side.next_round = at + pause;
            self.due.insert((side.next_round, host));
            if let Some(own) = side.owners.get_mut(&side.me) {
                own.version.heartbeat += 1;
                own.last_heard = at;
            }
            let digest = side.digest();
            for to in side.peers(at, self.timing, rng) {
                let bytes = digest.len() * DIGEST_LINE_BYTES;
                let payload = Payload::Modelled(Box::new(Exchange::Syn(digest.clone())));
                out.sends.push(Outgoing { from: host, to, bytes, payload });
            }
        }
    }
}

impl Modelled {
    /// Runs `f` on a host's state and reschedules its next round if `f` moved it.
    fn with_side(&mut self, host: HostIx, f: impl FnOnce(&mut GossipNode)) {
        let Some(side) = self.sides.get_mut(&host) else { return };
        let before = side.next_round;
        f(side);
        if side.next_round != before && !side.frozen {
            self.due.remove(&(before, host));
            self.due.insert((side.next_round, host));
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

    fn receive(
        &mut self,
        at: At,
        timing: GossipTiming,
        (to, from): (HostIx, HostIx),
        exchange: Exchange,
        out: &mut GossipOut,
    ) {
        let mut send = |exchange, bytes| {
            let payload = Payload::Modelled(Box::new(exchange));
            out.sends.push(Outgoing { from: to, to: from, bytes, payload });
        };
        let deltas = match exchange {
            Exchange::Syn(theirs) => {
                self.on_digest(at, &theirs);
                let (deltas, bytes) = self.delta(&theirs);
                let digest = self.digest();
                let size = bytes + digest.len() * DIGEST_LINE_BYTES;
                if !deltas.is_empty() {
                    self.mark_active(at, timing, 0);
                }
                send(Exchange::SynAck(digest, deltas), size);
                return;
            }
            Exchange::SynAck(theirs, deltas) => {
                self.on_digest(at, &theirs);
                let (mine, bytes) = self.delta(&theirs);
                // Empty replies are not sent.
                if !mine.is_empty() {
                    self.mark_active(at, timing, 0);
                    send(Exchange::Ack(mine), bytes);
                }
                deltas
            }
            Exchange::Ack(deltas) => deltas,
        };
        if !deltas.is_empty() {
            let facts = deltas.iter().flat_map(|delta| &delta.facts);
            let bytes = facts.map(|fact| fact.value.as_ref().map_or(0, Vec::len)).sum();
            self.mark_active(at, timing, bytes);
        }
        self.apply(at, to, deltas, out);
    }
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
