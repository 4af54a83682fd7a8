//! A filter and rate limiter between chitchat and its transport.
//!
//! [`Guard`] works over any transport. It passes every message through a [`Throttle`], because chitchat's own interval
//! is fixed at startup. It also removes entries from incoming digests that must not enter chitchat's state: invalid
//! node ids, superseded generations, removed nodes, and members that would overflow one message. chitchat ignores
//! deltas for nodes that no digest has listed, so nothing else needs filtering.
//!
//! A peer that filters out a generation never lists it, so chitchat would send that peer the generation's full state in
//! every round ("Node to reset"). The guard therefore adds such generations to incoming digests, marked as complete.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use membership::id::{ID_CHARS, Incarnation, NodeId};
use rand::seq::IteratorRandom;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::config::NetworkProfile;
use crate::facts::digest::{self, DigestEntry, Generation, MAX_CHITCHAT_BYTES};
use crate::facts::pacing::FULL_RATE_MEMBERS;
use crate::facts::throttle::{LOCAL, Throttle};
use crate::lock::locked;

/// Maximum digest size. The rest of chitchat's largest message is reserved so that every response can carry a delta. An
/// entry takes 41 bytes, plus 25 for the node id and 12 more with IPv6, which allows 969 members with IPv4 or 820 with
/// IPv6.
pub const MAX_DIGEST_BYTES: usize = 64_000;
const _: () = assert!(MAX_DIGEST_BYTES + 1000 < MAX_CHITCHAT_BYTES);

/// How far ahead a reported generation of this node may be and still be trusted. A stale copy of the data directory is
/// only a few starts behind. Digests are unsigned, so without this limit one that claims `u64::MAX` would leave this
/// node no unused generation.
const MAX_AHEAD: u64 = 1_000_000;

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
    origin: Instant,
    state: Mutex<State>,
    /// Signalled when the throttle may have a digest due sooner.
    due: Notify,
}

struct State {
    generation: Incarnation,
    /// Every generation admitted to chitchat's state, with its address.
    admitted: BTreeMap<(NodeId, Incarnation), SocketAddr>,
    digest_bytes: usize,
    refused: BTreeSet<NodeId>,
    throttle: Throttle,
    findings: GuardFindings,
}

impl Guard {
    pub(crate) fn new(me: NodeId, profile: NetworkProfile) -> Self {
        let state = State {
            generation: Incarnation(0),
            admitted: BTreeMap::new(),
            digest_bytes: 0,
            refused: BTreeSet::new(),
            throttle: Throttle::new(me, profile.gossip_interval()),
            findings: GuardFindings::default(),
        };
        Self { me, origin: Instant::now(), state: Mutex::new(state), due: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing panics while holding the lock, and the state would stay consistent if it did.
        locked(&self.state)
    }

    /// Resets the guard for a new run of chitchat, whose state contains only this node.
    pub(crate) fn reset(&self, generation: Incarnation, advertise: SocketAddr) {
        let mut state = self.lock();
        state.generation = generation;
        state.admitted = BTreeMap::from([((self.me, generation), advertise)]);
        state.digest_bytes = entry_bytes(advertise);
        state.throttle.reset();
        state.findings.later_own_generation = None;
    }

    /// Calls `change` with the throttle and the current time on its clock.
    pub(crate) fn throttle<T>(&self, change: impl FnOnce(&mut Throttle, Duration) -> T) -> T {
        let throttle = &mut self.lock().throttle;
        let before = throttle.next_due();
        let result = change(throttle, self.origin.elapsed());
        if throttle.next_due() < before {
            self.due.notify_one();
        }
        result
    }

    /// Waits until chitchat must be told to send its digest to an address, and returns the address. Cancel-safe.
    pub(crate) async fn next_due(&self) -> SocketAddr {
        loop {
            let next = {
                let State { throttle, admitted, refused, .. } = &mut *self.lock();
                let listed = admitted.iter().map(|((node, _), addr)| (*node, *addr));
                let listed = listed.filter(|(node, _)| !refused.contains(node));
                if let Some(addr) = throttle.take_due(self.origin.elapsed(), listed) {
                    return addr;
                }
                throttle.next_due()
            };
            let changed = self.due.notified();
            let _ = tokio::time::timeout_at(self.origin + next, changed).await;
        }
    }

    /// Requests exchanges with connected peers that chitchat does not know, in case their initial summaries were lost.
    /// A large group asks only one, because digests are large and new members soon know each other.
    pub(crate) fn sync_with_strangers(&self) {
        let strangers: Vec<(NodeId, SocketAddr)> = {
            let state = self.lock();
            let all = state.throttle.connected().filter(|(peer, _)| state.newest(*peer).is_none());
            if state.members() > FULL_RATE_MEMBERS {
                all.sample(&mut rand::rng(), 1)
            } else {
                all.collect()
            }
        };
        for (_, addr) in strangers {
            self.throttle(|throttle, _| throttle.request_exchange(addr));
        }
    }

    pub(crate) fn set_refused(&self, refused: BTreeSet<NodeId>) {
        self.lock().refused = refused;
    }

    /// Drops the generations that are not in `present`, the set that chitchat still holds.
    pub(crate) fn prune(&self, present: &BTreeSet<(NodeId, Incarnation)>) {
        let mut state = self.lock();
        state.admitted.retain(|key, _| present.contains(key));
        state.digest_bytes = state.admitted.values().map(|addr| entry_bytes(*addr)).sum();
        state.count_members();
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
                Some(ChitchatMessage::SynAck { digest, delta })
            }
            ChitchatMessage::Ack { .. } | ChitchatMessage::BadCluster => Some(message),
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
        state.count_members();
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

    fn count_members(&mut self) {
        let members = self.members();
        self.throttle.set_members(members);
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
        match self.guard.throttle(|throttle, now| throttle.send(now, to, message)) {
            Some(message) => self.inner.send(to, message).await,
            None => Ok(()),
        }
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // Heartbeats are queued by `send`, after which chitchat calls this again.
        if let Some(heartbeats) = self.guard.throttle(|throttle, _| throttle.take_heartbeats()) {
            return Ok((LOCAL, heartbeats));
        }
        loop {
            let (from, message) = self.inner.recv().await?;
            if self.guard.throttle(|throttle, now| throttle.receive(now, from, &message))
                && let Some(message) = self.guard.filter_incoming(message)
            {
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
}
