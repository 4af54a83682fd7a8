//! Volumes whose data follows their replica: a database is drained, crashes, returns and is cut off. The healthy cluster loses nothing but the
//! last seconds before the crash, and each way of breaking it is caught by the check that is made for it.

use membership::id::NodeId;
use membership::record::Kind;
use serde::Deserialize;
use serde_json::json;
use simulations::cores;
use simulations::links::{Cut, HostIx};
use simulations::mutants::{Mutation, mutant};
use simulations::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::script::h;
use simulations::seen::Seen;
use simulations::time::{At, Span};
use simulations::volumes::{Mark, Volume, mount, mount_log};
use simulations::world::Maker;
use simulations::world::volumes::{Sloppy, VolumeAct};

fn begin(maker: Maker, sloppy: Option<Sloppy>, partition: &str) -> Run {
    with_database(Run::new(&RunSpec::plain(91, 5), maker), sloppy, partition)
}

fn with_database(mut run: Run, sloppy: Option<Sloppy>, partition: &str) -> Run {
    run.world.sloppy = sloppy;
    run.until(At(10_000_000));
    let mut db = service("db", "sim/web", 1);
    db["Labels"] = json!({ "shoal.partition": partition });
    mount(&mut db, 2);
    if sloppy == Some(Sloppy::TearsGroups) {
        mount_log(&mut db);
    }
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
    run
}

/// Who writes the database now.
fn writer(run: &Run) -> Option<HostIx> {
    let writes = |host: &&simulations::host::Host| {
        host.engine.containers().any(|found| found.is_running() && !found.volumes.is_empty())
    };
    run.world.hosts.iter().find(writes).map(|host| host.ix)
}

#[expect(clippy::print_stdout, reason = "a test that fails shows what was found")]
fn end(mut run: Run) -> Vec<&'static str> {
    run.heal();
    run.demand_liveness();
    let violations = run.finish().violations;
    for violation in &violations {
        println!("{violation}");
    }
    let mut checks: Vec<&'static str> = violations.iter().map(|found| found.check).collect();
    checks.sort();
    checks.dedup();
    checks
}

/// The host that writes is drained, the next one crashes and returns.
fn moved_and_lost(maker: Maker, sloppy: Option<Sloppy>) -> Vec<&'static str> {
    let mut run = begin(maker, sloppy, "fenced");
    for _ in 0..3 {
        if let Some(first) = writer(&run) {
            let id = run.world.hosts[first.i()].id;
            run.operators.availability(&mut run.world, h(0), id, "drain");
            run.pass(Span::secs(60));
            run.operators.availability(&mut run.world, h(0), id, "active");
            run.pass(Span::secs(60));
        }
    }
    if let Some(second) = writer(&run) {
        run.world.power_off(second);
        run.note(Seen::Disturbed);
        run.pass(Span::secs(120));
        run.world.power_on(second);
        run.note(Seen::Disturbed);
        run.pass(Span::secs(60));
    }
    end(run)
}

/// The host that writes is cut off for a while.
fn cut_off(maker: Maker, sloppy: Option<Sloppy>, partition: &str) -> Vec<&'static str> {
    let mut run = begin(maker, sloppy, partition);
    if let Some(first) = writer(&run) {
        let groups = (0..5).map(|n| u8::from(n == first.0)).collect();
        let alone = run.world.cut(Cut::Groups(groups));
        run.note(Seen::Disturbed);
        run.pass(Span::secs(150));
        run.world.mend(alone);
        run.note(Seen::Disturbed);
        run.pass(Span::secs(60));
    }
    end(run)
}

fn real() -> Maker {
    cores::real(cores::settings())
}

#[test]
fn data_follows_a_replica_that_is_drained_or_lost() {
    assert_eq!(moved_and_lost(real(), None), Vec::<&str>::new());
}

#[test]
fn of_a_cluster_in_parts_nothing_is_lost() {
    for partition in ["available", "majority", "fenced"] {
        assert_eq!(cut_off(real(), None, partition), Vec::<&str>::new(), "{partition}");
    }
}

fn broken(how: Mutation) -> Maker {
    mutant(how, cores::settings())
}

