//! A filter and rate limiter between chitchat and its transport.
//!
//! [`Guard`] works over any transport. It throttles gossip rounds as the group grows (chitchat's own interval is fixed
//! at startup). It also removes entries from incoming digests that must not enter chitchat's state: invalid node ids,
//! superseded generations, removed nodes, and members that would overflow one message. chitchat ignores deltas for
//! nodes that no digest has listed, so nothing else needs filtering.
//!
//! A peer that filters out a generation never lists it, so chitchat would send that peer the generation's full state in
//! every round ("Node to reset"). The guard therefore adds such generations to incoming digests, marked as complete.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use membership::id::{ID_CHARS, Incarnation, NodeId};
use tokio::time::Instant;

use crate::config::NetworkProfile;
use crate::facts::digest::{self, DigestEntry, Generation, MAX_CHITCHAT_BYTES};

/// Up to this many members, the gossip interval is the profile's base interval.
pub const FULL_RATE_MEMBERS: usize = 32;

/// The maximum factor by which the interval grows.
pub(crate) const MAX_SLOWDOWN: usize = 30;

/// Maximum digest size. The rest of chitchat's largest message is reserved so that every response can carry a delta. An
/// entry takes 41 bytes, plus 25 for the node id and 12 more with IPv6, which allows 969 members with IPv4 or 820 with
/// IPv6.
pub const MAX_DIGEST_BYTES: usize = 64_000;
const _: () = assert!(MAX_DIGEST_BYTES + 1000 < MAX_CHITCHAT_BYTES);

/// How far ahead a reported generation of this node may be and still be trusted. A stale copy of the data directory is
/// only a few starts behind. Digests are unsigned, so without this limit one that claims `u64::MAX` would leave this
/// node no unused generation.
const MAX_AHEAD: u64 = 1_000_000;

/// A delta this large means that a node is lagging, so the next round starts immediately.
const CATCH_UP_BYTES: usize = 8 * 1024;

/// The encoded size of an empty delta.
const EMPTY_DELTA_BYTES: usize = 1;

/// Rounds that run at full rate after an update. Each node passes it to three others per round, so ten rounds are ample
/// for the largest group.
const ACTIVE_ROUNDS: u32 = 10;

/// Returns the number of base intervals between rounds while there are no updates. Exchanging identical digests would
/// otherwise dominate idle traffic. Digests grow with the group, so half an interval per member keeps the cost flat.
pub fn quiet_factor(members: usize) -> u32 {
    // At most 30.
    (members / 2).clamp(4, MAX_SLOWDOWN) as u32
}

/// Returns the interval between gossip rounds (exchanges with three peers): the base interval times members / 32,
/// clamped to between 1 and 30 base intervals. Each exchange carries two digests of 66 bytes per member, so this keeps
/// an idle node at about 25 kB/s (`lan`) at any size. Nothing urgent depends on it: updates are pushed, and chitchat
/// only repairs missed pushes. While a node neither sends nor receives updates, rounds are at least [`quiet_factor`]
/// base intervals apart.
pub fn gossip_interval(profile: NetworkProfile, members: usize) -> Duration {
    let factor = members.clamp(FULL_RATE_MEMBERS, FULL_RATE_MEMBERS * MAX_SLOWDOWN);
    // The factor is below 1000.
    profile.gossip_interval() * factor as u32 / FULL_RATE_MEMBERS as u32
}

/// Returns the encoded size of one digest entry.
pub(crate) fn entry_bytes(addr: SocketAddr) -> usize {
    41 + ID_CHARS + if addr.is_ipv6() { 12 } else { 0 }
}

/// Conditions that the guard detected, for its owner to report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GuardFindings {
    /// The last node that was rejected because the group is full.
    pub(crate) full: Option<NodeId>,
    /// A later generation of this node that the cluster knows.
    pub(crate) later_own_generation: Option<Incarnation>,
    /// The number of invalid entries that were filtered out.
    pub(crate) bad_entries: u64,
}

pub(crate) struct Guard {
    me: NodeId,
    profile: NetworkProfile,
    state: Mutex<State>,
}

struct State {
    generation: Incarnation,
    /// Every generation admitted to chitchat's state, with its address.
    admitted: BTreeMap<(NodeId, Incarnation), SocketAddr>,
    digest_bytes: usize,
    refused: BTreeSet<NodeId>,
    /// Peers with a requested exchange, which bypasses throttling.
    requested: BTreeSet<SocketAddr>,
    round_start: Option<Instant>,
    next_round: Option<Instant>,
    /// When an update was last sent or received.
    last_update: Option<Instant>,
    findings: GuardFindings,
}

