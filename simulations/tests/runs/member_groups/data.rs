//! A member stays with its data until an operator replaces it.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::io::command::Command;
use simulations::checks::Invariant;
use simulations::models::links::HostIx;
use simulations::models::volumes::{Entry, NOTHING};
use simulations::run::RunSpec;
use simulations::workloads::script::{Script, h};
use simulations::world::volumes::VolumeAct;

use super::{Group, group_spec};

impl Group {
    fn last_entry(&self, host: HostIx, volume: &str) -> Entry {
        let local = &self.script.run.world.hosts[host.i()].volumes.local;
        local.get(volume).map_or(NOTHING, |volume| volume.last)
    }

    fn hosts_with(&self, volume: &str) -> Vec<HostIx> {
        let hosts = self.script.run.world.hosts.iter().map(|host| host.ix);
        hosts.filter(|host| self.last_entry(*host, volume) != NOTHING).collect()
    }

    /// Whether data that ends with `last` includes the entry.
    fn includes(&self, last: Entry, entry: Entry) -> bool {
        self.script.run.checks.truth.entries.beyond(entry, last).is_some()
    }

    fn leave(&mut self, host: HostIx) -> Result<(), String> {
        let run = &mut self.script.run;
        let number = run.operators.command(&mut run.world, host, Command::Leave { force: false });
        self.script.wait("the reply", 130, |script| script.run.replies.contains_key(&number));
        let reply = self.script.run.replies.remove(&number).unwrap();
        reply.map(drop).map_err(|error| error.message)
    }

    fn has_conflict_copy(&self, host: HostIx, entry: Entry) -> bool {
        let mut copies = self.script.run.world.hosts[host.i()].volumes.conflict_copies.values();
        copies.any(|copy| self.includes(copy.last, entry))
    }
}

fn with_zones(zones: &[&str]) -> Group {
    let mut spec = RunSpec::plain(10_210, zones.len());
    for (host, zone) in spec.hosts.iter_mut().zip(zones) {
        host.zone = (*zone).to_owned();
    }
    Group::start(Script::with(&spec), group_spec("sim/web"))
}

#[test]
fn members_get_separate_zones_and_no_standby_copies() {
    let zones = ["a", "a", "a", "b", "c"];
    let group = with_zones(&zones);
    let hosts = group.hosts();
    assert_eq!(BTreeSet::from(hosts.map(|host| zones[host.i()])).len(), 3);
    for (number, host) in (1..).zip(hosts) {
        assert_eq!(group.hosts_with(&format!("db-{number}")), [host]);
    }
    assert!(!group.warnings(h(0)).contains("group db"), "{}", group.warnings(h(0)));
    group.done();
}

#[test]
fn a_majority_in_one_zone_is_reported() {
    with_zones(&["a", "a", "b"]).assert_warning(h(0), "2 of 3 members are in zone a");
}

#[test]
fn a_drain_moves_a_member_with_its_data_and_leaves_no_copy() {
    let mut group = Group::on(4);
    let [old, other, _] = group.hosts();
    let written = group.last_entry(old, "db-1");
    group.script.availability(other, old, "drain");
    group.wait_with_majority("the move", 240, |group| {
        group.find_host(1).is_some_and(|host| host != old)
    });
    let [new, ..] = group.hosts();
    assert!(group.includes(group.last_entry(new, "db-1"), written));
    group.wait_with_majority("the old copy is removed", 900, |group| {
        group.hosts_with("db-1") == [new]
    });
    group.done();
}

#[test]
fn a_member_waits_for_its_host_even_after_the_removal_of_that() {
    let mut group = Group::on(4);
    let [lost, other, _] = group.hosts();
    group.script.crash(lost);
    group.keep_majority(900);
    let removal =
        Command::RemoveNode { id: group.script.id(lost), force: true, allow_partition: true };
    group.script.command(other, removal).unwrap();
    group.keep_majority(300);
    assert_eq!(group.find_host(1), None);
    let mut errors = group
        .script
        .tasks(other)
        .into_iter()
        .filter_map(|task| Some(task.status.error?.to_string()));
    assert!(errors.any(|error| error.contains("`shoal service replace db.1`")));
    group.replace(other, 1, false).unwrap();
    group.wait_with_majority("the replacement", 120, |group| group.find_host(1).is_some());
    group.script.done();
}