/// Another host than this one that writes the database.
fn successor(run: &Run, of: HostIx) -> Option<HostIx> {
    let writes = |host: &&simulations::host::Host| {
        host.ix != of
            && host.engine.containers().any(|found| found.is_running() && !found.volumes.is_empty())
    };
    run.world.hosts.iter().find(writes).map(|host| host.ix)
}

#[test]
fn a_fenced_database_goes_on_elsewhere_within_ten_seconds() {
    let mut run = begin(real(), None, "fenced");
    let first = writer(&run).expect("it runs");
    run.world.power_off(first);
    run.note(Seen::Disturbed);
    let lost = run.world.now;
    while successor(&run, first).is_none() && run.world.now.since(lost) < Span::secs(60) {
        run.pass(Span::ms(500));
    }
    let took = run.world.now.since(lost);
    assert!(took <= Span::secs(10), "{took}");
    assert_eq!(end(run), Vec::<&str>::new());
}

/// Where the databases lie after a host was lost and has been back for a while.
fn after_a_return(maker: Maker) -> (Vec<usize>, Run) {
    let mut run = Run::new(&RunSpec::plain(94, 3), maker);
    run.until(At(10_000_000));
    let mut db = service("db", "sim/web", 3);
    mount(&mut db, 2);
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
    run.world.power_off(h(1));
    run.note(Seen::Disturbed);
    run.pass(Span::secs(60));
    run.world.power_on(h(1));
    run.note(Seen::Disturbed);
    run.pass(Span::secs(400));
    let on = |host: &simulations::host::Host| {
        host.engine.containers().filter(|found| found.is_running()).count()
    };
    (run.world.hosts.iter().map(on).collect(), run)
}

#[test]
fn a_host_that_comes_back_is_handed_a_database_again_with_all_its_data() {
    let (counts, run) = after_a_return(real());
    assert_eq!(counts, [1, 1, 1]);
    assert_eq!(end(run), Vec::<&str>::new());
    let (counts, _) = after_a_return(broken(Mutation::NeverEvensOut));
    assert_eq!(counts[1], 0);
}

