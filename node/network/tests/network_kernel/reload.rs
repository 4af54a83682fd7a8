//! Reloading the packet rules does not refuse any connection.

use std::collections::BTreeSet;

use shoal_packet_rules::rules::FAMILIES;

use crate::sandbox::{Host, eventually, name_at};
use crate::{FRONT, VIRTUAL, address, config, testbed};

/// The words of shoal's tables. They are sorted, because the order of chains and elements depends on their history.
fn list_words(host: &Host) -> Vec<String> {
    let tables = FAMILIES.map(|family| host.run(&format!("nft -s list table {family} shoal")));
    let text = tables.concat().replace(',', " ");
    let mut words = Vec::from_iter(text.split_whitespace().map(str::to_owned));
    words.sort();
    words
}

/// The table's handle is new each time it is created.
fn table_handle(host: &Host) -> String {
    host.run("nft -a -t list table ip shoal").lines().next().unwrap().to_owned()
}

#[test]
fn updates_in_place_end_with_the_same_rules_as_a_full_load() {
    let testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let host = &testbed.hosts[0];
    let first_handle = table_handle(host);
    let apply = |round: u8, count: u8| {
        let replicas = Vec::from_iter((round..round + count).map(|n| (1 + n % 2, 30 + n)));
        let mut next = config(1, &replicas);
        next.ingress = vec![next.ingress[0].clone(); 50];
        for (port, ingress) in (9000 + u16::from(round) * 10..).zip(&mut next.ingress) {
            ingress.published = port;
            // Some ports move to another service.
            ingress.service.0 += u128::from(port % (u16::from(round) + 1));
        }
        host.set_config(next);
        let expected = BTreeSet::from_iter(replicas.iter().map(|(on, n)| address(FRONT, *on, *n)));
        eventually("the new rules", || {
            let targets = host.status.borrow().targets.clone();
            if *targets == expected { Ok(()) } else { Err(targets) }
        });
    };
    for (round, count) in (0..).zip([3, 0, 4, 5, 12, 1, 4]) {
        // Other programs' tables are no reason for a full load.
        host.run(&format!("nft add table ip other{round}"));
        host.run(&format!("nft add table inet shoal {{ chain other{round} {{ }} ; }}"));
        apply(round, count);
    }
    assert_eq!(table_handle(host), first_handle);
    let updated = list_words(host);

    host.run("nft add element ip shoal served { 192.0.2.1 }");
    apply(6, 4);
    eventually("the repair", || if table_handle(host) == first_handle { Err(()) } else { Ok(()) });
    assert_eq!(list_words(host), updated);
}

#[test]
fn hooked_chains_outlive_a_change_of_replicas() {
    let testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let host = &testbed.hosts[0];
    // The handle of a table or chain is new each time it is created.
    let handles = || {
        let listed = host.run("nft -a list table ip shoal");
        let kept = listed
            .lines()
            .filter(|line| line.starts_with("table") || line.contains("chain arriving"));
        kept.map(str::to_owned).collect::<Vec<_>>()
    };
    let before = handles();
    for (replicas, answering) in [(&[(2, 20)][..], 1), (&[], 0), (&[(1, 21), (2, 21)], 2)] {
        host.set_config(config(1, replicas));
        eventually("the new rules", || {
            let names = testbed.responders(&testbed.front[0][0], VIRTUAL, 4).unwrap_or_default();
            if names.len() == answering { Ok(()) } else { Err(names) }
        });
    }
    assert_eq!((before.len(), handles()), (2, before));
}

#[test]
fn a_first_packet_that_misses_its_translation_is_dropped_and_not_refused() {
    let mut testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let outside = testbed.sandbox.machine(9);
    // Reproduce the state that a packet sees if the maps are replaced during its lookup.
    testbed.hosts[0].stop();
    let host = &testbed.hosts[0];
    for map in ["virtual", "virtual_here", "published"] {
        host.run(&format!("nft flush map ip shoal {map}"));
    }
    for (from, to) in [
        (&testbed.front[0][0], VIRTUAL),
        (&host.netns, "127.0.0.1:8080"),
        (&outside, "192.168.77.1:8080"),
    ] {
        let error = name_at(from, to).unwrap_err();
        assert!(error.contains("timed out"), "{from} to {to}: {error}");
    }
}
