//! Applies the [`Pacer`]'s decisions to chitchat's messages.
//!
//! chitchat's own tick computes several digests, which is wasted between rounds, and repeats all ticks that were missed
//! in a stall. It therefore ticks rarely, and [`Throttle`] drops the digests of those ticks. For a round, the throttle
//! chooses the peers, orders a digest for each and replaces it with a summary. Unconnected peers get the digest.
//!
//! **Heartbeats** travel only in digests, and chitchat forgets a node whose heartbeat stops advancing. A node therefore
//! relies on summaries only while its group is *settled*: its digest lists exactly the connected peers. It then advances
//! their heartbeats itself in each round. Otherwise it asks for an exchange in each round, so that chitchat can expire
//! departed nodes. A node's own heartbeat must keep up with its peers' copies, so it advances by one per base interval.
//!
//! A group stays unsettled for about five minutes after a failure or a restart. In a settled group, an idle node asks
//! for one exchange every ten minutes.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use chitchat::{ChitchatMessage, Deserializable, Serializable};
use membership::id::NodeId;
use rand::RngExt;
use rand::seq::IteratorRandom;

use crate::facts::digest::{self, DigestEntry};
use crate::facts::pacing::Pacer;
use crate::facts::summary::{self, Summary};

/// The source address of the heartbeats that a node reports to its own chitchat.
pub(crate) const LOCAL: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));

/// The encoded size of an empty delta.
const EMPTY_DELTA_BYTES: usize = 1;

/// The number of connected peers in a round.
const ROUND_PEERS: usize = 3;

/// The reason for a digest that chitchat was told to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Exchange,
    InitialSummary,
    Round,
}

pub(crate) struct Throttle {
    me: NodeId,
    base: Duration,
    pacer: Pacer<SocketAddr>,
    /// The connected peers and their addresses.
    connected: BTreeMap<NodeId, SocketAddr>,
    /// The summaries that are due.
    summaries: Vec<(SocketAddr, Purpose)>,
    /// The digests that chitchat was told to send, oldest first.
    ordered: Vec<(SocketAddr, Purpose)>,
    /// Whether the current round has yet to advance the peers' heartbeats.
    is_new_round: bool,
    /// The number of base intervals until the latest round, and how many of them this node's heartbeat has counted.
    intervals: (u128, u128),
    /// This node's summary, unless chitchat's state may have changed since it was computed.
    summary: Option<Summary>,
    heartbeats: Option<ChitchatMessage>,
}

impl Throttle {
    pub(crate) fn new(me: NodeId, base: Duration) -> Self {
        Self {
            me,
            base,
            pacer: Pacer::new(base, Duration::ZERO),
            connected: BTreeMap::new(),
            summaries: Vec::new(),
            ordered: Vec::new(),
            is_new_round: false,
            intervals: (0, 0),
            summary: None,
            heartbeats: None,
        }
    }

    /// Forgets the state of the previous run of chitchat.
    pub(crate) fn reset(&mut self) {
        self.ordered.clear();
        self.summary = None;
        self.heartbeats = None;
        self.pacer.set_members(1);
    }

    pub(crate) fn set_members(&mut self, members: usize) {
        self.pacer.set_members(members);
    }

    /// Records that this node has published an update.
    pub(crate) fn note_update(&mut self, now: Duration) {
        self.summary = None;
        self.pacer.note_update(now);
    }

    pub(crate) fn connect(&mut self, now: Duration, peer: NodeId, addr: SocketAddr) {
        self.connected.insert(peer, addr);
        if self.pacer.allow_initial_summary(now) {
            self.summaries.retain(|(other, _)| *other != addr);
            self.summaries.push((addr, Purpose::InitialSummary));
        }
    }

    pub(crate) fn disconnect(&mut self, peer: NodeId) {
        if let Some(addr) = self.connected.remove(&peer) {
            self.summaries.retain(|(other, _)| *other != addr);
        }
    }

    /// Returns the connected peers and their addresses.
    pub(crate) fn connected(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.connected.iter().map(|(peer, addr)| (*peer, *addr))
    }

    pub(crate) fn request_exchange(&mut self, addr: SocketAddr) {
        self.pacer.request(addr, None);
    }