/// Seed 1099511628042: the cut ended while the new database was starting, and the old one, which served, wrote on.
#[test]
fn who_began_last_to_write_a_fenced_database_goes_on_with_it() {
    let mut run = Run::new(&RunSpec::plain(92, 5), real());
    run.until(At(10_000_000));
    let mut db = service("db", "sim/web", 1);
    db["Labels"] = json!({ "shoal.partition": "fenced" });
    // It takes seconds to be ready.
    db["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = json!({ "Test": ["CMD", "true"] });
    mount(&mut db, 2);
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
    let first = writer(&run).expect("it runs");
    let groups = (0..5).map(|n| u8::from(n == first.0)).collect();
    let alone = run.world.cut(Cut::Groups(groups));
    run.note(Seen::Disturbed);
    let cut = run.world.now;
    while successor(&run, first).is_none() && run.world.now.since(cut) < Span::secs(60) {
        run.pass(Span::ms(50));
    }
    let second = successor(&run, first).expect("it runs elsewhere");
    run.world.mend(alone);
    run.note(Seen::Disturbed);
    run.pass(Span::secs(60));
    assert_eq!(writer(&run), Some(second));
    assert_eq!(end(run), Vec::<&str>::new());
}

/// The writer comes back after a power cut of all hosts, and is drained a moment after it has begun to write again. Who follows it has
/// heard in between that nobody wrote.
#[test]
fn who_has_just_begun_to_write_again_gives_that_too() {
    for wait in 0..6 {
        let mut run = begin(real(), None, "fenced");
        let first = writer(&run).expect("it runs");
        let hosts: Vec<HostIx> = run.world.hosts.iter().map(|host| host.ix).collect();
        hosts.iter().for_each(|host| run.world.power_off(*host));
        run.pass(Span::secs(2));
        hosts.iter().filter(|host| **host != first).for_each(|host| run.world.power_on(*host));
        run.pass(Span::secs(10));
        run.world.power_on(first);
        run.note(Seen::Disturbed);
        let on = run.world.now;
        while writer(&run).is_none() && run.world.now.since(on) < Span::secs(60) {
            run.pass(Span::ms(100));
        }
        assert_eq!(writer(&run), Some(first));
        run.pass(Span::ms(1_000 * wait));
        let id = run.world.hosts[first.i()].id;
        run.operators.availability(&mut run.world, h(0), id, "drain");
        run.pass(Span::secs(60));
        assert!(writer(&run).is_some_and(|second| second != first), "{wait}");
        let kept = run.world.hosts.iter().flat_map(|host| host.volumes.kept.keys());
        assert_eq!(kept.collect::<Vec<_>>(), Vec::<&String>::new(), "{wait}");
        assert_eq!(end(run), Vec::<&str>::new(), "{wait}");
    }
}

/// What is written down of the copies of a volume.
#[derive(Debug, Default, PartialEq, Deserialize)]
struct Copies {
    copies: Vec<NodeId>,
    whole: Vec<NodeId>,
}

fn copies(run: &Run, at: HostIx) -> Copies {
    let records = &run.world.hosts[at.i()].disk.content().records;
    let volume = records.iter().find(|(key, _)| key.kind == Kind::Volume);
    let body = volume.and_then(|(_, record)| record.body.clone()).unwrap_or_default();
    serde_json::from_slice(&body).unwrap_or_default()
}

/// Another host is to keep the only copy, and has just got it when the one before may go on with its own, which is older. Then the writer
/// is lost.
#[test]
fn who_kept_a_copy_until_a_moment_ago_is_asked_too() {
    let mut tried = 0;
    for wait in 0..8 {
        let mut run = Run::new(&RunSpec::plain(93, 5), real());
        run.until(At(10_000_000));
        let mut db = service("db", "sim/web", 1);
        mount(&mut db, 1);
        run.operators.create(&mut run.world, h(0), db);
        run.pass(Span::secs(60) + Span::ms(600 * wait));
        let first = writer(&run).expect("it runs");
        let ids = run.world.hosts.iter().map(|host| (host.ix, host.id)).collect::<Vec<_>>();
        let before = copies(&run, first);
        let (keeper, id) = *ids.iter().find(|(_, id)| before.whole == [*id]).expect("one has it");
        let has = |run: &Run, ix: HostIx| {
            let mut here = run.world.hosts[ix.i()].volumes.here.values();
            here.find(|volume| matches!(volume.mark, Some(Mark::Copy(_)))).map(|volume| volume.last)
        };
        let others: Vec<HostIx> =
            ids.iter().map(|(ix, _)| *ix).filter(|ix| ![first, keeper].contains(ix)).collect();
        let newest = |run: &Run| others.iter().filter_map(|ix| has(run, *ix)).max();
        run.operators.availability(&mut run.world, h(0), id, "drain");
        let drained = run.world.now;
        while newest(&run).is_none() && run.world.now.since(drained) < Span::secs(60) {
            run.pass(Span::ms(20));
        }
        run.operators.availability(&mut run.world, h(0), id, "active");
        run.pass(Span::ms(200));
        let older = copies(&run, first) == before && has(&run, keeper) < newest(&run);
        tried += usize::from(older);
        run.world.power_off(first);
        run.note(Seen::Disturbed);
        run.pass(Span::secs(60));
        assert_eq!(end(run), Vec::<&str>::new(), "{wait}");
    }
    assert!(tried > 0, "the one that kept it on always had as much");
}

#[test]
fn a_fenced_database_that_is_cut_off_for_a_moment_stands_still_and_is_not_stopped() {
    let mut run = begin(real(), None, "fenced");
    let first = writer(&run).expect("it runs");
    let tasks = |run: &Run| run.world.writers(first).into_keys().collect::<Vec<_>>();
    let before = tasks(&run);
    let groups = (0..5).map(|n| u8::from(n == first.0)).collect();
    let alone = run.world.cut(Cut::Groups(groups));
    run.note(Seen::Disturbed);
    run.pass(Span::ms(4_500));
    let still = run.world.hosts[first.i()].leases.values().all(|until| *until < run.world.now);
    run.world.mend(alone);
    run.note(Seen::Disturbed);
    run.pass(Span::secs(30));
    let goes_on = run.world.hosts[first.i()].leases.values().all(|until| *until > run.world.now);
    assert!(still && goes_on, "{still} {goes_on}");
    assert_eq!(tasks(&run), before);
    assert_eq!(end(run), Vec::<&str>::new());
}

/// The host that writes is cut off while its shoal is slow or stands still, and clocks jump.
#[test]
fn fenced_data_has_one_writer_whatever_is_slow_or_stands_still() {
    for (slow, frozen, jump) in
        [(Span::ms(200), false, 0), (Span::ZERO, true, 0), (Span::ms(50), false, -3_600_000)]
    {
        let mut run = begin(real(), None, "fenced");
        let first = writer(&run).expect("it runs");
        let groups = (0..5).map(|n| u8::from(n == first.0)).collect();
        run.world.slow_down(first, slow);
        let alone = run.world.cut(Cut::Groups(groups));
        run.world.freeze(first, frozen);
        run.world.hosts[first.i()].clock_off_ms += jump;
        run.note(Seen::Disturbed);
        run.pass(Span::secs(40));
        assert!(successor(&run, first).is_some(), "{slow} {frozen} {jump}");
        run.world.mend(alone);
        run.world.freeze(first, false);
        run.world.slow_down(first, Span::ZERO);
        run.note(Seen::Disturbed);
        run.pass(Span::secs(60));
        assert_eq!(end(run), Vec::<&str>::new(), "{slow} {frozen} {jump}");
    }
}

/// While the database is scaled to nothing, its writer's folder becomes what `spoil` makes of one that it had a minute earlier.
fn spoilt(sloppy: Option<Sloppy>, spoil: fn(Volume) -> Option<Volume>) -> Vec<&'static str> {
    let mut run = begin(real(), sloppy, "fenced");
    let (first, db) = (writer(&run).expect("it runs"), run.operators.services()[0]);
    let earlier = run.world.hosts[first.i()].volumes.here["db-1"];
    for replicas in [0, 1, 0] {
        run.operators.scale(&mut run.world, h(0), db, replicas);
        run.pass(Span::secs(20));
    }
    run.world.spoil_volume(first, "db-1", spoil(earlier));
    // Those that keep copies come anew, and know nothing of their age.
    for ix in 0..5 {
        run.world.kill_process(h(ix), Some(Span::secs(1)));
    }
    run.note(Seen::Disturbed);
    run.pass(Span::secs(120));
    run.operators.scale(&mut run.world, h(0), db, 1);
    run.pass(Span::secs(60));
    end(run)
}

