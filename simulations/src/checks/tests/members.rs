//! Verdicts, removed nodes, outsiders and responses to commands.

use super::*;

#[test]
fn reachable_member_is_not_marked_down() {
    let down =
        |about| Observation::Verdict { host: B, about: NodeId(about), to: MemberState::Down };
    let mut script = Script::new();
    script.advance(30).feed([Observation::ProcessExited { host: C }]).feed([down(3)]);
    assert!(script.violated().is_empty(), "it is gone");
    script
        .feed([Observation::Disturbed, Observation::Partitions(vec![vec![A], vec![B]])])
        .feed([down(1)]);
    assert!(script.violated().is_empty(), "it is partitioned");
    script.feed([Observation::Partitions(vec![vec![A, B]])]).advance(30);
    script.feed([Observation::Lossy(vec![(A, B, 330)]), down(1), Observation::Lossy(Vec::new())]);
    assert!(script.violated().is_empty(), "most round trips fail, and no other host can probe");
    script.feed([down(1)]);
    assert_eq!(script.violated(), ["verdicts"]);
    let mut script = Script::new();
    script.advance(30).feed([Observation::Lossy(vec![(A, B, 330), (A, C, 330)]), down(1)]);
    assert!(script.violated().is_empty(), "the third host has the same loss");
    script.feed([Observation::Lossy(vec![(A, B, 900)]), down(1)]);
    assert_eq!(script.violated(), ["verdicts"], "the third host probes indirectly");
    let mut script = Script::new();
    script.advance(30).feed([Observation::Severed(vec![(A, C)])]);
    script.feed([Observation::Lossy(vec![(A, B, 330)]), down(1)]);
    assert!(script.violated().is_empty(), "the third host has no link to the target");
    script.feed([Observation::Severed(vec![(A, B)]), down(1)]);
    assert_eq!(script.violated(), ["verdicts"], "the third host bridges the severed link");
}

#[test]
fn commands_get_responses_and_a_stable_cluster_accepts_them() {
    let (host, command) = (A, CommandNo(1));
    let sent = || Observation::CommandSent { host, command };
    let answered = |stored| Observation::Replied { host, command, stored };
    let mut script = Script::new();
    script.feed([sent()]).advance(60).feed([answered(true)]).advance(100);
    assert!(script.violated().is_empty());
    script.feed([impaired(A, Component::Disk), Observation::Disturbed, sent(), answered(false)]);
    assert!(script.violated().is_empty(), "a fault has just occurred");
    script.advance(100).feed([sent(), answered(false)]);
    assert_eq!(script.violated(), ["answers"]);
    script.feed([sent()]).advance(100);
    assert_eq!(script.violated(), ["answers"; 2]);
    script.feed([sent(), Observation::ProcessExited { host }]).advance(100);
    assert_eq!(script.violated().len(), 2, "the process died before responding");
}

#[test]
fn removed_node_receives_nothing() {
    let (host, id) = (A, NodeId(9));
    let mut script = Script::new();
    script
        .feed([Observation::NodeRemoved { id }])
        .advance(20)
        .feed([Observation::SentToRemoved { host, id }]);
    assert!(script.violated().is_empty(), "the removal is still propagating");
    script.advance(20).feed([Observation::SentToRemoved { host, id }]);
    assert_eq!(script.violated(), ["expelled"]);
}

#[test]
fn node_without_token_cannot_read_or_change_state() {
    let (host, id) = (A, NodeId(9));
    let violated = |observed: Vec<Observation>| {
        Script::new()
            .feed([Observation::Outsider { host: HostIx(3), id }, Observation::Garbage { id: 77 }])
            .feed(observed)
            .violated()
    };
    let put = |key: u128, writer| {
        let name = (Key { kind: Kind::Service, id: key }, Stamp { ms: 5, counter: 0 }, writer);
        let stored = live_record(name);
        Observation::Written { host, records: vec![stored] }
    };
    assert!(violated(vec![put(1, NodeId(1))]).is_empty());
    for observed in [
        Observation::OutsiderAdmitted { host, id },
        Observation::SentToOutsider { host, id },
        Observation::Verdict { host, about: id, to: MemberState::Alive },
        put(1, id),
        put(77, NodeId(1)),
    ] {
        assert_eq!(violated(vec![observed.clone()]), ["outsiders"], "{observed:?}");
    }
}
