//! Property tests of the registers over realistic histories: nodes edit their own state, and records arrive late,
//! duplicated, reordered or only at the end.

use std::collections::{BTreeMap, BTreeSet};

use membership::clock::{Clock, Stamp};
use membership::id::{CellId, NodeId};
use membership::record::{Digest, Key, Kind, Record};
use membership::registers::Registers;
use membership::time::Wall;
use proptest::prelude::*;

const WALL: Wall = Wall(1_800_000_000_000);
const NODES: usize = 3;

fn key(id: u128) -> Key {
    Key { kind: Kind::Service, id }
}

/// One node with its registers and a skewed clock.
struct Node {
    id: NodeId,
    registers: Registers,
    clock: Clock,
    wall: Wall,
}

impl Node {
    fn new(index: usize) -> Self {
        Self {
            id: NodeId(index as u128 + 1),
            registers: Registers::new(CellId(0)),
            clock: Clock::default(),
            wall: Wall(WALL.0 + 7_000 * index as u64),
        }
    }

    /// Merges and returns everything that changed.
    fn receive(&mut self, record: &Record) -> Vec<Record> {
        record.check(self.wall).unwrap();
        self.clock.observe(record.stamp, self.wall).unwrap();
        let would = self.registers.would_change(record);
        let merge = self.registers.merge(record.clone());
        assert_eq!(would, merge.changed || merge.conflict.is_some());
        merge.changed.then(|| record.clone()).into_iter().chain(merge.conflict).collect()
    }

    fn edit(&mut self, key: Key, body: Option<Vec<u8>>) -> Vec<Record> {
        let draft = self.registers.draft(key, body, self.id, &mut self.clock, self.wall).unwrap();
        let Some(record) = draft else { return Vec::new() };
        let changed = self.receive(&record);
        assert_eq!(changed, vec![record], "a local draft wins without a conflict");
        changed
    }
}