#[test]
fn a_writer_whose_folder_is_gone_unsynced_or_old_takes_a_copy_back() {
    let unsynced = |earlier| Some(Volume { mark: Some(Mark::Filling), ..earlier });
    for spoil in [|_| None, unsynced, Some] as [fn(Volume) -> Option<Volume>; 3] {
        assert_eq!(spoilt(None, spoil), Vec::<&str>::new());
        let checks = spoilt(Some(Sloppy::TrustsItsFolder), spoil);
        assert!(checks.contains(&"kept data"), "{checks:?}");
    }
}

/// A lost writer comes back, and its process ends as soon as it has set its data aside.
#[test]
fn what_one_process_has_set_aside_the_next_one_lists() {
    let found = |sloppy| {
        let mut run = begin(real(), sloppy, "fenced");
        let first = writer(&run).expect("it runs");
        run.world.power_off(first);
        run.note(Seen::Disturbed);
        run.pass(Span::secs(60));
        run.world.power_on(first);
        run.note(Seen::Disturbed);
        let on = run.world.now;
        while run.world.hosts[first.i()].volumes.kept.is_empty() {
            assert!(run.world.now.since(on) < Span::secs(60), "nothing is set aside");
            run.pass(Span::ms(1));
        }
        run.world.power_off(first);
        run.note(Seen::Disturbed);
        end(run)
    };
    assert_eq!(found(None), Vec::<&str>::new());
    assert_eq!(found(Some(Sloppy::ForgetsWhatItKept)), ["kept data"]);
}

#[test]
fn one_that_takes_old_data_is_seen() {
    let checks = moved_and_lost(broken(Mutation::TakesOldData), None);
    assert!(checks.contains(&"newest data"), "{checks:?}");
}

