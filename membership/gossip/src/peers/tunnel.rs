//! An encrypted tunnel for container packets between hosts, with one QUIC datagram per packet.
//!
//! Packets use separate connections with the same port and keys, distinguished by ALPN protocol name, so container
//! traffic never fills the buffers used by probes and updates. A node sends on the connections that it opened and
//! receives on those that its peers opened, so no tie-break is needed. A connection is opened on demand and closed
//! after ten idle seconds.
//!
//! A packet that does not fit in a datagram (the path MTU is low or not yet discovered) is sent as a stream, so no
//! packet size is black-holed. Packets that cannot be sent are dropped and counted, as on any network.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use membership::id::NodeId;
use nix::sys::socket::{setsockopt, sockopt};
use quinn::{
    AckFrequencyConfig, Connection, IdleTimeout, MtuDiscoveryConfig, RecvStream, SendDatagramError,
    TransportConfig, VarInt,
};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::config::NetworkProfile;
use crate::counters::{Counter, TrafficCounters};
use crate::frame::CloseCode;
use crate::lock::locked;
use crate::peers::connection::canonical;
use crate::peers::keep_alive::{ProbingControllerFactory, lift_window};
use crate::peers::net::Net;
use crate::peers::routing::moved_from;
use crate::stats::Traffic;
use crate::trust::tls::{SERVER_NAME, peer_of};

/// Maximum packet size in bytes. The devices that feed the tunnel have a smaller MTU.
pub const MAX_PACKET_BYTES: usize = 9216;

/// Received packets queued for the device. Further packets are dropped.
const INBOX_CAPACITY: usize = 4096;
/// Packets queued per peer while its connection is being established.
const MAX_QUEUED: usize = 64;
/// Maximum packets in flight as streams, across all peers.
const MAX_STREAMS: usize = 256;
/// Send buffer per peer: a few milliseconds at 1 Gbit/s. Excess packets are dropped, which signals congestion to the
/// sending container.
const UNSENT_BYTES: usize = 1024 * 1024;
/// Receive buffer of the node's socket. Linux's default holds about 1 ms at 1 Gbit/s, so it overflows whenever the
/// thread waits for a core, and QUIC takes the loss for congestion. Memory is used only while packets are queued.
const SOCKET_RECEIVE_BYTES: usize = 2 * 1024 * 1024;
/// Delay before redialling after a failure. Packets are dropped in the meantime.
const REDIAL_DELAY: Duration = Duration::from_secs(1);
const STREAM_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection that receives nothing for this long is considered lost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before closing an unused connection, so that packets already handed to it are still delivered.
const CLOSE_DELAY: Duration = Duration::from_secs(1);
/// Delay before quinn reruns MTU discovery after detecting a black hole. Burst losses from a full queue look like one,
/// and until the rerun all large packets are sent as streams, at a third of the throughput.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_secs(1);
/// Packets per acknowledgement. With QUIC's default of two, acknowledgements are a third of the packets of a
/// request-response exchange. Eight packets fit in the initial congestion window, and a gap is still reported at once.
const PACKETS_PER_ACK: u32 = 8;
/// Bounds the wait for an acknowledgement when losses have shrunk the window below [`PACKETS_PER_ACK`].
const MAX_ACK_DELAY: Duration = Duration::from_millis(5);

/// The state of the outgoing connection to one peer.
enum LinkState {
    Dialling(VecDeque<Bytes>),
    Open(Connection),
    /// The dial failed; do not retry before this time.
    Failed(Instant),
}

/// Tunnel state shared by senders, dial tasks and receivers.
pub(crate) struct Tunnels {
    client: quinn::ClientConfig,
    out: Mutex<BTreeMap<NodeId, LinkState>>,
    /// The latest connection that each peer opened.
    incoming: Mutex<BTreeMap<NodeId, Connection>>,
    inbox: Mutex<Option<mpsc::Sender<(NodeId, Bytes)>>>,
    streams: Arc<Semaphore>,
    packets: TrafficCounters,
    /// Packets dropped for lack of a connection, buffer space or a receiver.
    dropped: Counter,
}

impl Tunnels {
    pub(crate) fn new(mut client: quinn::ClientConfig, profile: NetworkProfile) -> Self {
        client.transport_config(Arc::new(transport(profile)));
        Self {
            client,
            out: Mutex::default(),
            incoming: Mutex::default(),
            inbox: Mutex::default(),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            packets: TrafficCounters::default(),
            dropped: Counter::default(),
        }
    }

