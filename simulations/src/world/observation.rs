//! The stream of observations from a run, as an omniscient observer would see it. Checks and metrics consume it.
//!
//! Checks see only this stream, never the world, so each can be tested with a few fabricated observations that include
//! a violation.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::clock::Stamp;
use membership::id::{AssetId, Incarnation, NetworkId, NodeId, ServiceId, TaskId};
use membership::member::{MemberState, Resources};
use membership::record::{Digest, Key};
use membership::time::Millis;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::slot::{Epoch, Phase, SlotGaps, SlotId, TemplateId};
use shoal_model::spec::Partition;

use super::impairments::Component;
pub use super::standby_event::StandbyEvent;
use crate::kernel::time::At;
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::models::volumes::Entry;
use crate::world::CommandNo;
use crate::world::deployments::DeploymentEvent;
use crate::world::history::HistoryStep;
use crate::world::previous::ReasonForm;
use crate::world::sharing::SharingEvent;
use crate::world::slow_hosts::SlowHostEvent;
use crate::world::volumes::BundleEvent;

/// Reports of recovered links, and of exited containers found by the next listing. Both may arrive some time after
/// convergence.
pub const LATE_REPORTS: &str = "links or ended tasks";

/// The unique identity of a record.
pub type RecordName = (Key, Stamp, NodeId);

/// A record as stored on a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    pub name: RecordName,
    pub tombstone: bool,
    /// For a conflict record, the losing edit that it keeps.
    pub keeps: Option<RecordName>,
    /// Whether that losing edit is a removal. It may never have been stored under its own key.
    pub keeps_tombstone: bool,
    /// The slots that it records as finished, for a job iteration or a one-shot service's template.
    pub ended: Vec<(SlotId, TemplateId)>,
    /// The writer term that it records: volume, node and epoch.
    pub writer_term: Option<(String, NodeId, u64)>,
}

/// The current state of an autoscaled service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingSample {
    pub service: String,
    /// When the load last changed.
    pub since: At,
    /// Whether the load increased, in which case surplus replicas are the scaling policy's fault.
    pub risen: bool,
    /// The correct replica count for this load.
    pub needed: u64,
    pub desired: u64,
    pub ready: u64,
}

/// The guarantee that a service's partition policy gives about the writers of its volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePolicy {
    /// Two partitions must not write concurrently.
    Fenced,
    /// The service began unfenced, without anybody's choice. Only an operator may give it a second writer.
    Default,
    BothSides,
}

/// An event on a replicated volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeChange {
    /// A container that writes the volume was requested. `alive`: the members that its node considers up.
    Starts {
        epoch: u64,
        alive: usize,
    },
    /// A container wrote an entry. `after`: the previous last entry.
    Wrote {
        task: TaskId,
        entry: Entry,
        after: Entry,
        policy: WritePolicy,
    },
    /// The content was replaced by a copy, or cleared.
    Replaced {
        last: Entry,
    },
    /// The content was moved to the conflict copy `conflict`, leaving this volume empty.
    ConflictCopy {
        conflict: String,
    },
    /// In its node's view, the container about to be requested shares the volume with another existing service.
    Shared,
    /// An operator deleted the content.
    Deleted,
    /// The host has stored an operator's removal of the volume, which covers the terms up to `epoch`.
    Removed {
        epoch: u64,
    },
    /// For a few seconds, writes change no time stamp, so that a round cannot detect them.
    Hidden,
    /// An operator changed the files.
    Edited {
        entry: Entry,
        after: Entry,
    },
    /// A container outside the cluster mounts the volume read-write until then.
    SecondWriter {
        until: At,
    },
    /// An operator unpacked an archive into the volume `conflict`.
    Unpacked {
        entry: Entry,
        conflict: String,
    },
    /// The conflict copy `conflict` has become the volume's content.
    Promoted {
        conflict: String,
    },
    /// An operator has made this host the writer.
    TakenOver,
    /// A planned move starts from a copy whose content has been damaged since then.
    StartsCorrupt {
        since: At,
    },
    /// The host has told `to` the position of its copy.
    Described {
        to: HostIx,
    },
    /// The host has applied changes from another host.
    Received,
    Standby(StandbyEvent),
    Bundle(BundleEvent),
    /// The host no longer keeps a standby copy.
    StandbyEnded,
    /// The driver has the newest data for a new writer term. `lost`: how much may be missing. `reaches`: the hosts that
    /// it was connected to, except those with an incomplete copy. `after`: the epoch of the term that it follows.
    TermBegins {
        epoch: u64,
        after: u64,
        lost: Option<Millis>,
        reaches: Vec<HostIx>,
    },
}

