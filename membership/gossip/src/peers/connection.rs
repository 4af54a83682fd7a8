//! The sending side of an admitted connection.
//!
//! A message that fits in one packet is sent as a QUIC datagram, which bypasses the queues and may be lost. A larger
//! message gets its own stream. Streams are queued in two lanes, one for the core and one for chitchat, so that neither
//! blocks the other. Each lane writes one stream at a time.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use membership::id::{Incarnation, NodeId};
use membership::paths::Process;
use membership::paths::redial::Endpoints;
use quinn::{SendDatagramError, VarInt};
use tokio::time::{Instant, timeout};

use crate::counters::Counters;
use crate::frame::{CloseCode, TrafficClass};
use crate::lock::locked;
use crate::peers::keep_alive::Activity;
use crate::peers::tie_break::Candidate;
use crate::relay::Alias;

/// Timeout for one stream, from opening it to handing its last byte to QUIC.
pub(crate) const STREAM_TIMEOUT: Duration = Duration::from_secs(30);

/// Per-peer queue limit for core streams. Further messages are dropped and counted; anti-entropy repairs missed records
/// and facts.
const CORE_LANE: LaneLimit = LaneLimit { frames: 256, bytes: 8 * 1024 * 1024, keep_newest: false };

/// Per-peer queue limit for chitchat streams. The oldest is dropped, since a later exchange supersedes it.
const CHITCHAT_LANE: LaneLimit = LaneLimit { frames: 8, bytes: 1024 * 1024, keep_newest: true };

struct LaneLimit {
    frames: usize,
    bytes: usize,
    keep_newest: bool,
}

#[derive(Default)]
struct Lane {
    queue: VecDeque<Bytes>,
    bytes: usize,
    writing: bool,
}

pub(crate) struct Connection {
    pub(crate) quic: quinn::Connection,
    pub(crate) peer: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) instance: u64,
    pub(crate) nonce: u64,
    /// The peer's advertised address.
    pub(crate) advertised: SocketAddr,
    /// Whether this node opened the connection.
    pub(crate) dialled: bool,
    pub(crate) since: Instant,
    pub(crate) activity: Mutex<Activity>,
    silent: AtomicBool,
    /// The peer's source address when the connection was established.
    initial_addr: SocketAddr,
    counters: Arc<Counters>,
    runtime: tokio::runtime::Handle,
    core: Mutex<Lane>,
    chitchat: Mutex<Lane>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({} at {})", self.peer, self.quic.remote_address())
    }
}

/// Connection parameters from the hello exchange.
pub(crate) struct ConnectionInfo {
    pub(crate) peer: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) instance: u64,
    pub(crate) nonce: u64,
    pub(crate) advertised: SocketAddr,
    pub(crate) dialled: bool,
}

impl Connection {
    pub(crate) fn new(
        quic: quinn::Connection,
        info: &ConnectionInfo,
        counters: Arc<Counters>,
    ) -> Self {
        Self {
            initial_addr: canonical(quic.remote_address()),
            quic,
            peer: info.peer,
            incarnation: info.incarnation,
            instance: info.instance,
            nonce: info.nonce,
            advertised: info.advertised,
            dialled: info.dialled,
            since: Instant::now(),
            activity: Mutex::default(),
            silent: AtomicBool::new(false),
            counters,
            runtime: tokio::runtime::Handle::current(),
            core: Mutex::default(),
            chitchat: Mutex::default(),
        }
    }

    pub(crate) fn candidate(&self) -> Candidate {
        Candidate {
            incarnation: self.incarnation,
            instance: self.instance,
            nonce: self.nonce,
            dialled: self.dialled,
            relayed: self.is_relayed(),
        }
    }

    pub(crate) fn endpoints(&self) -> Endpoints {
        let remote = direct_address(self.remote());
        Endpoints { advertised: self.advertised, remote, is_dialler: self.dialled }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.quic.close_reason().is_none()
    }

    pub(crate) fn process(&self) -> Process {
        Process { incarnation: self.incarnation, instance: self.instance }
    }

    pub(crate) fn is_relayed(&self) -> bool {
        Alias::from_addr(self.initial_addr).is_some()
    }

    /// Returns the address to which QUIC sends: the source of the peer's packets, or its alias if they are relayed.
    pub(crate) fn remote(&self) -> SocketAddr {
        canonical(self.quic.remote_address())
    }

    /// Returns true if the peer's IP has changed since the connection was established. QUIC migrates, but little else
    /// does.
    pub(crate) fn has_migrated(&self) -> bool {
        self.remote().ip() != self.initial_addr.ip()
    }

    pub(crate) fn close(&self, code: CloseCode, reason: &str) {
        self.quic.close(code.code(), reason.as_bytes());
    }

