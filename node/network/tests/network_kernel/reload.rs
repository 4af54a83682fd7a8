//! Reloading the packet rules does not refuse any connection.

use crate::sandbox::{eventually, name_at};
use crate::{VIRTUAL, config, testbed};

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
