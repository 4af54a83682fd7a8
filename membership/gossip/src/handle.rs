//! The daemon's non-blocking handle to the gossip layer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use membership::fact::SignedFact;
use membership::id::{Incarnation, NodeId};
use membership::message::{Envelope, Message};
use membership::paths::Path;
use membership::wire::{self, WireError};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::calls::{self, CallError, CallReader};
use crate::dial_error::DialError;
use crate::event::{EVENT_QUEUE_CAPACITY, GossipEvent, PortStatus};
use crate::facts::PublishError;
use crate::frame::{CloseCode, TAG_CORE, TrafficClass};
use crate::lock::locked;
use crate::peers::blobs::{self, BlobCall};
use crate::peers::keep_alive::silence_timeout;
use crate::peers::net::Net;
use crate::peers::port_check;
use crate::peers::sessions::{self, Session};
use crate::peers::tunnel::Tunnel;
use crate::relay::RelayPolicy;
use crate::stats::{ConnectionStats, Paths, Stats};
use crate::trust::pool::Enrolment;
use crate::trust::rotation::TokenRotation;
use crate::trust::signature::Signer;
use crate::trust::ticket::{Ticket, TicketError};

/// Maximum concurrent port checks. Further requests are dropped like a lost packet, and the core retries.
pub(crate) const MAX_PORT_CHECKS: usize = 64;

/// The reason a message could not be queued. Nothing was sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error("a message of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("the message cannot be encoded: {0}")]
    Encode(String),
    #[error("this node is shutting down")]
    ShuttingDown,
}

/// Shuts everything down when the last handle is dropped.
#[derive(Debug)]
struct ShutdownGuard {
    net: Arc<Net>,
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.net.endpoint.close(CloseCode::Stopping.code(), b"stopping");
        self.net.stop.cancel();
        self.net.tunnels.stop();
        self.net.blob_connections.stop();
    }
}

/// A handle to the running gossip layer. Cheap to clone, and no method blocks. Dropping the last clone shuts the layer
/// down.
#[derive(Clone, Debug)]
pub struct GossipHandle {
    guard: Arc<ShutdownGuard>,
}

impl GossipHandle {
    pub(crate) fn new(net: Arc<Net>) -> Self {
        Self { guard: Arc::new(ShutdownGuard { net }) }
    }

    fn net(&self) -> &Arc<Net> {
        &self.guard.net
    }

    pub fn node(&self) -> NodeId {
        self.net().me
    }

    /// Returns the bound address, including the port that the system chose.
    pub fn local_addr(&self) -> SocketAddr {
        self.net().local
    }

    /// Returns the address advertised to peers.
    pub fn advertised(&self) -> SocketAddr {
        self.net().advertised
    }

    /// Sends a message to one peer. If the peer is not connected, it is dialled and the message is queued until the
    /// dial completes or times out. Any of this node's unsigned facts in the message are signed first.
    ///
    /// A message that fits in one packet (about 1,400 bytes) may be lost. A larger one is either delivered or counted
    /// as dropped.
    ///
    /// # Errors
    /// [`SendError`]. `Ok` does not guarantee delivery; the core tolerates loss.
    pub fn send(&self, to: NodeId, mut message: Message) -> Result<(), SendError> {
        let net = self.net();
        if net.stop.is_cancelled() {
            return Err(SendError::ShuttingDown);
        }
        if let Message::Facts(facts) = &mut message {
            let unsigned = facts.iter_mut().filter(|fact| fact.signature.is_empty());
            unsigned.filter(|fact| fact.owner == net.me).for_each(|fact| net.signer.sign(fact));
        }
        let encoded = match wire::encode(&Envelope { cell: net.cell, message }) {
            Ok(encoded) => encoded,
            Err(WireError::TooLarge { bytes, limit, .. }) => {
                net.counters.too_large.add(1);
                return Err(SendError::TooLarge { bytes, limit });
            }
            Err(error) => return Err(SendError::Encode(error.to_string())),
        };
        let mut frame = Vec::with_capacity(1 + encoded.len());
        frame.push(TAG_CORE);
        frame.extend_from_slice(&encoded);
        net.send(to, TrafficClass::Core, Bytes::from(frame));
        Ok(())
    }