    /// Closes the connection because the peer does not answer.
    pub(crate) fn close_as_silent(&self) {
        self.silent.store(true, Ordering::Relaxed);
        self.close(CloseCode::Unused, "no answer in time");
    }

    pub(crate) fn was_silent(&self) -> bool {
        self.silent.load(Ordering::Relaxed)
    }

    /// Sends a frame as a datagram if it fits, otherwise through its lane.
    pub(crate) fn send(self: &Arc<Self>, class: TrafficClass, frame: Bytes) {
        let length = frame.len();
        if self.quic.max_datagram_size().is_some_and(|largest| length <= largest) {
            // QUIC drops the oldest unsent datagram when its buffer is full.
            match self.quic.send_datagram(frame.clone()) {
                Ok(()) => return self.counters.sent(class, false, length),
                // The path MTU has just shrunk, or the peer does not accept datagrams.
                Err(
                    SendDatagramError::TooLarge
                    | SendDatagramError::UnsupportedByPeer
                    | SendDatagramError::Disabled,
                ) => {}
                Err(SendDatagramError::ConnectionLost(_)) => {
                    return self.counters.unconnected.add(1);
                }
            }
        }
        self.enqueue(class, frame);
    }

    fn lane(&self, class: TrafficClass) -> (&Mutex<Lane>, &'static LaneLimit) {
        match class {
            TrafficClass::Core => (&self.core, &CORE_LANE),
            TrafficClass::Chitchat => (&self.chitchat, &CHITCHAT_LANE),
        }
    }

    /// Sends a frame as a stream, which QUIC retransmits.
    pub(crate) fn enqueue(self: &Arc<Self>, class: TrafficClass, frame: Bytes) {
        let (lane, limit) = self.lane(class);
        let mut lane = locked(lane);
        while lane.queue.len() >= limit.frames || lane.bytes + frame.len() > limit.bytes {
            self.counters.queue_full.add(1);
            if !limit.keep_newest {
                return;
            }
            let Some(oldest) = lane.queue.pop_front() else { return };
            lane.bytes -= oldest.len();
        }
        lane.bytes += frame.len();
        lane.queue.push_back(frame);
        if !std::mem::replace(&mut lane.writing, true) {
            drop(lane);
            self.runtime.spawn(write_lane(self.clone(), class));
        }
    }

    /// Pops the next frame of a lane. If the lane is empty, marks its writer as stopped.
    fn next_frame(&self, class: TrafficClass) -> Option<Bytes> {
        let mut lane = locked(self.lane(class).0);
        let next = lane.queue.pop_front();
        match &next {
            Some(frame) => lane.bytes -= frame.len(),
            None => lane.writing = false,
        }
        next
    }
}

/// Drains a lane and exits. At most one writer runs per lane.
async fn write_lane(connection: Arc<Connection>, class: TrafficClass) {
    while let Some(frame) = connection.next_frame(class) {
        let length = frame.len();
        let written = timeout(STREAM_TIMEOUT, write_stream(&connection.quic, class, frame)).await;
        match written {
            Ok(Ok(())) => connection.counters.sent(class, true, length),
            // The connection or stream is closed; the remaining frames will fail the same way.
            Ok(Err(_)) => connection.counters.unconnected.add(1),
            // Dropping the stream has reset it.
            Err(_) => connection.counters.slow_stream.add(1),
        }
    }
}

async fn write_stream(
    quic: &quinn::Connection,
    class: TrafficClass,
    frame: Bytes,
) -> Result<(), quinn::WriteError> {
    let mut stream = quic.open_uni().await?;
    // Set before the first write, so that chitchat's short exchanges never wait behind bulk data.
    let _ = stream.set_priority(match class {
        TrafficClass::Core => 0,
        TrafficClass::Chitchat => 1,
    });
    let result = stream.write_chunk(frame).await;
    match &result {
        Ok(()) => {
            let _ = stream.finish();
        }
        Err(_) => {
            let _ = stream.reset(VarInt::from_u32(0));
        }
    }
    result
}

/// Returns the source address of the route to `to`, without sending anything.
pub(crate) fn local_ip_towards(to: SocketAddr) -> io::Result<std::net::IpAddr> {
    let any: SocketAddr = match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = std::net::UdpSocket::bind(any)?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the canonical form of a peer's address, or `None` for the alias of a relayed peer.
pub(crate) fn direct_address(addr: SocketAddr) -> Option<SocketAddr> {
    if Alias::from_addr(addr).is_some() { None } else { Some(canonical(addr)) }
}

/// Converts an IPv4-mapped address from a dual-stack socket to plain IPv4.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}