#[test]
fn one_that_keeps_no_copies_is_seen() {
    let checks = moved_and_lost(broken(Mutation::KeepsNoCopies), None);
    assert!(checks.contains(&"copies"), "{checks:?}");
}

#[test]
fn one_whose_peers_confirm_what_they_never_wrote_begins_too_soon() {
    let checks = moved_and_lost(broken(Mutation::ConfirmsUnread), None);
    assert!(checks.contains(&"tenure"), "{checks:?}");
}

#[test]
fn one_that_overlooks_the_fence_writes_twice() {
    let checks = cut_off(broken(Mutation::OverlooksPartition), None, "fenced");
    assert!(checks.contains(&"fenced data"), "{checks:?}");
}

#[test]
fn one_that_hides_what_was_set_aside_is_seen() {
    let checks = cut_off(broken(Mutation::HidesAsides), None, "available");
    assert!(checks.contains(&"kept data"), "{checks:?}");
}

#[test]
fn a_driver_that_is_sloppy_is_seen() {
    for (how, check) in [(Sloppy::SendsSeldom, "lost data"), (Sloppy::NeverRests, "silence")] {
        let checks = moved_and_lost(real(), Some(how));
        assert!(checks.contains(&check), "{how:?}: {checks:?}");
    }
    let checks = cut_off(real(), Some(Sloppy::NeverStandsStill), "fenced");
    assert!(checks.contains(&"fenced data"), "{checks:?}");
    for (how, check) in [(Sloppy::KeepsNothing, "kept data"), (Sloppy::WritesBeneath, "history")] {
        let checks = cut_off(real(), Some(how), "available");
        assert!(checks.contains(&check), "{how:?}: {checks:?}");
    }
}

#[test]
fn a_failover_to_volumes_of_different_moments_is_detected() {
    let checks = moved_and_lost(real(), Some(Sloppy::TearsGroups));
    assert!(checks.contains(&"history"), "{checks:?}");
}

/// Every standby copy is damaged, and some minutes later the writer is drained.
fn drain_to_damaged_copies(sloppy: Option<Sloppy>, damage: VolumeAct) -> Vec<&'static str> {
    let mut run = begin(real(), sloppy, "fenced");
    let first = writer(&run).expect("it runs");
    for standby in (0..5).map(h).filter(|host| *host != first) {
        run.world.tamper(standby, "db-1", damage);
    }
    run.pass(Span::secs(200));
    let id = run.world.hosts[first.i()].id;
    run.operators.availability(&mut run.world, h(0), id, "drain");
    run.pass(Span::secs(60));
    assert!(successor(&run, first).is_some());
    end(run)
}

#[test]
fn damaged_standby_copies_are_repaired_before_a_planned_move() {
    for (damage, mutant, check) in [
        (VolumeAct::Edit, Sloppy::IgnoresSeals, "kept data"),
        (VolumeAct::Corrupt, Sloppy::SkipsVerification, "verified data"),
    ] {
        assert_eq!(drain_to_damaged_copies(None, damage), Vec::<&str>::new());
        let checks = drain_to_damaged_copies(Some(mutant), damage);
        assert!(checks.contains(&check), "{mutant:?}: {checks:?}");
    }
}

#[test]
fn a_takeover_on_a_host_without_data_fetches_it_from_the_writer() {
    let mut run = begin(real(), None, "available");
    let (first, db) = (writer(&run).expect("it runs"), run.operators.services()[0]);
    run.operators.scale(&mut run.world, h(0), db, 0);
    run.pass(Span::secs(20));
    let has_copy = |host: &HostIx| run.world.hosts[host.i()].volumes.here.contains_key("db-1");
    let (holders, empty): (Vec<HostIx>, Vec<HostIx>) = (0..5).map(h).partition(has_copy);
    holders.iter().filter(|host| **host != first).for_each(|host| run.world.power_off(*host));
    run.world.tamper(first, "db-1", VolumeAct::Edit);
    let edited = run.world.hosts[first.i()].volumes.here["db-1"].last;
    let take = run.world.tamper(empty[0], "db-1", VolumeAct::Take).expect("a command");
    run.operators.command(&mut run.world, empty[0], take);
    run.pass(Span::secs(60));
    let taken = run.world.hosts[empty[0].i()].volumes.here.get("db-1");
    assert_eq!(taken.map(|volume| volume.last), Some(edited));
    run.operators.scale(&mut run.world, empty[0], db, 1);
    assert_eq!(end(run), Vec::<&str>::new());
}

