//! Acknowledged changes survive the loss of processes, hosts and disks.

use shoal_model::io::command::CommandErrorKind;
use shoal_model::slot::Slot;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

#[test]
fn killing_all_daemons_keeps_every_service_and_container() {
    let mut script = Script::of(41, 3);
    script.create_web(9);
    script.create(h(1), service("other", "sim/web", 4));
    script.wait_converged(30);
    let before = script.running_by_host();
    let actions_before = script.actions();
    (0..3).for_each(|n| script.kill_shoal(h(n)));
    script.pass(30);
    (0..3).for_each(|n| script.start_shoal(h(n)));
    script.pass(30);
    script.wait_converged(1);
    assert_eq!(script.running_by_host(), before);
    assert_eq!(script.actions(), actions_before);
    script.done();
}

#[test]
fn cluster_wide_power_failure_loses_no_service() {
    let mut script = Script::of(42, 5);
    let web = script.create_web(10);
    (0..5).for_each(|n| script.crash(h(n)));
    script.pass(60);
    (0..5).for_each(|n| script.boot(h(n)));
    script.wait_converged(60);
    // Hosts that came up first took over the slots of the later ones; rebalancing then evens the load.
    script.wait("balance", 200, |script| {
        script.check_converged().is_ok() && script.counts(web) == [2; 5]
    });
    script.done();
}

#[test]
fn acknowledged_change_survives_crash_of_the_accepting_host() {
    for seed in 430..440 {
        let mut script = Script::of(seed, 3);
        let web = script.create(h(2), service("web", "sim/web", 3));
        // The host crashes right after the acknowledgement.
        script.crash(h(2));
        script.wait("failover", 30, |script| script.slots(web, &[h(0), h(1)]).len() == 3);
        script.boot(h(2));
        script.wait_converged(60);
        script.done();
    }
}

#[test]
fn full_disk_rejects_a_command_with_a_reason_and_changes_nothing() {
    let mut script = Script::of(44, 3);
    let web = script.create_web(3);
    script.set_disk_full(h(0), true);
    let refused =
        script.try_create(h(0), service("other", "sim/web", 2)).expect_err("the disk is full");
    assert_eq!(refused.kind, CommandErrorKind::NotStored);
    assert!(refused.message.contains("No space left"), "{refused}");
    script.scale(h(1), web, 5).expect("another host accepts it");
    script.wait("the scale-up", 20, |script| script.ready(web) >= 5);
    script.set_disk_full(h(0), false);
    script.wait_converged(30);
    script.pass(30);
    script.done();
}

#[test]
fn changes_after_a_failed_sync_are_accepted_and_durable() {
    let mut script = Script::of(47, 1);
    let web = script.create_web(3);
    script.run.world.hosts[0].disk.sync_fails = true;
    let refused = script.scale(h(0), web, 4).expect_err("the write failed");
    assert_eq!(refused.kind, CommandErrorKind::NotStored);
    script.scale(h(0), web, 5).expect("the store was rewritten");
    script.crash(h(0));
    script.boot(h(0));
    script.wait("five replicas", 60, |script| script.counts(web) == [5]);
    script.done();
}

#[test]
fn retried_edit_is_not_acknowledged_without_a_second_disk() {
    let mut script = Script::of(45, 2);
    let web = script.create_web(2);
    // The peer appears alive, but its disk rejects every write.
    script.set_disk_full(h(1), true);
    let refused = script.scale(h(0), web, 4).expect_err("on one disk only");
    assert_eq!(refused.kind, CommandErrorKind::NotStored);
    let refused = script.scale(h(0), web, 4).expect_err("still on one disk only");
    assert_eq!(refused.kind, CommandErrorKind::NotStored);
    script.set_disk_full(h(1), false);
    script.scale(h(0), web, 4).expect("now on two");
    script.wait_converged(30);
    script.done();
}

#[test]
fn host_with_a_replaced_disk_joins_as_a_new_node() {
    let mut script = Script::of(46, 3);
    let web = script.create_web(6);
    script.crash(h(1));
    script.wait("replaced", 20, |script| script.slots(web, &[h(0), h(2)]).len() == 6);
    script.run.world.replace_disk(h(1));
    script.boot(h(1));
    script.wait("balance over three hosts", 200, |script| {
        script.check_converged().is_ok() && script.counts(web) == [2, 2, 2]
    });
    script.done();
}

#[test]
fn host_with_a_full_disk_does_not_start_removed_slots() {
    let mut script = Script::of(47, 3);
    let [removed, fewer] =
        ["removed", "fewer"].map(|name| script.create(h(0), service(name, "sim/web", 6)));
    script.wait_converged(30);
    let before = script.running(h(2));
    script.set_disk_full(h(2), true);
    script.remove(h(0), removed).unwrap();
    script.scale(h(0), fewer, 3).unwrap();
    script.pass(200);
    assert_eq!(script.running(h(2)), before);
    script.crash(h(0));
    script.wait("the desired replicas", 60, |script| {
        let slots = script.slots(fewer, &[h(1), h(2)]);
        (1..=3).all(|index| slots.contains(&Slot::Index(index)))
    });
    script.set_disk_full(h(2), false);
    script.wait("surplus replicas to stop", 60, |script| {
        script.counts(removed) == [0; 3] && script.ready(fewer) == 3
    });
    script.done();
}