    /// Returns the tunnel traffic and the number of dropped packets.
    pub(crate) fn read(&self) -> (Traffic, u64) {
        (self.packets.read(), self.dropped.get())
    }

    /// Returns the number of open connections, both outgoing and incoming.
    pub(crate) fn open_count(&self) -> usize {
        let is_open = |link: &&LinkState| matches!(link, LinkState::Open(conn) if conn.close_reason().is_none());
        locked(&self.out).values().filter(is_open).count() + locked(&self.incoming).len()
    }

    /// Returns true if container packets have recently travelled to or from `peer`.
    pub(crate) fn is_in_use(&self, peer: NodeId) -> bool {
        let is_sending = match locked(&self.out).get(&peer) {
            Some(LinkState::Open(connection)) => connection.close_reason().is_none(),
            Some(LinkState::Dialling(_)) => true,
            Some(LinkState::Failed(_)) | None => false,
        };
        is_sending || locked(&self.incoming).contains_key(&peer)
    }

    /// Probes the path to `peer` after an outage, which may have filled the congestion window with lost packets.
    pub(crate) fn resume(&self, peer: NodeId) {
        if let Some(LinkState::Open(connection)) = locked(&self.out).get(&peer) {
            lift_window(connection);
            // The limit is unchanged, but setting it wakes quinn's driver, which sends the queued packets.
            connection.set_max_concurrent_uni_streams(VarInt::from_u32(0));
        }
    }

    /// Closes the packet channel on shutdown, so that its receiver exits.
    pub(crate) fn stop(&self) {
        *locked(&self.inbox) = None;
    }

    /// Closes all connections to peers that match `refused`.
    pub(crate) fn close(&self, refused: impl Fn(NodeId) -> bool) {
        for (_, connection) in locked(&self.incoming).extract_if(.., |peer, _| refused(*peer)) {
            close_as_removed(&connection);
        }
        for (_, link) in locked(&self.out).extract_if(.., |peer, _| refused(*peer)) {
            if let LinkState::Open(connection) = link {
                close_as_removed(&connection);
            }
        }
    }
}

pub(crate) fn close_as_removed(connection: &Connection) {
    connection.close(CloseCode::Removed.code(), b"this node was removed from the cluster");
}

/// Enlarges the socket's receive buffer. Without `CAP_NET_ADMIN`, `net.core.rmem_max` limits the size.
pub(crate) fn enlarge_receive_buffer(socket: &UdpSocket) {
    // On failure the system default applies.
    let _ = setsockopt(socket, sockopt::RcvBufForce, &SOCKET_RECEIVE_BYTES)
        .or_else(|_| setsockopt(socket, sockopt::RcvBuf, &SOCKET_RECEIVE_BYTES));
}

/// Builds the transport config for the sender. The connection is one-way, so it accepts no streams.
fn transport(profile: NetworkProfile) -> TransportConfig {
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.black_hole_cooldown(BLACK_HOLE_COOLDOWN);
    let mut ack_frequency = AckFrequencyConfig::default();
    ack_frequency
        .ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK - 1))
        .reordering_threshold(VarInt::from_u32(1))
        .max_ack_delay(Some(MAX_ACK_DELAY));
    let mut transport = TransportConfig::default();
    transport
        .ack_frequency_config(Some(ack_frequency))
        .max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok())
        .initial_rtt(profile.initial_rtt())
        .congestion_controller_factory(Arc::new(ProbingControllerFactory))
        .mtu_discovery_config(Some(mtu_discovery))
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(Some(64 * 1024))
        .datagram_send_buffer_size(UNSENT_BYTES);
    transport
}

/// The sending half of the tunnel. Cheap to clone; never blocks.
#[derive(Clone)]
pub struct Tunnel {
    net: Arc<Net>,
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tunnel({})", self.net.me)
    }
}

impl Tunnel {
    /// Returns the sender and a receiver that yields each packet with its source member. A second call replaces the
    /// first one's receiver.
    pub(crate) fn open(net: Arc<Net>) -> (Self, mpsc::Receiver<(NodeId, Bytes)>) {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        *locked(&net.tunnels.inbox) = Some(sender);
        (Self { net }, inbox)
    }

