//! Everything that goes into the core and everything that comes out of it: two closed enums.
//!
//! The daemon's loop and the simulator are two short `match`es over [`Effect`]. Effects are carried
//! out in order; one that takes time comes back as an [`Input`]. Nothing is awaited inside the core.

pub mod answers;
pub mod certificates;
pub mod command;
pub mod hosts;
pub mod network;
pub mod runtime;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use membership::fact::SignedFact;
use membership::id::{AssetId, Incarnation, NetworkId, NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use membership::message::Message;
use membership::record::Record;
use membership::time::Millis;

use crate::io::answers::Availability;
use crate::io::certificates::Certificates;
use crate::io::command::{Command, CommandError, Reply};
use crate::io::hosts::{Lists, Question, Room};
use crate::io::network::picture::Picture;
use crate::io::runtime::{ActionId, ActionResult, RuntimeAction, RuntimeEvent};
use crate::io::volumes::{Duties, Leases};
use crate::slot::{Slot, TaskState};
use crate::spec::files::{AssetKind, Content};

/// Ties a reply to the command it answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Ties the end of a write to the effect that asked for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PersistId(pub u64);

#[derive(Clone, Debug)]
pub enum Input {
    /// The time asked for by [`crate::Node::next_wake`] has come, or simply time has passed.
    Tick,
    /// From an admitted peer, over its own authenticated connection. Facts inside were verified.
    Message {
        from: NodeId,
        message: Message,
    },
    /// A verified fact that chitchat brought.
    Fact(SignedFact),
    /// A connection to the peer came up: `addr` is where it says it is reached.
    Connected {
        peer: NodeId,
        addr: SocketAddr,
    },
    Disconnected {
        peer: NodeId,
    },
    /// A peer closed its connection because this node was removed from the cluster.
    Removed {
        by: NodeId,
    },
    /// Answer to [`Effect::AskHost`].
    HostAnswer {
        target: NodeId,
        refused: bool,
    },
    Runtime(RuntimeEvent),
    /// A [`Effect::Runtime`] action ended.
    Done {
        id: ActionId,
        result: ActionResult,
    },
    /// A [`Effect::Persist`] or [`Effect::Rewrite`] ended. On `Err` it must be taken as not done, and the text says why.
    Persisted {
        id: PersistId,
        result: Result<(), String>,
    },
    /// The store failed at something that the core had not asked for with [`Effect::Persist`].
    StoreFailed,
    Command {
        id: CommandId,
        command: Command,
    },
    /// The driver drew and persisted a new incarnation, as [`Effect::RaiseIncarnation`] asked.
    Incarnation(Incarnation),
    /// Answer to [`Effect::Measure`].
    Measured(Measured),
    /// Answer to [`Effect::LookForRoom`].
    Room(Room),
    /// chitchat's state of a node was lost or restarted: publish everything again.
    Republish,
}

#[derive(Clone, Debug)]
pub enum Effect {
    /// Small messages may be lost, larger ones arrive or the connection is broken.
    Send {
        to: NodeId,
        message: Message,
    },
    /// Into this node's chitchat key space.
    Publish(SignedFact),
    /// Put these on disk, all or nothing, replacing what is there under the same keys. It is a barrier for
    /// these records and for nothing else: the driver goes on with the effects behind it at once. It is the
    /// core that merges them, tells peers of them and answers commands about them only when
    /// [`Input::Persisted`] says that they are there; the simulator checks that it does. One is under way
    /// at a time.
    Persist {
        id: PersistId,
        records: Vec<Record>,
    },
    /// These are all records that there are: put them on disk in a new store, and that in the place of the old one.
    /// Asked for after a write has failed. What the old store shows then need not be on the disk, so nothing is
    /// written to it any more. Answered by [`Input::Persisted`].
    Rewrite {
        id: PersistId,
        records: Vec<Record>,
    },
    /// Delete these from the disk, each only if it is this very record that is there: something new may
    /// have been written under its key since. Nobody waits for it; what a crash leaves is loaded and
    /// forgotten again.
    Forget(Vec<Record>),
    /// Stay connected to these; forget others.
    Peers(BTreeMap<NodeId, SocketAddr>),
    /// Refuse connections from these: they were removed from the cluster.
    Refuse(Vec<NodeId>),
    /// The cluster's token has been changed: only members are connected to, and who knows the new one.
    Entry(Option<Entry>),
    Runtime {
        id: ActionId,
        action: RuntimeAction,
    },
    Reply {
        id: CommandId,
        result: Result<Reply, CommandError>,
    },
    /// Ask the host itself, outside QUIC, whether it answers though its shoal does not.
    AskHost {
        target: NodeId,
    },
    /// Draw a new incarnation above this one, persist it, and come back with [`Input::Incarnation`].
    RaiseIncarnation {
        above: Incarnation,
    },
    /// What this host's links, rules and names are to be made from; whole, in place of the one before.
    Network(Arc<Picture>),
    /// What to serve HTTPS with, what to answer a certificate authority, and what to ask of it; whole, in place of the one
    /// before. What comes of an errand comes back as a command.
    Certificates(Arc<Certificates>),
    /// Read what these use. Answered by [`Input::Measured`], in a moment or not at all.
    Measure(ToMeasure),
    /// With what the operator's program for hosts is to be called, again and again; `None`: it is not this node's to call.
    Hosts(Option<Arc<Lists>>),
    /// What is to be done about volumes whose data follows their replicas; whole, in place of the one before. What comes of it
    /// comes back as commands.
    Volumes(Arc<Duties>),
    /// Until when such volumes may be written here; whole, in place of the one before.
    Leases(Arc<Leases>),
    /// Work out what further hosts would do ([`crate::foresight::Snapshot::room`]), beside the loop. Answered by [`Input::Room`].
    LookForRoom(Question),
    /// Something that operators and API clients want to hear of.
    Notice(Notice),
    /// This node has left: end the process.
    Exit,
}

/// Who may be connected to, since the cluster's token has been changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The new token, sealed.
    pub secret: Content,
    pub members: BTreeSet<NodeId>,
}