    /// Diverts probes and their responses from the other events to a queue of their own, so that a backlog of facts
    /// neither delays nor displaces them. A second call replaces the first one's receiver.
    pub fn probes(&self) -> mpsc::Receiver<GossipEvent> {
        let (sender, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        *locked(&self.net().probes) = Some(sender);
        receiver
    }

    /// Publishes a fact about this node in its chitchat key space, replacing any earlier fact with that key. A value of
    /// `None` withdraws the key. Signs the fact if it is unsigned, and returns it for pushing. A fact that is not newer
    /// than the current one is ignored.
    ///
    /// # Errors
    /// [`PublishError`]; the key keeps its previous value.
    pub fn publish(&self, fact: SignedFact) -> Result<SignedFact, PublishError> {
        match self.net().facts.get() {
            Some(facts) if !self.net().stop.is_cancelled() => facts.publish(fact),
            _ => Err(PublishError::ShuttingDown),
        }
    }

    /// Sets the members to stay connected to, retrying indefinitely with backoff. Other peers are dropped unless they
    /// are connected or appeared in a chitchat digest in the last ten minutes.
    pub fn set_peers(&self, peers: BTreeMap<NodeId, SocketAddr>) {
        locked(&self.net().peers).set_desired(&peers, Instant::now());
        locked(&self.net().routing).prune(self.net());
        self.net().dial.notify_one();
    }

    /// Sets whether this node forwards packets between other members, and at what rate.
    pub fn set_relay(&self, policy: RelayPolicy) {
        locked(&self.net().routing).router.set_relaying(policy.enabled);
        self.net().socket.set_policy(policy);
    }

    pub fn paths(&self) -> Paths {
        locked(&self.net().routing).paths()
    }

    /// Returns the path to a connected peer. It is current before any message of a new connection is delivered.
    pub fn path(&self, peer: NodeId) -> Option<Path> {
        let mut routing = locked(&self.net().routing);
        routing.refresh(self.net(), peer);
        routing.router.path(peer)
    }

    /// Returns a receiver that is notified when [`Self::paths`] may have changed in more than its round trips.
    pub fn path_changes(&self) -> watch::Receiver<()> {
        self.net().path_changes.subscribe()
    }

    /// Replaces the set of removed nodes. Their connections are closed and their state is no longer accepted.
    pub fn set_refused(&self, refused: BTreeSet<NodeId>) {
        let net = self.net();
        if let Some(facts) = net.facts.get() {
            facts.set_refused(refused.clone());
        }
        net.tunnels.close(|node| refused.contains(&node));
        net.blob_connections.close(|node| refused.contains(&node));
        let closing = locked(&net.peers).set_refused(refused);
        for connection in closing {
            connection.close(CloseCode::Removed, "this node was removed from the cluster");
        }
    }

    /// Sets the current token rotation (`None` if the token was never rotated). Rejects peers that are not members and
    /// do not know its secret.
    pub fn set_rotation(&self, rotation: Option<TokenRotation>) {
        let net = self.net();
        net.tickets.set_rotation(rotation.as_ref().map(|rotation| rotation.secret.clone()));
        let (closing, admitted) = {
            let mut peers = locked(&net.peers);
            (peers.set_rotation(rotation), peers.admitted_nodes())
        };
        let is_excluded =
            |node| admitted.as_ref().is_some_and(|admitted| !admitted.contains(&node));
        net.tunnels.close(is_excluded);
        net.blob_connections.close(is_excluded);
        for connection in closing {
            connection.close(CloseCode::Refused, "the cluster's token has been changed");
        }
    }

    /// Returns the join token for new hosts if the token has been rotated.
    pub fn rotated_token(&self) -> Option<String> {
        let rotation = locked(&self.net().peers).rotation_secret().cloned();
        rotation.map(|secret| Ticket::reusable(&secret).reveal())
    }

    /// Raises the incarnation sent in future hellos. After [`GossipEvent::IncarnationNeeded`] it must be a previously
    /// unused value, and this call restarts chitchat.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        self.net().incarnation.fetch_max(incarnation.0, Ordering::Relaxed);
        if let Some(facts) = self.net().facts.get() {
            facts.set_incarnation(incarnation);
        }
    }

