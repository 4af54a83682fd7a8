//! A volume that no task uses outlives the hosts that wrote and copied it.

use membership::id::ServiceId;
use serde_json::{Value, json};
use shoal_model::io::command::{Command, CommandError, Maintenance, Reply};
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::models::volumes::Entry;
use simulations::run::Run;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};
use simulations::world::volumes::VolumeAct;

use crate::harness::{NONE, heal_and_check, mutated, real};

const HOSTS: u32 = 5;

/// A database that has written two volumes, and is scaled to 0.
struct IdleDatabase {
    script: Script,
    id: ServiceId,
    writer: HostIx,
    last: Entry,
}

fn spec(constraints: &[&str]) -> Value {
    let mount = |name| json!({ "Type": "volume", "Source": name, "Target": name, "VolumeOptions": { "Labels": { "shoal.copies": "1" } } });
    let mut db = service("db", "sim/web", 1);
    db["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount("data"), mount("log")]);
    db["TaskTemplate"]["Placement"] = json!({ "Constraints": constraints });
    db
}

impl IdleDatabase {
    fn new(factory: CoreFactory, constraints: &[&str]) -> Self {
        let mut script = Script::unformed(7_301, HOSTS as usize, factory);
        script.pass(20);
        let id = script.create(h(0), spec(constraints));
        script.wait_converged(60);
        script.pass(30);
        let writer =
            (0..HOSTS).map(h).find(|host| script.counts(id)[host.i()] == 1).expect("it runs");
        script.scale(h(0), id, 0).expect("the service exists");
        script.pass(30);
        let last = script.run.world.hosts[writer.i()].volumes.local["data"].last;
        Self { script, id, writer, last }
    }

    /// The running hosts with and without the latest data.
    fn hosts(&self, has_data: bool) -> Vec<HostIx> {
        let found = self.script.run.world.active_hosts().filter(|host| {
            host.volumes.local.get("data").is_some_and(|volume| volume.last == self.last)
                == has_data
        });
        found.map(|host| host.ix).collect()
    }

    fn leave(&mut self, host: HostIx) -> Result<Reply, CommandError> {
        let run = &mut self.script.run;
        let number = run.operators.command(&mut run.world, host, Command::Leave { force: false });
        self.script.wait("the reply", 130, |script| script.run.replies.contains_key(&number));
        self.script.run.replies.remove(&number).expect("it has arrived")
    }
}

#[test]
fn the_hosts_of_a_removed_services_volumes_leave_in_turn() {
    for writer_first in [true, false] {
        let mut db = IdleDatabase::new(real(), &[]);
        db.script.remove(h(0), db.id).unwrap();
        let mut holders = db.hosts(true);
        holders.sort_by_key(|host| (*host == db.writer) != writer_first);
        for host in holders {
            db.leave(host).unwrap();
            assert!(!db.hosts(true).is_empty(), "{host} took the data away");
        }
        db.script.pass(60);
        let holders = db.hosts(true);
        assert_eq!(holders.len(), 2);
        let id = db.script.create(holders[0], spec(&[]));
        db.script.wait("the task runs", 60, |script| script.counts(id).contains(&1));
        db.script.pass(10);
        db.script.done();
    }
}

#[test]
fn a_drain_of_both_hosts_waits_for_a_third_copy() {
    let mut db = IdleDatabase::new(real(), &[]);
    let (operator, writer) = (db.hosts(false)[0], db.script.id(db.writer));
    for host in db.hosts(true) {
        db.script.availability(operator, host, "drain");
    }
    db.script.wait("the drain", 60, |script| {
        script.run.core(operator).pending(Maintenance::Drain(writer)).is_empty()
    });
    assert_eq!(db.hosts(true).len(), 3);
    db.script.done();
}

#[test]
fn a_handover_waits_again_after_either_copy_has_changed() {
    let waits_again = |(on_writer, act)| {
        let mut db = IdleDatabase::new(real(), &[]);
        let writer = db.writer;
        let standby = db.hosts(true).into_iter().find(|host| *host != writer).unwrap();
        db.script.command(writer, Command::PrepareShutdown).unwrap();
        let is_safe = |run: &Run| run.core(writer).pending(Maintenance::Shutdown).is_empty();
        db.script.wait("the handover", 10, |script| is_safe(&script.run));
        db.script.run.world.tamper(if on_writer { writer } else { standby }, "data", act);
        let waits = (0..2_000).any(|_| {
            db.script.run.pass(Span::ms(5));
            !is_safe(&db.script.run)
        });
        // Filling a changed copy again can take 12 s by itself.
        db.script.wait("the next final round", 20, |script| is_safe(&script.run));
        let last = |host: HostIx| db.script.run.world.hosts[host.i()].volumes.local["data"].last;
        waits && last(standby) == last(writer)
    };
    let changes = [(true, VolumeAct::Edit), (false, VolumeAct::Edit), (false, VolumeAct::Prune)];
    assert_eq!(changes.map(waits_again), [true; 3]);
}

#[test]
fn a_shutdown_finds_changes_since_the_last_periodic_inspection() {
    let is_copied = |factory, (on_writer, act)| {
        let mut db = IdleDatabase::new(factory, &[]);
        let writer = db.writer;
        let standby = db.hosts(true).into_iter().find(|host| *host != writer).unwrap();
        db.script.run.world.tamper(if on_writer { writer } else { standby }, "data", act);
        assert!(db.script.run.world.shut_down(writer, Span::secs(60)));
        db.script.wait("the shutdown", 30, |script| !script.run.world.hosts[writer.i()].powered);
        let hosts = &db.script.run.world.hosts;
        let last =
            |host: HostIx| hosts[host.i()].volumes.local.get("data").map(|volume| volume.last);
        (0..HOSTS).map(h).any(|host| host != writer && last(host) == last(writer))
    };
    let changes = [(true, VolumeAct::Edit), (false, VolumeAct::Edit), (false, VolumeAct::Prune)];
    assert_eq!(changes.map(|change| is_copied(real(), change)), [true; 3]);
    assert_eq!(
        changes.map(|change| is_copied(mutated(Mutation::SkipsRecheck), change)),
        [false; 3]
    );
}

#[test]
fn the_only_host_that_may_have_a_volume_does_not_leave() {
    let mut db = IdleDatabase::new(real(), &["node.hostname==host-1"]);
    let refusal = db.leave(db.writer).unwrap_err().message;
    assert!(refusal.starts_with("no other host has the latest data of volume data"), "{refusal}");
    assert_eq!(db.hosts(true), [db.writer]);
}

#[test]
fn a_host_with_a_new_identity_keeps_the_last_copy() {
    let mut db = IdleDatabase::new(real(), &[]);
    db.hosts(true).into_iter().for_each(|host| db.script.crash(host));
    let world = &mut db.script.run.world;
    let volumes = world.hosts[db.writer.i()].volumes.local.clone();
    world.replace_disk(db.writer);
    world.hosts[db.writer.i()].volumes.local = volumes;
    db.script.boot(db.writer);
    db.script.pass(180);
    assert!(db.script.members(db.writer).len() > HOSTS as usize, "it has joined again");
    assert_eq!(db.hosts(true), [db.writer]);
}

#[test]
fn a_volume_that_was_left_behind_rejoins_its_bundle_with_its_data() {
    let mut db = IdleDatabase::new(real(), &[]);
    let (target, id) = (db.hosts(false)[0], db.id);
    let pinned = spec(&[&format!("node.id=={}", db.script.id(target))])["TaskTemplate"].take();
    let mut without_data = pinned.clone();
    without_data["ContainerSpec"]["Mounts"].as_array_mut().unwrap().remove(0);
    let unpinned = json!({ "ContainerSpec": without_data["ContainerSpec"] });
    for template in [spec(&[])["TaskTemplate"].take(), unpinned, without_data, pinned] {
        db.script.update(h(0), id, |spec| spec["TaskTemplate"] = template).unwrap();
        db.script.scale(h(0), id, 1).unwrap();
        db.script.pass(90);
    }
    let run = &db.script.run;
    let last = run.world.hosts[target.i()].volumes.local["data"].last;
    assert!(
        run.checks.truth.entries.beyond(db.last, last).is_some_and(|entries| !entries.is_empty())
    );
    assert!(run.world.hosts.iter().all(|host| host.volumes.conflict_copies.is_empty()));
}

/// Loses the writer, restores old data directories, and imports an archive on the host that lacks the latest data.
/// Returns whether that data has become a conflict copy on the standby.
fn import_after_restore(factory: CoreFactory, importer_has_old_copy: bool) -> bool {
    let mut script = Script::unformed(7_302, 3, factory);
    script.pass(20);
    let mut single = spec(&[]);
    single["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array_mut().expect("a list").pop();
    let id = script.create(h(0), single);
    let run_and_stop = |script: &mut Script, operator: HostIx| {
        // The standby of a large volume that is down is replaced after ten minutes.
        for (replicas, secs) in [(1, 700), (0, 40)] {
            script.scale(operator, id, replicas).expect("the service exists");
            script.pass(secs);
        }
    };
    run_and_stop(&mut script, h(0));
    let hosts = &script.run.world.hosts;
    let backups = Vec::from_iter(hosts.iter().map(|host| host.disk.content().clone()));
    let [mut importer, mut standby] = [None, Some(false)].map(|own| {
        hosts
            .iter()
            .find(|host| host.volumes.local.get("data").map(|volume| volume.own) == own)
            .expect("one of each")
            .ix
    });
    if importer_has_old_copy {
        (importer, standby) = (standby, importer);
        script.crash(importer);
    }
    run_and_stop(&mut script, standby);
    let last = script.run.world.hosts[standby.i()].volumes.local["data"].last;
    for (host, backup) in (0..3).map(h).zip(backups) {
        script.crash(host);
        script.run.world.restore_disk(host, backup);
    }
    [importer, standby].into_iter().for_each(|host| script.boot(host));
    script.pass(30);
    let import = script.run.world.tamper(importer, "data", VolumeAct::Import).expect("it is idle");
    script.command(importer, import).expect("it is accepted");
    script.pass(30);
    run_and_stop(&mut script, importer);
    let volumes = &script.run.world.hosts[standby.i()].volumes;
    assert_ne!(volumes.local["data"].last, last, "the import has reached the standby");
    volumes.conflict_copies.values().any(|copy| copy.last == last && copy.listed)
}

#[test]
fn an_import_keeps_a_standby_copy_that_is_newer_than_the_restored_records() {
    for has_old_copy in [false, true] {
        assert!(import_after_restore(real(), has_old_copy), "{has_old_copy}");
        let mutant = mutated(Mutation::OverwritesUnrecordedTerms);
        assert!(!import_after_restore(mutant, has_old_copy), "{has_old_copy}");
    }
}

#[test]
fn checker_detects_an_idle_volume_without_a_writer() {
    let lose_writer = |factory| {
        let IdleDatabase { mut script, writer, .. } = IdleDatabase::new(factory, &[]);
        script.crash(writer);
        script.run.world.replace_disk(writer);
        script.boot(writer);
        script.pass(60);
        heal_and_check(script.run)
    };
    assert_eq!(lose_writer(real()), NONE);
    assert_eq!(lose_writer(mutated(Mutation::AbandonsIdleVolumes)), ["copies"]);
}

/// Seed 700113: the wait also held up the hosts that shut down at the same time, until their groups lost the majority.
#[test]
fn a_shutdown_does_not_wait_for_the_last_changes_of_a_missing_volume() {
    let mut db = IdleDatabase::new(real(), &[]);
    let (writer, standby) = (db.writer, db.hosts(true).into_iter().find(|host| *host != db.writer));
    db.script.run.world.tamper(writer, "data", VolumeAct::Prune);
    db.script.run.world.tamper(standby.unwrap(), "data", VolumeAct::Prune);
    db.script.kill_shoal(writer);
    db.script.start_shoal(writer);
    db.script.pass(60);
    assert!(db.script.run.world.shut_down(writer, Span::secs(600)));
    db.script.wait("the host to go down", 60, |script| {
        script.run.world.hosts[writer.i()].process.is_none()
    });
}