    /// Returns the time at which [`Throttle::take_due`] must be called.
    pub(crate) fn next_due(&self) -> Duration {
        if !self.summaries.is_empty() {
            return Duration::ZERO;
        }
        self.pacer.next_exchange().into_iter().fold(self.next_round(), Duration::min)
    }

    /// Rounds start at multiples of the base interval.
    fn next_round(&self) -> Duration {
        let (due, base) = (self.pacer.next_round().as_nanos(), self.base.as_nanos());
        Duration::from_nanos(u64::try_from(due.next_multiple_of(base)).unwrap_or(u64::MAX))
    }

    /// Returns an address to which chitchat must be told to send its digest now. `listed` yields chitchat's members.
    pub(crate) fn take_due(
        &mut self,
        now: Duration,
        listed: impl Iterator<Item = (NodeId, SocketAddr)>,
    ) -> Option<SocketAddr> {
        if now >= self.next_round() && self.pacer.start_round(now) {
            self.start_round(now, listed);
        }
        let summary = self.summaries.pop();
        let due = summary.or_else(|| Some((self.pacer.start_exchange(now)?, Purpose::Exchange)))?;
        self.ordered.push(due);
        Some(due.0)
    }

    /// Chooses the peers of a round. Like chitchat, it adds an unconnected member with a probability that grows with
    /// their share, which speeds up the dial after a partition.
    fn start_round(&mut self, now: Duration, listed: impl Iterator<Item = (NodeId, SocketAddr)>) {
        let rng = &mut rand::rng();
        let mut peers = self.connected().map(|(_, addr)| addr).sample(rng, ROUND_PEERS);
        let absent = listed.filter(|(id, _)| *id != self.me && !self.connected.contains_key(id));
        let absent: Vec<SocketAddr> = absent.map(|(_, addr)| addr).collect();
        peers.extend(absent.get(rng.random_range(0..absent.len().max(self.connected.len() + 1))));
        self.summaries.extend(peers.into_iter().map(|addr| (addr, Purpose::Round)));
        self.is_new_round = true;
        self.intervals.0 = now.as_nanos() / self.base.as_nanos();
    }

    /// Returns a message from [`LOCAL`] that chitchat must receive. Every message advances chitchat's own heartbeat.
    pub(crate) fn take_heartbeats(&mut self) -> Option<ChitchatMessage> {
        if self.intervals.1 < self.intervals.0 {
            self.intervals.1 += 1;
            return Some(ChitchatMessage::Ack { delta: Default::default() });
        }
        self.heartbeats.take()
    }

    /// Returns whether chitchat should receive an incoming message.
    pub(crate) fn receive(
        &mut self,
        now: Duration,
        from: SocketAddr,
        message: &ChitchatMessage,
    ) -> bool {
        match message {
            ChitchatMessage::Syn { cluster_id, .. } if summary::is_invitation(cluster_id) => {
                let theirs = summary::read(cluster_id);
                if theirs.is_none() || theirs != self.summary {
                    self.pacer.request(from, theirs);
                }
                return false;
            }
            ChitchatMessage::Syn { .. } if !self.pacer.accept_exchange(now) => return false,
            ChitchatMessage::Syn { .. } | ChitchatMessage::BadCluster => {}
            ChitchatMessage::SynAck { delta, .. } => {
                self.pacer.finish_exchange(now, from);
                self.pacer.note_received(now, delta_bytes(delta));
            }
            ChitchatMessage::Ack { delta } => self.pacer.note_received(now, delta_bytes(delta)),
        }
        self.summary = None;
        true
    }

    /// Returns the message to send in place of one from chitchat, if any.
    pub(crate) fn send(
        &mut self,
        now: Duration,
        to: SocketAddr,
        message: ChitchatMessage,
    ) -> Option<ChitchatMessage> {
        match &message {
            _ if to == LOCAL => return None,
            ChitchatMessage::Syn { digest, .. } => {
                let index = self.ordered.iter().position(|(addr, _)| *addr == to)?;
                let purpose = self.ordered.remove(index).1;
                let (entries, _) = digest::read_digest(&digest.serialize_to_vec()).ok()?;
                return self.open(now, to, purpose, &entries, message);
            }
            // The peer does not wait for an empty ACK.
            ChitchatMessage::Ack { delta } if delta_bytes(delta) == 0 => return None,
            ChitchatMessage::Ack { delta } | ChitchatMessage::SynAck { delta, .. } => {
                self.pacer.note_sent(now, delta_bytes(delta));
            }
            ChitchatMessage::BadCluster => {}
        }
        Some(message)
    }

