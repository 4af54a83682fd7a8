//! Messages between the cores of two nodes. They are encoded by [`crate::wire`] and carried by the `gossip` crate:
//! small ones as QUIC datagrams (which may be lost), larger ones as streams.
//!
//! Any message may be duplicated, delayed, reordered or lost, and handling is idempotent. Append only: the order of the
//! variants is part of the wire format.

use serde::{Deserialize, Serialize};

use crate::clock::Stamp;
use crate::fact::SignedFact;
use crate::id::{CellId, NodeId, ServiceId, TaskId};
use crate::member::Fingerprint;
use crate::record::{Key, Record};
use crate::sync::SyncMessage;
use crate::time::{ClockState, Millis, Wall};

/// A message and its cell. The sender is identified by the connection, never by the message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    pub cell: CellId,
    pub message: Message,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A liveness probe. The core itself responds with [`Message::Ack`], so that a stuck loop does not appear alive
    /// merely because its network task still runs.
    Ping {
        seq: u64,
    },
    Ack {
        seq: u64,
    },
    /// Requests an indirect probe of `target`. Answered by [`Message::IndirectAck`] if the target responds.
    PingFor {
        seq: u64,
        target: NodeId,
    },
    IndirectAck {
        seq: u64,
        target: NodeId,
    },
    /// Pushed updates to observed state.
    Facts(Vec<SignedFact>),
    /// Pushed updates to desired state. If `confirm` is set, the receiver responds with `Stored` once they are on its
    /// disk.
    Records {
        records: Vec<Record>,
        confirm: bool,
    },
    /// These records are on the sender's disk.
    Stored(Vec<(Key, Stamp, NodeId)>),
    /// Anti-entropy of desired state.
    Sync(SyncMessage),
    /// The sender is shutting down gracefully and has handed over its replicas.
    Leaving,
    /// Requests all facts that the receiver has. A node sends this after a start or a partition, before it acts.
    Hello {
        want_facts: bool,
    },
    /// The response to `Hello`, with the number of facts sent separately. It may arrive before them.
    Welcome {
        facts: u32,
    },
    /// The sender's wall-clock time. `asks` requests the receiver's time in return.
    Time {
        wall: Wall,
        asks: bool,
    },
    /// Per-service load on the sender's host, sent to the service coordinators.
    Load(Vec<Reading>),
    /// The total CPU usage of all replicas on the sender's host in millicores, sent to the node that provisions hosts.
    HostLoad(u64),
    /// Requests exclusive write leases for the volumes in `wishes`, and releases those in `back`.
    Borrow {
        seq: u64,
        wishes: Vec<VolumeLeaseRequest>,
        back: Vec<u128>,
    },
    /// Grants leases: for a while, the sender grants these volumes to no other node.
    Lent {
        seq: u64,
        volumes: Vec<u128>,
    },
    /// Like `Borrow`, from a volume's writer that will rely on the grant for `hold`. Answered by `Lent`.
    Extend {
        seq: u64,
        wishes: Vec<VolumeLeaseRequest>,
        hold: Millis,
    },
    /// The sender's process is about to restart and will not renew its leases meanwhile.
    Restarting,
    /// The load of the sender's autoscaled replicas, sent to their coordinators.
    Activity(Vec<Activity>),
    /// Like `Hello`, with a checksum of the facts that the sender has of each member. The receiver sends only the facts
    /// of members whose checksum differs, and then `Welcome`.
    Resync(Vec<(NodeId, u64)>),
    /// Asks another observer of `target` to watch it, because a probe is late.
    Watch {
        target: NodeId,
    },
    /// Neither `target` nor its host responds to the sender, or one of them has responded after all.
    Silent {
        target: NodeId,
        is_silent: bool,
    },
    /// The sender has served HTTP requests for these services, which scale to zero. Sent to their coordinators.
    InUse(Vec<ServiceId>),
    /// The HTTP requests of a canary release.
    Canary(CanaryReport),
    /// All draining tasks of the receiver to which the sender's ingress has open requests.
    OpenRequests(Vec<TaskId>),
    /// A learner's request for `Voters`.
    ListVoters,
    /// All members that the sender knows as voters.
    Voters(Vec<NodeId>),
    /// Like `Lent`, with the fingerprint of the sender's host.
    LentBy {
        seq: u64,
        volumes: Vec<u128>,
        fingerprint: Fingerprint,
    },
    /// Asks the receiver to load the images of a service, at this version or a later one, because a task is about to move there.
    /// Answered by `ImageStatus`.
    FetchImages {
        service: ServiceId,
        stamp: Stamp,
    },
    /// Whether the sender is still fetching the images. If not, it has them or has failed.
    ImageStatus {
        service: ServiceId,
        is_fetching: bool,
    },
    /// Like `Time`, with the state of the sender's clock.
    Clock {
        wall: Wall,
        state: ClockState,
        asks: bool,
    },
    /// The sender wants to stop the member `slot` of a group, and asks whether the receiver's member is available. Answered by
    /// `GrantTurn`, or not at all.
    RequestTurn {
        service: ServiceId,
        slot: u32,
        round: u64,
    },
    /// The sender's member `slot` is available, and does not stop without asking again.
    GrantTurn {
        service: ServiceId,
        slot: u32,
        round: u64,
    },
}

impl Message {
    /// Returns whether the message is part of failure detection. A driver handles these before any others that wait.
    pub fn is_probe(&self) -> bool {
        use Message::{Ack, IndirectAck, Ping, PingFor, Silent, Watch};
        matches!(
            self,
            Ping { .. }
                | Ack { .. }
                | PingFor { .. }
                | IndirectAck { .. }
                | Watch { .. }
                | Silent { .. }
        )
    }
}

/// Counters of the HTTP requests that were sent to one version of a service. A retry counts as a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempts {
    pub requests: u64,
    /// Responses with a status of 500 or higher, and failed connections.
    pub errors: u64,
}

/// The requests since a canary release began: a node's own for the coordinator, or the coordinator's totals for all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryReport {
    pub service: ServiceId,
    /// Identifies the release.
    pub release: u64,
    pub stable: Attempts,
    pub canary: Attempts,
    /// In totals: how long the coordinator has watched the canary.
    pub watched: Option<Millis>,
}

/// The load of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    pub service: ServiceId,
    pub slot: u32,
    /// In millicores, or in thousandths of the replica's self-reported load.
    pub level: u64,
}

/// A request to acquire or renew the write lease on one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLeaseRequest {
    /// The id of the volume's record.
    pub volume: u128,
    /// The epoch of the claim on the slot that writes the volume.
    pub epoch: u64,
    /// Whether a majority of members has already granted the lease to the sender.
    pub has_it: bool,
}

/// The load of one service on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    pub service: ServiceId,
    /// The number of ready replicas on the host.
    pub ready: u32,
    /// The number of ready replicas that were measured. `used` is their total CPU usage in millicores.
    pub warm: u32,
    pub used: u64,
    /// Requests that this host receives for the service per 1000 seconds, or `None` if it has no routes.
    pub requests: Option<u64>,
}