impl Guard {
    pub(crate) fn new(me: NodeId, profile: NetworkProfile) -> Self {
        let state = State {
            generation: Incarnation(0),
            admitted: BTreeMap::new(),
            digest_bytes: 0,
            refused: BTreeSet::new(),
            requested: BTreeSet::new(),
            round_start: None,
            next_round: None,
            last_update: None,
            findings: GuardFindings::default(),
        };
        Self { me, profile, state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing panics while holding the lock, and the state would stay consistent if it did.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resets the guard for a new run of chitchat, whose state contains only this node.
    pub(crate) fn reset(&self, generation: Incarnation, advertise: SocketAddr) {
        let mut state = self.lock();
        state.generation = generation;
        state.admitted = BTreeMap::from([((self.me, generation), advertise)]);
        state.digest_bytes = entry_bytes(advertise);
        state.requested.clear();
        state.round_start = None;
        state.next_round = None;
        state.last_update = None;
        state.findings.later_own_generation = None;
    }

    /// Records a local or remote update, which switches to full-rate rounds for a while.
    pub(crate) fn note_update(&self, now: Instant) {
        let mut state = self.lock();
        if !state.has_recent_update(self.profile, now)
            && let Some(start) = state.round_start
        {
            let interval = gossip_interval(self.profile, state.members());
            state.next_round = Some(start + interval - self.profile.gossip_interval() / 2);
        }
        state.last_update = Some(now);
    }

    pub(crate) fn set_refused(&self, refused: BTreeSet<NodeId>) {
        self.lock().refused = refused;
    }

    /// Exempts the next exchange with `addr` from throttling.
    pub(crate) fn request_exchange(&self, addr: SocketAddr) {
        let mut state = self.lock();
        // At most one per connection. Regular rounds cover any beyond the limit.
        if state.requested.len() < 1024 {
            state.requested.insert(addr);
        }
    }

    /// Drops the generations that are not in `present`, the set that chitchat still holds.
    pub(crate) fn prune(&self, present: &BTreeSet<(NodeId, Incarnation)>) {
        let mut state = self.lock();
        state.admitted.retain(|key, _| present.contains(key));
        state.digest_bytes = state.admitted.values().map(|addr| entry_bytes(*addr)).sum();
    }

    pub(crate) fn take_findings(&self) -> GuardFindings {
        std::mem::take(&mut self.lock().findings)
    }

    /// Returns the number of distinct nodes in chitchat's state, including this one.
    pub(crate) fn members(&self) -> usize {
        self.lock().members()
    }

    /// Returns true if `node` is a member or the group has capacity for another.
    pub(crate) fn has_capacity_for(&self, node: NodeId, addr: SocketAddr) -> bool {
        let state = self.lock();
        state.newest(node).is_some() || state.digest_bytes + entry_bytes(addr) <= MAX_DIGEST_BYTES
    }

    /// Returns the highest known generation of `node`.
    pub(crate) fn newest(&self, node: NodeId) -> Option<Incarnation> {
        self.lock().newest(node)
    }

    /// Returns true if an exchange may start now: it was requested, or a round is due or in progress.
    fn may_start(&self, to: SocketAddr, now: Instant) -> bool {
        let mut state = self.lock();
        if state.requested.remove(&to) {
            return true;
        }
        let base = self.profile.gossip_interval();
        if state.round_start.is_some_and(|start| now < start + base / 2) {
            return true;
        }
        if state.next_round.is_some_and(|next| now < next) {
            return false;
        }
        let mut interval = gossip_interval(self.profile, state.members());
        if !state.has_recent_update(self.profile, now) {
            interval = interval.max(base * quiet_factor(state.members()));
        }
        state.round_start = Some(now);
        // chitchat ticks at the base interval. Subtract half a tick so that a slightly early tick is not skipped.
        state.next_round = Some(now + interval - base / 2);
        true
    }

    /// Filters an incoming message. Returns `None` if it must be dropped.
    fn filter_incoming(&self, message: ChitchatMessage) -> Option<ChitchatMessage> {
        match message {
            ChitchatMessage::Syn { cluster_id, digest } => {
                let bytes = self.filter_digest(&digest.serialize_to_vec())?;
                let digest = match bytes {
                    Some(bytes) => Deserializable::deserialize(&mut &bytes[..]).ok()?,
                    None => digest,
                };
                Some(ChitchatMessage::Syn { cluster_id, digest })
            }
            ChitchatMessage::SynAck { digest, delta } => {
                let bytes = self.filter_digest(&digest.serialize_to_vec())?;
                let digest = match bytes {
                    Some(bytes) => Deserializable::deserialize(&mut &bytes[..]).ok()?,
                    None => digest,
                };
                self.note_delta(delta.serialized_len(), Instant::now());
                Some(ChitchatMessage::SynAck { digest, delta })
            }
            ChitchatMessage::Ack { delta } => {
                self.note_delta(delta.serialized_len(), Instant::now());
                Some(ChitchatMessage::Ack { delta })
            }
            ChitchatMessage::BadCluster => Some(ChitchatMessage::BadCluster),
        }
    }

    fn note_delta(&self, bytes: usize, now: Instant) {
        if bytes > EMPTY_DELTA_BYTES {
            self.note_update(now);
        }
        if bytes >= CATCH_UP_BYTES {
            self.lock().next_round = None;
        }
    }

    /// Returns whether an outgoing message should be sent. Empty ACKs are suppressed, since the peer does not wait for
    /// them.
    fn should_send(&self, to: SocketAddr, message: &ChitchatMessage, now: Instant) -> bool {
        match message {
            ChitchatMessage::Syn { .. } => self.may_start(to, now),
            ChitchatMessage::Ack { delta } => {
                let bytes = delta.serialized_len();
                self.note_delta(bytes, now);
                bytes > EMPTY_DELTA_BYTES
            }
            ChitchatMessage::SynAck { delta, .. } => {
                self.note_delta(delta.serialized_len(), now);
                true
            }
            ChitchatMessage::BadCluster => true,
        }
    }

    /// Filters a digest. Returns `None` if it is malformed and `Some(None)` if it is unchanged.
    #[allow(
        clippy::option_option,
        reason = "unreadable, unchanged, changed: three outcomes of one step"
    )]
    fn filter_digest(&self, bytes: &[u8]) -> Option<Option<Vec<u8>>> {
        let (entries, _) = digest::read_digest(bytes).ok()?;
        let before = entries.len();
        let mut state = self.lock();
        let kept: Vec<DigestEntry> =
            entries.into_iter().filter(|entry| state.admit(self.me, entry)).collect();
        let obsolete = state.obsolete_missing_from(&kept);
        let changed = kept.len() != before || !obsolete.is_empty();
        Some(changed.then(|| digest::rebuild(bytes, &kept, &obsolete)))
    }
}

