//! The core's inputs and outputs: two closed enums, [`Input`] and [`Effect`].
//!
//! The daemon's loop and the simulator are each a short `match` over [`Effect`]. Effects are executed in order, and an
//! asynchronous effect reports its result as an [`Input`]. The core never awaits anything.

pub mod answers;
pub mod backups;
pub mod certificates;
pub mod command;
pub mod event;
pub mod floating;
pub mod hosts;
pub mod maintenance_page;
pub mod network;
pub mod notifications;
pub mod operations;
pub mod paths;
pub mod pod;
pub mod problem;
pub mod progress;
pub mod releases;
pub mod restore;
pub mod retention;
pub mod runtime;
pub mod status;
pub mod volume_status;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use membership::detector::PortStatus;
use membership::fact::SignedFact;
use membership::id::{AssetId, Incarnation, NetworkId, NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use membership::message::{Attempts, Message};
use membership::record::Record;
use membership::time::{ClockState, Millis};

use crate::io::answers::Availability;
use crate::io::backups::BackupJob;
use crate::io::certificates::Certificates;
use crate::io::command::{Command, CommandError, Reply};
use crate::io::event::Event;
use crate::io::floating::{AddressAction, AddressEvent};
use crate::io::hosts::{CapacityQuery, CapacityReport, HostLists};
use crate::io::network::config::DesiredNetworkConfig;
use crate::io::paths::LocalPaths;
use crate::io::runtime::{ActionId, ActionResult, RuntimeAction, RuntimeEvent};
use crate::io::volumes::{Leases, VolumeAssignments};
use crate::reason::{MemberReason, Reason};
use crate::slot::{Slot, TaskState};
use crate::spec::files::{AssetKind, RedactedBytes};
use crate::spec::floating::Address;

/// Correlates a reply with its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Correlates the completion of a write with the effect that requested it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PersistId(pub u64);

#[derive(Clone, Debug)]
pub enum Input {
    /// Time has advanced, possibly to the deadline from [`shoal_core::Node::next_wake`].
    Tick,
    /// A message from an admitted peer, over its authenticated connection. The facts in it have been verified.
    Message {
        from: NodeId,
        message: Message,
    },
    /// A verified fact received through chitchat.
    Fact(SignedFact),
    /// A connection to the peer was established. `addr` is its advertised address.
    Connected {
        peer: NodeId,
        addr: SocketAddr,
    },
    Disconnected {
        peer: NodeId,
    },
    /// The paths to the connected peers. It is the first input, and precedes the messages of a new connection.
    Paths(LocalPaths),
    /// A peer closed or refused a connection because this node was removed from the cluster.
    Removed {
        by: NodeId,
    },
    /// The result of [`Effect::ProbeHost`].
    HostProbed {
        target: NodeId,
        status: PortStatus,
    },
    Runtime(RuntimeEvent),
    /// An [`Effect::Runtime`] action finished.
    Done {
        id: ActionId,
        result: ActionResult,
    },
    /// An [`Effect::Persist`] or [`Effect::Rewrite`] finished. On `Err` the write must be treated as not done.
    Persisted {
        id: PersistId,
        result: Result<(), String>,
    },
    /// The store failed during an operation other than an [`Effect::Persist`].
    StoreFailed,
    Command {
        id: CommandId,
        command: Command,
    },
    /// The driver generated and persisted a new incarnation in response to [`Effect::RaiseIncarnation`].
    Incarnation(Incarnation),
    /// The result of [`Effect::Measure`].
    Measured(Measured),
    /// The counters of the HTTP ingress: the result of [`Effect::CountRequests`], and sent at once when it holds a request.
    RequestCounters(BTreeMap<ServiceId, RouteCounters>),
    /// The result of [`Effect::ListBusyReplicas`].
    BusyReplicas(BusyReplicas),
    /// The result of [`Effect::AssessCapacity`].
    Capacity(CapacityReport),
    /// A report from the driver of floating addresses.
    Address {
        address: Address,
        event: AddressEvent,
    },
    /// The state of this host's wall clock. It is reported every few seconds, because a jump of the clock resets it.
    Clock(ClockState),
    /// chitchat's node state was lost or restarted, so all facts must be published again.
    Republish,
}

#[derive(Clone, Debug)]
pub enum Effect {
    /// Send a message. Small messages may be lost; larger ones either arrive or break the connection.
    Send {
        to: NodeId,
        message: Message,
    },
    /// Publish a fact in this node's chitchat key space.
    Publish(SignedFact),
    /// Write these records atomically, replacing any with the same keys.
    ///
    /// This is a barrier for these records only: the driver continues with later effects immediately. The core must not
    /// merge the records, send them to peers or acknowledge commands about them until [`Input::Persisted`] confirms the
    /// write; the simulator checks this. At most one write is in flight.
    Persist {
        id: PersistId,
        records: Vec<Record>,
    },
    /// Write the complete record set to a new store that replaces the old one. Requested after a failed write: data
    /// read from the old store may not be on disk, so it is never written again. Answered by [`Input::Persisted`].
    Rewrite {
        id: PersistId,
        records: Vec<Record>,
    },
    /// Delete these records from disk, unless a newer record has been written under the same key. There is no
    /// confirmation: records left by a crash are loaded and deleted again.
    Forget(Vec<Record>),
    /// Stay connected to these peers, and forget all others.
    Peers(BTreeMap<NodeId, SocketAddr>),
    /// Reject connections from these nodes, which were removed from the cluster.
    Refuse(Vec<NodeId>),
    /// The join token was rotated: accept only members and nodes that have the new token.
    JoinPolicy(Option<JoinPolicy>),
    /// The cluster has restricted hosts. Precedes the [`Effect::Peers`] that lists a new one.
    Pools(PoolPolicy),
    Runtime {
        id: ActionId,
        action: RuntimeAction,
    },
    Reply {
        id: CommandId,
        result: Result<Reply, CommandError>,
    },
    /// Probe the host outside QUIC, to find out whether it is up although its daemon does not respond.
    ProbeHost {
        target: NodeId,
    },
    /// Generate an incarnation above this one, persist it, and report it with [`Input::Incarnation`].
    RaiseIncarnation {
        above: Incarnation,
    },
    /// The desired config of this host's links, firewall rules and DNS names. Replaces the previous one.
    Network(Arc<DesiredNetworkConfig>),
    /// The certificates, challenge responses and next ACME action. Replaces the previous state. The action's result
    /// comes back as a command.
    Certificates(Arc<Certificates>),
    /// Measure resource usage. Answered by [`Input::Measured`], either promptly or not at all.
    Measure(MeasureRequest),
    /// Read the counters of the HTTP ingress. Answered by [`Input::RequestCounters`].
    CountRequests,
    /// List the replicas that get traffic from this host. Answered by [`Input::BusyReplicas`].
    ListBusyReplicas,
    /// The lists with which to call the provisioning hook repeatedly. `None` if this node is not the provisioner.
    Hosts(Option<Arc<HostLists>>),
    /// This host's assignments for replicated volumes. Replaces the previous ones. Results come back as commands.
    Volumes(Arc<VolumeAssignments>),
    /// The write leases for replicated volumes on this host. Replaces the previous ones.
    Leases(Arc<Leases>),
    /// Run [`shoal_core::what_if::Snapshot::assess_capacity`] outside the core loop. Answered by [`Input::Capacity`].
    AssessCapacity(CapacityQuery),
    /// The backups that this host should take, at most one for each target. Cancels all others. Each result comes back as a
    /// command.
    Backup(Vec<Arc<BackupJob>>),
    /// Act on a floating address. Results come back as [`Input::Address`].
    Address {
        address: Address,
        action: AddressAction,
    },
    /// An event for operators and API clients.
    Notice(Notice),
    /// Append an event to the history. Its author is the client that sent `command`.
    Event {
        event: Box<Event>,
        command: Option<CommandId>,
    },
    /// This node has left the cluster: exit the process.
    Exit,
}

/// The nodes that may connect after the join token was rotated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinPolicy {
    /// The encrypted secrets that together form the current token. There are several after concurrent rotations.
    pub secrets: Vec<RedactedBytes>,
    /// Earlier tokens, newest first, with which this node proves itself to a member that has missed a rotation.
    pub earlier: Vec<RedactedBytes>,
    /// The nodes that need no token.
    pub members: BTreeSet<NodeId>,
}