    /// Returns the message that opens a conversation: `syn`, whose digest has these `entries`, or a summary of it.
    fn open(
        &mut self,
        now: Duration,
        to: SocketAddr,
        purpose: Purpose,
        entries: &[DigestEntry],
        syn: ChitchatMessage,
    ) -> Option<ChitchatMessage> {
        let versions =
            entries.iter().filter_map(|entry| Some((entry.node?, entry.generation, entry.version)));
        let ours = Summary::of(versions);
        self.summary = Some(ours);
        if purpose == Purpose::Exchange {
            return self.pacer.confirm_exchange(to, ours).then_some(syn);
        }
        if !self.connected.values().any(|addr| *addr == to) {
            return Some(syn);
        }
        let settled = self.is_settled(entries);
        if purpose == Purpose::Round && std::mem::take(&mut self.is_new_round) && settled {
            let message = digest::next_heartbeats(entries);
            self.heartbeats = ChitchatMessage::deserialize(&mut &message[..]).ok();
        }
        Some(summary::invitation(self.pacer.summary_to_send(now, settled.then_some(ours))))
    }

    fn is_settled(&self, entries: &[DigestEntry]) -> bool {
        let mut listed: Vec<NodeId> = entries.iter().filter_map(|entry| entry.node).collect();
        listed.retain(|node| *node != self.me);
        listed.sort_unstable();
        listed.iter().eq(self.connected.keys())
    }
}

/// Returns the encoded size of a delta, or 0 if it is empty.
fn delta_bytes(delta: &impl Serializable) -> usize {
    delta.serialized_len().saturating_sub(EMPTY_DELTA_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: Duration = Duration::from_millis(500);

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn syn() -> ChitchatMessage {
        ChitchatMessage::Syn { cluster_id: String::new(), digest: Default::default() }
    }

    fn connected_to(peers: u16) -> Throttle {
        let mut throttle = Throttle::new(NodeId(0), BASE);
        for port in 1..=peers {
            throttle.connected.insert(NodeId(port.into()), addr(port));
        }
        throttle
    }

    fn take_all(throttle: &mut Throttle, now: Duration) -> Vec<SocketAddr> {
        std::iter::from_fn(|| throttle.take_due(now, std::iter::empty())).collect()
    }

    #[test]
    fn rounds_that_were_missed_in_a_stall_make_one_round() {
        let mut throttle = connected_to(30);
        assert_eq!(throttle.send(BASE * 100, addr(7), syn()), None, "chitchat's own tick");
        let round = take_all(&mut throttle, BASE * 100);
        assert_eq!(round.len(), ROUND_PEERS);
        assert!(round.into_iter().all(|to| throttle.send(BASE * 100, to, syn()).is_some()));
        assert_eq!(std::iter::from_fn(|| throttle.take_heartbeats()).count(), 100);
        // A requested exchange does not wait for the next round.
        throttle.request_exchange(addr(7));
        assert_eq!(take_all(&mut throttle, BASE * 100), [addr(7)]);
        assert_eq!(throttle.send(BASE * 100, addr(7), syn()), Some(syn()));
    }

    #[test]
    fn isolated_node_sends_its_digest_to_a_listed_member() {
        let listed = [(NodeId(0), addr(0)), (NodeId(1), addr(1))];
        assert_eq!(connected_to(0).take_due(BASE, listed.into_iter()), Some(addr(1)));
    }

    #[test]
    fn empty_ack_is_suppressed_and_is_not_an_update() {
        let mut throttle = connected_to(1);
        assert_eq!(take_all(&mut throttle, BASE), [addr(1)]);
        let empty = ChitchatMessage::Ack { delta: Default::default() };
        assert_eq!(throttle.send(BASE, addr(1), empty), None);
        assert_eq!(throttle.next_due(), BASE * 5, "the interval of an idle node");
    }
}