#[test]
fn a_member_keeps_running_and_restarts_in_a_minority() {
    let mut group = Group::on(3);
    let [alone, ..] = group.hosts();
    let tasks = group.script.running(alone);
    group.script.isolate(&[alone]);
    group.script.pass(180);
    let written = group.last_entry(alone, "db-1");
    group.script.pass(5);
    assert!(group.script.running(alone) == tasks && group.last_entry(alone, "db-1") > written);
    group.script.crash(alone);
    group.script.boot(alone);
    let id = group.id;
    group.script.wait("the restart", 240, |script| script.counts(id)[alone.i()] == 1);
    group.done();
}

#[test]
fn a_replaced_member_starts_empty_and_its_old_host_keeps_the_data_unused() {
    for returns_in_isolation in [false, true] {
        let mut group = Group::on(4);
        let [old, other, _] = group.hosts();
        assert!(group.replace(other, 1, false).unwrap_err().contains("is not down"));
        group.script.crash(old);
        let written = group.last_entry(old, "db-1");
        group.script.pass(60);
        group.replace(other, 1, false).unwrap();
        group.wait_with_majority("the replacement", 120, |group| group.find_host(1).is_some());
        let [new, ..] = group.hosts();
        assert!(new != old && !group.includes(group.last_entry(new, "db-1"), written));
        assert!(group.replace(other, 1, false).is_err(), "a repeated command replaces it again");

        let tasks = group.script.running(new);
        let partition = returns_in_isolation.then(|| group.script.isolate(&[old]));
        group.script.boot(old);
        if let Some(partition) = partition {
            // It cannot know of the replacement, and begins a term that is later than the new host's.
            group.script.wait("the old member runs", 240, |script| !script.running(old).is_empty());
            group.script.heal_partition(partition);
        }
        group.wait_with_majority("the conflict copy", 240, |group| {
            group.has_conflict_copy(old, written)
        });
        assert!(group.script.running(old).is_empty() && group.script.running(new) == tasks);
        group.done();
    }
}

#[test]
fn without_a_spare_host_only_a_forced_replacement_of_a_live_member_is_possible() {
    let mut group = Group::on(3);
    let [first, second, third] = group.hosts();
    let written = group.last_entry(first, "db-1");
    group.replace(third, 1, true).unwrap();
    group.wait_with_majority("the replacement", 240, |group| {
        group.has_conflict_copy(first, written) && group.find_host(1) == Some(first)
    });
    assert!(!group.includes(group.last_entry(first, "db-1"), written));

    group.script.crash(second);
    group.script.pass(60);
    assert!(group.replace(third, 2, false).unwrap_err().contains("no other host can take db.2"));
    group.done();
}

#[test]
fn a_scale_down_keeps_the_volumes_and_a_scale_up_finds_them() {
    let mut group = Group::on(4);
    let (hosts, id) = (group.hosts(), group.id);
    let written = group.last_entry(hosts[2], "db-3");
    for replicas in [1, 0] {
        let reply = format!("{:?}", group.script.scale(h(0), id, replicas).unwrap());
        assert_eq!(reply.contains("leaves no majority"), replicas == 1, "{reply}");
        group.script.wait_converged(120);
        group.script.pass(700);
    }
    group.script.scale(h(0), id, 3).unwrap();
    group.script.wait_converged(120);
    assert_eq!(group.hosts(), hosts);
    assert!(group.includes(group.last_entry(hosts[2], "db-3"), written));
    group.done();
}

#[test]
fn replicas_with_standby_copies_become_a_group_and_back_without_a_restart() {
    // As after `shoal deploy`, the labels are on the service. The simulator then knows a replicated volume by its name.
    let source = "db_pvc.{{.Task.Slot}}";
    let copies = json!({ format!("shoal.copies.{source}"): "1", "shoal.copies.failover": "wait" });
    let mut spec = group_spec("sim/web");
    spec["TaskTemplate"]["Placement"] = json!({ "MaxReplicas": 1 });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": source, "Target": "/data" }]);
    spec["Labels"] = copies.clone();
    let mut group = Group::start(Script::of(10_211, 3), spec);
    let tasks = group.script.running_by_host();
    for (labels, holders) in [(json!({ "shoal.group": "true" }), 1), (copies, 2)] {
        group.script.update(h(0), group.id, |spec| spec["Labels"] = labels).unwrap();
        group.wait_with_majority("the copies follow the labels", 900, |group| {
            group.hosts_with("db_pvc.1").len() == holders
        });
        assert_eq!(group.script.running_by_host(), tasks);
    }
    group.done();
}