#[derive(Clone, Debug)]
enum Step {
    Edit {
        node: usize,
        key: u128,
        body: Option<u8>,
    },
    /// Delivers an existing record to a node, possibly as a duplicate.
    Deliver {
        node: usize,
        pick: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let edit = (0..NODES, 0..2u128, proptest::option::weighted(0.8, 0..4u8))
        .prop_map(|(node, key, body)| Step::Edit { node, key, body });
    let deliver = (0..NODES, any::<usize>()).prop_map(|(node, pick)| Step::Deliver { node, pick });
    proptest::collection::vec(prop_oneof![edit, deliver], 1..60)
}

/// Runs the steps and returns the nodes, all acknowledged edits and all records created.
fn play(steps: &[Step]) -> (Vec<Node>, Vec<Record>, Vec<Record>) {
    let mut nodes: Vec<Node> = (0..NODES).map(Node::new).collect();
    let (mut edits, mut pool) = (Vec::new(), Vec::new());
    for step in steps {
        match step {
            Step::Edit { node, key: id, body } => {
                let created = nodes[*node].edit(key(*id), body.map(|byte| vec![byte]));
                edits.extend(created.clone());
                pool.extend(created);
            }
            Step::Deliver { node, pick } if !pool.is_empty() => {
                let record: Record = pool[pick % pool.len()].clone();
                let created = nodes[*node].receive(&record);
                pool.extend(created);
            }
            Step::Deliver { .. } => {}
        }
    }
    (nodes, edits, pool)
}

/// Exchanges all records between all nodes until nothing changes.
fn exchange(nodes: &mut [Node]) {
    loop {
        let records: Vec<Record> = nodes.iter().flat_map(|n| n.registers.iter().cloned()).collect();
        let mut changed = false;
        for node in nodes.iter_mut() {
            for record in &records {
                changed |= !node.receive(record).is_empty();
            }
        }
        if !changed {
            return;
        }
    }
}

fn all_records(registers: &Registers) -> Vec<Record> {
    registers.iter().cloned().collect()
}

/// Returns the edits that are not lost: current records, listed conflicts, their ancestors, and edits with the same
/// body as any of these.
fn accounted_for(registers: &Registers, edits: &[Record]) -> BTreeSet<Digest> {
    let shown = registers.conflicts().into_iter().map(|conflict| conflict.loser);
    let mut open: Vec<Record> = registers.iter().cloned().chain(shown).collect();
    let mut accounted = BTreeSet::new();
    while let Some(record) = open.pop() {
        if accounted.insert(record.digest()) {
            let ancestor = |e: &&Record| record.ancestors.contains(&e.digest());
            let has_same_body = |e: &&Record| e.key == record.key && e.body == record.body;
            open.extend(edits.iter().filter(|e| ancestor(e) || has_same_body(e)).cloned());
        }
    }
    accounted
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..Default::default() })]

    #[test]
    fn nodes_converge_and_no_edit_is_lost(steps in steps()) {
        let (mut nodes, edits, _) = play(&steps);
        exchange(&mut nodes);
        for node in &nodes[1..] {
            prop_assert_eq!(node.registers.root(), nodes[0].registers.root());
            prop_assert_eq!(all_records(&node.registers), all_records(&nodes[0].registers));
        }
        let accounted = accounted_for(&nodes[0].registers, &edits);
        for edit in &edits {
            prop_assert!(accounted.contains(&edit.digest()), "lost: {:?}", edit);
        }
    }

    #[test]
    fn arrival_order_does_not_matter(
        steps in steps(),
        shuffle in proptest::collection::vec(any::<(u16, u16)>(), 1..80),
    ) {
        let (_, _, pool) = play(&steps);
        prop_assume!(!pool.is_empty());
        let mut forward = Node::new(0);
        pool.iter().for_each(|record| { forward.receive(record); });
        let mut shuffled = pool.clone();
        for (a, b) in shuffle {
            let (a, b) = (usize::from(a) % shuffled.len(), usize::from(b) % shuffled.len());
            shuffled.swap(a, b);
            shuffled.push(shuffled[a].clone());
        }
        let mut other = Node::new(0);
        shuffled.iter().for_each(|record| { other.receive(record); });
        for id in 0..2 {
            prop_assert_eq!(forward.registers.get(&key(id)), other.registers.get(&key(id)));
        }
        let mut both = [forward, other];
        exchange(&mut both);
        prop_assert_eq!(both[0].registers.root(), both[1].registers.root());
    }

    /// The semilattice laws hold for arbitrary records, including reused stamps and nonexistent ancestors from a buggy
    /// writer.
    #[test]
    fn merge_is_a_semilattice_join(records in proptest::collection::vec(any_record(), 1..30), split: usize) {
        let merged = |parts: &[&[Record]]| {
            let mut registers = Registers::new(CellId(0));
            for record in parts.iter().copied().flatten() {
                registers.merge(record.clone());
            }
            let winners: BTreeMap<Key, Digest> = registers
                .iter()
                .filter(|r| r.key.kind == Kind::Service)
                .map(|r| (r.key, r.digest()))
                .collect();
            winners
        };
        let (a, b) = records.split_at(split % records.len());
        prop_assert_eq!(merged(&[a, b]), merged(&[b, a]));
        prop_assert_eq!(merged(&[a, b, a, b, b]), merged(&[a, b]));
        // The winner is the maximum of the inputs, computed naively.
        let mut naive: BTreeMap<Key, &Record> = BTreeMap::new();
        for record in &records {
            let best = naive.entry(record.key).or_insert(record);
            if (best.order(), best.digest()) < (record.order(), record.digest()) {
                *best = record;
            }
        }
        let naive: BTreeMap<Key, Digest> = naive.iter().map(|(k, r)| (*k, r.digest())).collect();
        prop_assert_eq!(merged(&[a, b]), naive);
    }

    /// The incrementally maintained root equals the root computed from scratch.
    #[test]
    fn incremental_root_equals_recomputed_root(steps in steps()) {
        let (nodes, ..) = play(&steps);
        for node in nodes {
            let fresh = Registers::load(CellId(0), all_records(&node.registers));
            prop_assert_eq!(fresh.root(), node.registers.root());
            prop_assert_eq!(fresh.len(), node.registers.len());
            prop_assert_eq!(fresh.conflicts(), node.registers.conflicts());
        }
    }
}

fn any_record() -> impl Strategy<Value = Record> {
    let body = proptest::option::of(proptest::collection::vec(0..3u8, 0..2));
    let ancestors = proptest::collection::vec((0..4u128).prop_map(Digest), 0..3);
    (0..2u128, 0..4u64, 0..3u128, ancestors, body).prop_map(|(id, ms, writer, ancestors, body)| {
        let stamp = Stamp { ms: WALL.0 + ms, counter: 0 };
        Record { cell: CellId(0), key: key(id), stamp, writer: NodeId(writer), ancestors, body }
    })
}

/// Returns two nodes that share an initial edit.
fn pair() -> (Node, Node) {
    let (mut a, mut b) = (Node::new(0), Node::new(1));
    for record in a.edit(key(1), Some(b"first".to_vec())) {
        b.receive(&record);
    }
    (a, b)
}

