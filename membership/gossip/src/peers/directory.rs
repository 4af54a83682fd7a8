//! The peer table: known peers, their connections and the dial schedule.
//!
//! A peer is identified by its [`NodeId`]; its address may change. Addresses come from three sources, in order of
//! precedence: the peer's hello on a live connection, the core's member list (from the peer's signed profile), and
//! other members' digests. This module does no IO, and all its decisions are made under one lock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use membership::id::NodeId;
use membership::paths::redial::{DialSchedule, first_dial_delay, yield_delay};
use tokio::time::Instant;

use crate::config::NetworkProfile;
use crate::dial_error::DialError;
use crate::facts::GRACE;
use crate::peers::connection::Connection;
use crate::peers::dial_limit::DialLimit;
use crate::peers::tie_break::{TieBreak, break_tie};
use crate::relay::Alias;
use crate::trust::pool::PoolGate;
use crate::trust::rotation::{RotationSecret, TokenRotation};

/// Per-peer limits on the messages and bytes queued during a dial. Further messages are dropped and counted.
const MAX_QUEUED: usize = 64;
const MAX_QUEUED_BYTES: usize = 4 * 1024 * 1024;

/// An address to dial and the node expected there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DialTarget {
    pub(crate) node: NodeId,
    pub(crate) addr: SocketAddr,
}

#[derive(Default)]
struct Peer {
    /// The address from the core's member list. If set, stay connected.
    desired: Option<SocketAddr>,
    /// The address from the peer's last hello.
    advertised: Option<SocketAddr>,
    /// The address from other members' digests, and when it was last seen.
    gossiped: Option<(SocketAddr, Instant)>,
    /// When the peer announced that it was stopping, unless it has connected since.
    stopped: Option<Instant>,
    hello_turn: Arc<tokio::sync::Mutex<()>>,
    live: Option<Arc<Connection>>,
    /// The connection that `live` replaced, until it is closed. If `live` closes first (its dialler gave up before
    /// learning that it was admitted), this one is reinstated, since the peer never stopped using it.
    retired: Option<Arc<Connection>>,
    /// The nonce of the previous connection, sent in the next hello.
    last_nonce: u64,
    dialling: bool,
    schedule: DialSchedule<Instant>,
    queued: VecDeque<Bytes>,
    queued_bytes: usize,
}

impl Peer {
    fn addr(&self) -> Option<SocketAddr> {
        // The hello is authoritative while connected. Afterwards the core knows the same address and learns of changes.
        // A failed dial tries the other addresses (see `next_dial_addr`).
        self.advertised.or(self.desired).or(self.gossiped.map(|(addr, _)| addr))
    }

    /// Returns the address for the next dial, rotating through the known ones after failures.
    fn next_dial_addr(&self) -> Option<SocketAddr> {
        let known = [self.desired, self.advertised, self.gossiped.map(|(addr, _)| addr)];
        self.schedule.next_address(known.into_iter().flatten())
    }

    /// The live connection, and the retired one that would replace it.
    fn connections(&self) -> impl Iterator<Item = Arc<Connection>> {
        self.live.iter().chain(&self.retired).cloned()
    }

    fn is_retained(&self, now: Instant) -> bool {
        self.desired.is_some() || self.gossiped.is_some_and(|(_, at)| now < at + GRACE)
    }

    fn drop_queued(&mut self) -> usize {
        self.queued_bytes = 0;
        std::mem::take(&mut self.queued).len()
    }
}

/// The outcome of sending a message to a peer.
pub(crate) enum SendOutcome {
    Now(Arc<Connection>, Bytes),
    Queued,
    Dropped,
}

/// The outcome of admitting a connection after its hello exchange.
pub(crate) enum Admission {
    /// The connection is now active. The caller must send `queued` and close `replaced`.
    Live {
        queued: Vec<Bytes>,
        replaced: Option<Arc<Connection>>,
    },
    Duplicate,
    Superseded,
}

pub(crate) struct PeerTable {
    me: NodeId,
    profile: NetworkProfile,
    map: BTreeMap<NodeId, Peer>,
    /// chitchat's addresses: aliases, and the advertised addresses that digests list, which members behind NAT may
    /// share. Without restricted hosts, which could claim a member's address.
    by_addr: BTreeMap<SocketAddr, NodeId>,
    refused: BTreeSet<NodeId>,
    rotation: Option<TokenRotation>,
    /// Peers that have proved knowledge of the rotation secret.
    proven: BTreeSet<NodeId>,
    pub(crate) pools: PoolGate,
    dials: DialLimit,
}

