//! The ground truth accumulated from the observations so far: running tasks, connectivity and disk contents. Plain
//! bookkeeping, shared by all checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use membership::clock::Stamp;
use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use membership::member::Resources;
use membership::record::Key;
use shoal_model::slot::{Epoch, Phase, SlotId, TemplateId};
use shoal_model::spec::Partition;

use super::{Entries, Health};
use crate::kernel::time::{At, Span};
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::world::observation::{Observation, RecordName, StoredRecord};

/// The contents of a disk: each record's stamp and writer.
pub(super) type Disk = BTreeMap<Key, (Stamp, NodeId)>;

/// A requested task and its current state.
#[derive(Clone, Debug)]
pub struct Task {
    pub host: HostIx,
    pub slot_id: SlotId,
    pub template: Option<TemplateId>,
    pub reservation: Resources,
    /// The service's maximum number of replicas per node; 0 for no limit.
    pub per_node: u64,
    /// The task must be stopped in a minority partition.
    pub fenced: bool,
    /// That does not hold for one of exactly two members.
    pub has_tie_breaker: bool,
    /// It was started as the member of a group.
    pub is_member: bool,
    /// Its container exists.
    pub created: bool,
    pub running: bool,
    pub ready: bool,
    /// When it last started, became ready or stopped being ready.
    pub since: At,
    /// Before the engine executed the start, it was cancelled or reported as failed, or the requesting process exited.
    /// The engine may still execute it, and the node cannot know until the engine reports it.
    pub cancelled: bool,
}

/// Within this time a node learns which containers run, from an event or a full listing.
const DISCOVERY_DELAY: Span = Span::secs(40);

/// How long facts from two hosts with one key may still be believed after the clone is gone.
const CLONE_GRACE: Span = Span::secs(90);

impl Task {
    /// Whether the task is running and its node can know that.
    pub fn is_known_running(&self, at: At) -> bool {
        self.running && (!self.cancelled || at.since(self.since) > DISCOVERY_DELAY)
    }
}

#[derive(Debug, Default)]
pub struct GroundTruth {
    pub capacity: BTreeMap<HostIx, Resources>,
    /// Running processes.
    pub processes: BTreeMap<HostIx, NodeId>,
    /// The index of each active host's partition.
    pub partition_of: BTreeMap<HostIx, usize>,
    /// Keys shared by two hosts because a disk was cloned: the clone, and when it stopped being one.
    pub cloned: BTreeMap<NodeId, (HostIx, Option<At>)>,
    pub partition_sizes: Vec<usize>,
    pub partitions_since: At,
    /// When the last fault began or ended.
    pub disturbed: At,
    pub healed: Option<At>,
    pub converged: Option<At>,
    pub tasks: BTreeMap<TaskId, Task>,
    pub ready: BTreeMap<SlotId, BTreeSet<TaskId>>,
    /// When a task of each slot last stopped being ready, by host.
    pub last_ready: BTreeMap<SlotId, BTreeMap<HostIx, At>>,
    /// Services with a slot that some node still excluded at convergence.
    pub excluded: BTreeSet<ServiceId>,
    pub claims: BTreeMap<SlotId, BTreeMap<HostIx, (Epoch, Phase)>>,
    pub disks: BTreeMap<HostIx, Disk>,
    /// The contents of the disks that each host lost, and the time of each loss.
    pub lost_disks: BTreeMap<HostIx, Vec<(At, Disk)>>,
    /// Every tombstone that was ever on a disk.
    pub tombstones: BTreeSet<RecordName>,
    /// Concurrent edits that lost, by the disks that keep them as conflicts.
    pub lost_edits: BTreeMap<HostIx, BTreeSet<RecordName>>,
    /// The address blocks that each host uses, as reported by its current process.
    pub blocks: BTreeMap<HostIx, BTreeMap<NetworkId, Vec<u32>>>,
    /// The addresses that tasks were started with, and their blocks.
    pub addresses: BTreeMap<TaskId, Vec<(NetworkId, Ipv4Addr, u32)>>,
    /// Writes to replicated volumes, and the disks that hold them.
    pub entries: Entries,
    pub health: Health,
    /// The hosts whose event loop is overloaded.
    pub overloaded: BTreeSet<HostIx>,
    /// The number of overloads and engine faults in progress on each host.
    impairments: BTreeMap<HostIx, u32>,
    /// The node that last ran on each host.
    last_ids: BTreeMap<HostIx, NodeId>,
}

