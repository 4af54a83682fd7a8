//! Removing a member: it is final, also against later records, and works on a member that is running.

use std::collections::BTreeMap;

use membership::clock::Stamp;
use membership::id::NodeId;
use membership::member::MemberState;
use membership::record::{Key, Kind, Record};
use shoal_core::{Admission, AdmissionBody, Input};

use crate::harness::{addr, id, now, records};
use crate::host::Host;

const REMOVED: usize = 2;

fn key() -> Key {
    Key { kind: Kind::Admission, id: id(REMOVED).0 }
}

/// Returns the first of three members, with a service of `replicas` replicas.
fn first_member(replicas: u32) -> Host {
    let disk = records(3, replicas).into_iter().map(|record| (record.key, record)).collect();
    Host::boot(0, disk, BTreeMap::new(), 0, 1)
}

/// Returns an admission record for the removed member, written at `at` over its initial one.
fn admission(state: Admission, writer: NodeId, at: u64) -> Record {
    let first =
        records(3, 0).into_iter().find(|record| record.key == key()).expect("it is a member");
    let body = AdmissionBody {
        v: 1,
        state,
        name: "host-2".to_owned(),
        addr: addr(9),
        since_ms: 1,
        learner: false,
        moved_to: None,
        fingerprint: None,
        behind_nat: false,
        timing_profile: None,
        needs_confirmed_ports: true,
        pool: None,
    };
    Record {
        stamp: Stamp { ms: now(at).wall.0, counter: 0 },
        writer,
        ancestors: vec![first.digest()],
        body: serde_json::to_vec(&body).ok(),
        ..first
    }
}

fn receive(host: &mut Host, from: usize, record: Record) {
    host.receive_records(from, vec![record]);
}

fn is_listed(host: &Host, index: usize) -> bool {
    host.node.members().iter().any(|member| member.id == id(index))
}

fn stored_state(host: &Host) -> Option<Admission> {
    let body: AdmissionBody = serde_json::from_slice(host.disk[&key()].body.as_deref()?).ok()?;
    Some(body.state)
}

#[test]
fn a_removal_wins_over_a_later_admission_in_either_order() {
    for later in [Admission::Admitted, Admission::Left] {
        let both =
            [admission(Admission::Removed, id(1), 1_000), admission(later, id(REMOVED), 2_000)];
        for order in [[0, 1], [1, 0]] {
            let mut host = first_member(0);
            order.iter().for_each(|index| receive(&mut host, 1, both[*index].clone()));
            assert!(!is_listed(&host, REMOVED), "{later:?} {order:?}");
            assert_eq!(host.node.conflicts(), []);
            // The process exits before it has rewritten the removal.
            assert_eq!(stored_state(&host), Some(later));
            let host = host.restart();
            assert!(!is_listed(&host, REMOVED), "{later:?} {order:?}");
            assert_eq!(
                stored_state(&host),
                Some(Admission::Removed),
                "the join policy needs the record itself"
            );
        }
    }
}

#[test]
fn records_from_a_removed_member_are_ignored() {
    let mut host = first_member(0);
    receive(&mut host, 1, admission(Admission::Removed, id(1), 1_000));
    let retaliation = admission(Admission::Removed, id(REMOVED), 2_000);
    receive(&mut host, REMOVED, Record { key: Key { id: id(1).0, ..key() }, ..retaliation });
    assert!(is_listed(&host, 1));
}

#[test]
fn a_member_that_is_not_alive_cannot_declare_this_node_removed() {
    let mut host = first_member(3);
    host.advance(60_000);
    let running = host.running();
    assert!(!running.is_empty());
    host.feed(Input::Removed { by: id(1) });
    host.advance(10_000);
    assert_eq!(host.running(), running);
    assert!(
        host.node.members().iter().any(|member| member.is_me && member.state == MemberState::Alive)
    );
}

#[test]
fn the_refusal_of_a_member_that_has_left_is_ignored() {
    let mut host = first_member(0);
    receive(&mut host, REMOVED, admission(Admission::Left, id(REMOVED), 1_000));
    host.advance(10_000);
    host.feed(Input::Removed { by: id(REMOVED) });
    assert!(!host.warnings.iter().any(|text| text.contains("as removed")), "{:?}", host.warnings);
}

#[test]
fn a_node_that_missed_its_removal_stops_its_tasks_once_a_majority_refuses_it() {
    let mut host = first_member(3);
    host.advance(60_000);
    for (by, running) in [(1, 3), (1, 3), (2, 0)] {
        host.feed(Input::Removed { by: id(by) });
        host.advance(10_000);
        assert_eq!(host.running().len(), running);
    }
    assert!(host.restart().running().is_empty());
}

#[test]
fn the_address_of_a_removed_member_stays_known() {
    let mut host = first_member(0);
    assert!(!host.node.is_known_address(addr(9)) && !host.node.is_known_address(addr(0)));
    receive(&mut host, 1, admission(Admission::Removed, id(1), 1_000));
    assert!(!is_listed(&host, REMOVED) && host.node.is_known_address(addr(9)));
}
