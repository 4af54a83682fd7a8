//! Wall clocks are wrong, and changes are made on those very hosts: whatever a clock shows, all nodes end up
//! with the same services at once, not when the time of the clock that was ahead has come.

use serde_json::json;
use simulations::links::HostIx;
use simulations::operators::service;
use simulations::script::{Script, h};

const HOUR_MS: i64 = 3_600_000;

fn turn(script: &mut Script, host: HostIx, by_ms: i64) {
    script.run.world.turn_clock(host, by_ms);
    script.run.note(simulations::seen::Seen::Disturbed);
}

/// Every host wants this many replicas of its only service.
fn all_want(script: &Script, replicas: u64) -> bool {
    let on = |host: &simulations::host::Host| {
        let process = host.process.as_ref();
        process.map(|process| process.core.services()[0].desired)
    };
    script.run.world.hosts.iter().all(|host| on(host) == Some(replicas))
}

/// The clock-jump scenario in earlier days: what was scaled on a host whose clock was an hour ahead counted there
/// and nowhere else, for an hour; and what was changed there after its clock was set right was refused.
#[test]
fn a_scale_on_a_host_whose_clock_is_an_hour_ahead_counts_everywhere() {
    for hosts in [2, 3, 5] {
        let mut script = Script::of(90 + hosts as u64, hosts);
        let web = script.create_web(4);
        turn(&mut script, h(0), HOUR_MS);
        script.scale(h(0), web, 6).expect("it is taken");
        script.wait("all know of it", 5, |script| all_want(script, 6));
        script.scale(h(1), web, 5).expect("another host writes over it");
        script.wait("all know of it", 5, |script| all_want(script, 5));
        script.scale(h(0), web, 7).expect("and the first over that");
        script.wait("all know of it", 5, |script| all_want(script, 7));
        script.wait_whole(20);
        turn(&mut script, h(0), -HOUR_MS);
        script.scale(h(0), web, 8).expect("its own clock counts again");
        script.wait("all know of it", 5, |script| all_want(script, 8));
        script.wait_whole(20);
        script.pass(60);
        script.done();
    }
}

/// One that starts with a wrong clock learns what the others' show with the rest that it asks for.
#[test]
fn a_host_that_starts_with_its_clock_ahead_is_no_exception() {
    let mut script = Script::of(97, 3);
    let web = script.create_web(4);
    script.kill_shoal(h(1));
    turn(&mut script, h(1), HOUR_MS);
    script.start_shoal(h(1));
    script.pass(10);
    script
        .update(h(1), web, |spec| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["V=2"]))
        .expect("taken");
    let other = script.create(h(1), service("other", "sim/web", 2));
    script.wait_whole(60);
    assert_eq!(script.counts(other).iter().sum::<usize>(), 2);
    script.done();
}

/// Seed 720000414: one of two hosts refused the other's records from the future, and by those that each had, the other had to
/// be empty. They claimed a slot over each other two hundred times a second, so that it never came to serve anywhere.
#[test]
fn two_that_each_want_the_other_empty_do_not_fight_over_slots() {
    let mut script = Script::of(98, 2);
    script.pass(10);
    let cut = script.cut_off(&[h(0)]);
    script.kill_shoal(h(0));
    turn(&mut script, h(0), HOUR_MS);
    script.start_shoal(h(0));
    script.pass(20);
    // Alone it goes by its own clock.
    for (of, availability) in [(0, "pause"), (0, "active"), (1, "drain")] {
        script.availability(h(0), h(of), availability);
    }
    script.availability(h(1), h(0), "drain");
    script.mend(cut);
    script.pass(10);
    let web = script.create(h(1), service("web", "sim/web", 2));
    script.pass(10);
    let before = script.actions().0;
    script.pass(120);
    let starts = script.actions().0 - before;
    assert!(starts < 40, "{starts} starts in two minutes");
    assert_eq!(script.counts(web).iter().sum::<usize>(), 2, "it serves");
    turn(&mut script, h(0), -HOUR_MS);
    script.pass(60);
    script.done();
}

#[test]
fn a_change_stamped_in_the_future_by_an_isolated_host_spreads_and_can_be_overwritten() {
    let mut script = Script::of(99, 3);
    let web = script.create_web(4);
    let cut = script.cut_off(&[h(0)]);
    script.kill_shoal(h(0));
    turn(&mut script, h(0), 24 * HOUR_MS);
    script.start_shoal(h(0));
    script.pass(30);
    script.scale(h(0), web, 6).expect("a host that is alone takes commands");
    turn(&mut script, h(0), -24 * HOUR_MS);
    script.mend(cut);
    script.wait("all know of it", 60, |script| all_want(script, 6));
    script.scale(h(1), web, 5).expect("the register is writable");
    script.wait("all know of it", 5, |script| all_want(script, 5));
    script.wait_whole(60);
    script.done();
}
