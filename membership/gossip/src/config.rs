//! Startup configuration and startup errors.

use std::net::SocketAddr;
use std::time::Duration;

use membership::detector::Timing;
use membership::id::{CellId, Incarnation};

use crate::trust::identity::NodeKey;
use crate::trust::pool::PoolCertificate;
use crate::trust::rotation::TokenRotation;
use crate::trust::token::Token;

/// The kind of network the cluster runs on (the daemon's `--profile`). Determines the intervals and timeouts below.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NetworkProfile {
    /// All nodes on one machine: tests and `shoal demo`.
    Local,
    /// One site, with round trips below about 10 ms.
    #[default]
    Lan,
    /// Several sites, with round trips of up to about 300 ms.
    Wan,
}

impl NetworkProfile {
    /// The interval at which chitchat gossips with three peers in a small cluster: 100 ms, 500 ms or 1 s.
    /// [`crate::facts::pacing::round_interval`] scales it with the cluster size.
    pub const fn gossip_interval(self) -> Duration {
        match self {
            Self::Local => Duration::from_millis(100),
            Self::Lan => Duration::from_millis(500),
            Self::Wan => Duration::from_secs(1),
        }
    }

    /// QUIC's RTT estimate before the first measurement. A lost first packet is retransmitted after three times this
    /// value: 60 ms, 300 ms or 1 s.
    pub(crate) const fn initial_rtt(self) -> Duration {
        match self {
            Self::Local => Duration::from_millis(20),
            Self::Lan => Duration::from_millis(100),
            Self::Wan => Duration::from_millis(333),
        }
    }

    /// The failure detector's settings for this kind of network.
    pub(crate) const fn timing(self) -> Timing {
        match self {
            Self::Local => Timing::local(),
            Self::Lan => Timing::lan(),
            Self::Wan => Timing::wan(),
        }
    }

    /// The shortest keep-alive interval: 4 s, or 8 s between sites.
    pub(crate) fn keep_alive_interval(self) -> Duration {
        self.idle_timeout() * 2 / 5
    }

    /// The QUIC idle timeout of tunnels and sessions: 10 s, or 20 s between sites.
    pub(crate) const fn idle_timeout(self) -> Duration {
        match self {
            Self::Local | Self::Lan => Duration::from_secs(10),
            Self::Wan => Duration::from_secs(20),
        }
    }

    /// How long an unused container-packet tunnel stays open: 2 s on one machine, otherwise 10 s.
    pub(crate) const fn tunnel_idle_timeout(self) -> Duration {
        match self {
            Self::Local => Duration::from_secs(2),
            Self::Lan | Self::Wan => Duration::from_secs(10),
        }
    }

    /// The longest delay between dials to a member, unless many are unreachable: 5 s, or 15 s between sites.
    pub const fn max_backoff(self) -> Duration {
        match self {
            Self::Local | Self::Lan => Duration::from_secs(5),
            Self::Wan => Duration::from_secs(15),
        }
    }

    /// Timeout for the TLS handshake, and again for the hello exchange: 2 s, 3 s or 8 s each.
    pub(crate) const fn dial_timeout(self) -> Duration {
        match self {
            Self::Local => Duration::from_secs(2),
            Self::Lan => Duration::from_secs(3),
            Self::Wan => Duration::from_secs(8),
        }
    }
}

/// Configuration for [`crate::Gossip::start`].
#[derive(Debug)]
pub struct Config {
    pub key: NodeKey,
    pub token: Token,
    /// Persisted by the daemon, incremented at each start and never reused. It serves as chitchat's generation, and two
    /// runs that share a generation never converge.
    pub incarnation: Incarnation,
    pub cell: CellId,
    /// The UDP bind address. Port 0 picks an ephemeral port; an unspecified IPv6 address also accepts IPv4.
    pub listen: SocketAddr,
    /// The address advertised to peers. Port 0 means the bound port. An unspecified IP means the source address of the
    /// route to the first seed or, without seeds, of the default route.
    pub advertise: SocketAddr,
    /// `HOST:PORT` of members to join; any one is enough. Names are resolved on every attempt.
    pub seeds: Vec<String>,
    pub profile: NetworkProfile,
    /// Set if the cluster token has been rotated.
    pub rotation: Option<TokenRotation>,
    /// Set on a restricted host. `token` is then the pool's secret, and takes no part in handshakes.
    pub pool: Option<PoolCertificate>,
}

/// The reason a node failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "cannot listen on {addr}/udp: the address is in use. Stop the shoal node or other program that is using it, or choose another address with --listen IP:PORT"
    )]
    AddressInUse { addr: SocketAddr },
    #[error(
        "cannot listen on {addr}/udp: {source}. Choose one of this host's addresses with --listen IP:PORT"
    )]
    Listen { addr: SocketAddr, source: std::io::Error },
    #[error(
        "cannot determine the address at which other nodes can reach this host ({source}): set it with --advertise IP:PORT"
    )]
    NoAdvertise { source: std::io::Error },
    #[error(
        "'{seed}' is not HOST:PORT: correct --join. Run `shoal status` on a member to see its address"
    )]
    BadSeed { seed: String },
    #[error(
        "this node's key cannot be used for TLS ({reason}): it is corrupt. Restore it from a backup, or remove the data directory to start as a new node"
    )]
    Key { reason: String },
}

impl StartError {
    /// Returns a function that converts an error from binding `addr`.
    pub(crate) fn listen(addr: SocketAddr) -> impl FnOnce(std::io::Error) -> Self {
        move |source| match source.kind() {
            std::io::ErrorKind::AddrInUse => Self::AddressInUse { addr },
            _ => Self::Listen { addr, source },
        }
    }
}
