//! State shared by all network tasks of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use chitchat::ChitchatMessage;
use membership::id::{CellId, ClusterId, Incarnation, NodeId};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::NetworkProfile;
use crate::counters::Counters;
use crate::event::{DisconnectReason, GossipEvent};
use crate::facts::FactGossip;
use crate::frame::TrafficClass;
use crate::lock::locked;
use crate::peers::blobs::BlobConnections;
use crate::peers::connection::Connection;
use crate::peers::directory::{PeerTable, SendOutcome};
use crate::peers::hello::{Hello, HelloVerdict, PROTOCOL_VERSIONS};
use crate::peers::outdated::OutdatedNodes;
use crate::peers::routing::Routing;
use crate::peers::sessions::Sessions;
use crate::peers::tunnel::Tunnels;
use crate::relay::RelaySocket;
use crate::trust::signature::KeySigner;
use crate::trust::ticket::Tickets;

pub(crate) struct Net {
    pub(crate) me: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) cell: CellId,
    /// Chosen randomly at startup; see [`Hello::instance`].
    pub(crate) instance: u64,
    pub(crate) incarnation: AtomicU64,
    pub(crate) local: SocketAddr,
    pub(crate) advertised: SocketAddr,
    pub(crate) profile: NetworkProfile,
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) client: quinn::ClientConfig,
    /// The server configuration for diallers that sweep their connections; see [`crate::peers::keep_alive`].
    pub(crate) swept_server: Arc<quinn::ServerConfig>,
    pub(crate) signer: Arc<KeySigner>,
    pub(crate) peers: Mutex<PeerTable>,
    pub(crate) socket: Arc<RelaySocket>,
    pub(crate) routing: Mutex<Routing>,
    /// Wakes the routing task.
    pub(crate) route: Notify,
    pub(crate) path_changes: watch::Sender<()>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) tunnels: Tunnels,
    pub(crate) blob_connections: BlobConnections,
    pub(crate) sessions: Sessions,
    pub(crate) events: mpsc::Sender<GossipEvent>,
    /// The queue for probes, once the daemon has asked for one.
    pub(crate) probes: Mutex<Option<mpsc::Sender<GossipEvent>>>,
    pub(crate) connection_events: ConnectionEvents,
    /// The channel for incoming chitchat messages. Replaced when chitchat restarts.
    pub(crate) to_chitchat: Mutex<Option<mpsc::Sender<(SocketAddr, ChitchatMessage)>>>,
    pub(crate) facts: OnceLock<FactGossip>,
    /// Wakes the dial task.
    pub(crate) dial: Notify,
    /// Limits concurrent reads of large streams across all peers.
    pub(crate) large_reads: Semaphore,
    /// Limits concurrent port checks.
    pub(crate) port_checks: Arc<Semaphore>,
    /// Peers for which a malformed frame has already been logged.
    pub(crate) warned_peers: Mutex<BTreeSet<NodeId>>,
    pub(crate) outdated: Mutex<OutdatedNodes>,
    pub(crate) tickets: Arc<Tickets>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    pub(crate) runtime: tokio::runtime::Handle,
}

impl fmt::Debug for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Net({} at {})", self.me, self.advertised)
    }
}

impl Net {
    pub(crate) fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation.load(Ordering::Relaxed))
    }

    /// Returns this node's hello without the per-connection fields.
    pub(crate) fn hello(&self) -> Hello {
        Hello {
            verdict: HelloVerdict::Accepted,
            versions: PROTOCOL_VERSIONS,
            cluster: self.cluster,
            cell: self.cell,
            incarnation: self.incarnation(),
            instance: self.instance,
            nonce: 0,
            last_seen: 0,
            addr: self.advertised,
            proofs: Vec::new(),
        }
    }

    /// Spawns a task that is cancelled on shutdown.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn_on(
            async move {
                tokio::select! {
                    () = task => {}
                    () = stop.cancelled() => {}
                }
            },
            &self.runtime,
        );
    }

    /// Sends a frame to a peer, either now or once the dial completes.
    pub(crate) fn send(&self, to: NodeId, class: TrafficClass, frame: Bytes) {
        let outcome = locked(&self.peers).send(to, frame, tokio::time::Instant::now());
        match outcome {
            SendOutcome::Now(connection, frame) => connection.send(class, frame),
            SendOutcome::Queued => self.dial.notify_one(),
            SendOutcome::Dropped => {
                self.counters.unconnected.add(1);
                self.dial.notify_one();
            }
        }
    }

    /// Returns the queue through which the daemon receives `event`.
    pub(crate) fn queue_for(&self, event: &GossipEvent) -> mpsc::Sender<GossipEvent> {
        let probes = match event {
            GossipEvent::Message { message, .. } if message.is_probe() => {
                locked(&self.probes).clone()
            }
            GossipEvent::PortChecked { .. } => locked(&self.probes).clone(),
            _ => None,
        };
        probes.unwrap_or_else(|| self.events.clone())
    }

    /// Returns the source address of the peer's packets, as seen by this node or by the relay.
    pub(crate) fn observed(&self, connection: &Connection) -> SocketAddr {
        if !connection.is_relayed() {
            return connection.remote();
        }
        let path = locked(&self.routing).router.path(connection.peer);
        path.map_or(connection.advertised, |path| path.observed)
    }

    pub(crate) fn note_connected(&self, connection: &Connection) {
        self.connection_events.put(
            connection.peer,
            GossipEvent::Connected {
                peer: connection.peer,
                incarnation: connection.incarnation,
                addr: connection.advertised,
                observed: self.observed(connection),
            },
        );
    }

    pub(crate) fn note_disconnected(&self, peer: NodeId, reason: DisconnectReason) {
        self.connection_events.put(peer, GossipEvent::Disconnected { peer, reason });
    }
}

/// The latest undelivered connection event for each peer. A newer event replaces an older one, so the size is bounded
/// by the number of peers.
#[derive(Default)]
pub(crate) struct ConnectionEvents {
    latest: Mutex<BTreeMap<NodeId, GossipEvent>>,
    changed: Notify,
}

impl ConnectionEvents {
    fn put(&self, peer: NodeId, event: GossipEvent) {
        locked(&self.latest).insert(peer, event);
        self.changed.notify_one();
    }
}

/// Forwards connection events to the daemon as fast as it consumes them.
pub(crate) async fn forward_connection_events(net: Arc<Net>) {
    loop {
        net.connection_events.changed.notified().await;
        let latest = std::mem::take(&mut *locked(&net.connection_events.latest));
        for (_, event) in latest {
            if net.events.send(event).await.is_err() {
                return;
            }
        }
    }
}