#[test]
fn a_conflict_copy_is_listed_again_after_all_stores_were_restored() {
    let mut run = begin(real(), None, "fenced");
    let first = writer(&run).expect("it runs");
    let backups: Vec<_> = run.world.hosts.iter().map(|it| it.disk.content().clone()).collect();
    for standby in (0..5).map(h).filter(|host| *host != first) {
        run.world.tamper(standby, "db-1", VolumeAct::Edit);
    }
    run.pass(Span::secs(30));
    assert!(run.world.hosts.iter().any(|host| !host.volumes.kept.is_empty()));
    for (host, backup) in (0..5).map(h).zip(backups) {
        run.world.power_off(host);
        run.world.restore_disk(host, backup);
    }
    run.note(Seen::Disturbed);
    assert_eq!(end(run), Vec::<&str>::new());
}

#[test]
fn a_standby_that_crashes_in_its_promotion_still_has_a_valid_copy() {
    let mut run = begin(real(), None, "available");
    let first = writer(&run).expect("it runs");
    run.world.power_off(first);
    run.note(Seen::Disturbed);
    let volume =
        |run: &Run, host: HostIx| run.world.hosts[host.i()].volumes.here.get("db-1").copied();
    let is_marked = |it: Volume| matches!(it.mark, Some(Mark::Written { .. }));
    let lost_at = run.world.now;
    let second = loop {
        assert!(run.world.now.since(lost_at) < Span::secs(60), "no standby is promoted");
        run.pass(Span::us(100));
        let mut others = (0..5).map(h).filter(|host| *host != first);
        if let Some(host) = others.find(|host| volume(&run, *host).is_some_and(is_marked)) {
            break host;
        }
    };
    (0..5).map(h).for_each(|host| run.world.power_off(host));
    run.world.power_on(second);
    run.note(Seen::Disturbed);
    run.pass(Span::secs(400));
    assert_eq!(writer(&run), Some(second));
    assert_eq!(end(run), Vec::<&str>::new());
}

#[test]
fn hosts_that_join_a_minority_partition_do_not_give_it_a_lease() {
    let spec = RunSpec { spare: 5, ..RunSpec::plain(91, 10) };
    let mut run = with_database(Run::new(&spec, real()), None, "fenced");
    let first = writer(&run).expect("it runs");
    // A standby is in the minority. New hosts join through one of the first three.
    let is_standby =
        |host: HostIx| host != first && run.world.hosts[host.i()].volumes.here.contains_key("db-1");
    let mut minority: Vec<HostIx> = (0..5).map(h).filter(|host| *host != first).collect();
    minority.sort_by_key(|host| !is_standby(*host));
    minority.truncate(2);
    assert!(is_standby(minority[0]) && minority.iter().any(|host| host.0 < 3), "{minority:?}");
    let groups = (0..10).map(|n| u8::from(n >= 5 || minority.contains(&h(n)))).collect();
    run.world.cut(Cut::Groups(groups));
    (5..10).for_each(|n| run.world.join(h(n)));
    run.note(Seen::Disturbed);
    run.pass(Span::secs(120));
    assert_eq!((writer(&run), successor(&run, first)), (Some(first), None));
    assert_eq!(end(run), Vec::<&str>::new());
}

#[test]
fn hosts_that_joined_a_healthy_cluster_count_towards_a_lease() {
    let spec = RunSpec { spare: 3, ..RunSpec::plain(91, 5) };
    let mut run = with_database(Run::new(&spec, real()), None, "fenced");
    (2..5).for_each(|n| run.world.join(h(n)));
    run.note(Seen::Disturbed);
    run.pass(Span::secs(300));
    // One of the two founders is no majority of the founders.
    let first = writer(&run).expect("it runs");
    let lost = if first == h(0) { h(1) } else { h(0) };
    run.world.power_off(lost);
    run.note(Seen::Disturbed);
    run.pass(Span::secs(60));
    assert_eq!(writer(&run), Some(first));
    assert_eq!(end(run), Vec::<&str>::new());
}