#[test]
fn losing_concurrent_edit_is_listed_until_dismissed() {
    let (mut a, mut b) = pair();
    let lost = a.edit(key(1), Some(b"a".to_vec()));
    let won = b.edit(key(1), Some(b"b".to_vec()));
    let created = a.receive(&won[0]);
    assert_eq!(created.len(), 2, "the winner and the conflict must be stored and forwarded");
    // The winner's writer independently derives the same conflict.
    assert_eq!(b.receive(&lost[0]), vec![created[1].clone()]);

    let open = a.registers.conflicts();
    assert_eq!(open.len(), 1);
    assert_eq!((open[0].key, &open[0].loser), (key(1), &lost[0]));
    assert_eq!(a.registers.get(&key(1)), Some(&won[0]));

    let dismissal = a.edit(open[0].id, None);
    b.receive(&dismissal[0]);
    // Redelivering the loser does not reopen the conflict.
    for node in [&mut a, &mut b] {
        assert!(node.receive(&lost[0]).is_empty());
        assert!(node.registers.conflicts().is_empty());
    }
}

#[test]
fn sequential_edits_do_not_conflict_in_any_order() {
    let (mut a, mut b) = pair();
    let second = a.edit(key(1), Some(b"second".to_vec()));
    let third = a.edit(key(1), Some(b"third".to_vec()));
    b.receive(&third[0]);
    assert!(b.receive(&second[0]).is_empty());
    assert!(b.registers.conflicts().is_empty());
}

#[test]
fn later_losing_edit_covers_its_ancestor() {
    let (mut a, mut b) = pair();
    let first = a.edit(key(1), Some(b"a1".to_vec()));
    let second = a.edit(key(1), Some(b"a2".to_vec()));
    let won = b.edit(key(1), Some(b"b".to_vec()));
    // b receives both and keeps two conflicts; a has already overwritten the first and keeps one.
    b.receive(&first[0]);
    b.receive(&second[0]);
    a.receive(&won[0]);
    let mut nodes = [a, b];
    exchange(&mut nodes);
    for node in &mut nodes {
        let open = node.registers.conflicts();
        assert_eq!(open.len(), 1);
        assert_eq!(open[0].loser, second[0]);
        assert_eq!(open[0].covers.len(), 1);
        // Dismissing the conflict together with its `covers` leaves none open.
        for id in open[0].covers.iter().chain([&open[0].id]) {
            node.edit(*id, None);
        }
        assert!(node.registers.conflicts().is_empty());
    }
}

#[test]
fn ancestor_of_the_winner_is_not_an_open_conflict() {
    let (mut a, mut b) = pair();
    let one = a.edit(key(1), Some(b"a1".to_vec()));
    let two = b.edit(key(1), Some(b"b".to_vec()));
    // A third node sees both. Then a overwrites its own edit, which makes b's edit the loser.
    let mut c = Node::new(2);
    for record in one.iter().chain(&two) {
        c.receive(record);
    }
    assert_eq!(c.registers.conflicts().len(), 1);
    a.wall = Wall(a.wall.0 + 20_000);
    let three = a.edit(key(1), Some(b"a2".to_vec()));
    c.wall = a.wall;
    c.receive(&three[0]);
    let open: Vec<Record> = c.registers.conflicts().into_iter().map(|o| o.loser).collect();
    assert_eq!(open, two);
}

#[test]
fn no_op_write_creates_no_record() {
    let (mut a, _) = pair();
    assert!(a.edit(key(1), Some(b"first".to_vec())).is_empty());
    assert!(a.edit(key(2), None).is_empty(), "removing a missing key");
    assert_eq!(a.edit(key(1), None).len(), 1);
    assert!(a.edit(key(1), None).is_empty(), "removing twice");
    assert_eq!(a.registers.live(Kind::Service).count(), 0);
    assert_eq!(a.registers.len(), 1);
}

#[test]
fn rollouts_and_identical_edits_do_not_conflict() {
    let (mut a, mut b) = pair();
    let rollout = Key { kind: Kind::Rollout, id: 1 };
    let mut created = a.edit(rollout, Some(b"1".to_vec()));
    created.extend(a.edit(key(5), Some(b"same".to_vec())));
    b.edit(rollout, Some(b"2".to_vec()));
    b.edit(key(5), Some(b"same".to_vec()));
    for record in &created {
        b.receive(record);
    }
    assert!(b.registers.conflicts().is_empty());
}

#[test]
fn long_histories_keep_a_bounded_list_of_ancestors() {
    let (mut a, _) = pair();
    let mut digests = BTreeSet::new();
    for n in 0..100u8 {
        let record = a.edit(key(1), Some(vec![n])).remove(0);
        assert!(record.ancestors.len() <= membership::record::MAX_ANCESTORS);
        assert!(digests.insert(record.digest()));
    }
}