/// What is to be measured of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToMeasure {
    /// It is about all that runs here, for who orders hosts, and not about services that follow their load.
    pub host: bool,
    /// With their containers and first processes, as far as these are known.
    pub tasks: Vec<(TaskId, Option<String>, Option<u32>)>,
    /// The tasks among them of which a metric other than processor time is needed too.
    pub gauges: BTreeMap<TaskId, crate::spec::scale::Metric>,
    /// Services whose requests are counted, with their names.
    pub services: Vec<(ServiceId, String)>,
}

/// Counters, which only grow as long as what they are about lives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    /// As it was asked.
    pub host: bool,
    /// Processor time in microseconds.
    pub used: BTreeMap<TaskId, u64>,
    /// The current values of [`ToMeasure::gauges`], in their metrics' units. These can fall.
    pub gauges: BTreeMap<TaskId, u64>,
    /// Requests that have come in.
    pub taken: BTreeMap<ServiceId, u64>,
}

/// One line of the log, and one Docker event where Docker has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    Member {
        id: NodeId,
        name: String,
        from: Option<MemberState>,
        to: MemberState,
        reason: String,
    },
    /// An operator set something on a node, or removed it.
    Node {
        id: NodeId,
        name: String,
        what: NodeChange,
    },
    Service {
        id: ServiceId,
        name: String,
        what: ServiceChange,
    },
    Asset {
        kind: AssetKind,
        id: AssetId,
        name: String,
        what: AssetChange,
    },
    Network {
        id: NetworkId,
        name: String,
        what: NetworkChange,
    },
    Task {
        service: ServiceId,
        service_name: String,
        slot: Slot,
        task: TaskId,
        state: TaskState,
        text: String,
    },
    /// A host was ordered, or is given back.
    Host {
        name: String,
        what: HostChange,
        why: String,
    },
    Conflict {
        text: String,
    },
    /// Something happened that an operator should look at.
    Warning {
        text: String,
    },
    /// Something is wrong, for as long as it is: all that is wrong now with what it is about; nothing when that is over.
    Trouble {
        about: String,
        texts: Vec<String>,
    },
    /// This node holds takeovers back, or resumes them.
    HoldingBack {
        on: bool,
        reason: String,
        at_most: Millis,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeChange {
    /// Labels, and from what to what where these are others now.
    Updated {
        availability: Option<(Availability, Availability)>,
        role: Option<(String, String)>,
    },
    Removed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostChange {
    Ordered,
    /// It hands over what it runs.
    Leaves,
    /// It was to leave, and is needed.
    Stays,
    /// It may be deleted.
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
