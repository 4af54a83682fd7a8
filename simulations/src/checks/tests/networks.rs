//! Task starts with and without their addresses.

use std::net::Ipv4Addr;

use membership::id::NetworkId;

use super::*;

const BACK: NetworkId = NetworkId(7);

fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 5, 3, last)
}

fn starts(n: u128, wants: &[NetworkId], has: &[(u8, u32)]) -> Observation {
    let has = has.iter().map(|(last, block)| (BACK, address(*last), *block));
    let (slot_id, task) = (slot_id(), task(n));
    Observation::Addressed { host: A, task, slot_id, required: wants.to_vec(), has: has.collect() }
}

fn uses(blocks: &[u32]) -> Observation {
    Observation::Blocks { host: A, network: BACK, blocks: blocks.to_vec() }
}

#[test]
fn detects_missing_or_invalid_address() {
    let violated = |observed: Vec<Observation>| Script::new().feed(observed).violated();
    assert!(violated(vec![uses(&[3]), starts(1, &[BACK], &[(9, 3)])]).is_empty());
    assert!(violated(vec![uses(&[3]), starts(1, &[], &[(9, 3)])]).is_empty(), "a published port");
    assert_eq!(violated(vec![uses(&[3]), starts(1, &[BACK], &[])]), ["networks"], "it is missing");
    assert_eq!(violated(vec![starts(1, &[BACK], &[(9, 3)])]), ["networks"], "it has no block");
    let elsewhere = vec![uses(&[3, 4]), starts(1, &[BACK], &[(9, 5)])];
    assert_eq!(violated(elsewhere), ["networks"], "another node's block");
    let twice = |between: Vec<Observation>| {
        let mut observed = vec![uses(&[3]), starts(1, &[BACK], &[(9, 3)])];
        observed.extend(runs(A, 1));
        observed.extend(between);
        observed.push(starts(2, &[BACK], &[(9, 3)]));
        violated(observed)
    };
    assert_eq!(twice(Vec::new()), ["networks"], "a running task has this address");
    let ended = vec![became(A, 1, Transition::NotReady), became(A, 1, Transition::Ended)];
    assert!(twice(ended).is_empty(), "the other task has exited");
    let late = [became(A, 1, Transition::NotStarted), became(A, 1, Transition::Started)];
    let mut observed = vec![uses(&[3]), start(A, 1, view()), starts(1, &[BACK], &[(9, 3)])];
    observed.extend(late);
    let mut script = Script::new();
    script.feed(observed).feed([starts(2, &[BACK], &[(9, 3)])]);
    assert!(
        script.violated().is_empty(),
        "it was started by an earlier request and its node does not know yet"
    );
    script.advance(60).feed([starts(3, &[BACK], &[(9, 3)])]);
    assert_eq!(script.violated(), ["networks"], "by now the node knows");
}

#[test]
fn only_a_task_that_lost_its_address_may_be_stopped_or_duplicated() {
    for (blocks, breaks) in [(vec![4], false), (vec![3, 4], true), (Vec::new(), false)] {
        let mut script = Script::new();
        script.feed([uses(&[3]), starts(1, &[BACK], &[(9, 3)])]).feed(runs(A, 1)).advance(1);
        script.feed([uses(&blocks), stop(A, 1, view())]);
        assert_eq!(script.violated().contains(&"make before break"), breaks, "{blocks:?}");
        let mut script = Script::new();
        script.feed([uses(&[3]), starts(1, &[BACK], &[(9, 3)])]).feed(runs(A, 1)).advance(6);
        script.feed([uses(&blocks), start(A, 2, view())]);
        assert_eq!(script.violated().contains(&"adopted"), breaks, "{blocks:?}");
    }
}