impl PeerTable {
    pub(crate) fn new(me: NodeId, profile: NetworkProfile) -> Self {
        Self {
            me,
            profile,
            map: BTreeMap::new(),
            by_addr: BTreeMap::new(),
            refused: BTreeSet::new(),
            rotation: None,
            proven: BTreeSet::new(),
            pools: PoolGate::default(),
            dials: DialLimit::default(),
        }
    }

    pub(crate) fn live(&self, node: NodeId) -> Option<&Arc<Connection>> {
        self.map.get(&node)?.live.as_ref()
    }

    pub(crate) fn all_live(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.map.values().filter_map(|peer| peer.live.as_ref())
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.map.keys().copied()
    }

    /// Returns the lock that orders this node's hellos to `node`. Of two concurrent ones, each side could keep another.
    pub(crate) fn hello_turn(&mut self, node: NodeId) -> Arc<tokio::sync::Mutex<()>> {
        self.map.entry(node).or_default().hello_turn.clone()
    }

    pub(crate) fn note_stopped(&mut self, node: NodeId, now: Instant) {
        self.map.entry(node).and_modify(|peer| peer.stopped = Some(now));
    }

    pub(crate) fn stopped_at(&self, node: NodeId) -> Option<Instant> {
        self.map.get(&node)?.stopped
    }