#[test]
fn a_change_that_would_hide_the_data_is_refused() {
    let mut group = Group::on(3);
    let rename = |spec: &mut Value| {
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] = json!("new-{{.Task.Slot}}");
    };
    let refusal = group.script.update(h(0), group.id, rename).unwrap_err();
    assert!(refusal.message.contains("would start empty"), "{refusal:?}");
    let restore = Command::PromoteVolume { name: "db-1".to_owned(), from: "backup".to_owned() };
    let refusal = group.script.command(group.hosts()[0], restore).unwrap_err();
    assert!(refusal.message.contains("`shoal service scale db=0`"), "{refusal:?}");
    group.script.done();
}

#[test]
fn a_backup_reads_one_member() {
    let mut group = Group::on(3);
    group.script.run.add_backup_target();
    group.script.run.world.backups.failure_rate = 0;
    group.keep_majority(180);
    let series =
        group.script.run.world.backups.stored.iter().map(|backup| backup.job.series.as_str());
    let volumes = BTreeSet::from_iter(series.filter(|name| name.starts_with("volume/")));
    assert_eq!(volumes, BTreeSet::from(["volume/db-1"]));
    group.script.done();
}

/// Crashes the host of member 3 while a spare host has a copy of its volume, and returns a host that is up and the crashed one.
fn crash_during_a_move(group: &mut Group) -> (HostIx, HostIx) {
    let [first, second, third] = group.hosts();
    group.script.availability(second, third, "drain");
    // The copy is made, but the member gets no turn to stop.
    group.script.crash(first);
    group.script.pass(60);
    assert_eq!((group.find_host(3), group.hosts_with("db-3").len()), (Some(third), 2));
    group.script.crash(third);
    group.script.boot(first);
    group.script.pass(90);
    (second, third)
}

fn remove_host(group: &mut Group, on: HostIx, host: HostIx) {
    let id = group.script.id(host);
    group
        .script
        .command(on, Command::RemoveNode { id, force: true, allow_partition: true })
        .unwrap();
    group.script.pass(400);
}

#[test]
fn a_replacement_names_the_host_with_the_copy_of_an_unfinished_move() {
    let mut group = Group::on(5);
    let (other, lost) = crash_during_a_move(&mut group);
    let spare = group.hosts_with("db-3").into_iter().find(|host| *host != lost).unwrap();
    let replace = Command::ReplaceMember { slot: group.member(3), force: false };
    let reply = format!("{:?}", group.script.command(other, replace));
    assert!(reply.contains(&format!("unfinished move on host-{}", spare.i())), "{reply}");
}

#[test]
fn the_copy_of_an_unfinished_move_does_not_succeed_a_member_that_was_scaled_away() {
    let mut group = Group::on(5);
    let (other, lost) = crash_during_a_move(&mut group);
    group.script.scale(other, group.id, 2).unwrap();
    remove_host(&mut group, other, lost);
    group.script.scale(other, group.id, 3).unwrap();
    group.script.pass(120);
    assert_eq!(group.find_host(3), None);
}

#[test]
fn the_copy_of_an_unfinished_move_does_not_succeed_a_member_of_a_removed_group() {
    let mut group = Group::on(5);
    let (other, lost) = crash_during_a_move(&mut group);
    group.script.remove(other, group.id).unwrap();
    remove_host(&mut group, other, lost);
    let spare = group.hosts_with("db-3").into_iter().find(|host| *host != lost).unwrap();
    let refusal = group.leave(spare).unwrap_err();
    assert!(refusal.contains("`shoal volume force-promote db-3`"), "{refusal}");
    group.id = group.script.create(other, group_spec("sim/web"));
    group.script.pass(180);
    assert_eq!([1, 2, 3].map(|number| group.find_host(number).is_some()), [true, true, false]);
}

#[test]
fn a_host_leaves_with_the_volume_of_a_removed_group_once_another_has_all_of_it() {
    let mut group = Group::on(4);
    let [old, other, _] = group.hosts();
    let written = group.last_entry(old, "db-1");
    group.script.remove(other, group.id).unwrap();
    group.script.pass(120);
    group.leave(old).unwrap();
    group.script.pass(120);
    group.id = group.script.create(other, group_spec("sim/web"));
    group.script.wait_converged(240);
    let [new, ..] = group.hosts();
    assert!(new != old && group.includes(group.last_entry(new, "db-1"), written));
}