/// Digests of a record, its ancestors and its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lineage {
    pub digest: Digest,
    pub ancestors: Vec<Digest>,
    pub body: Digest,
}

/// A node's own view of a service at the moment it acts on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnView {
    /// The node itself is draining.
    pub draining: bool,
    /// The desired replica count; 0 if the service was removed. Global services have one replica per node.
    pub desired: u64,
    pub gaps: SlotGaps,
    pub global: bool,
    pub partition: Partition,
    /// Of two members, one may run the service without the other.
    pub has_tie_breaker: bool,
    /// An outdated task on this node may be stopped before its successor is ready.
    pub stop_first: bool,
    /// A running slot must not be started a second time.
    pub once: bool,
    pub has_replicated_volume: bool,
    pub is_member_group: bool,
    pub reservation: Resources,
    /// The constraint that excludes this node, if any.
    pub forbidden: Option<String>,
    /// The members that the constraints exclude, according to the labels that this node knows.
    pub barred: BTreeSet<NodeId>,
    /// The members that this node knows, without those that were removed.
    pub members: BTreeSet<NodeId>,
    /// Maximum number of replicas per node; 0 for no limit.
    pub per_node: u64,
    /// The template of an up-to-date task.
    pub template: TemplateId,
}

impl OwnView {
    /// Whether a replicated service has the slot.
    pub fn has_slot(&self, index: u32) -> bool {
        // The slots of a job are numbered from 0.
        index == 0 || self.gaps.has_slot(u32::try_from(self.desired).unwrap_or(u32::MAX), index)
    }
}

