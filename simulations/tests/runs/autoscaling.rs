//! Autoscaling cases that the named scenarios do not cover.

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::io::hosts::LABEL;
use shoal_model::io::volumes::VolumeReport;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::{At, Span};
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::{Script, h};

use crate::harness::{assert_detected, check_names, formed_cluster, mutated, real, reserve_cpu};

/// Runs a service of ten replicas under a load that needs ten, for eight minutes.
fn with_a_steady_load(maker: CoreFactory) -> (Run, u64) {
    let mut run = formed_cluster(91, 3, maker);
    let mut web = service("web", "sim/web", 10);
    web["Labels"] = json!({ "shoal.scale": "2..20" });
    run.operators.create(&mut run.world, h(0), web);
    run.world.set_load("web", 6_000);
    run.pass(Span::secs(480));
    let desired = run.world.autoscaling_samples()[0].desired;
    (run, desired)
}

#[test]
fn checker_detects_scale_down_under_load() {
    let (run, desired) = with_a_steady_load(real());
    assert_eq!(desired, 10);
    assert_eq!(run.finish().violations, []);
    let (run, desired) = with_a_steady_load(mutated(Mutation::ReportsZeroLoad));
    assert!(desired < 10, "{desired}");
    assert_detected(check_names(&run.finish().violations), "load");
}

/// An operator scales down, and a deploy carries its own replica count.
#[test]
fn deploy_does_not_override_the_autoscaled_count() {
    let (mut run, _) = with_a_steady_load(real());
    let id = run.operators.services()[0];
    run.operators.scale(&mut run.world, h(1), id, 3);
    run.operators.update(&mut run.world, h(2), id, |spec| {
        spec["Mode"] = json!({ "Replicated": {} });
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["V=2"]);
    });
    run.pass(Span::secs(30));
    assert_eq!(run.world.autoscaling_samples()[0].desired, 10);
    run.operators.scale(&mut run.world, h(1), id, 14);
    run.pass(Span::secs(100));
    assert_eq!(
        run.world.autoscaling_samples()[0].desired,
        14,
        "a scale-up applies at once and is kept for a while"
    );
    run.pass(Span::secs(400));
    assert_eq!(run.world.autoscaling_samples()[0].desired, 10);
}

/// Three hosts with five spares to provision, and more replicas than the three have capacity for.
fn with_provisioning(maker: CoreFactory) -> Run {
    let mut spec = RunSpec { spare: 5, ..RunSpec::plain(92, 8) };
    for host in &mut spec.hosts[..3] {
        host.labels.insert(LABEL.to_owned(), "3..6".to_owned());
    }
    let mut run = Run::new(&spec, maker);
    run.until(At(10_000_000));
    let mut web = service("web", "sim/web", 20);
    reserve_cpu(&mut web, 1_000_000_000);
    run.operators.create(&mut run.world, h(0), web);
    run.pass(Span::secs(400));
    let id = run.operators.services()[0];
    for replicas in [34, 44] {
        run.operators.scale(&mut run.world, h(1), id, replicas);
        run.pass(Span::secs(400));
    }
    run
}

#[test]
fn checker_detects_premature_deprovisioning() {
    let mut run = with_provisioning(real());
    assert_eq!(run.ready(), 44);
    let id = run.operators.services()[0];
    run.operators.scale(&mut run.world, h(1), id, 10);
    run.pass(Span::secs(2_400));
    let token = run.world.hosts[0].token();
    for deleted in run.world.hosts.iter().filter(|host| host.left) {
        let mut records = deleted.disk.content().records.values();
        let has_token = records.any(|record| {
            let policy = shoal_core::join_policy_of(std::iter::once(record));
            policy.is_some_and(|policy| policy.secrets == token)
        });
        assert!(!token.is_empty() && !has_token, "the disk of {} has the join token", deleted.ix);
    }
    let powered = run.world.hosts.iter().filter(|host| host.powered).count();
    assert_eq!(
        (powered, run.finish().violations),
        (3, vec![]),
        "all provisioned hosts were removed"
    );
    let run = with_provisioning(mutated(Mutation::DeprovisionsWithoutDraining));
    assert_detected(check_names(&run.finish().violations), "hosts");
}

