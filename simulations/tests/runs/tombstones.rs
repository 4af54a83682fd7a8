//! Tombstones are eventually dropped from every disk, and a node that was down throughout does not resurrect removed
//! records. The test covers days of virtual time, so all periodic work is slowed down; otherwise it would take minutes.

use membership::detector::Timing;
use membership::time::Millis;
use shoal_core::Settings;
use simulations::kernel::time::Span;
use simulations::models::gossip::GossipTiming;
use simulations::models::node_factory;
use simulations::run::RunSpec;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};
use simulations::world::Fidelity;

const HOUR: u64 = 3_600;

fn slow() -> Settings {
    Settings {
        timing: Timing { probe_interval: Millis(5_000), ..Timing::lan() },
        sync_interval: Millis(60_000),
        resync: Millis(600_000),
        rebalance_every: Millis(60_000),
        ..node_factory::settings()
    }
}

/// A cluster whose periodic work is rare enough for days of virtual time.
pub(crate) fn slow_cluster(seed: u64, hosts: usize) -> Script {
    let mut spec = RunSpec::plain(seed, hosts);
    spec.gossip =
        Fidelity::Modelled(GossipTiming { interval: Span::secs(30), ..GossipTiming::default() });
    Script::with_settings(&spec, slow())
}

/// Counts the tombstones and the live records on a host's disk.
fn on_disk(script: &Script, host: u32) -> (usize, usize) {
    let records = &script.run.world.hosts[host as usize].disk.content().records;
    let gone = records.values().filter(|record| record.is_tombstone()).count();
    (gone, records.len() - gone)
}

#[test]
fn tombstones_are_collected_and_a_long_absent_node_resurrects_nothing() {
    let mut script = slow_cluster(71, 3);
    let web = script.create_web(3);
    let other = script.create(h(1), service("other", "sim/web", 3));
    script.wait_converged(60);
    let early = script.create(h(1), service("early", "sim/web", 1));
    script.wait_converged(60);
    script.remove(h(0), early).expect("accepted");
    script.pass(120);
    assert_eq!(on_disk(&script, 2).0, 2, "tombstones for the spec and the count");
    script.crash(h(2));
    script.wait("replaced", 120, |script| script.slots(web, &[h(0), h(1)]).len() == 3);
    script.remove(h(0), other).expect("two hosts are up");
    script.pass(10 * HOUR);
    assert_eq!(on_disk(&script, 0).0, 4, "two hosts know of the second removal");
    script.pass(17 * HOUR);
    // The third host may still hold the removed records, so the tombstones stay although it is down and a day has
    // passed.
    assert_eq!((on_disk(&script, 0).0, on_disk(&script, 1).0), (4, 4));
    script.boot(h(2));
    // Only tombstones remain of the removed services, and the returning host keeps them no longer than the others.
    let live = on_disk(&script, 0).1;
    script.wait("the removal to reach the third host", 600, |script| {
        script.check_converged().is_ok()
            && script.counts(other) == [0, 0, 0]
            && on_disk(script, 2).1 == live
    });
    script.wait("all tombstones to be dropped", 2 * HOUR, |script| {
        (0..3).all(|host| on_disk(script, host) == (0, live))
    });
    // Restarting every node resurrects nothing either.
    (0..3).for_each(|host| script.kill_shoal(h(host)));
    (0..3).for_each(|host| script.start_shoal(h(host)));
    script.pass(3 * HOUR);
    assert_eq!(script.counts(other), [0, 0, 0]);
    assert_eq!(script.ready(web), 3);
    assert!((0..3).all(|host| on_disk(&script, host) == (0, live)));
    assert!(script.now() > simulations::kernel::time::At::ZERO + Span::secs(30 * HOUR));
    script.done();
}