    /// Returns the runtime that drives the connections. Sending and receiving on it avoids a thread wakeup for every
    /// few packets.
    pub fn runtime(&self) -> &Handle {
        &self.net.runtime
    }

    /// Sends a packet to a member, or drops it.
    pub fn send(&self, to: NodeId, packet: Bytes) {
        self.send_all(to, [packet]);
    }

    /// Like [`Self::send`] for several packets, with one lookup of the connection.
    pub fn send_all(&self, to: NodeId, packets: impl IntoIterator<Item = Bytes>) {
        let mut link = None;
        for packet in packets {
            if packet.len() > MAX_PACKET_BYTES || packet.is_empty() {
                self.net.tunnels.dropped.add(1);
                continue;
            }
            if link.is_none() {
                link = self.connection_or_queue(to, &packet);
            }
            if let Some(connection) = &link {
                self.send_over(connection, packet);
            }
        }
    }

    /// Returns the open connection to a member. Without one, queues or drops the packet, and dials if necessary.
    fn connection_or_queue(&self, to: NodeId, packet: &Bytes) -> Option<Connection> {
        let tunnels = &self.net.tunnels;
        let mut out = locked(&tunnels.out);
        match out.get_mut(&to) {
            Some(LinkState::Open(connection)) if connection.close_reason().is_none() => {
                return Some(connection.clone());
            }
            Some(LinkState::Dialling(queued)) if queued.len() < MAX_QUEUED => {
                queued.push_back(packet.clone())
            }
            Some(LinkState::Dialling(_)) => tunnels.dropped.add(1),
            Some(LinkState::Failed(until)) if *until > Instant::now() => tunnels.dropped.add(1),
            _ => {
                out.insert(to, LinkState::Dialling(VecDeque::from([packet.clone()])));
                drop(out);
                let task = self.clone();
                self.net.spawn(async move { task.dial(to).await });
            }
        }
        None
    }

    fn send_over(&self, connection: &Connection, packet: Bytes) {
        let tunnels = &self.net.tunnels;
        let length = packet.len();
        if connection.max_datagram_size().is_some_and(|largest| length <= largest) {
            // Tail-drop here. QUIC would drop the oldest packet instead, and a transfer would lose its beginning.
            if connection.datagram_send_buffer_space() < length {
                return tunnels.dropped.add(1);
            }
            match connection.send_datagram(packet.clone()) {
                Ok(()) => return tunnels.packets.sent(length),
                Err(SendDatagramError::ConnectionLost(_)) => return tunnels.dropped.add(1),
                // The path MTU has just shrunk.
                Err(_) => {}
            }
        }
        let Ok(permit) = self.net.tunnels.streams.clone().try_acquire_owned() else {
            return tunnels.dropped.add(1);
        };
        let (net, connection) = (self.net.clone(), connection.clone());
        self.net.spawn(async move {
            let _permit = permit;
            let write = async {
                let mut stream = connection.open_uni().await.ok()?;
                stream.write_chunk(packet).await.ok()?;
                stream.finish().ok()
            };
            match timeout(STREAM_TIMEOUT, write).await {
                Ok(Some(())) => net.tunnels.packets.sent(length),
                _ => net.tunnels.dropped.add(1),
            }
        });
    }

    async fn dial(self, to: NodeId) {
        let net = &self.net;
        let connecting = connect(net, &net.tunnels.client, to, "container packets");
        let connected = timeout(net.profile.dial_timeout(), connecting).await.ok().flatten();
        let link = match &connected {
            Some(connection) => LinkState::Open(connection.clone()),
            None => LinkState::Failed(Instant::now() + REDIAL_DELAY),
        };
        let before = locked(&net.tunnels.out).insert(to, link);
        let Some(LinkState::Dialling(queued)) = before else { return };
        match connected {
            Some(connection) => {
                for packet in queued {
                    self.send_over(&connection, packet);
                }
                self.close_unused(to, connection).await;
            }
            None => net.tunnels.dropped.add(queued.len() as u64),
        }
    }