    /// Checks the port of `target` outside QUIC. The result arrives as [`GossipEvent::PortChecked`] within about a
    /// second. No event is sent if the node's address is unknown or this host cannot send.
    ///
    /// A host behind NAT cannot be checked. Its port counts as closed during the grace period after it has announced a
    /// stop, and otherwise no event is sent.
    pub fn check_port(&self, target: NodeId) {
        let net = self.net();
        let addr = locked(&net.peers).addr_of(target);
        let (Some(addr), Ok(permit)) = (addr, net.port_checks.clone().try_acquire_owned()) else {
            return;
        };
        let Some(addr) = locked(&net.routing).router.port_check_address(target, addr) else {
            let stopped_at = locked(&net.peers).stopped_at(target);
            if stopped_at.is_some_and(|at| at.elapsed() < silence_timeout(net.profile)) {
                let event = GossipEvent::PortChecked { target, status: PortStatus::Refused };
                // If the queue is full, the core repeats the check.
                let _ = net.queue_for(&event).try_send(event);
            }
            return;
        };
        let task = net.clone();
        net.spawn(async move {
            let _permit = permit;
            match port_check::check_port(addr).await {
                Ok(status) => {
                    let event = GossipEvent::PortChecked { target, status };
                    let _ = task.queue_for(&event).send(event).await;
                }
                Err(error) => debug!(%target, %addr, %error, "port check failed"),
            }
        });
    }

    /// Starts a call to one peer, which receives it as [`GossipEvent::Call`] and responds on a dedicated stream.
    ///
    /// # Errors
    /// [`CallError`] if the peer is not connected or does not accept the request.
    pub async fn call(&self, to: NodeId, request: &[u8]) -> Result<CallReader, CallError> {
        let quic = locked(&self.net().peers).live(to).map(|c| c.quic.clone());
        let Some(quic) = quic else {
            // Each side may be leaving the first dial to the other.
            locked(&self.net().peers).expedite_dial(to, Instant::now());
            self.net().dial.notify_one();
            return Err(CallError::NotConnected);
        };
        calls::send_request(&quic, request).await
    }

    /// Opens the tunnel for container packets; see [`crate::peers::tunnel`]. The receiver yields each packet with its
    /// sender. A second call replaces the first one's receiver.
    pub fn tunnel(&self) -> (Tunnel, mpsc::Receiver<(NodeId, Bytes)>) {
        Tunnel::open(self.net().clone())
    }

    /// Like [`GossipHandle::call`], but for responses of many megabytes. Uses a separate connection so that they never
    /// fill the buffers used by probes and updates. See [`crate::peers::blobs`].
    ///
    /// # Errors
    /// [`CallError`] if the member is unreachable or does not accept the request.
    pub async fn call_for_blob(&self, to: NodeId, request: &[u8]) -> Result<CallReader, CallError> {
        blobs::call(self.net(), to, request).await
    }

    /// Returns a receiver for members' [`GossipHandle::call_for_blob`] requests. A second call replaces the first one's
    /// receiver.
    pub fn blob_calls(&self) -> mpsc::Receiver<BlobCall> {
        self.net().blob_connections.listen()
    }

    /// Opens a two-way byte stream to a member: see [`crate::peers::sessions`].
    ///
    /// # Errors
    /// [`CallError::NotConnected`] if the member does not respond, or is too old to accept sessions.
    pub async fn open_session(&self, to: NodeId) -> Result<Session, CallError> {
        sessions::open(self.net(), to).await
    }