/// One observation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// A host with this capacity exists.
    Host {
        host: HostIx,
        capacity: Resources,
    },
    /// A shoal process started.
    ProcessStarted {
        host: HostIx,
        id: NodeId,
        incarnation: Incarnation,
    },
    ProcessExited {
        host: HostIx,
    },
    /// A host begins a graceful shutdown.
    ShutdownBegan {
        host: HostIx,
    },
    /// The node has allowed the shutdown to proceed, or has timed out.
    ShutdownEnded {
        host: HostIx,
    },
    /// A node reports that this task has completed its slot permanently.
    Completed {
        host: HostIx,
        task: TaskId,
    },
    /// Current connectivity: the running, unfrozen processes, grouped by partition.
    Partitions(Vec<Vec<HostIx>>),
    /// The complete list of lossy host pairs from now on, with packet loss per thousand.
    Lossy(Vec<(HostIx, HostIx, u32)>),
    /// The pairs of hosts that have no direct link. Reported only while some link is lossy.
    Severed(Vec<(HostIx, HostIx)>),
    /// A host's loop has become overloaded, or has recovered.
    Overloaded {
        host: HostIx,
        overloaded: bool,
    },
    /// A host's process has stopped, while all other hosts can reach its kernel.
    Stalled {
        host: HostIx,
    },
    /// A fault, possibly a network fault, began or ended. The cluster may be unstable for a while.
    Disturbed,
    /// The parts of hosts and the links that a fault affects at this moment. Each link names the lower host first.
    Impaired {
        components: Vec<(HostIx, Component)>,
        links: Vec<(HostIx, HostIx)>,
    },
    /// All faults are over and all hosts that will come back are back.
    Healed,
    Container {
        host: HostIx,
        slot_id: SlotId,
        task: TaskId,
        transition: Transition,
    },
    /// The core requested the start of a task whose service names `name` in `shoal.after`. `dependency`: the service of
    /// that name if it has had a task, and whether it is a job.
    StartsAfter {
        host: HostIx,
        slot_id: SlotId,
        name: String,
        dependency: Option<(ServiceId, bool)>,
    },
    Deployment {
        host: HostIx,
        event: DeploymentEvent,
    },
    SlowHost {
        host: HostIx,
        event: SlowHostEvent,
    },
    Sharing {
        host: HostIx,
        event: SharingEvent,
    },
    /// The last execution of a scheduled job was written to a disk. `is_own`: the host's node wrote the record.
    TickStored {
        host: HostIx,
        service: ServiceId,
        iteration: u64,
        tick_ms: u64,
        is_own: bool,
    },
    History {
        host: HostIx,
        task: TaskId,
        step: HistoryStep,
    },
    /// The host has published a fact with reasons, while it knows a member of the previous release.
    ReasonsPublished(HostIx, ReasonForm),
    /// The core requested a start. `view` is `None` for a service that it does not know.
    Start {
        host: HostIx,
        slot_id: SlotId,
        task: TaskId,
        epoch: Epoch,
        template: TemplateId,
        view: Option<OwnView>,
    },
    Stop {
        host: HostIx,
        slot_id: SlotId,
        task: TaskId,
        view: Option<OwnView>,
    },
    /// The core requested a stop of a container that the engine has not created yet.
    StartCancelled {
        task: TaskId,
    },
    /// A node announces that it releases a task. The stop may have to wait for the engine.
    Released {
        host: HostIx,
        task: TaskId,
        view: Option<OwnView>,
    },
    /// A node published its claim on a slot.
    Claim {
        host: HostIx,
        id: NodeId,
        slot_id: SlotId,
        epoch: Epoch,
        phase: Phase,
    },
    /// A node no longer publishes a claim on the slot.
    ClaimWithdrawn {
        host: HostIx,
        slot_id: SlotId,
    },
    Published {
        id: NodeId,
        incarnation: Incarnation,
        seq: u64,
    },
    /// Records were written to a disk.
    Written {
        host: HostIx,
        records: Vec<StoredRecord>,
    },
    /// The store was rewritten to a new file with exactly these records.
    Rewritten {
        host: HostIx,
        records: Vec<StoredRecord>,
    },
    /// A node sends records to a peer, or confirms that it has stored them.
    RecordsSent {
        host: HostIx,
        records: Vec<RecordName>,
    },
    /// A host was set up with a copy of another host's disk, so two hosts now have this ID.
    Cloned {
        host: HostIx,
        id: NodeId,
    },
    /// A host's wall clock was set back.
    ClockSetBack {
        host: HostIx,
    },
    /// A disk was replaced, or lost its latest writes.
    DiskLost {
        host: HostIx,
    },
    /// A command was acknowledged. `alive`: the members that the acknowledging node considers up.
    Acked {
        host: HostIx,
        command: CommandNo,
        records: Vec<RecordName>,
        alive: usize,
    },
    /// An operator sent a command to a node.
    CommandSent {
        host: HostIx,
        command: CommandNo,
    },
    /// The reply to a command. `stored` is false if it could not be made durable or the node was overloaded.
    Replied {
        host: HostIx,
        command: CommandNo,
        stored: bool,
    },
    /// A node authored a record and stored it.
    Authored {
        record: RecordName,
        lineage: Lineage,
    },
    /// A host's container engine became unresponsive, or recovered.
    Engine {
        host: HostIx,
        healthy: bool,
    },
    /// A node sends something other than heartbeats and anti-entropy traffic.
    Announced {
        host: HostIx,
        subject: &'static str,
    },
    /// A command that removes a node from the cluster was acknowledged.
    NodeRemoved {
        id: NodeId,
    },
    /// Records or facts reached a node that was removed.
    SentToRemoved {
        host: HostIx,
        id: NodeId,
    },
    /// A host without the token is trying to join.
    Outsider {
        host: HostIx,
        id: NodeId,
    },
    /// A handshake with a host that has no token succeeded.
    OutsiderAdmitted {
        host: HostIx,
        id: NodeId,
    },
    /// A member's message reached a host without the token.
    SentToOutsider {
        host: HostIx,
        id: NodeId,
    },
    /// A garbage record with this ID was sent. No node may accept it.
    Garbage {
        id: u128,
    },
    /// An operator supplied this content for a secret or config, which makes it a valid content.
    ContentSupplied {
        asset: AssetId,
        content: Digest,
    },
    /// A start was requested: the secrets and configs that its template names, and the contents that it includes.
    Files {
        host: HostIx,
        task: TaskId,
        slot_id: SlotId,
        required: Vec<AssetId>,
        has: Vec<(AssetId, Digest)>,
    },
    /// A start was requested: the networks that its template names, and the address and block that it has on each.
    Addressed {
        host: HostIx,
        task: TaskId,
        slot_id: SlotId,
        required: Vec<NetworkId>,
        has: Vec<(NetworkId, Ipv4Addr, u32)>,
    },
    /// A start was requested with these named generic resources of the host.
    NamedResources {
        host: HostIx,
        task: TaskId,
        named: Vec<String>,
    },
    /// A node reports the address blocks that it uses on a network.
    Blocks {
        host: HostIx,
        network: NetworkId,
        blocks: Vec<u32>,
    },
    /// The content of a secret or config appeared in user-visible output: a notice, a reply or a listing.
    Leaked {
        host: HostIx,
        by: &'static str,
    },
    /// A sample of an autoscaled service, taken once per second.
    Autoscaling(ScalingSample),
    /// Another host was provisioned. `total` hosts now exist or are pending, and `max` are allowed.
    HostProvisioned {
        total: usize,
        max: usize,
    },
    /// A provisioned host is deleted while it has `runs` ready replicas.
    HostDeleted {
        host: HostIx,
        runs: usize,
    },
    /// No peer supplied an image. `sources`: the hosts that had it and were reachable throughout.
    NoImage {
        host: HostIx,
        image: String,
        sources: Vec<HostIx>,
    },
    /// The disk that held the host's volumes was replaced.
    VolumesLost {
        host: HostIx,
    },
    Volume {
        host: HostIx,
        volume: String,
        change: VolumeChange,
    },
    /// An operator has sent a command about the member of a group. It may be refused.
    MemberCommand {
        slot_id: SlotId,
        is_replacement: bool,
    },
    /// A command that removes a service was acknowledged.
    Removed {
        service: ServiceId,
    },
    /// A node with networks no longer considers a member down, and knows this incarnation of it.
    Returned {
        host: HostIx,
        member: NodeId,
        incarnation: Incarnation,
    },
    /// A node has a new network config.
    Routed {
        host: HostIx,
        config: Arc<DesiredNetworkConfig>,
    },
    /// A node's view of a member has changed.
    Verdict {
        host: HostIx,
        about: NodeId,
        to: MemberState,
    },
    /// The cluster has converged after healing, so no task may start or stop from here on. The exception is `excluded`:
    /// services with a slot that a node still excludes after repeated failures. They may be rebalanced when the
    /// exclusion expires.
    Converged {
        excluded: BTreeSet<ServiceId>,
    },
}

