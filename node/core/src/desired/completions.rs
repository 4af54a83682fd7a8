//! Completion records: the slots of a job iteration that have finished, written by the nodes that ran them.
//!
//! A job slot runs to completion once. Completion is therefore stored as a replicated record, not as a fact, which
//! would disappear with its node. No two processes write the same register, even if they share a node key or start from
//! an old copy of the same disk. Nothing is ever overwritten, and the union of all records is the set of finished
//! slots.
//!
//! A record covers one iteration, identified by the template id, which includes the iteration number. The next
//! iteration gets a separate record. The winner of two edits may only become known later (after concurrent edits, or
//! with a clock that ran ahead), and its completions must still be available then.
//!
//! Other services use the same records if their restart policy does not restart a finished task (`slots::once`). They
//! have no iterations: each process keeps one record per service, for the template that ran last.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId};
use membership::record::{Digest, Key, Kind, MAX_BODY_BYTES, Record};
use membership::registers::Registers;
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
use shoal_model::slot::{Slot, SlotId, TaskState, TaskStatus, TemplateId};
use shoal_model::spec::MAX_JOB_SLOTS;

/// A record keeps the full status of this many most recent tasks. For older ones it keeps only the slot.
const MAX_TASK_STATUSES: usize = 100;

/// A set of slots. Encoded as ranges, because most jobs finish their slots in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "SlotRanges", into = "SlotRanges")]
pub(crate) struct SlotSet {
    /// The numbered slots of a replicated job or service.
    numbers: BTreeSet<u32>,
    /// The slots of a global job or service, which has one for each node.
    nodes: BTreeSet<NodeId>,
}

#[derive(Clone, Serialize, Deserialize)]
struct SlotRanges {
    /// Inclusive ranges.
    numbers: Vec<(u32, u32)>,
    nodes: Vec<NodeId>,
}

impl TryFrom<SlotRanges> for SlotSet {
    type Error = &'static str;

    fn try_from(ranges: SlotRanges) -> Result<Self, Self::Error> {
        let is_invalid =
            |(first, last): &(u32, u32)| first > last || u64::from(*last) >= MAX_JOB_SLOTS;
        if ranges.numbers.iter().any(is_invalid) {
            return Err("invalid range of job slots");
        }
        let numbers = ranges.numbers.into_iter().flat_map(|(first, last)| first..=last).collect();
        Ok(Self { numbers, nodes: ranges.nodes.into_iter().collect() })
    }
}

impl From<SlotSet> for SlotRanges {
    fn from(set: SlotSet) -> Self {
        let mut numbers: Vec<(u32, u32)> = Vec::new();
        for number in set.numbers {
            match numbers.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => numbers.push((number, number)),
            }
        }
        Self { numbers, nodes: set.nodes.into_iter().collect() }
    }
}

impl SlotSet {
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        match slot {
            Slot::Index(index) => self.numbers.contains(&index),
            Slot::Node(node) => self.nodes.contains(&node),
        }
    }

    pub(crate) fn insert(&mut self, slot: Slot) -> bool {
        match slot {
            Slot::Index(index) => self.numbers.insert(index),
            Slot::Node(node) => self.nodes.insert(node),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.numbers.len() + self.nodes.len()
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.numbers.iter().copied()
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.numbers.is_empty() && self.nodes.is_empty()
    }

    fn retain(&mut self, keep: impl Fn(Slot) -> bool) {
        self.numbers.retain(|index| keep(Slot::Index(*index)));
        self.nodes.retain(|node| keep(Slot::Node(*node)));
    }

    fn extend(&mut self, other: &Self) {
        self.numbers.extend(&other.numbers);
        self.nodes.extend(&other.nodes);
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + '_ {
        let numbers = self.numbers.iter().map(|index| Slot::Index(*index));
        numbers.chain(self.nodes.iter().map(|node| Slot::Node(*node)))
    }
}

/// A task that finished permanently, and the node that ran it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedTask {
    pub node: NodeId,
    #[serde(serialize_with = "serialize_with_sentences")]
    pub status: TaskStatus,
}

/// A record outlives the names of a reason's variants, whereas released sentences never change.
fn serialize_with_sentences<S: serde::Serializer>(
    status: &TaskStatus,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut status = status.clone();
    status.reduce_to_sentences();
    status.serialize(serializer)
}

/// The permanently finished slots of one job iteration, or of one service template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FinishedSlots {
    /// Slots that completed with exit code 0.
    pub done: SlotSet,
    /// Slots that failed and will not be retried.
    pub failed: SlotSet,
    /// The final tasks of these slots, as far as the records still hold their status.
    pub tasks: Vec<EndedTask>,
}