impl State {
    fn newest(&self, node: NodeId) -> Option<Incarnation> {
        let all = (node, Incarnation(0))..=(node, Incarnation(u64::MAX));
        self.admitted.range(all).next_back().map(|((_, generation), _)| *generation)
    }

    /// Returns the superseded generations and removed nodes that chitchat still holds and that a peer's digest omits.
    fn obsolete_missing_from(&self, listed: &[DigestEntry]) -> Vec<Generation> {
        let is_obsolete = |(node, generation): (NodeId, Incarnation)| {
            self.refused.contains(&node) || self.newest(node) > Some(generation)
        };
        let is_listed = |(node, generation): (NodeId, Incarnation)| {
            listed.iter().any(|entry| entry.node == Some(node) && entry.generation == generation)
        };
        let present = self.admitted.iter().map(|(key, addr)| (*key, *addr));
        present.filter(|(key, _)| is_obsolete(*key) && !is_listed(*key)).collect()
    }

    fn has_recent_update(&self, profile: NetworkProfile, now: Instant) -> bool {
        let recent = gossip_interval(profile, self.members()) * ACTIVE_ROUNDS;
        self.last_update.is_some_and(|at| now < at + recent)
    }

    fn members(&self) -> usize {
        let mut nodes: Vec<NodeId> = self.admitted.keys().map(|(node, _)| *node).collect();
        nodes.dedup();
        nodes.len()
    }

    fn admit(&mut self, me: NodeId, entry: &DigestEntry) -> bool {
        let Some(node) = entry.node else {
            self.findings.bad_entries += 1;
            return false;
        };
        if self.admitted.contains_key(&(node, entry.generation)) {
            return true;
        }
        if node == me {
            // Ignore our own earlier generations. A later one means that our generation has been used before: the data
            // directory is a stale copy, or two processes share it.
            let ahead = entry.generation.0.saturating_sub(self.generation.0);
            if (1..=MAX_AHEAD).contains(&ahead) {
                self.findings.later_own_generation =
                    self.findings.later_own_generation.max(Some(entry.generation));
            }
            return false;
        }
        if self.newest(node).is_some_and(|newest| newest > entry.generation)
            || self.refused.contains(&node)
        {
            return false;
        }
        let bytes = entry_bytes(entry.addr);
        if self.digest_bytes + bytes > MAX_DIGEST_BYTES {
            self.findings.full = Some(node);
            return false;
        }
        self.digest_bytes += bytes;
        self.admitted.insert((node, entry.generation), entry.addr);
        true
    }
}