impl Observation {
    /// Returns the host that the observation concerns, if any.
    pub fn host(&self) -> Option<HostIx> {
        match self {
            Self::Host { host, .. }
            | Self::ProcessStarted { host, .. }
            | Self::ProcessExited { host }
            | Self::ShutdownBegan { host }
            | Self::ShutdownEnded { host }
            | Self::Completed { host, .. }
            | Self::Overloaded { host, .. }
            | Self::Stalled { host }
            | Self::Container { host, .. }
            | Self::Start { host, .. }
            | Self::StartsAfter { host, .. }
            | Self::SlowHost { host, .. }
            | Self::Sharing { host, .. }
            | Self::Deployment { host, .. }
            | Self::TickStored { host, .. }
            | Self::History { host, .. }
            | Self::ReasonsPublished(host, _)
            | Self::Stop { host, .. }
            | Self::Released { host, .. }
            | Self::Claim { host, .. }
            | Self::ClaimWithdrawn { host, .. }
            | Self::Written { host, .. }
            | Self::Rewritten { host, .. }
            | Self::RecordsSent { host, .. }
            | Self::Cloned { host, .. }
            | Self::ClockSetBack { host }
            | Self::DiskLost { host }
            | Self::Acked { host, .. }
            | Self::CommandSent { host, .. }
            | Self::Replied { host, .. }
            | Self::Engine { host, .. }
            | Self::Announced { host, .. }
            | Self::SentToRemoved { host, .. }
            | Self::OutsiderAdmitted { host, .. }
            | Self::Files { host, .. }
            | Self::Addressed { host, .. }
            | Self::NamedResources { host, .. }
            | Self::Blocks { host, .. }
            | Self::Leaked { host, .. }
            | Self::NoImage { host, .. }
            | Self::Volume { host, .. }
            | Self::VolumesLost { host }
            | Self::HostDeleted { host, .. }
            | Self::SentToOutsider { host, .. }
            | Self::Returned { host, .. }
            | Self::Routed { host, .. }
            | Self::Verdict { host, .. } => Some(*host),
            Self::Partitions(_)
            | Self::Autoscaling(_)
            | Self::HostProvisioned { .. }
            | Self::Lossy(_)
            | Self::Severed(_)
            | Self::StartCancelled { .. }
            | Self::Disturbed
            | Self::Impaired { .. }
            | Self::Healed
            | Self::Published { .. }
            | Self::Authored { .. }
            | Self::NodeRemoved { .. }
            | Self::Outsider { .. }
            | Self::Garbage { .. }
            | Self::Removed { .. }
            | Self::ContentSupplied { .. }
            | Self::MemberCommand { .. }
            | Self::Converged { .. } => None,
        }
    }
}