    /// The sessions that members open to this node. A second call replaces the first one's receiver.
    pub fn sessions(&self) -> mpsc::Receiver<(NodeId, Session)> {
        self.net().sessions.listen()
    }

    /// Issues a single-use join token that is valid at this member. With `pool`, it admits a restricted host.
    ///
    /// # Errors
    /// Fails if the system random number generator fails.
    pub fn issue_ticket(&self, pool: Option<String>) -> Result<Ticket, TicketError> {
        self.net().tickets.issue(pool)
    }

    /// The hosts that present a pool's ticket. A second call replaces the first one's receiver.
    pub fn enrolments(&self) -> mpsc::Receiver<Enrolment> {
        let (sender, receiver) = mpsc::channel(1);
        *locked(&self.net().tickets.enrolments) = Some((self.net().me, sender));
        receiver
    }

    /// Sets the restricted hosts and, for a restricted host, the members that it trusts. Call it before
    /// [`Self::set_peers`].
    pub fn set_pools(&self, restricted: BTreeSet<NodeId>, members: BTreeSet<NodeId>) {
        locked(&self.net().peers).pools.set(restricted, members);
    }

    /// Returns a [`DialError::Outdated`] for each node that has recently been refused for its version.
    pub fn outdated_nodes(&self) -> Vec<DialError> {
        locked(&self.net().outdated).list(Instant::now())
    }

    pub fn stats(&self) -> Stats {
        let net = self.net();
        let live: Vec<_> = locked(&net.peers).all_live().cloned().collect();
        let connections = live
            .iter()
            .map(|connection| ConnectionStats {
                peer: connection.peer,
                incarnation: connection.incarnation,
                addr: connection.advertised,
                observed: net.observed(connection),
                moved: connection.has_migrated(),
                rtt: connection.quic.rtt(),
                dialled: connection.dialled,
            })
            .collect();
        let facts = net.facts.get().map(crate::facts::FactGossip::stats).unwrap_or_default();
        let mut drops = net.counters.drops();
        drops.forged_facts += facts.forged;
        drops.gossip_entries = facts.bad_entries;
        let (packets, dropped) = net.tunnels.read();
        drops.packets = dropped;
        Stats {
            connections,
            datagrams: net.counters.datagrams.read(),
            streams: net.counters.streams.read(),
            chitchat: net.counters.chitchat.read(),
            packets,
            relayed: net.counters.relayed.read(),
            tunnels: net.tunnels.open_count(),
            drops,
            gossip_members: facts.members,
            chitchat_restarts: facts.restarts,
        }
    }

    /// Notifies the peers and stops all tasks within `deadline`. Recently queued messages get a short time to be sent.
    pub async fn shutdown(&self, deadline: Duration) {
        let net = self.net();
        let orderly = async {
            // Closing discards unsent data, and a final `Leaving` needs one iteration of QUIC's event loop.
            let flush_time = Duration::from_millis(20).min(deadline / 4);
            tokio::time::sleep(flush_time).await;
            // Relayed connections close first, while their relays still forward for this node.
            let relayed: Vec<_> =
                locked(&net.peers).all_live().filter(|live| live.is_relayed()).cloned().collect();
            if !relayed.is_empty() {
                relayed.iter().for_each(|live| live.close(CloseCode::Stopping, "stopping"));
                tokio::time::sleep(flush_time).await;
            }
            net.endpoint.close(CloseCode::Stopping.code(), b"stopping");
            net.stop.cancel();
            if let Some(facts) = net.facts.get() {
                facts.shutdown().await;
            }
            net.tasks.close();
            net.tasks.wait().await;
            net.endpoint.wait_idle().await;
        };
        // Anything unfinished by then ends with the process.
        let _ = timeout(deadline, orderly).await;
        net.stop.cancel();
        net.tunnels.stop();
        net.blob_connections.stop();
    }
}
