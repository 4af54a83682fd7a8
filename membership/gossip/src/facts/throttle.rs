//! Applies the [`Pacer`]'s decisions to chitchat's messages.
//!
//! chitchat sends its digest to a few peers at every tick. [`Throttle`] drops these messages between rounds, and
//! replaces them with summaries during a round. Peers that are unconnected or too old for summaries get the digest.
//!
//! **Heartbeats** travel only in digests, and chitchat forgets a node whose heartbeat stops advancing. A node therefore
//! relies on summaries only while its group is *settled*: its digest lists exactly the connected peers, and all of them
//! understand summaries. It then advances their heartbeats itself in each round. Otherwise it asks for an exchange in
//! each round, so that chitchat can expire departed nodes and older peers get the heartbeats that they need.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use chitchat::{ChitchatMessage, Deserializable, Serializable};
use membership::feature::Feature;
use membership::id::NodeId;

use crate::facts::digest::{self, DigestEntry};
use crate::facts::pacing::Pacer;
use crate::facts::summary::{self, Summary};

/// The source address of the heartbeats that a node reports to its own chitchat.
pub(crate) const LOCAL: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));

/// The encoded size of an empty delta.
const EMPTY_DELTA_BYTES: usize = 1;

/// The most digests that chitchat sends per tick: to three live peers and one dead one. After a stall it runs all
/// missed ticks at once, and those must not extend the round.
const ROUND_PEERS: u8 = 4;

/// The reason for a digest that chitchat was told to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Exchange,
    InitialSummary,
}

pub(crate) struct Throttle {
    me: NodeId,
    base: Duration,
    pacer: Pacer<SocketAddr>,
    /// The connected peers: their addresses, and whether they understand summaries.
    connected: BTreeMap<NodeId, (SocketAddr, bool)>,
    initial_summaries: Vec<SocketAddr>,
    /// The digests that chitchat was told to send, oldest first.
    ordered: Vec<(SocketAddr, Purpose)>,
    /// When the current round ends, and how many more peers it may include.
    round: (Duration, u8),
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
            initial_summaries: Vec::new(),
            ordered: Vec::new(),
            round: (Duration::ZERO, 0),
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

    pub(crate) fn connect(&mut self, now: Duration, peer: NodeId, addr: SocketAddr, protocol: u16) {
        let summaries = protocol >= Feature::GossipSummaries.since();
        self.connected.insert(peer, (addr, summaries));
        if !summaries {
            self.request_exchange(addr);
        } else if self.pacer.allow_initial_summary(now) && !self.initial_summaries.contains(&addr) {
            self.initial_summaries.push(addr);
        }
    }

    pub(crate) fn disconnect(&mut self, peer: NodeId) {
        if let Some((addr, _)) = self.connected.remove(&peer) {
            self.initial_summaries.retain(|other| *other != addr);
        }
    }

    /// Returns the connected peers and their addresses.
    pub(crate) fn connected(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.connected.iter().map(|(peer, (addr, _))| (*peer, *addr))
    }

    pub(crate) fn request_exchange(&mut self, addr: SocketAddr) {
        self.pacer.request(addr, None);
    }

    /// Returns the time from which [`Throttle::take_due`] returns an address.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        if self.initial_summaries.is_empty() {
            self.pacer.next_exchange()
        } else {
            Some(Duration::ZERO)
        }
    }

    /// Returns an address to which chitchat must be told to send its digest now.
    pub(crate) fn take_due(&mut self, now: Duration) -> Option<SocketAddr> {
        let initial = self.initial_summaries.pop().map(|addr| (addr, Purpose::InitialSummary));
        let due = initial.or_else(|| Some((self.pacer.start_exchange(now)?, Purpose::Exchange)))?;
        self.ordered.push(due);
        Some(due.0)
    }

    /// Returns a message from [`LOCAL`] that chitchat must receive.
    pub(crate) fn take_heartbeats(&mut self) -> Option<ChitchatMessage> {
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
                let ordered = self.ordered.iter().position(|(addr, _)| *addr == to);
                let purpose = ordered.map(|index| self.ordered.remove(index).1);
                if purpose.is_none() && !self.join_round(now) {
                    return None;
                }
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

    /// Returns true if a round is due, or is in progress and has room for another peer.
    fn join_round(&mut self, now: Duration) -> bool {
        if self.pacer.start_round(now) {
            self.round = (now + self.base / 2, ROUND_PEERS);
        }
        let joins = now < self.round.0 && self.round.1 > 0;
        self.round.1 -= u8::from(joins);
        joins
    }

    /// Returns the message that opens a conversation: `syn`, whose digest has these `entries`, or a summary of it.
    fn open(
        &mut self,
        now: Duration,
        to: SocketAddr,
        purpose: Option<Purpose>,
        entries: &[DigestEntry],
        syn: ChitchatMessage,
    ) -> Option<ChitchatMessage> {
        let versions = entries.iter().filter_map(|it| Some((it.node?, it.generation, it.version)));
        let ours = Summary::of(versions);
        self.summary = Some(ours);
        if purpose == Some(Purpose::Exchange) {
            return self.pacer.confirm_exchange(to, ours).then_some(syn);
        }
        if !self.connected.values().any(|peer| *peer == (to, true)) {
            return Some(syn);
        }
        let settled = self.is_settled(entries);
        if settled && purpose.is_none() && self.round.1 == ROUND_PEERS - 1 {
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
            && self.connected.values().all(|(_, summaries)| *summaries)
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

    #[test]
    fn ticks_that_were_missed_in_a_stall_make_one_round() {
        let mut throttle = Throttle::new(NodeId(1), BASE);
        let sent = (0..30).filter_map(|port| throttle.send(BASE * 10, addr(port), syn()));
        assert_eq!(sent.count(), usize::from(ROUND_PEERS));
        // A requested exchange does not wait for the next round.
        throttle.request_exchange(addr(7));
        assert_eq!(throttle.take_due(BASE * 10), Some(addr(7)));
        assert_eq!(throttle.send(BASE * 10, addr(7), syn()), Some(syn()));
    }

    #[test]
    fn empty_ack_is_suppressed_and_is_not_an_update() {
        let mut throttle = Throttle::new(NodeId(1), BASE);
        assert!(throttle.send(BASE, addr(2), syn()).is_some());
        let empty = ChitchatMessage::Ack { delta: Default::default() };
        assert_eq!(throttle.send(BASE, addr(2), empty), None);
        assert_eq!(throttle.send(BASE * 2, addr(2), syn()), None);
    }
}