/// A transport wrapped in a [`Guard`].
pub(crate) struct GuardedTransport {
    pub(crate) inner: Arc<dyn Transport>,
    pub(crate) guard: Arc<Guard>,
}

struct GuardedSocket {
    inner: Box<dyn Socket>,
    guard: Arc<Guard>,
}

#[async_trait]
impl Transport for GuardedTransport {
    async fn open(&self, listen_addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let inner = self.inner.open(listen_addr).await?;
        Ok(Box::new(GuardedSocket { inner, guard: self.guard.clone() }))
    }
}

#[async_trait]
impl Socket for GuardedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if self.guard.should_send(to, &message, Instant::now()) {
            self.inner.send(to, message).await
        } else {
            Ok(())
        }
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (from, message) = self.inner.recv().await?;
            if let Some(message) = self.guard.filter_incoming(message) {
                return Ok((from, message));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::digest::tests::digest_of;

    const ME: NodeId = NodeId(1);

    fn addr(last: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, (last >> 8) as u8, last as u8], 7946))
    }

    fn guard() -> Guard {
        let guard = Guard::new(ME, NetworkProfile::Lan);
        guard.reset(Incarnation(5), addr(1));
        guard
    }

    fn filter(guard: &Guard, nodes: &[(NodeId, u64)]) -> Vec<(NodeId, u64)> {
        let names: Vec<String> = nodes.iter().map(|(node, _)| node.to_string()).collect();
        let listed: Vec<(&str, u64, SocketAddr)> = names
            .iter()
            .zip(nodes)
            .map(|(name, (_, generation))| (name.as_str(), *generation, addr(9)))
            .collect();
        let bytes = digest_of(&listed);
        let filtered = guard.filter_digest(&bytes).unwrap().unwrap_or(bytes);
        let (entries, _) = digest::read_digest(&filtered).unwrap();
        entries.into_iter().map(|entry| (entry.node.unwrap(), entry.generation.0)).collect()
    }

    #[test]
    fn interval_grows_with_group_size_up_to_a_cap() {
        let at = |members| gossip_interval(NetworkProfile::Lan, members);
        assert_eq!(at(1), Duration::from_millis(500));
        assert_eq!(at(32), Duration::from_millis(500));
        assert_eq!(at(64), Duration::from_secs(1));
        assert_eq!(at(960), Duration::from_secs(15));
        assert_eq!(at(100_000), Duration::from_secs(15));
        assert_eq!(gossip_interval(NetworkProfile::Local, 64), Duration::from_millis(200));
    }

    #[test]
    fn only_newest_generation_is_admitted() {
        let guard = guard();
        assert_eq!(filter(&guard, &[(NodeId(2), 3)]), [(NodeId(2), 3)]);
        assert_eq!(filter(&guard, &[(NodeId(2), 2)]), []);
        // The older generation stays until chitchat drops it. Filtering it from peers' digests would make us resend its
        // full state every time.
        assert_eq!(filter(&guard, &[(NodeId(2), 3), (NodeId(2), 4)]).len(), 2);
        assert_eq!(guard.newest(NodeId(2)), Some(Incarnation(4)));
        assert_eq!(guard.members(), 2);
        guard.prune(&BTreeSet::from([(ME, Incarnation(5)), (NodeId(2), Incarnation(4))]));
        assert_eq!(filter(&guard, &[(NodeId(2), 3), (NodeId(2), 4)]), [(NodeId(2), 4)]);
    }

    /// A restarted node lists only its new generation.
    #[test]
    fn superseded_generation_is_not_resent_to_peer_that_omits_it() {
        let guard = guard();
        filter(&guard, &[(NodeId(2), 3)]);
        assert_eq!(filter(&guard, &[(NodeId(2), 4)]), [(NodeId(2), 4), (NodeId(2), 3)]);
        let filtered = guard.filter_digest(&digest_of(&[])).unwrap().unwrap();
        let (entries, length) = digest::read_digest(&filtered).unwrap();
        assert_eq!((entries.len(), entries[0].addr, length), (1, addr(9), filtered.len()));
        assert!(filtered.ends_with(&[[0; 8], [0xff; 8], [0xff; 8]].concat()));
    }

    #[test]
    fn other_own_generations_are_filtered_and_later_one_is_reported() {
        let guard = guard();
        assert_eq!(filter(&guard, &[(ME, 5), (ME, 4)]), [(ME, 5)]);
        assert_eq!(guard.take_findings(), GuardFindings::default());
        assert_eq!(filter(&guard, &[(ME, 9), (ME, 7)]), []);
        assert_eq!(guard.take_findings().later_own_generation, Some(Incarnation(9)));
        assert_eq!(filter(&guard, &[(ME, u64::MAX)]), []);
        assert_eq!(guard.take_findings(), GuardFindings::default());
    }

    #[test]
    fn removed_nodes_and_invalid_ids_are_filtered() {
        let guard = guard();
        guard.set_refused(BTreeSet::from([NodeId(2)]));
        assert_eq!(filter(&guard, &[(NodeId(2), 1), (NodeId(3), 1)]), [(NodeId(3), 1)]);
        let invalid = digest_of(&[("quickwit", 1, addr(3))]);
        assert_eq!(guard.filter_digest(&invalid), Some(Some(digest_of(&[]))));
        assert_eq!(guard.take_findings().bad_entries, 1);
    }

    #[test]
    fn full_group_rejects_nodes_and_digest_fits_one_message() {
        let guard = guard();
        let many: Vec<(NodeId, u64)> = (2..1200).map(|n| (NodeId(n), 1)).collect();
        let kept: usize = many.chunks(100).map(|part| filter(&guard, part).len()).sum();
        assert_eq!(kept + 1, 969);
        assert_eq!(guard.members(), 969);
        assert_eq!(guard.take_findings().full, Some(NodeId(1199)));
        assert!(guard.has_capacity_for(NodeId(2), addr(2)));
        assert!(!guard.has_capacity_for(NodeId(5000), addr(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_are_throttled_but_requested_exchanges_are_not() {
        let guard = guard();
        let many: Vec<(NodeId, u64)> = (2..129).map(|n| (NodeId(n), 1)).collect();
        filter(&guard, &many);
        guard.note_update(Instant::now());
        let mut started = 0;
        for tick in 0..40u32 {
            let now = Instant::now();
            let round = [2, 3, 4].map(|to| guard.may_start(addr(to), now));
            assert!(
                round[0] == round[1] && round[1] == round[2],
                "a round is all or nothing: {tick}"
            );
            started += u32::from(round[0]);
            guard.request_exchange(addr(7));
            assert!(guard.may_start(addr(7), now));
            tokio::time::advance(Duration::from_millis(500)).await;
        }
        assert_eq!(started, 10, "128 members: every fourth tick");
        guard.note_delta(CATCH_UP_BYTES, Instant::now());
        assert!(guard.may_start(addr(2), Instant::now()));
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_slow_down_when_idle_and_speed_up_on_updates() {
        let guard = guard();
        filter(&guard, &[(NodeId(2), 1), (NodeId(3), 1)]);
        let rounds = async |ticks: u32| {
            let mut started = 0;
            for _ in 0..ticks {
                tokio::time::advance(Duration::from_millis(500)).await;
                started += u32::from(guard.may_start(addr(2), Instant::now()));
            }
            started
        };
        assert_eq!(rounds(40).await, 10, "every fourth tick");
        // After an update in the middle of a quiet interval, the next tick starts a round.
        assert_eq!(rounds(1).await, 1);
        guard.note_update(Instant::now());
        assert_eq!(rounds(9).await, 9, "every tick");
        guard.note_delta(EMPTY_DELTA_BYTES, Instant::now());
        assert_eq!(rounds(41).await, 11, "quiet again");
        guard.note_delta(EMPTY_DELTA_BYTES + 1, Instant::now());
        assert_eq!(rounds(2).await, 2);
    }

    /// Idle traffic per round is two digests for each of three peers (request and response).
    #[test]
    fn idle_traffic_barely_grows_with_group_size() {
        let each_second = |members: usize| {
            let others = 3.min(members - 1);
            let round = 2 * others * members * entry_bytes(addr(1));
            round as f64
                / (NetworkProfile::Lan.gossip_interval() * quiet_factor(members)).as_secs_f64()
        };
        assert!(each_second(30) < 2.0 * each_second(5), "{} {}", each_second(5), each_second(30));
        assert!(each_second(60) < 2.0 * each_second(5));
    }

    #[tokio::test]
    async fn empty_ack_is_suppressed_and_is_not_an_update() {
        let guard = guard();
        let empty = ChitchatMessage::Ack { delta: Default::default() };
        assert!(!guard.should_send(addr(2), &empty, Instant::now()));
        assert_eq!(guard.lock().last_update, None);
    }
}