    /// Closes a connection once it has carried no packets for the tunnel idle timeout, or the peer's path has changed.
    /// The next packet opens a new one. QUIC's idle timeout never fires because the accepting side sends keep-alives.
    async fn close_unused(&self, to: NodeId, connection: Connection) {
        let carried = || {
            let sent = connection.stats().frame_tx;
            (sent.datagram, sent.stream)
        };
        let mut before = carried();
        loop {
            tokio::select! {
                _ = connection.closed() => return,
                () = moved_from(&self.net, to, canonical(connection.remote_address())) => break,
                () = sleep(self.net.profile.tunnel_idle_timeout()) => {}
            }
            let now = carried();
            if now == before {
                break;
            }
            before = now;
        }
        locked(&self.net.tunnels.out).retain(|node, link| {
            let is_same =
                matches!(&*link, LinkState::Open(conn) if conn.stable_id() == connection.stable_id());
            *node != to || !is_same
        });
        sleep(CLOSE_DELAY).await;
        connection.close(CloseCode::Unused.code(), b"no packets");
    }
}

/// Opens a dedicated connection to a member, using the ALPN protocol name in `client`. Starts again if the path
/// changes meanwhile. The caller sets the timeout.
pub(crate) async fn connect(
    net: &Net,
    client: &quinn::ClientConfig,
    to: NodeId,
    purpose: &str,
) -> Option<Connection> {
    loop {
        let addr = {
            let peers = locked(&net.peers);
            if peers.is_refused(to) { None } else { peers.working_addr(to) }
        }?;
        tokio::select! {
            connection = connect_at(net, client, to, addr, purpose) => return connection,
            () = moved_from(net, to, canonical(addr)) => {}
        }
    }
}

async fn connect_at(
    net: &Net,
    client: &quinn::ClientConfig,
    to: NodeId,
    addr: SocketAddr,
    purpose: &str,
) -> Option<Connection> {
    let failed = |error: &dyn fmt::Display| {
        debug!(node = %to, %addr, %error, "failed to connect for {purpose}");
    };
    let connecting = net
        .endpoint
        .connect_with(client.clone(), addr, SERVER_NAME)
        .map_err(|error| failed(&error))
        .ok()?;
    let connection = connecting.await.map_err(|error| failed(&error)).ok()?;
    if peer_of(&connection) != Some(to) {
        connection.close(CloseCode::Refused.code(), b"another node was expected here");
        failed(&"a different node responded at this address");
        return None;
    }
    Some(connection)
}

/// Returns the member that has opened a dedicated connection. Closes the connection of any other peer.
pub(crate) fn member_of(net: &Net, connection: &Connection) -> Option<NodeId> {
    match peer_of(connection) {
        Some(peer) if peer != net.me && !locked(&net.peers).is_refused(peer) => return Some(peer),
        Some(_) => connection.close(CloseCode::Removed.code(), b"not a member"),
        None => connection.close(CloseCode::Refused.code(), b"no Ed25519 certificate"),
    }
    net.counters.refused.add(1);
    None
}

/// Receives packets on an incoming tunnel connection until it closes.
pub(crate) async fn receive(net: &Arc<Net>, connection: Connection) {
    let Some(peer) = member_of(net, &connection) else { return };
    let before = locked(&net.tunnels.incoming).insert(peer, connection.clone());
    if let Some(before) = before {
        before.close(CloseCode::Replaced.code(), b"replaced");
    }
    // With separate loops, a datagram does not restart the wait for a stream.
    let datagrams = async {
        while let Ok(packet) = connection.read_datagram().await {
            deliver(net, peer, packet);
        }
    };
    let streams = async {
        while let Ok(stream) = connection.accept_uni().await {
            let task = net.clone();
            net.spawn(async move { receive_stream(&task, peer, stream).await });
        }
    };
    tokio::select! {
        () = datagrams => {}
        () = streams => {}
    }
    let mut incoming = locked(&net.tunnels.incoming);
    if incoming.get(&peer).is_some_and(|conn| conn.stable_id() == connection.stable_id()) {
        incoming.remove(&peer);
    }
}

async fn receive_stream(net: &Net, peer: NodeId, mut stream: RecvStream) {
    match timeout(STREAM_TIMEOUT, stream.read_to_end(MAX_PACKET_BYTES)).await {
        Ok(Ok(packet)) => deliver(net, peer, packet.into()),
        _ => net.tunnels.dropped.add(1),
    }
}

fn deliver(net: &Net, peer: NodeId, packet: Bytes) {
    let length = packet.len();
    let delivered = match &*locked(&net.tunnels.inbox) {
        Some(inbox) => inbox.try_send((peer, packet)).is_ok(),
        None => false,
    };
    if delivered { net.tunnels.packets.received(length) } else { net.tunnels.dropped.add(1) }
}