#[test]
fn a_host_leaves_only_after_its_member_has_moved_with_its_data() {
    let mut group = Group::on(4);
    let [old, second, third] = group.hosts();
    let written = group.last_entry(old, "db-1");
    group.leave(old).unwrap();
    group.wait_with_majority("the move", 60, |group| group.find_host(1).is_some());
    let [new, ..] = group.hosts();
    assert!(new != old && group.includes(group.last_entry(new, "db-1"), written));

    let tasks = group.script.running(third);
    let refusal = group.leave(third).unwrap_err();
    assert!(refusal.contains("could not be handed over"), "{refusal}");
    assert_eq!(group.script.running(third), tasks);

    group.script.scale(second, group.id, 2).unwrap();
    group.script.wait_converged(120);
    let refusal = group.leave(third).unwrap_err();
    assert!(refusal.contains("volume db-3 belongs to the group db"), "{refusal}");

    // A leave is refused only after its timeout, so the check for ordinary commands reports each of the two as late and as
    // rejected. Nothing else may be reported.
    let violations = group.script.run.finish().violations;
    let checks = Vec::from_iter(violations.iter().map(|violation| violation.check));
    assert_eq!(checks, [Invariant::CommandResponses; 4], "{violations:#?}");
}

#[test]
fn a_group_without_volumes_is_warned_of() {
    let mut spec = group_spec("sim/web");
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([]);
    let reply = format!("{:?}", Script::of(10_212, 3).try_create(h(0), spec));
    assert!(reply.contains("no local volume of their own"), "{reply}");
}

#[test]
fn a_group_without_a_readiness_check_is_warned_of() {
    for (test, is_warned) in [(json!(["NONE"]), true), (json!(["CMD", "true"]), false)] {
        let mut spec = group_spec("sim/web");
        spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["Test"] = test;
        let reply = format!("{:?}", Script::of(10_212, 3).try_create(h(0), spec));
        assert_eq!(reply.contains("no readiness probe"), is_warned, "{reply}");
    }
}

/// The checks take restored data for a loss, so this run does not end with their verdict.
#[test]
fn a_restored_group_is_held_until_its_other_members_are_replaced() {
    let mut group = Group::on(3);
    let ([first, second, _], id) = (group.hosts(), group.id);
    group.script.scale(first, id, 0).unwrap();
    group.script.wait_converged(120);
    group.script.pass(30);
    let newer = group.last_entry(second, "db-2");
    let import = group.script.run.world.tamper(first, "db-1", VolumeAct::Import).unwrap();
    group.script.command(first, import).unwrap();
    group.script.pass(30);
    group.script.scale(first, id, 3).unwrap();
    group.script.pass(120);
    assert_eq!(group.script.ready(id), 0);

    let refusal = group.replace(first, 1, true).unwrap_err();
    assert!(refusal.contains("db.1 has the restored data"), "{refusal}");
    for (number, left) in [(2, "db.2, db.3"), (3, "db.3")] {
        let refusal = group.script.command(first, Command::ResumeService { id }).unwrap_err();
        assert!(refusal.message.contains(&format!("the data of {left} is not")), "{refusal:?}");
        let reply = format!("{:?}", group.script.scale(first, id, 3));
        assert!(reply.contains(&format!("Replace {left} with")), "{reply}");
        group.replace(first, number, true).unwrap();
    }
    group.script.command(first, Command::ResumeService { id }).unwrap();
    group.script.wait("all members are ready", 240, |script| script.ready(id) == 3);
    assert_eq!(group.find_host(1), Some(first));
    assert!(group.has_conflict_copy(second, newer));
}

/// Like a restore, this run does not end with the verdict of the checks.
#[test]
fn the_undo_of_a_replacement_does_not_hold_the_group() {
    let mut group = Group::on(3);
    let ([first, _, third], id) = (group.hosts(), group.id);
    let written = group.last_entry(first, "db-1");
    group.replace(third, 1, true).unwrap();
    group.wait_with_majority("the replacement", 240, |group| {
        group.has_conflict_copy(first, written) && group.find_host(1) == Some(first)
    });
    group.script.scale(first, id, 0).unwrap();
    group.script.wait_converged(120);
    group.script.pass(120);
    let copies = &group.script.run.world.hosts[first.i()].volumes.conflict_copies;
    let from = copies.keys().next().unwrap().clone();
    group.script.command(first, Command::PromoteVolume { name: "db-1".to_owned(), from }).unwrap();
    group.script.pass(30);
    let reply = format!("{:?}", group.script.scale(first, id, 3).unwrap());
    assert!(!reply.contains("held after"), "{reply}");
}
