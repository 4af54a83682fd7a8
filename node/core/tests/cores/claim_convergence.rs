//! Claims converge on real cores. Regardless of which nodes claim a slot, and of message order, delay and duplication,
//! all nodes eventually agree on one owner. Once a slot has a ready container, it always has one.

use crate::harness::{Links, TestCluster, container};
use membership::id::TaskId;
use membership::time::Millis;
use proptest::prelude::*;
use shoal_core::Settings;
use shoal_model::slot::Epoch;

/// The state of the cluster before the cores connect.
#[derive(Clone, Debug)]
struct InitialState {
    /// For each host and slot: the epoch of the container that runs there, if any.
    held: Vec<Vec<Option<u64>>>,
    partitions: Vec<u8>,
    starts: Vec<u64>,
    /// Maximum message delay when the partition heals.
    late: u64,
    duplicated: u32,
    partitioned: u64,
    seed: u64,
}

fn initial_states() -> impl Strategy<Value = InitialState> {
    (2usize..=5, 1usize..=2).prop_flat_map(|(hosts, slots)| {
        // Use few epochs, so that ties occur and the rank has to break them.
        let held = prop::collection::vec(prop::option::weighted(0.6, 1u64..=4), slots);
        (
            prop::collection::vec(held, hosts),
            prop::collection::vec(0u8..=2, hosts),
            prop::collection::vec(0u64..8_000, hosts),
            20u64..2_500,
            0u32..500,
            2_000u64..25_000,
            any::<u64>(),
        )
            .prop_map(|(held, partitions, starts, late, duplicated, partitioned, seed)| {
                InitialState { held, partitions, starts, late, duplicated, partitioned, seed }
            })
    })
}

fn run(state: &InitialState) -> Result<(), TestCaseError> {
    let slots = state.held.first().map_or(0, Vec::len) as u32;
    let hosts = state.held.len();
    let mut task = 0;
    let mut engine = |held: &Vec<Option<u64>>| {
        let runs = held.iter().zip(1..).filter_map(|(epoch, slot)| Some((slot, (*epoch)?)));
        runs.map(|(slot, epoch)| {
            task += 1;
            container(slot, Epoch(epoch), TaskId(task))
        })
        .collect::<Vec<_>>()
    };
    let engines = state.held.iter().map(&mut engine).collect();
    let partitioned = Links {
        partitions: state.partitions.clone(),
        delay: (1, 40),
        duplicated: state.duplicated,
    };
    let late =
        Links { partitions: vec![0; hosts], delay: (1, state.late), duplicated: state.duplicated };
    let healthy = Links { partitions: vec![0; hosts], delay: (1, 20), duplicated: 0 };
    let settings = Settings { rebalance_every: Millis(0), ..Settings::lan() };
    let mut cluster =
        TestCluster::new(engines, &state.starts, partitioned, settings, slots, state.seed);
    cluster.advance(state.partitioned);
    cluster.set_links(late);
    cluster.advance(20_000);
    cluster.set_links(healthy);
    cluster.advance(50_000);
    prop_assert!(cluster.violations.is_empty(), "{:?}", cluster.violations);
    for slot in 1..=slots {
        let holders = cluster.ready(slot);
        prop_assert_eq!(holders.len(), 1, "slot {} is ready on {:?}", slot, holders);
        let holder = [holders.first().map(|host| crate::harness::id(*host))].into();
        for host in 0..hosts {
            let seen = cluster.seen_by(host, slot);
            prop_assert_eq!(&seen, &holder, "slot {} as host {} sees it", slot, host);
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn claims_converge_to_one_owner_without_a_gap(state in initial_states()) {
        run(&state)?;
    }
}

/// Regression test: after all daemons were killed and restarted together, a node learned that a peer had finished its
/// initial sync before it received that peer's claims, and started duplicate tasks.
#[test]
fn restarting_all_daemons_starts_no_duplicate_tasks() {
    const HOSTS: u32 = 3;
    const SLOTS: u32 = 12;
    for seed in 0..100u64 {
        let engine = |host| {
            let slots = (1..=SLOTS).filter(move |slot| slot % HOSTS == host);
            slots.map(|slot| container(slot, Epoch(3), TaskId(slot.into()))).collect()
        };
        let links = Links { partitions: vec![0; HOSTS as usize], delay: (1, 60), duplicated: 0 };
        let starts = [0, seed * 7 % 100, seed * 13 % 150];
        let engines = (0..HOSTS).map(engine).collect();
        let mut cluster = TestCluster::new(engines, &starts, links, Settings::local(), SLOTS, seed);
        cluster.advance(20_000);
        assert_eq!((cluster.starts, &cluster.violations), (0, &Vec::new()), "seed {seed}");
    }
}