    /// Returns the node that chitchat means by `addr`.
    pub(crate) fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.by_addr.get(&addr).copied()
    }

    pub(crate) fn addr_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.map.get(&node)?.addr()
    }

    /// Returns the address for a further connection to `node`. All connections share one socket, so a NAT or firewall
    /// that passes the live connection also passes a new one to the same address, whichever side opens it.
    pub(crate) fn working_addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.live(node).map(|live| live.quic.remote_address()).or_else(|| self.addr_of(node))
    }

    /// Returns the previous connection's nonce for a hello to `node`, or 0 if there was none. Returns `None` if a
    /// connection is open and should be kept: the dial is then unnecessary, and naming it would declare it abandoned.
    pub(crate) fn last_seen(
        &self,
        node: NodeId,
        should_replace: impl Fn(&Connection) -> bool,
    ) -> Option<u64> {
        if self.live(node).is_some_and(|live| live.is_open() && !should_replace(live)) {
            return None;
        }
        Some(self.map.get(&node).map_or(0, |peer| peer.last_nonce))
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.refused.contains(&node)
    }

    /// Returns true if the node was removed or does not know the current token.
    pub(crate) fn is_refused(&self, node: NodeId) -> bool {
        self.is_removed(node) || !self.is_admitted(node)
    }

    fn is_admitted(&self, node: NodeId) -> bool {
        let member = |rotation: &TokenRotation| rotation.members.contains(&node);
        self.rotation.as_ref().is_none_or(member) || self.proven.contains(&node)
    }

    /// Returns all admitted nodes, or `None` if the token was never rotated and any holder is admitted.
    pub(crate) fn admitted_nodes(&self) -> Option<BTreeSet<NodeId>> {
        self.rotation
            .as_ref()
            .map(|rotation| rotation.members.union(&self.proven).copied().collect())
    }

    pub(crate) fn rotation_secret(&self) -> Option<&RotationSecret> {
        self.rotation.as_ref().map(|rotation| &rotation.secret)
    }

    /// Returns the current rotation secret, then the earlier ones.
    pub(crate) fn known_secrets(&self) -> impl Iterator<Item = &RotationSecret> {
        self.rotation
            .iter()
            .flat_map(|rotation| std::iter::once(&rotation.secret).chain(&rotation.earlier))
    }

    /// Records whether a peer proved knowledge of the rotation secret, and returns whether it is admitted.
    pub(crate) fn record_proof(&mut self, node: NodeId, has_proof: bool) -> bool {
        if has_proof {
            self.proven.insert(node);
        }
        self.is_admitted(node)
    }

    /// Sets the token rotation and returns the connections of peers that are no longer admitted.
    pub(crate) fn set_rotation(&mut self, rotation: Option<TokenRotation>) -> Vec<Arc<Connection>> {
        if rotation.as_ref().map(|rotation| &rotation.secret) != self.rotation_secret() {
            self.proven.clear();
        }
        self.rotation = rotation;
        let out = self.map.iter().filter(|(node, _)| !self.is_admitted(**node));
        out.flat_map(|(_, peer)| peer.connections()).collect()
    }

    /// Sets the members to stay connected to. Drops other peers unless they are connected or were recently gossiped.
    pub(crate) fn set_desired(&mut self, desired: &BTreeMap<NodeId, SocketAddr>, now: Instant) {
        let delay = self.newcomer_delay(now);
        for (node, addr) in desired {
            if *node == self.me {
                continue;
            }
            let peer = self.map.entry(*node).or_default();
            if peer.desired != Some(*addr) {
                let is_known = peer.addr().is_some();
                match peer.desired.replace(*addr) {
                    Some(_) => peer.schedule.address_changed(now),
                    // A dial that is already scheduled must not be postponed.
                    None if is_known && !delay.is_zero() => {}
                    None => peer.schedule.defer(now, delay),
                }
                if !self.pools.is_restricted(*node) {
                    self.by_addr.insert(*addr, *node);
                }
            }
        }
        for (node, peer) in &mut self.map {
            if !desired.contains_key(node) {
                peer.desired = None;
            }
        }
        self.prune(now);
    }

    fn prune(&mut self, now: Instant) {
        let before = self.map.len();
        self.map.retain(|_, peer| peer.live.is_some() || peer.dialling || peer.is_retained(now));
        if self.map.len() < before {
            self.by_addr.retain(|_, node| self.map.contains_key(node));
        }
    }

    /// Replaces the set of removed nodes and returns the connections to close.
    pub(crate) fn set_refused(&mut self, refused: BTreeSet<NodeId>) -> Vec<Arc<Connection>> {
        self.refused = refused;
        self.refused
            .iter()
            .filter_map(|node| self.map.get(node))
            .flat_map(Peer::connections)
            .collect()
    }

    /// Records a member's address from a digest. Returns true if the node or its address is new.
    pub(crate) fn learn_address(&mut self, node: NodeId, addr: SocketAddr, now: Instant) -> bool {
        if node == self.me || self.refused.contains(&node) {
            return false;
        }
        let is_new = !self.map.contains_key(&node);
        if is_new {
            let delay = self.newcomer_delay(now).max(yield_delay(self.me, node));
            self.map.entry(node).or_default().schedule.defer(now, delay);
        }
        let peer = self.map.entry(node).or_default();
        let changed = peer.gossiped.is_none_or(|(gossiped, _)| gossiped != addr);
        peer.gossiped = Some((addr, now));
        if changed {
            self.by_addr.entry(addr).or_insert(node);
        }
        is_new || changed
    }

    /// Returns how long to wait for a new member to dial first.
    fn newcomer_delay(&self, now: Instant) -> Duration {
        let oldest = self.all_live().map(|live| live.since).min().unwrap_or(now);
        first_dial_delay(self.all_live().count(), now - oldest, rand::random())
    }

    /// Admits a connection after its hello exchange. See [`break_tie`] for `last_seen`.
    pub(crate) fn admit(&mut self, connection: Arc<Connection>, last_seen: u64) -> Admission {
        let me = self.me;
        let node = connection.peer;
        let peer = self.map.entry(node).or_default();
        if let Some(live) = &peer.live
            && live.is_open()
        {
            match break_tie(me, node, &live.candidate(), &connection.candidate(), last_seen) {
                TieBreak::KeepNew => {}
                TieBreak::KeepExisting => return Admission::Duplicate,
                TieBreak::Superseded => return Admission::Superseded,
            }
        }
        peer.advertised = Some(connection.advertised);
        peer.schedule.connected(connection.endpoints());
        peer.stopped = None;
        peer.last_nonce = connection.nonce;
        peer.queued_bytes = 0;
        let queued = std::mem::take(&mut peer.queued).into();
        if !self.pools.is_restricted(node) {
            self.by_addr.insert(Alias::of(node).addr(), node);
        }
        let instance = connection.instance;
        let replaced = peer.live.replace(connection);
        // Never fall back to a connection from an earlier run of the peer.
        peer.retired = replaced.clone().filter(|old| old.instance == instance);
        Admission::Live { queued, replaced }
    }

    /// Handles a closed connection. Returns true if the peer is now disconnected.
    pub(crate) fn on_closed(&mut self, connection: &Connection, now: Instant) -> bool {
        let Some(peer) = self.map.get_mut(&connection.peer) else { return false };
        let is_same = |other: &Option<Arc<Connection>>| {
            other.as_ref().is_some_and(|other| other.nonce == connection.nonce)
        };
        if is_same(&peer.retired) {
            peer.retired = None;
        }
        if !is_same(&peer.live) {
            return false;
        }
        peer.live = peer.retired.take().filter(|retired| retired.is_open());
        if let Some(reinstated) = &peer.live {
            peer.last_nonce = reinstated.nonce;
            return false;
        }
        // Having been connected justifies redialling just as much as a digest entry does.
        peer.gossiped = Some((connection.advertised, now));
        let (delay, longest) = (yield_delay(self.me, connection.peer), self.profile.max_backoff());
        peer.schedule.disconnected(now, connection.since, delay, longest, rand::random());
        true
    }

    /// Releases a replaced connection after its linger period. Returns false if it has been reinstated.
    pub(crate) fn release_retired(&mut self, connection: &Connection) -> bool {
        let Some(peer) = self.map.get_mut(&connection.peer) else { return true };
        if peer.live.as_ref().is_some_and(|live| live.nonce == connection.nonce) {
            return false;
        }
        if peer.retired.as_ref().is_some_and(|retired| retired.nonce == connection.nonce) {
            peer.retired = None;
        }
        true
    }

    /// Routes a message for `node`: returns its connection, queues the message for the dial, or drops it.
    pub(crate) fn send(&mut self, node: NodeId, frame: Bytes, now: Instant) -> SendOutcome {
        let Some(peer) = self.map.get_mut(&node) else { return SendOutcome::Dropped };
        if let Some(live) = &peer.live {
            return SendOutcome::Now(live.clone(), frame);
        }
        if peer.addr().is_none() || self.refused.contains(&node) {
            return SendOutcome::Dropped;
        }
        if !peer.dialling && !peer.schedule.expedite(now) {
            return SendOutcome::Dropped;
        }
        if peer.queued.len() >= MAX_QUEUED || peer.queued_bytes + frame.len() > MAX_QUEUED_BYTES {
            return SendOutcome::Dropped;
        }
        peer.queued_bytes += frame.len();
        peer.queued.push_back(frame);
        SendOutcome::Queued
    }

    /// Shortens the backoff before the next dial to `node`.
    pub(crate) fn expedite_dial(&mut self, node: NodeId, now: Instant) {
        if let Some(peer) = self.map.get_mut(&node)
            && peer.live.is_none()
        {
            peer.schedule.expedite(now);
        }
    }

    /// Returns the peers to dial now, marking them as being dialled, and the time of the next due dial.
    pub(crate) fn take_due(&mut self, now: Instant) -> (Vec<DialTarget>, Option<Instant>) {
        let mut due = Vec::new();
        let mut next: Option<Instant> = None;
        for (node, peer) in &mut self.map {
            if peer.live.is_some() || peer.dialling || self.refused.contains(node) {
                continue;
            }
            let desired = peer.is_retained(now) || !peer.queued.is_empty();
            let (true, Some(addr)) = (desired, peer.next_dial_addr()) else { continue };
            match peer.schedule.delayed_until(now) {
                Some(at) => next = Some(next.map_or(at, |next| next.min(at))),
                None => due.push((peer, DialTarget { node: *node, addr })),
            }
        }
        due.sort_by_key(|(peer, _)| peer.schedule.rank(peer.queued.len()));
        due.truncate(self.dials.start(due.len(), now));
        due.iter_mut().for_each(|(peer, _)| peer.dialling = true);
        let next = next.into_iter().chain(self.dials.next_start()).min();
        (due.into_iter().map(|(_, target)| target).collect(), next)
    }

    /// Records the result of a dial. Returns the number of queued messages that were dropped.
    pub(crate) fn on_dial_finished(
        &mut self,
        node: NodeId,
        result: Result<(), &DialError>,
        now: Instant,
    ) -> usize {
        self.dials.finish();
        let unreachable = self.map.values().filter(|peer| peer.schedule.is_failing()).count();
        let longest = self.profile.max_backoff();
        let Some(peer) = self.map.get_mut(&node) else { return 0 };
        peer.dialling = false;
        let mut dropped = 0;
        match result {
            Ok(()) => peer.schedule.dial_succeeded(now),
            Err(_) if peer.live.is_some() => {}
            Err(_) => {
                peer.schedule.dial_failed(now, longest, unreachable, rand::random());
                dropped = peer.drop_queued();
            }
        }
        self.prune(now);
        dropped
    }
}

#[cfg(test)]
mod tests;