impl GroundTruth {
    /// The tasks that are running on a host, and that its node can know of.
    pub fn known_running(&self, at: At, host: HostIx) -> impl Iterator<Item = &Task> {
        self.tasks.values().filter(move |task| task.host == host && task.is_known_running(at))
    }

    pub fn observe(&mut self, at: At, observation: &Observation) {
        self.entries.observe(at, observation);
        self.health.observe(at, observation);
        match observation {
            Observation::Host { host, capacity } => {
                self.capacity.insert(*host, *capacity);
            }
            Observation::ProcessStarted { host, id, .. } => {
                self.processes.insert(*host, *id);
                self.last_ids.insert(*host, *id);
                self.blocks.remove(host);
            }
            Observation::ProcessExited { host } => {
                self.processes.remove(host);
                let requested = self.tasks.values_mut().filter(|t| t.host == *host && !t.running);
                requested.for_each(|task| task.cancelled = true);
            }
            Observation::StartCancelled { task } => {
                if let Some(task) = self.tasks.get_mut(task) {
                    task.cancelled = true;
                }
            }
            Observation::Partitions(parts) => {
                self.partition_sizes = parts.iter().map(Vec::len).collect();
                let numbered = parts.iter().enumerate();
                self.partition_of = numbered
                    .flat_map(|(n, part)| part.iter().map(move |host| (*host, n)))
                    .collect();
                self.partitions_since = at;
            }
            Observation::Engine { host, healthy } => self.count_impairment(*host, *healthy),
            Observation::Overloaded { host, overloaded } => {
                self.count_impairment(*host, !overloaded);
                if *overloaded {
                    self.overloaded.insert(*host);
                } else {
                    self.overloaded.remove(host);
                }
            }
            Observation::Disturbed => self.disturbed = at,
            Observation::Healed => {
                self.healed = Some(at);
                self.disturbed = at;
            }
            Observation::Converged { excluded } => {
                self.converged = Some(at);
                self.excluded.clone_from(excluded);
            }
            Observation::Start { host, slot_id, task, template, view, .. } => {
                let reservation = view.as_ref().map(|view| view.reservation).unwrap_or_default();
                let per_node = view.as_ref().map_or(0, |view| view.per_node);
                let fenced = view.as_ref().is_some_and(|view| view.partition == Partition::Fenced);
                let (template, since) = (Some(*template), at);
                let task_of = Task {
                    host: *host,
                    slot_id: *slot_id,
                    template,
                    reservation,
                    per_node,
                    fenced,
                    has_tie_breaker: view.as_ref().is_some_and(|view| view.has_tie_breaker),
                    is_member: view.as_ref().is_some_and(|view| view.is_member_group),
                    created: false,
                    running: false,
                    ready: false,
                    since,
                    cancelled: false,
                };
                self.tasks.insert(*task, task_of);
            }
            Observation::Container { host, slot_id, task, transition } => {
                self.container(at, *host, *slot_id, *task, *transition)
            }
            Observation::Claim { host, slot_id, epoch, phase, .. } => {
                self.claims.entry(*slot_id).or_default().insert(*host, (*epoch, *phase));
            }
            Observation::Written { host, records } => {
                let disk = self.disks.entry(*host).or_default();
                for stored in records {
                    let (key, stamp, writer) = stored.name;
                    disk.insert(key, (stamp, writer));
                    if stored.tombstone {
                        self.tombstones.insert(stored.name);
                    }
                    if stored.keeps_tombstone {
                        self.tombstones.extend(stored.keeps);
                    }
                    self.lost_edits.entry(*host).or_default().extend(stored.keeps);
                }
            }
            Observation::Rewritten { host, records } => {
                // Old tombstones are garbage-collected without an observation.
                let (disk, tombstones) = (self.disks.entry(*host).or_default(), &self.tombstones);
                disk.retain(|key, (stamp, writer)| tombstones.contains(&(*key, *stamp, *writer)));
                disk.extend(
                    records.iter().map(|StoredRecord { name, .. }| (name.0, (name.1, name.2))),
                );
                let kept = records.iter().filter_map(|stored| stored.keeps).collect();
                self.lost_edits.insert(*host, kept);
            }
            Observation::Cloned { host, id } => {
                self.cloned.insert(*id, (*host, None));
            }
            Observation::DiskLost { host } => {
                let copies = self.cloned.values_mut();
                copies
                    .filter(|(copy, ended)| copy == host && ended.is_none())
                    .for_each(|(_, ended)| *ended = Some(at));
                if let Some(disk) = self.disks.remove(host) {
                    self.lost_disks.entry(*host).or_default().push((at, disk));
                }
                self.lost_edits.remove(host);
            }
            Observation::Addressed { task, has, .. } => {
                self.addresses.insert(*task, has.clone());
            }
            Observation::Blocks { host, network, blocks } => {
                self.blocks.entry(*host).or_default().insert(*network, blocks.clone());
            }
            _ => {}
        }
    }

