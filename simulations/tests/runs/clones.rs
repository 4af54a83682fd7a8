//! Two processes with the same key (a cloned disk) outbid each other's incarnation with growing backoff, so an
//! unnoticed clone causes little extra traffic. Only one of the two counts towards a lease.

use membership::member::MemberState;
use simulations::checks::Invariant;
use simulations::kernel::time::Span;
use simulations::run::faults::{Fault, Kind};
use simulations::run::operators::{OperatorAction, ServiceParams};
use simulations::workloads::script::{Script, h};

/// Returns the incarnation stored on each of the two disks.
fn incarnations(script: &Script) -> Vec<u64> {
    let hosts = [1, 4].map(|n| &script.run.world.hosts[n]);
    hosts.map(|host| host.disk.content().incarnation.0).to_vec()
}

/// Counts how often either process raises its incarnation within `secs` seconds.
fn count_increments(script: &mut Script, secs: u64) -> usize {
    let mut before = incarnations(script);
    let mut count = 0;
    for _ in 0..secs * 10 {
        script.run.pass(Span::ms(100));
        let now = incarnations(script);
        count += before.iter().zip(&now).filter(|(before, now)| before != now).count();
        before = now;
    }
    count
}

#[test]
fn clones_back_off_until_one_is_removed() {
    for seed in [5_001, 5_002] {
        let mut script = Script::of(seed, 5);
        script.create_web(10);
        script.pass(30);
        let sent = |script: &Script| script.run.world.traffic.messages;
        let before = sent(&script);
        script.pass(100);
        let baseline = sent(&script) - before;
        let (kind, hosts, lasts_ms) = (Kind::ClonedNode, vec![1, 4], 900_000);
        assert!(script.run.inject(&Fault { kind, hosts, lasts_ms, amount: 0 }));
        let first = count_increments(&mut script, 60);
        assert!(first >= 3, "the clones detect each other: {first}");
        script.pass(240);
        let before = sent(&script);
        let later = count_increments(&mut script, 300);
        let with_clone = (sent(&script) - before) / 3;
        assert!((5..=22).contains(&later), "one increment each per 30 to 60 s: {later}");
        assert!(with_clone < baseline * 2, "{with_clone} messages instead of {baseline}");
        script.pass(310);
        assert_ne!(script.id(h(1)), script.id(h(4)), "the clone got an empty disk");
        script.wait_converged(200);
        script.done();
    }
}

/// Creates a cluster of `members` with a fenced database, and two more hosts that are not members.
fn with_fenced_database(seed: u64, members: u32) -> Script {
    let mut script = Script::of(seed, members as usize + 2);
    for spare in [members, members + 1] {
        script.crash(h(spare));
        script.pass(10);
        let id = script.id(h(spare));
        script.run.operators.remove_node(&mut script.run.world, h(0), id);
    }
    script.pass(10);
    let partition = Some("fenced".to_owned());
    let draft = ServiceParams { partition, copies: 2, ..ServiceParams::web(members.into()) };
    let create = OperatorAction::Create { service: 400, draft };
    assert!(script.run.operators.act(&mut script.run.world, 0, &create));
    script.pass(60);
    script
}

/// Each side of the partition has at least three of the five identities.
#[test]
fn clones_beyond_a_partition_do_not_give_a_fenced_volume_two_writers() {
    for (seed, secs_before_partition) in [(5_010, 0), (5_011, 12), (5_012, 40)] {
        let mut script = with_fenced_database(seed, 5);
        script.run.world.clone_node(h(3), h(5));
        script.run.world.clone_node(h(4), h(6));
        script.pass(secs_before_partition);
        script.isolate(&[h(0), h(5), h(6)]);
        script.pass(90);
        let violations = script.run.finish().violations;
        assert!(
            violations.iter().all(|violation| violation.check != Invariant::FencedData),
            "{violations:#?}"
        );
    }
}

#[test]
fn member_that_moved_to_a_new_address_grants_leases_again() {
    let mut script = with_fenced_database(5_013, 3);
    script.crash(h(1));
    script.run.world.clone_node(h(1), h(3));
    script.pass(60);
    script.crash(h(2));
    script.pass(60);
    let leases = [0, 3].map(|n| &script.run.world.hosts[n].leases);
    let valid = leases.iter().flat_map(|all| all.values()).filter(|until| **until > script.now());
    assert_eq!(valid.count(), 3);
}

#[test]
fn host_that_ran_a_clone_does_not_retire_the_original() {
    let mut script = Script::of(5_014, 6);
    script.crash(h(5));
    script.pass(10);
    let spare = script.id(h(5));
    script.run.operators.remove_node(&mut script.run.world, h(0), spare);
    script.pass(10);
    script.crash(h(1));
    script.run.world.clone_node(h(1), h(5));
    script.pass(12);
    script.run.world.unclone(h(5));
    script.pass(120);
    assert_eq!(script.state_of(h(0), h(1)), Some(MemberState::Down));
}

#[test]
fn moved_member_grants_leases_soon_after_its_original_has_stopped() {
    let mut script = with_fenced_database(5_015, 3);
    script.run.world.clone_node(h(1), h(3));
    script.pass(200);
    script.crash(h(1));
    // The clone's last raise can be up to a minute later.
    script.pass(160);
    script.crash(h(2));
    script.pass(15);
    let leases = [0, 3].map(|n| &script.run.world.hosts[n].leases);
    assert!(leases.iter().flat_map(|all| all.values()).any(|until| *until > script.now()));
}