impl FinishedSlots {
    /// Whether the slot has finished and must not run again.
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.done.contains(slot) || self.failed.contains(slot)
    }

    /// Merges all of a service's completion records for one iteration or template.
    pub(crate) fn of(registers: &Registers, service: ServiceId, template: TemplateId) -> Self {
        let mut ended = Self::default();
        for record in registers.live_within(Kind::Completions, ids(service)) {
            let Some(body) = Completions::read(record) else { continue };
            if body.service == service && body.template == template {
                ended.done.extend(&body.done);
                ended.failed.extend(&body.failed);
                ended.tasks.extend(body.tasks);
            }
        }
        ended
    }
}

/// The body of a `Kind::Completions` record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Completions {
    pub service: ServiceId,
    /// The node that writes this record.
    pub node: NodeId,
    pub template: TemplateId,
    pub done: SlotSet,
    pub failed: SlotSet,
    /// Newest first.
    pub tasks: Vec<EndedTask>,
}

impl Versioned for Completions {
    const TAG: u8 = b'j';
    const VERSION: u8 = 1;
    const LIMIT: usize = MAX_BODY_BYTES;
}

impl Completions {
    pub(crate) fn read(record: &Record) -> Option<Self> {
        wire::decode(record.body.as_deref()?).ok()
    }

    /// Returns the body stored under `key` if it is for `template`, or else an empty body for `writer`.
    pub(crate) fn read_or_empty(
        key: &Key,
        registers: &Registers,
        service: ServiceId,
        writer: CompletionWriter,
        template: TemplateId,
    ) -> Self {
        let written = registers.get(key).and_then(Self::read);
        written.filter(|body| body.template == template).unwrap_or_else(|| Self {
            service,
            node: writer.node,
            template,
            done: SlotSet::default(),
            failed: SlotSet::default(),
            tasks: Vec::new(),
        })
    }

    /// Whether this record is more than one iteration behind `current`. No edit that is still in flight or has a future
    /// stamp can make such an iteration current again.
    pub(crate) fn is_obsolete(&self, current: TemplateId) -> bool {
        current.executions_after(self.template) > 1
    }

    /// Returns the keys of the obsolete records that `node` wrote for a service.
    pub(crate) fn obsolete_keys(
        registers: &Registers,
        service: ServiceId,
        node: NodeId,
        is_obsolete: impl Fn(&Self) -> bool,
    ) -> Vec<Key> {
        let written = registers.live_within(Kind::Completions, ids(service));
        written
            .filter_map(|record| Some((record.key, Self::read(record)?)))
            .filter(|(_, body)| body.service == service && body.node == node)
            .filter(|(_, body)| is_obsolete(body))
            .map(|(key, _)| key)
            .collect()
    }

    pub(crate) fn add(&mut self, task: EndedTask) {
        let complete = task.status.state == TaskState::Complete;
        let set = if complete { &mut self.done } else { &mut self.failed };
        if set.insert(task.status.slot) {
            self.tasks.insert(0, task);
            self.tasks.truncate(MAX_TASK_STATUSES);
        }
    }

    /// Retains only the slots for which `keep` returns `true`.
    pub(crate) fn retain(&mut self, keep: impl Fn(Slot) -> bool) {
        self.done.retain(&keep);
        self.failed.retain(&keep);
        self.tasks.retain(|task| keep(task.status.slot));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.done.is_empty() && self.failed.is_empty()
    }
}

/// Returns the finished slots in a record, with their template ids. Used by external invariant checks.
pub fn recorded_completions(record: &Record) -> Vec<(SlotId, TemplateId)> {
    if record.key.kind != Kind::Completions {
        return Vec::new();
    }
    let Some(body) = Completions::read(record) else { return Vec::new() };
    let slots = body.done.slots().chain(body.failed.slots());
    slots.map(|slot| (SlotId { service: body.service, slot }, body.template)).collect()
}

/// Identifies one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompletionWriter {
    pub node: NodeId,
    /// Random per process, because a cloned host shares the node key.
    pub run_id: u64,
}

/// Returns the register in which a process records its completions for one iteration of a service.
pub(crate) fn key(service: ServiceId, writer: CompletionWriter, template: TemplateId) -> Key {
    let mut seed = writer.node.0.to_be_bytes().to_vec();
    seed.extend(template.0.to_be_bytes());
    seed.extend(writer.run_id.to_be_bytes());
    // The upper 64 bits of the id identify the service, so that its records form one range.
    let part = (Digest::of_bytes(&seed).0 >> 64) as u64;
    Key { kind: Kind::Completions, id: *ids(service).start() | u128::from(part) }
}