    fn container(
        &mut self,
        at: At,
        host: HostIx,
        slot_id: SlotId,
        task: TaskId,
        transition: Transition,
    ) {
        match (transition, self.tasks.get_mut(&task)) {
            (Transition::Failed | Transition::Interrupted, _) | (Transition::NotStarted, None) => {
                return;
            }
            (Transition::NotStarted, Some(requested)) => {
                requested.cancelled |= !requested.running;
                return;
            }
            _ => {}
        }
        let entry = self.tasks.entry(task).or_insert(Task {
            host,
            slot_id,
            template: None,
            reservation: Resources::default(),
            per_node: 0,
            fenced: false,
            has_tie_breaker: false,
            is_member: false,
            created: false,
            running: false,
            ready: false,
            since: at,
            cancelled: false,
        });
        match transition {
            Transition::Started => {
                entry.created = true;
                entry.running = true;
                entry.since = at;
            }
            Transition::Ready => {
                entry.ready = true;
                entry.since = at;
                self.ready.entry(slot_id).or_default().insert(task);
            }
            Transition::NotReady => {
                entry.ready = false;
                entry.since = at;
                self.last_ready.entry(slot_id).or_default().insert(host, at);
                if let Some(ready) = self.ready.get_mut(&slot_id) {
                    ready.remove(&task);
                    if ready.is_empty() {
                        self.ready.remove(&slot_id);
                    }
                }
            }
            Transition::Ended
            | Transition::Failed
            | Transition::Interrupted
            | Transition::NotStarted => entry.running = false,
            Transition::Gone => {
                self.tasks.remove(&task);
                self.addresses.remove(&task);
            }
        }
    }

    /// Whether the task's address is from a block that its node released because another node has precedence.
    pub fn has_lost_its_address(&self, host: HostIx, task: TaskId) -> bool {
        let reported = self.blocks.get(&host);
        let addresses = self.addresses.get(&task).into_iter().flatten();
        addresses.into_iter().any(|(network, _, block)| {
            // A network that the node has not reported since it started may be unchanged.
            let blocks = reported.and_then(|reported| reported.get(network));
            blocks.is_some_and(|blocks| !blocks.contains(block))
        })
    }

    /// The time of the last disturbance or change of the partitions.
    pub fn stable_since(&self) -> At {
        self.disturbed.max(self.partitions_since)
    }

    /// Whether the host is overloaded or its engine is unhealthy.
    pub fn is_impaired(&self, host: HostIx) -> bool {
        self.impairments.get(&host).is_some_and(|count| *count > 0)
    }

    fn count_impairment(&mut self, host: HostIx, has_ended: bool) {
        let count = self.impairments.entry(host).or_default();
        *count = if has_ended { count.saturating_sub(1) } else { *count + 1 };
    }

    /// Whether two processes use this host's key, or recently did. Each retracts the other's facts.
    pub fn has_clone(&self, at: At, host: HostIx) -> bool {
        let cloned = self.last_ids.get(&host).and_then(|id| self.cloned.get(id));
        cloned.is_some_and(|(_, ended)| ended.is_none_or(|ended| at.since(ended) <= CLONE_GRACE))
    }

    pub fn is_member(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|task| task.is_member)
    }

    /// Returns the hosts on which the slot is ready.
    pub fn holders(&self, slot_id: SlotId) -> Vec<HostIx> {
        let tasks = self.ready.get(&slot_id).into_iter().flatten();
        tasks.filter_map(|task| self.tasks.get(task)).map(|task| task.host).collect()
    }
}
