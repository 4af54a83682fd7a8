//! Failover and fencing in a minority partition.

use super::*;

fn partition() -> [Observation; 2] {
    [Observation::Disturbed, Observation::Partitions(vec![vec![A], vec![B, C]])]
}

#[test]
fn a_minority_takes_no_majority_service_over() {
    let majority = OwnView { partition: Partition::Majority, ..view() };
    let mut script = Script::new();
    script.feed(partition()).advance(20).feed([start(B, 1, majority.clone())]);
    assert!(script.violated().is_empty(), "the majority may take over");
    script.feed([start(A, 2, majority.clone())]);
    assert_eq!(script.violated(), ["minority"]);
    let mut script = Script::new();
    script.feed([claim(1)]).feed(partition()).advance(20).feed([start(A, 2, majority.clone())]);
    assert!(script.violated().is_empty(), "it restarts its own slot");
    script
        .feed([Observation::ClaimWithdrawn { host: A, slot_id: slot_id() }, start(A, 3, majority)]);
    assert_eq!(script.violated(), ["minority"], "the slot is no longer its own");
}

#[test]
fn minority_stops_fenced_replicas() {
    let fenced = OwnView { partition: Partition::Fenced, ..view() };
    let mut script = Script::new();
    let runs = || {
        [
            start(A, 1, fenced.clone()),
            became(A, 1, Transition::Started),
            became(A, 1, Transition::Ready),
        ]
    };
    script.feed(runs()).advance(200);
    assert!(script.violated().is_empty());
    script.feed(partition()).advance(35);
    assert!(script.violated().is_empty(), "within the fencing delay");
    script.advance(20);
    assert_eq!(script.violated(), ["minority"]);
    let mut script = Script::new();
    script.feed(runs()).feed(partition());
    for incarnation in 2..6 {
        let again = boots(A, incarnation);
        script.advance(35).feed([again]);
    }
    assert!(script.violated().is_empty(), "no process has been in the minority for long");
    // Reinstalled while unreachable: the node first knows only itself, then learns of another member.
    let admitted = |id| {
        let name = (Key { kind: Kind::Admission, id }, Stamp { ms: 5, counter: 0 }, NodeId(1));
        let records = vec![live_record(name)];
        Observation::Written { host: A, records }
    };
    let mut script = Script::new();
    script.feed(partition()).feed([admitted(1)]);
    script.feed(runs()).advance(200);
    assert!(script.violated().is_empty(), "a complete cluster in its own view");
    script.feed([admitted(2)]).advance(35);
    assert!(script.violated().is_empty(), "the fencing delay starts now");
    script.advance(20);
    assert_eq!(script.violated(), ["minority"]);
}