/// The peers that the handshake must tell apart in a cluster with restricted hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolPolicy {
    /// The only nodes that may present a pool's certificate. They may present no other.
    pub restricted: BTreeSet<NodeId>,
    /// The only members that a restricted host trusts.
    pub members: BTreeSet<NodeId>,
}

/// A request to measure resource usage on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeasureRequest {
    /// Whether this measures the whole host for provisioning, rather than services for autoscaling.
    pub host: bool,
    /// The tasks to measure, with their container ids and main pids where known.
    pub tasks: Vec<(TaskId, Option<String>, Option<u32>)>,
    /// The tasks that also need a metric other than CPU time.
    pub gauges: BTreeMap<TaskId, crate::spec::scale::Metric>,
    /// Services whose requests are counted, with their names.
    pub services: Vec<(ServiceId, String)>,
    /// Whether to fill in [`Measured::volumes`].
    pub lists_volumes: bool,
}

/// Measurement results. Counters are monotonic for the lifetime of their task or service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    /// Copied from the request.
    pub host: bool,
    /// CPU time in microseconds.
    pub used: BTreeMap<TaskId, u64>,
    /// The current values of [`MeasureRequest::gauges`], in their metrics' units. These can fall.
    pub gauges: BTreeMap<TaskId, u64>,
    /// Number of requests received.
    pub requests: BTreeMap<ServiceId, u64>,
    /// The named volumes that have files on this host's disks. `None` if they were not listed.
    pub volumes: Option<Vec<String>>,
}

