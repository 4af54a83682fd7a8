//! Overload does not feed on itself, and the cost of a change does not grow faster than the cluster.

use membership::member::MemberState;
use membership::time::Millis;
use shoal_core::Settings;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::{At, Span};
use simulations::models::node_factory;
use simulations::run::operators::{OperatorAction, service};
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::{Script, h};

use crate::harness::mutated;

fn running(script: &Script) -> usize {
    script.run.world.hosts.iter().map(|host| script.running(host.ix).len()).sum()
}

/// 24 nodes have 1% of a core each, and a third of them stall for longer than the grace period. The `overload` scenario
/// has a shorter stall.
#[test]
fn starved_cluster_recovers_from_verdicts_while_the_limit_is_on() {
    // A rebalancing move would count as a surplus replica.
    let settings = Settings { rebalance_every: Millis::ZERO, ..node_factory::settings() };
    let mut script = Script::with_settings(&RunSpec::plain(7_001, 24), settings);
    for n in 0..30 {
        script.create(h(0), service(&format!("s{n}"), "sim/web", 4));
    }
    script.wait_converged(60);
    script.pass(60);
    (0..24).for_each(|n| script.run.world.limit_cpu(h(n), Some(10)));
    script.pass(10);
    (0..24).step_by(3).for_each(|n| script.run.world.stall(h(n)));
    script.pass(40);
    (0..24).step_by(3).for_each(|n| script.freeze(h(n), false));
    let sample = |_| {
        script.pass(1);
        running(&script)
    };
    let counts: Vec<usize> = (0..120).map(sample).collect();
    assert!(counts.iter().all(|count| *count <= 180), "{counts:?}");
    assert!(counts[60..].iter().all(|count| *count == 120), "{counts:?}");
    assert!(counts[0] > 120, "the stalled members were declared down: {counts:?}");
}

#[test]
fn stall_within_the_grace_period_moves_nothing_however_often_it_repeats() {
    let mut script = Script::of(7_002, 5);
    script.create_web(10);
    script.pass(60);
    let before = script.actions();
    for _ in 0..6 {
        script.run.world.stall(h(2));
        script.pass(10);
        assert_eq!(script.state_of(h(0), h(2)), Some(MemberState::Unstable));
        script.freeze(h(2), false);
        script.pass(8);
        assert_eq!(script.state_of(h(0), h(2)), Some(MemberState::Alive));
    }
    assert_eq!(script.actions(), before);
    script.done();
}

#[test]
fn replicas_of_a_host_that_still_responds_are_taken_over_gradually() {
    let mut script = Script::of(7_003, 4);
    let id = script.create_web(16);
    script.pass(60);
    (1..4).for_each(|n| script.kill_shoal(h(n)));
    script.pass(31);
    assert_eq!(script.counts(id)[0], 8, "its own four and a budget of four");
    script.pass(10);
    assert_eq!(script.counts(id)[0], 9);
    script.wait("all replicas on the survivor", 120, |script| script.counts(id)[0] == 16);
    script.done();
}

#[test]
fn clean_crash_is_not_throttled() {
    let mut script = Script::of(7_004, 4);
    let id = script.create_web(16);
    script.pass(60);
    (1..4).for_each(|n| script.crash(h(n)));
    script.wait("all replicas on the survivor", 12, |script| script.counts(id)[0] == 16);
    script.done();
}

#[test]
fn record_change_costs_at_most_ten_messages_per_member() {
    for hosts in [8, 16, 40] {
        let mut script = Script::of(7_005, hosts);
        script.create_web(4);
        script.pass(120);
        let mut sent_within_a_minute = |action: Option<OperatorAction>| {
            let sent = |script: &Script| {
                let traffic = script.run.world.traffic;
                let kinds = traffic.kinds().into_iter().filter(|(kind, _)| *kind != "probes");
                kinds.map(|(_, sent)| sent.messages).sum::<u64>()
            };
            let before = sent(&script);
            if let Some(action) = action {
                assert!(script.run.operators.act(&mut script.run.world, 0, &action));
            }
            script.pass(60);
            sent(&script) - before
        };
        let idle = sent_within_a_minute(None);
        let config = OperatorAction::CreateAsset { asset: 1, secret: false, content: 1 };
        // A join changes the same kind of state as a node label.
        for change in [config, OperatorAction::Label { host: 1, on: true }] {
            let extra = sent_within_a_minute(Some(change.clone())).saturating_sub(idle);
            assert!(extra <= 10 * hosts as u64, "{change:?}: {extra} messages for {hosts} members");
        }
    }
}

/// A member that missed a new service would leave its replicas to others, and take them back later.
#[test]
fn pushes_reach_every_member() {
    let mut script = Script::of(7_007, 40);
    script.pass(30);
    for asset in 1..=8 {
        let config = OperatorAction::CreateAsset { asset, secret: false, content: 1 };
        assert!(script.run.operators.act(&mut script.run.world, 0, &config));
        script.run.pass(Span::ms(700));
        let hosts = script.run.world.hosts.iter();
        let counts: Vec<usize> = hosts.map(|host| host.disk.content().records.len()).collect();
        assert_eq!(counts, [counts[0]; 40], "records per disk after config {asset}");
    }
}

#[test]
fn checker_detects_a_verdict_on_a_stalled_member() {
    let mut run = Run::new(&RunSpec::plain(7_006, 3), mutated(Mutation::IgnoresPortChecks));
    run.until(At(60_000_000));
    run.world.stall(h(1));
    run.pass(Span::secs(10));
    let checks: Vec<_> =
        run.finish().violations.iter().map(|violation| violation.check.name()).collect();
    assert_eq!(checks, ["verdicts"; 2]);
}
