//! A volume reaches a host that may run its task, even if that changes while no task runs.

use membership::id::ServiceId;
use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::io::volumes::{Position, VolumeMark};
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};
use simulations::world::volumes::VolumeAct;

fn placement(script: &Script, operator: &str, host: u32) -> Value {
    json!({ "Constraints": [format!("node.id{operator}{}", script.id(h(host)))] })
}

/// Runs a database on the hosts that the constraint on `host` allows, and scales it to 0. Also returns the writer.
fn idle_database(operator: &str, host: u32) -> (Script, ServiceId, u32) {
    let mut script = Script::of(7_201, 3);
    let mut db = service("db", "sim/web", 1);
    let options = json!({ "Labels": { "shoal.copies": "1" } });
    db["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([{ "Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": options }]);
    db["TaskTemplate"]["Placement"] = placement(&script, operator, host);
    let id = script.create(h(0), db);
    script.wait_converged(60);
    script.pass(30);
    let writer = (0..3).find(|host| script.counts(id)[*host as usize] == 1).expect("it runs");
    script.scale(h(0), id, 0).expect("the service exists");
    script.pass(30);
    (script, id, writer)
}

fn start_on(mut script: Script, id: ServiceId, host: u32) {
    let placement = placement(&script, "==", host);
    script.update(h(0), id, |spec| spec["TaskTemplate"]["Placement"] = placement).expect("valid");
    script.scale(h(0), id, 1).expect("the service exists");
    script
        .wait("the task runs on the new host", 60, |script| script.counts(id)[host as usize] == 1);
    script.pass(30);
    script.done();
}

#[test]
fn volume_on_an_excluded_host_is_copied_to_an_eligible_one() {
    let (script, id, _) = idle_database("==", 0);
    start_on(script, id, 2);
}

#[test]
fn eligible_host_fetches_from_an_excluded_standby_if_the_writer_was_pruned() {
    let (mut script, id, writer) = idle_database("!=", 2);
    script.run.world.tamper(h(writer), "data", VolumeAct::Prune);
    script.pass(30);
    start_on(script, id, 2);
}

/// A promotion that is interrupted after its term was recorded leaves the writer with a copy from an earlier term. A disk that
/// is restored from a backup has the writer's own data from an earlier term.
#[test]
fn successor_fetches_older_data_from_the_writer() {
    let copy = VolumeMark::Copy(Position { epoch: 1, round: 1 });
    for (mark, own) in [(copy, false), (VolumeMark::Written { epoch: 1 }, true)] {
        let (mut script, id, writer) = idle_database("!=", 2);
        let volumes = &mut script.run.world.hosts[writer as usize].volumes.local;
        let volume = volumes.get_mut("data").unwrap();
        (volume.mark, volume.own) = (Some(mark), own);
        volume.seal.take_if(|_| own);
        script.pass(30);
        let standby = 1 - writer;
        script.run.world.tamper(h(standby), "data", VolumeAct::Prune);
        start_on(script, id, standby);
    }
}

#[test]
fn eligible_host_gets_the_data_of_an_excluded_standby_if_the_writer_is_lost() {
    let (mut script, id, writer) = idle_database("!=", 2);
    script.crash(h(writer));
    let placement = placement(&script, "==", 2);
    script.update(h(2), id, |spec| spec["TaskTemplate"]["Placement"] = placement).expect("valid");
    script.scale(h(2), id, 1).expect("the service exists");
    script.wait("the task runs on the new host", 120, |script| script.counts(id)[2] == 1);
    script.boot(h(writer));
    script.pass(60);
    script.done();
}

#[test]
fn lost_writer_is_waited_for_until_an_operator_removes_it() {
    let (mut script, id, writer) = idle_database("!=", 2);
    let (standby, lost) = (1 - writer, script.id(h(writer)));
    script.crash(h(writer));
    script.crash(h(standby));
    script.boot(h(standby));
    script.scale(h(2), id, 1).expect("the service exists");
    script.pass(60);
    assert_eq!(script.counts(id), [0; 3], "the writer may only be rebooting");

    script.run.operators.remove_node(&mut script.run.world, h(2), lost);
    script.wait("the standby takes over", 20, |script| script.counts(id)[standby as usize] == 1);
    script.done();
}

#[test]
fn a_pending_replica_does_not_name_the_volume_of_another_slot() {
    let mut script = Script::of(7_202, 3);
    (1..3).for_each(|host| script.availability(h(0), h(host), "drain"));
    let mut db = service("db", "sim/web", 2);
    let options = json!({ "Labels": { "shoal.copies": "1" } });
    db["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([{ "Type": "volume", "Source": "data-{{.Task.Slot}}", "Target": "/data", "VolumeOptions": options }]);
    script.create(h(0), db);
    script.pass(60);
    script.crash(h(0));
    script.pass(30);
    script.availability(h(1), h(1), "active");
    script.pass(30);
    let reasons = Vec::from_iter(
        script.tasks(h(1)).into_iter().filter_map(|task| Some(task.status.error?.to_string())),
    );
    let named =
        reasons.iter().filter(|reason| reason.contains("volume data-{{.Task.Slot}} is missing"));
    assert_eq!(named.count(), 2, "{reasons:?}");
}

/// The former writer is down while the volume is removed, with writes that its successor lacks.
#[test]
fn a_move_out_of_the_cluster_keeps_the_writes_that_only_a_down_host_has() {
    for is_move in [true, false] {
        let (mut script, id, _) = idle_database("!=", 2);
        script.scale(h(0), id, 1).expect("the service exists");
        script.pass(30);
        let writer = script.host_of(id);
        script.crash(writer);
        let successor = 1 - writer.i();
        script.wait("the failover", 120, |script| script.counts(id)[successor] == 1);
        script.remove(h(2), id).expect("the service exists");
        script.pass(30);
        let removal =
            Command::RemoveVolume { name: "data".into(), idle_users: Vec::new(), is_move };
        script.command(h(2), removal).expect("no service uses it");
        script.pass(30);
        script.boot(writer);
        script.pass(120);
        for host in &script.run.world.hosts {
            let expected = usize::from(is_move && host.ix == writer);
            assert_eq!(host.volumes.conflict_copies.len(), expected, "{is_move} {:?}", host.ix);
        }
        script.done();
    }
}