/// The addresses of the replicas that get traffic from this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BusyReplicas {
    /// The HTTP ingress has open requests to these, apart from endless ones such as WebSockets.
    pub with_requests: BTreeSet<Ipv4Addr>,
    /// The loaded packet rules send new connections to these. On a busy host, the rules lag behind the desired config.
    pub in_rules: Arc<BTreeSet<Ipv4Addr>>,
}

/// The HTTP requests of this node for a service that scales to zero or has a canary. Requests that a middleware rejects are
/// not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteCounters {
    pub admitted: u64,
    /// Includes upgraded connections and held requests.
    pub in_flight: u64,
    /// Requests that wait for a ready replica.
    pub held: u64,
    /// The release of the canary, and the requests to both versions since it became ready.
    pub release: u64,
    pub stable: Attempts,
    pub canary: Attempts,
}

impl RouteCounters {
    /// Counts a request to one version during a release. Another release starts from zero.
    pub fn record_attempt(&mut self, release: u64, is_canary: bool, has_failed: bool) {
        if std::mem::replace(&mut self.release, release) != release {
            (self.stable, self.canary) = Default::default();
        }
        let attempts = if is_canary { &mut self.canary } else { &mut self.stable };
        attempts.requests += 1;
        attempts.errors += u64::from(has_failed);
    }
}

/// One line of the log, and one Docker event where Docker has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    Member {
        id: NodeId,
        name: String,
        from: Option<MemberState>,
        to: MemberState,
        reason: MemberReason,
    },
    /// An operator updated or removed a node.
    Node {
        id: NodeId,
        name: String,
        change: NodeChange,
    },
    Service {
        id: ServiceId,
        name: String,
        change: ServiceChange,
    },
    Asset {
        kind: AssetKind,
        id: AssetId,
        name: String,
        change: AssetChange,
    },
    Network {
        id: NetworkId,
        name: String,
        change: NetworkChange,
    },
    Task {
        service: ServiceId,
        service_name: String,
        slot: Slot,
        task: TaskId,
        state: TaskState,
        text: Reason,
    },
    /// A host is being provisioned or deprovisioned.
    Host {
        name: String,
        change: HostChange,
        reason: String,
    },
    Conflict {
        text: String,
    },
    /// A one-time event that needs an operator's attention.
    Warning(problem::Problem),
    /// The earlier [`Notice::Warning`] with this summary no longer applies.
    WarningWithdrawn {
        text: String,
    },
    /// The complete list of ongoing problems with the subject `about`. Empty once they are resolved.
    Problems {
        about: String,
        texts: Vec<String>,
    },
    /// This node suspends or resumes failover.
    FailoverSuspended {
        on: bool,
        reason: String,
        at_most: Millis,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeChange {
    /// The node's settings changed. The fields hold the old and new values, where they differ.
    Updated {
        availability: Option<(Availability, Availability)>,
        role: Option<(String, String)>,
    },
    Removed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostChange {
    Provisioned,
    /// The host is being drained.
    Draining,
    /// The host was being drained, but is needed again.
    Retained,
    /// The host may be deleted.
    Gone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkChange {
    Created,
    Removed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssetChange {
    Created,
    Updated,
    Removed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceChange {
    Created,
    Updated,
    Scaled { from: u64, to: u64 },
    Removed,
    Rollout { from: String, to: String },
}