#[test]
fn hosts_with_an_idle_volume_or_a_conflict_copy_are_not_deprovisioned() {
    let mut script = Script { run: with_provisioning(real()) };
    let (web, holder) = (script.run.operators.services()[0], h(3));
    let mut db = service("db", "sim/web", 1);
    mount(&mut db, 1);
    let constraint = format!("node.id=={}", script.id(holder));
    db["TaskTemplate"]["Placement"] = json!({ "Constraints": [constraint] });
    let db = script.create(h(0), db);
    script.wait("the task runs", 60, |script| script.counts(db)[holder.i()] == 1);
    let copy = VolumeReport::ConflictCopy { volume: "old".into(), conflict: "old.kept-1".into() };
    script.command(h(4), Command::Volume(copy)).unwrap();
    script.scale(h(0), db, 0).unwrap();
    script.scale(h(0), web, 10).unwrap();
    script.pass(2_400);
    let powered = script.run.world.hosts.iter().filter(|host| host.powered);
    assert_eq!(Vec::from_iter(powered.map(|host| host.ix)), [0, 1, 2, 3, 4].map(h));
}

#[test]
fn a_provisioned_host_that_is_down_is_deleted_only_if_it_has_no_data_of_its_own() {
    let mut script = Script { run: with_provisioning(real()) };
    for (name, host, copies) in [("replicated", 3, Some(1)), ("plain", 4, None)] {
        let mut db = service(name, "sim/web", 1);
        db["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{ "Type": "volume", "Source": name, "Target": "/d" }]);
        if let Some(copies) = copies {
            mount(&mut db, copies);
        }
        db["TaskTemplate"]["Placement"] =
            json!({ "Constraints": [format!("node.id=={}", script.id(h(host)))] });
        script.create(h(0), db);
    }
    script.pass(60);
    script.crash(h(3));
    script.crash(h(4));
    script.pass(1_000);
    let kept = |script: &Script| {
        let hosts = script.run.core(h(0)).node().provisioned_hosts().hosts;
        hosts
            .iter()
            .filter(|host| host.state == "here" && host.reason.contains("not deleted"))
            .count()
    };
    assert_eq!(kept(&script), 2);
    let plain = script.run.operators.services()[2];
    script.remove(h(0), plain).unwrap();
    script.pass(60);
    assert_eq!(kept(&script), 2, "the volume of a removed service is still data");
    let id = script.id(h(4));
    script.command(h(0), Command::RemoveNode { id, force: true, allow_partition: false }).unwrap();
    script.wait("the deletion", 60, |script| kept(script) == 1);
}

/// Creates a service on a provisioned host, with a volume that has a standby copy if it `is_replicated`.
fn create_database_on(script: &mut Script, host: HostIx, is_replicated: bool) -> ServiceId {
    let mut db = service("db", "sim/web", 1);
    db["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "plain", "Target": "/d" }]);
    if is_replicated {
        mount(&mut db, 1);
    }
    let others = Vec::from_iter((0..6).map(h).filter(|other| *other != host));
    let members = Vec::from_iter(
        others.into_iter().filter(|other| script.run.world.hosts[other.i()].powered),
    );
    members.iter().for_each(|other| script.availability(h(0), *other, "pause"));
    let db = script.create(h(0), db);
    script.wait("the task runs", 60, |script| script.counts(db)[host.i()] == 1);
    members.iter().for_each(|other| script.availability(h(0), *other, "active"));
    script.pass(120);
    db
}

#[test]
fn a_provisioned_host_keeps_the_writes_that_a_failover_has_left_on_it() {
    let mut script = Script { run: with_provisioning(real()) };
    let db = create_database_on(&mut script, h(3), true);
    script.crash(h(3));
    script.pass(1_000);
    assert_eq!(script.ready(db), 1, "the volume has failed over");
    let hosts = script.run.core(h(0)).node().provisioned_hosts().hosts;
    assert!(hosts.iter().any(|host| host.reason.contains("not deleted")), "{hosts:?}");
}

#[test]
fn a_host_with_the_volume_of_a_removed_service_is_not_deprovisioned() {
    let mut script = Script { run: with_provisioning(real()) };
    let web = script.run.operators.services()[0];
    let db = create_database_on(&mut script, h(4), false);
    script.remove(h(0), db).unwrap();
    script.scale(h(0), web, 10).unwrap();
    script.pass(2_400);
    let powered = script.run.world.hosts.iter().filter(|host| host.powered);
    assert_eq!(Vec::from_iter(powered.map(|host| host.ix)), [0, 1, 2, 4].map(h));
}

#[test]
fn a_host_that_could_not_list_its_volumes_is_not_deleted() {
    let mut script = Script { run: with_provisioning(real()) };
    script.engine(h(3), |engine, _, out| engine.hang(out));
    script.pass(20);
    script.crash(h(3));
    script.pass(1_000);
    let hosts = script.run.core(h(0)).node().provisioned_hosts().hosts;
    let is_kept = |reason: &str| reason.contains("not deleted") && reason.contains("has listed");
    assert!(hosts.iter().any(|host| is_kept(&host.reason)), "{hosts:?}");
}
