//! Property tests for claims: their order is total, and nodes that receive the same facts, in any order and any number
//! of times, agree on the best claim.

use std::collections::{BTreeMap, BTreeSet};

use membership::fact::{FactKey, SignedFact};
use membership::id::{CellId, Incarnation, NodeId, ServiceId, TaskId};
use membership::time::Wall;
use membership::wire;
use placement::Cluster;
use proptest::prelude::*;
use shoal_model::slot::{
    Claim, ClaimPart, Epoch, Phase, Slot, SlotId, TaskState, TaskStatus, TemplateId,
};

use crate::view::claims::{ClaimTable, strength};
use crate::view::facts::Facts;
use crate::view::occupancy::strongest;

const SERVICE: ServiceId = ServiceId(5);
const SLOT_ID: SlotId = SlotId { service: SERVICE, slot: Slot::Index(1) };

pub(super) fn claim(epoch: u64, phase: Phase) -> Claim {
    let task = TaskStatus::new(TaskId(1), SLOT_ID.slot, TemplateId(1), TaskState::Running, Wall(0));
    Claim { slot: SLOT_ID.slot, epoch: Epoch(epoch), phase, failures: 0, task }
}

fn claims() -> impl Strategy<Value = Claim> {
    let phases = prop::sample::select(vec![Phase::Starting, Phase::Ready, Phase::Complete]);
    (1u64..4, phases).prop_map(|(epoch, phase)| claim(epoch, phase))
}

/// Placement's hash for this node and slot.
fn race_of(node: NodeId) -> placement::Race {
    placement::race(SERVICE, 1, node, 1)
}

fn best(table: &ClaimTable) -> Option<(NodeId, Claim)> {
    let claims = table.on(SLOT_ID).iter().map(|(node, claim)| (*node, claim.as_ref()));
    let (node, claim) = strongest(SERVICE, 1, claims, &Cluster::default(), None)?;
    Some((node, claim.clone()))
}

/// The successive values that one node publishes: a claim, or `None` for no claim.
fn claim_histories() -> impl Strategy<Value = Vec<(u64, Option<Claim>)>> {
    let one = (1u64..3, prop::option::weighted(0.8, claims()));
    prop::collection::vec(one, 0..5).prop_map(|mut history| {
        // Incarnations only increase.
        history.sort_by_key(|(incarnation, _)| *incarnation);
        history
    })
}

fn facts_of(owner: NodeId, history: &[(u64, Option<Claim>)]) -> Vec<SignedFact> {
    history
        .iter()
        .zip(1..)
        .map(|((incarnation, claim), seq)| SignedFact {
            cell: CellId(0),
            owner,
            incarnation: Incarnation(*incarnation),
            seq,
            key: FactKey::Claims { service: SERVICE, part: 0 },
            value: claim
                .as_ref()
                .map(|claim| wire::encode(&ClaimPart { claims: vec![claim.clone()] }).unwrap()),
            signature: Vec::new(),
        })
        .collect()
}

proptest! {
    #[test]
    fn the_order_of_claims_is_total(
        claims in prop::collection::vec((claims(), 0u128..6), 3),
    ) {
        let of = |at: usize| {
            let (claim, node) = &claims[at];
            strength(claim, NodeId(*node), race_of(NodeId(*node)))
        };
        let (a, b, c) = (of(0), of(1), of(2));
        prop_assert_eq!(a.cmp(&b), b.cmp(&a).reverse());
        if a <= b && b <= c {
            prop_assert!(a <= c);
        }
        // Claims of two different nodes never tie.
        prop_assert!(claims[0].1 == claims[1].1 || a != b);
        let serves = |at: usize| claims[at].0.phase != Phase::Starting;
        if serves(0) && !serves(1) {
            prop_assert!(a > b, "a ready claim beats one that is not ready");
        }
    }

    #[test]
    fn nodes_with_the_same_facts_agree_on_the_best_claim(
        history in prop::collection::vec(claim_histories(), 1..5),
        orders in prop::collection::vec(prop::collection::vec(any::<prop::sample::Index>(), 40), 2..5),
    ) {
        let facts: Vec<SignedFact> = history
            .iter()
            .zip(1u128..)
            .flat_map(|(history, node)| facts_of(NodeId(node), history))
            .collect();
        prop_assume!(!facts.is_empty());
        let mut results = BTreeMap::new();
        for (listener, order) in orders.iter().enumerate() {
            let mut received = Facts::new(CellId(0));
            let mut table = ClaimTable::default();
            // Deliver in any order with any repetition, then deliver everything so that each fact arrives at least
            // once.
            let any = order.iter().map(|at| at.get(&facts));
            let rest: BTreeSet<usize> = (0..facts.len()).collect();
            for fact in any.chain(rest.iter().rev().map(|at| &facts[*at])) {
                if received.keep_if_newer(fact) {
                    table.apply(fact.owner, fact.key, fact.value.as_deref()).unwrap();
                }
            }
            results.insert(listener, best(&table));
        }
        let first = results.values().next().cloned();
        prop_assert!(results.values().all(|best| Some(best) == first.as_ref()), "{results:?}");
    }
}

#[test]
fn volume_writer_beats_a_ready_claim() {
    let (old, new) = (claim(1, Phase::Ready), claim(2, Phase::Starting));
    let best = |writer| {
        let claims = [(NodeId(1), &old), (NodeId(2), &new)].into_iter();
        strongest(SERVICE, 1, claims, &Cluster::default(), writer).map(|(node, _)| node)
    };
    assert_eq!(best(None), Some(NodeId(1)));
    assert_eq!(best(Some(NodeId(2))), Some(NodeId(2)));
    assert_eq!(best(Some(NodeId(3))), Some(NodeId(1)), "the writer has no claim");
}

#[test]
fn replicas_are_counted_as_claims_come_change_and_go() {
    let mut table = ClaimTable::default();
    let mut publish = |node: u128, states: &[TaskState]| {
        let claims = (1..).zip(states).map(|(n, state)| {
            let mut one = Claim { slot: Slot::Index(n), ..claim(1, Phase::Ready) };
            one.task.state = *state;
            (one.slot, one)
        });
        table.set_own(NodeId(node), SERVICE, &claims.collect());
        [1, 2].map(|node| table.replicas_of(NodeId(node)))
    };
    let (runs, lingering) = (TaskState::Running, TaskState::Remove);
    assert_eq!(publish(1, &[runs, runs, runs]), [3, 0]);
    assert_eq!(publish(2, &[runs, lingering]), [3, 1]);
    assert_eq!(publish(1, &[runs, lingering]), [1, 1]);
    assert_eq!(publish(2, &[runs]), [1, 1]);
    assert_eq!(publish(1, &[runs, runs]), [2, 1]);
    assert_eq!(publish(1, &[]), [0, 1]);
}
