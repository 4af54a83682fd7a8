//! Member data: the facts that a member publishes about itself, and the state that the other members agree on.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{Incarnation, NodeId};
use crate::record::Digest;
use crate::time::{Instant, Wall};

/// An amount of CPU and memory, used for both capacity and reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Resources {
    /// Thousandths of a core.
    pub cpu_milli: u64,
    pub memory_bytes: u64,
}

/// A member's rarely changing description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The display name. Uniqueness is not enforced.
    pub name: String,
    /// The address of its QUIC endpoint. May change between incarnations.
    pub addr: SocketAddr,
    /// `--zone`, empty when none was given.
    pub zone: String,
    /// `--label`: the host's own labels (`engine.labels.*` and placement).
    pub labels: BTreeMap<String, String>,
    /// The declared capacity, from which placement derives the host's weight.
    pub capacity: Resources,
    pub os: String,
    pub arch: String,
    /// "docker" or "process".
    pub runtime: String,
    pub engine_version: String,
    pub shoal_version: String,
    /// The highest versions that this node supports.
    pub protocol_version: u16,
    pub placement_version: u16,
    pub started: Wall,
}

impl Profile {
    /// Returns whether the member's tasks can attach to cluster networks. Plain processes use the host network. The
    /// runtime is a string so that members can decode profiles with runtimes that they do not know.
    pub fn has_networks(&self) -> bool {
        self.runtime != "process"
    }
}

/// Distinguishes a host from a clone of its disk where addresses cannot, because many sites use the same private ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fingerprint {
    /// A hash of the machine's UUID and MAC address.
    pub hardware: u64,
    /// A hash of the default gateway's MAC address, if known. It differs for an exact copy of a machine at another site.
    pub router: Option<u64>,
}

impl Fingerprint {
    /// Returns whether this fingerprint agrees with every part of a recorded one.
    pub fn matches(self, recorded: Self) -> bool {
        self.hardware == recorded.hardware
            && (recorded.router.is_none() || self.router == recorded.router)
    }
}

/// The state of the member's container engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineState {
    Ok,
    /// The engine is not responding; its containers may still be serving.
    Unavailable {
        since: Wall,
        reason: String,
    },
}

/// A member's occasionally changing status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    pub engine: EngineState,
    /// The member is leaving and handing over its replicas.
    pub leaving: bool,
    /// The member is in initial sync after a start or a partition, and takes nothing over until it has queried its
    /// peers.
    pub settling: bool,
    /// The total of the member's reservations. In a larger cluster a change of this alone is not published.
    pub reserved: Resources,
    /// The root digest of its desired state. Equal roots mean equal records. In a larger cluster a change of this alone
    /// is published only when other members need it.
    pub root: Digest,
}

/// The cluster's view of a member's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberState {
    Alive,
    /// Some observers cannot reach it, or its host responds while its shoal process does not. It gets no new replicas,
    /// and existing ones keep running.
    Unstable,
    /// Declared down. Its slots are orphans.
    Down,
    /// The member or an operator has requested that its replicas be moved away.
    Draining,
    /// The member left the cluster gracefully.
    Left,
}

impl MemberState {
    /// Returns whether the claims of a member in this state are trusted.
    pub fn holds_claims(self) -> bool {
        matches!(self, Self::Alive | Self::Unstable | Self::Draining)
    }
}

/// One member in a node's view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    pub incarnation: Incarnation,
    pub profile: Profile,
    pub health: Health,
    pub state: MemberState,
    /// An operator-facing explanation of the state.
    pub reason: String,
    /// When the member entered this state in this node's view.
    pub since: Instant,
    pub since_wall: Wall,
}
