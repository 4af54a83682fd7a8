//! Changes made on hosts with wrong wall clocks. All nodes converge at once, without waiting for real time to catch up
//! with a clock that was ahead.

use simulations::models::links::HostIx;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

use crate::harness::set_env;

const HOUR_MS: i64 = 3_600_000;

fn shift_clock(script: &mut Script, host: HostIx, by_ms: i64) {
    script.run.world.shift_clock(host, by_ms);
    script.run.note(simulations::world::observation::Observation::Disturbed);
}

/// Returns whether every host has `replicas` as the desired count of the only service.
fn all_desire(script: &Script, replicas: u64) -> bool {
    let mut cores = script.run.world.hosts.iter().map(|host| host.core());
    cores.all(|core| core.is_some_and(|core| core.services()[0].desired == replicas))
}

/// Scaling on a host whose clock is an hour ahead takes effect everywhere, and the host still accepts changes after its
/// clock is corrected.
#[test]
fn scaling_on_a_host_with_a_fast_clock_applies_everywhere() {
    for hosts in [2, 3, 5] {
        let mut script = Script::of(90 + hosts as u64, hosts);
        let web = script.create_web(4);
        shift_clock(&mut script, h(0), HOUR_MS);
        script.scale(h(0), web, 6).expect("accepted");
        script.wait("convergence", 5, |script| all_desire(script, 6));
        script.scale(h(1), web, 5).expect("another host overwrites it");
        script.wait("convergence", 5, |script| all_desire(script, 5));
        script.scale(h(0), web, 7).expect("the first host overwrites that");
        script.wait("convergence", 5, |script| all_desire(script, 7));
        script.wait_converged(20);
        shift_clock(&mut script, h(0), -HOUR_MS);
        script.scale(h(0), web, 8).expect("accepted with a corrected clock");
        script.wait("convergence", 5, |script| all_desire(script, 8));
        script.wait_converged(20);
        script.pass(60);
        script.done();
    }
}

/// A node that starts with a wrong clock learns its peers' time during the initial sync.
#[test]
fn changes_apply_on_a_host_that_starts_with_a_fast_clock() {
    let mut script = Script::of(97, 3);
    let web = script.create_web(4);
    script.kill_shoal(h(1));
    shift_clock(&mut script, h(1), HOUR_MS);
    script.start_shoal(h(1));
    script.pass(10);
    script.update(h(1), web, set_env("V=2")).expect("accepted");
    let other = script.create(h(1), service("other", "sim/web", 2));
    script.wait_converged(60);
    assert_eq!(script.ready(other), 2);
    script.done();
}

/// Seed 720000414: one of two hosts rejects the other's future-dated records, so each considers the other drained. They
/// must not keep outbidding each other's claims (200 times a second), or the slot never serves.
#[test]
fn nodes_that_consider_each_other_drained_do_not_fight_over_slots() {
    let mut script = Script::of(98, 2);
    script.pass(10);
    let partition = script.isolate(&[h(0)]);
    script.kill_shoal(h(0));
    shift_clock(&mut script, h(0), HOUR_MS);
    script.start_shoal(h(0));
    script.pass(20);
    // While isolated, the node uses its own clock.
    for (of, availability) in [(0, "pause"), (0, "active"), (1, "drain")] {
        script.availability(h(0), h(of), availability);
    }
    script.availability(h(1), h(0), "drain");
    script.heal_partition(partition);
    script.pass(10);
    let web = script.create(h(1), service("web", "sim/web", 2));
    script.pass(10);
    let before = script.actions().0;
    script.pass(120);
    let starts = script.actions().0 - before;
    assert!(starts < 40, "{starts} starts in two minutes");
    assert_eq!(script.ready(web), 2, "both replicas are ready");
    shift_clock(&mut script, h(0), -HOUR_MS);
    script.pass(60);
    script.done();
}

#[test]
fn a_change_stamped_in_the_future_by_an_isolated_host_spreads_and_can_be_overwritten() {
    let mut script = Script::of(99, 3);
    let web = script.create_web(4);
    let partition = script.isolate(&[h(0)]);
    script.kill_shoal(h(0));
    shift_clock(&mut script, h(0), 24 * HOUR_MS);
    script.start_shoal(h(0));
    script.pass(30);
    script.scale(h(0), web, 6).expect("an isolated host accepts commands");
    shift_clock(&mut script, h(0), -24 * HOUR_MS);
    script.heal_partition(partition);
    script.wait("convergence", 60, |script| all_desire(script, 6));
    script.scale(h(1), web, 5).expect("the register is writable");
    script.wait("convergence", 5, |script| all_desire(script, 5));
    script.wait_converged(60);
    script.done();
}