/// Returns the id range of a service's completion records. After a hash collision it also contains another service's.
pub(crate) fn ids(service: ServiceId) -> std::ops::RangeInclusive<u128> {
    let first = Digest::of_bytes(&service.0.to_be_bytes()).0 >> 64 << 64;
    first..=first | u128::from(u64::MAX)
}

#[cfg(test)]
mod tests {
    use membership::clock::Stamp;
    use membership::id::{CellId, TaskId};
    use membership::time::Wall;
    use proptest::prelude::*;

    use super::*;

    fn task(slot: Slot, state: TaskState) -> EndedTask {
        let status = TaskStatus {
            since: Wall(2),
            exit_code: Some(0),
            ..TaskStatus::new(TaskId(7), slot, TemplateId(3), state, Wall(1))
        };
        EndedTask { node: NodeId(9), status }
    }

    fn writer(node: u128) -> CompletionWriter {
        CompletionWriter { node: NodeId(node), run_id: 5 }
    }

    fn written(on: &Registers, service: u128, node: u128, template: TemplateId) -> Completions {
        let (service, writer) = (ServiceId(service), writer(node));
        Completions::read_or_empty(&key(service, writer, template), on, service, writer, template)
    }

    fn body(service: u128, node: u128) -> Completions {
        let empty = Registers::new(CellId(0));
        written(&empty, service, node, TemplateId(3))
    }

    fn record(body: &Completions) -> Record {
        Record {
            cell: CellId(0),
            key: key(body.service, writer(body.node.0), body.template),
            stamp: Stamp { ms: 1, counter: 0 },
            writer: body.node,
            ancestors: Vec::new(),
            body: Some(wire::encode(body).unwrap()),
        }
    }

    #[test]
    fn encoding_is_stable() {
        let mut body = body(1, 2);
        for slot in [0, 1, 2, 7] {
            body.add(task(Slot::Index(slot), TaskState::Complete));
        }
        body.add(task(Slot::Node(NodeId(2)), TaskState::Failed));
        body.tasks.clear();
        let golden = [b'j', 1, 1, 2, 3, 2, 0, 2, 7, 7, 0, 0, 1, 2, 0];
        assert_eq!(wire::encode(&body).unwrap(), golden);
        assert_eq!(wire::decode::<Completions>(&golden).unwrap(), body);
    }

    #[test]
    fn finished_slots_are_the_union_over_all_nodes() {
        let mut registers = Registers::new(CellId(0));
        for (service, node, slot, state) in [
            (1, 1, 0, TaskState::Complete),
            (1, 2, 1, TaskState::Failed),
            (2, 1, 2, TaskState::Complete),
        ] {
            let mut body = body(service, node);
            body.add(task(Slot::Index(slot), state));
            registers.merge(record(&body));
        }
        let ended = FinishedSlots::of(&registers, ServiceId(1), TemplateId(3));
        assert_eq!(ended.done.slots().collect::<Vec<_>>(), [Slot::Index(0)]);
        assert_eq!(ended.failed.slots().collect::<Vec<_>>(), [Slot::Index(1)]);
        assert_eq!(ended.tasks.len(), 2);
        assert_eq!(
            FinishedSlots::of(&registers, ServiceId(1), TemplateId(4)),
            FinishedSlots::default()
        );
        // A node appends to its own previous record.
        let own = |template| written(&registers, 1, 1, template);
        assert!(own(TemplateId(3)).done.contains(Slot::Index(0)));
        assert!(own(TemplateId(4)).tasks.is_empty());
    }

    #[test]
    fn a_record_holds_the_largest_job_and_nothing_larger() {
        let mut largest = body(1, 1);
        for index in (0..MAX_JOB_SLOTS as u32).step_by(2) {
            largest.add(task(Slot::Index(index), TaskState::Complete));
            largest.add(task(Slot::Index(index + 1), TaskState::Failed));
        }
        let bytes = wire::encode(&largest).unwrap();
        assert!(wire::decode::<Completions>(&bytes).unwrap() == largest);
        for invalid in [(1, 0), (0, u32::MAX)] {
            assert!(
                SlotSet::try_from(SlotRanges { numbers: vec![invalid], nodes: Vec::new() })
                    .is_err()
            );
        }
    }

    proptest! {
        #[test]
        fn slot_set_round_trips(numbers: BTreeSet<u16>, nodes: BTreeSet<u8>) {
            let set = SlotSet {
                numbers: numbers.into_iter().map(u32::from).collect(),
                nodes: nodes.into_iter().map(|node| NodeId(node.into())).collect(),
            };
            prop_assert_eq!(SlotSet::try_from(SlotRanges::from(set.clone())).unwrap(), set);
        }
    }
}
