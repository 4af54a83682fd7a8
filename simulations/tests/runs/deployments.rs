//! Probes, held updates, predeploy jobs, canaries and scaling to zero.
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

use membership::id::ServiceId;
use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::reason::Reason;
use shoal_model::spec::registry_auth::{AuthChange, RegistryAuth};
use shoal_model::spec::routes::PORTS_LABEL;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::update::{DEFAULT_WATCH, WATCH_LABEL};
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::run::faults::{Fault, Kind};
use simulations::run::operators::{Features, OperatorAction, ServiceParams, service};
use simulations::run::{RunSpec, RunStep, StepAction};
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::{Script, h};
use simulations::world::requests::BROKEN_IMAGE;

use crate::harness::{mutated, real};

/// Three hosts that serve HTTP, with one converged service.
fn deploy(seed: u64, features: Features, replicas: u64) -> (Script, ServiceId) {
    let mut spec = RunSpec::plain(seed, 3);
    spec.engine.image_faults = false;
    spec.hosts
        .iter_mut()
        .for_each(|host| _ = host.labels.insert(PORTS_LABEL.to_owned(), "80".to_owned()));
    let mut script = Script::with(&spec);
    let id = script.create(
        h(0),
        ServiceParams { features: Some(features), ..ServiceParams::web(replicas) }.spec("web"),
    );
    script.wait("all replicas", 90, |script| versions(script, "web").len() as u64 == replicas);
    script.pass(5);
    (script, id)
}

/// The images of a service's ready containers, sorted.
pub(crate) fn versions(script: &Script, name: &str) -> Vec<String> {
    let containers = script.run.world.containers();
    let own = containers.filter(|container| container.service_name == name && container.is_ready());
    let mut all = Vec::from_iter(
        own.filter_map(|container| container.version.split('"').nth(1)).map(str::to_owned),
    );
    all.sort();
    all
}

pub(crate) fn image(name: &str) -> impl FnOnce(&mut Value) {
    move |spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = name.into()
}

pub(crate) fn status(script: &Script, id: ServiceId) -> String {
    let on = script.run.world.active_hosts().next().expect("a host runs").ix;
    script.service(on, id).update_status.map(|status| status.message).unwrap_or_default()
}

fn kill_containers(script: &mut Script, host: u32) {
    script.engine(h(host), |engine, rng, out| {
        for id in Vec::from_iter(engine.containers().map(|container| container.id.clone())) {
            engine.kill(&id, rng, out);
        }
    });
}

/// Whether each ready backend on the last host belongs to the canary.
fn routed(script: &Script) -> Vec<bool> {
    let config = script.run.core(h(2)).network_config();
    config.routes[0]
        .backends
        .iter()
        .filter(|backend| backend.ready)
        .map(|backend| backend.is_canary)
        .collect()
}

#[test]
fn a_delayed_update_spreads_neither_through_crashes_nor_through_failover() {
    let mut script = Script::of(4111, 3);
    let mut spec = service("web", "sim/web", 6);
    spec["UpdateConfig"] =
        json!({ "Parallelism": 1, "Delay": 3_600_000_000_000_u64, "FailureAction": "continue" });
    let id = script.create(h(0), spec);
    script.wait_converged(60);
    script.update(h(0), id, image("sim/new")).unwrap();
    let expected = [["sim/new"].as_slice(), &["sim/web"; 5]].concat();
    script.wait("the first replica", 30, |script| versions(script, "web") == expected);
    script.pass(10);
    kill_containers(&mut script, 1);
    script.crash(h(2));
    script.wait("all replicas", 60, |script| versions(script, "web").len() == 6);
    assert_eq!(versions(&script, "web"), expected);
    script.done();
}

#[test]
fn a_release_passes_its_migration_and_its_canary_although_any_host_crashes() {
    for victim in 0..3 {
        let (mut script, id) = deploy(4112, Features::Migration, 3);
        script.update(h(0), id, image("sim/new")).unwrap();
        assert_eq!(status(&script, id), "waiting for web.predeploy to succeed");
        script.crash(h(victim));
        script.wait("the canary", 120, |script| {
            status(script, id).contains("shoal service promote web")
        });
        script.boot(h(victim));
        kill_containers(&mut script, (victim + 1) % 3);
        script.pass(90);
        assert_eq!(versions(&script, "web"), ["sim/web"; 3]);
        assert_eq!(versions(&script, "web.canary"), ["sim/new"]);
        script.run.require_releases();
        assert_eq!(versions(&script, "web"), ["sim/new"; 3]);
        script.wait_converged(30);
        script.done();
    }
}

#[test]
fn scaling_down_does_not_open_the_gate_of_a_first_deploy() {
    let mut script = Script::of(4116, 3);
    let mut spec = service("web", "sim/web", 3);
    spec["Labels"] = json!({ "shoal.predeploy": r#"["sim/crash"]"# });
    let id = script.create(h(0), spec);
    script.pass(20);
    script.scale(h(0), id, 1).unwrap();
    script.pass(20);
    assert_eq!(script.actions().0, 1, "only the job starts");
    script.done();
}

#[test]
fn a_deploy_without_replicas_does_not_stop_a_service_that_scales_to_zero() {
    let (mut script, id) = deploy(4117, Features::ScaleToZero, 1);
    script.scale(h(0), id, 0).unwrap();
    script.pass(20);
    assert_eq!(versions(&script, "web").len(), 1);
    script.wait("sleep", 90, |script| versions(script, "web").is_empty());
    script.scale(h(0), id, 0).unwrap();
    script.run.world.request(h(1), id);
    script.wait("the response", 30, |script| script.run.world.requests.served == 1);
    script.done();
}

#[test]
fn error_rates_roll_a_broken_canary_back_and_promote_a_good_one() {
    let (mut script, id) = deploy(4113, Features::WatchedCanary, 3);
    script.update(h(0), id, image(BROKEN_IMAGE)).unwrap();
    // No replica has to change, so the rollback completes and replaces its message within milliseconds.
    let has_failed = (0..15_000).any(|_| {
        script.run.pass(Span::ms(1));
        status(&script, id).contains("the canary failed")
    });
    assert!(has_failed, "{}", status(&script, id));
    script.wait("the canary's end", 15, |script| versions(script, "web.canary").is_empty());
    assert_eq!(versions(&script, "web"), ["sim/web"; 3]);
    script.update(h(1), id, image("sim/new")).unwrap();
    let took = script.wait("the promotion", 60, |script| {
        versions(script, "web").contains(&"sim/new".to_owned())
    });
    assert!(took >= Span::secs(15), "{took}");
    script.done();
}

/// Completes a release on one side of a partition, updates the service without changes on the other, and heals the partition.
fn lose_the_record_of_a_release(change: impl FnOnce(&mut Value)) -> (Script, ServiceId) {
    let (mut script, id) = deploy(4119, Features::WatchedCanary, 1);
    // Otherwise the isolated host would start an old replica, and thereby cause a new rollout.
    script.availability(h(0), h(2), "drain");
    script.pass(30);
    let partition = script.isolate(&[h(2)]);
    script.update(h(0), id, change).unwrap();
    script.wait("the release", 120, |script| status(script, id) == "update completed");
    script.wait("the canary's end", 30, |script| versions(script, "web.canary").is_empty());
    script.update(h(2), id, |_| {}).unwrap();
    script.heal_partition(partition);
    (script, id)
}

fn assert_new_replicas_get_the_new_version(mut script: Script, id: ServiceId) {
    script.scale(h(0), id, 0).unwrap();
    script.wait("the replica's end", 30, |script| versions(script, "web").is_empty());
    script.scale(h(0), id, 2).unwrap();
    script.wait("both replicas", 60, |script| versions(script, "web").len() == 2);
    assert_eq!(versions(&script, "web"), ["sim/new"; 2]);
    script.done();
}

#[test]
fn a_completed_release_outlasts_an_update_without_changes_in_a_partition() {
    let (mut script, id) = lose_the_record_of_a_release(image("sim/new"));
    for _ in 0..60 {
        script.pass(1);
        assert!(versions(&script, "web.canary").is_empty(), "the release runs again");
    }
    assert_new_replicas_get_the_new_version(script, id);
}

/// The result of the watch is lost with the record, and may have been a failure.
#[test]
fn a_watched_release_that_has_lost_its_record_is_watched_again() {
    let (mut script, id) = lose_the_record_of_a_release(|spec| {
        image("sim/new")(spec);
        spec["Labels"][WATCH_LABEL] = "true".into();
        spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = json!({ "Test": ["CMD", "true"] });
    });
    script.wait("the second watch", 60, |script| status(script, id) == "update in progress");
    let took = script.wait("its end", 60, |script| status(script, id) == "update completed");
    assert!(took >= Span::ms(DEFAULT_WATCH.0 / 2), "{took}");
    assert_new_replicas_get_the_new_version(script, id);
}

#[test]
fn scaling_with_new_credentials_does_not_return_to_the_version_before_a_canary() {
    let (mut script, id) = deploy(4120, Features::WatchedCanary, 1);
    script.update(h(0), id, image("sim/new")).unwrap();
    script.wait("the release", 120, |script| status(script, id) == "update completed");
    // This clears the status of the release.
    script.update(h(0), id, |_| {}).unwrap();
    script.scale(h(0), id, 0).unwrap();
    script.wait("the replica's end", 30, |script| versions(script, "web").is_empty());
    let service = script.service(h(0), id);
    let mut spec = (*service.spec).clone();
    spec["Mode"]["Replicated"]["Replicas"] = 2.into();
    let auth = AuthChange::Set(RegistryAuth::new(r#"{"username":"ann"}"#.to_owned()));
    let update = Command::UpdateService { id, version: service.version, spec, auth };
    script.command(h(0), update).unwrap();
    script.wait("both replicas", 60, |script| versions(script, "web").len() == 2);
    assert_eq!(versions(&script, "web"), ["sim/new"; 2]);
    script.done();
}

#[test]
fn a_canary_behind_a_maintenance_page_is_neither_promoted_nor_rolled_back() {
    let (mut script, id) = deploy(4113, Features::WatchedCanary, 3);
    script.update(h(0), id, |spec| spec["Labels"][STACK_LABEL] = "shop".into()).unwrap();
    let show = Command::ShowMaintenancePage { stack: "shop".to_owned(), message: String::new() };
    script.command(h(0), show).unwrap();
    script.pass(5);
    script.update(h(0), id, image("sim/new")).unwrap();
    script.pass(60);
    // With these words, a deploy ends and leaves the canary running.
    assert!(Reason::decode(&status(&script, id)).awaits_promotion(), "{}", status(&script, id));
    assert_eq!(versions(&script, "web"), ["sim/web"; 3]);
    script.command(h(1), Command::EndMaintenancePage { stack: "shop".to_owned() }).unwrap();
    script.wait("the promotion", 120, |script| versions(script, "web") == ["sim/new"; 3]);
    script.done();
}

#[test]
fn a_good_canary_is_promoted_although_the_old_version_is_down() {
    let (mut script, id) = deploy(4118, Features::WatchedCanary, 2);
    script.run.world.hosts.iter_mut().for_each(|host| host.engine.images.clear());
    script.run.world.hosts.iter_mut().for_each(|host| host.engine.behavior.registry = false);
    (0..3).for_each(|host| kill_containers(&mut script, host));
    script.run.world.hosts[0].engine.images.insert("sim/new".to_owned());
    script.update(h(0), id, image("sim/new")).unwrap();
    script.pass(10);
    assert!(versions(&script, "web").is_empty());
    script.wait("the promotion", 90, |script| versions(script, "web") == ["sim/new"; 2]);
    script.done();
}

#[test]
fn blue_green_switches_all_traffic_at_the_promotion_and_back_at_a_rollback() {
    let (mut script, id) = deploy(4114, Features::BlueGreen, 2);
    script.update(h(0), id, image("sim/new")).unwrap();
    script.wait("the new replicas", 30, |script| {
        status(script, id).contains("shoal service promote")
    });
    assert_eq!(routed(&script), [false; 2]);
    script.run.operators.continue_release(&mut script.run.world, h(0), id).unwrap();
    script.wait("the switch", 1, |script| routed(script) == [true; 2]);
    let version = script.service(h(0), id).version;
    script.command(h(0), Command::RollbackService { id, version }).unwrap();
    script.wait("the switch back", 1, |script| routed(script) == [false; 2]);
    script.wait_converged(30);
    assert_eq!(versions(&script, "web"), ["sim/web"; 2]);
    script.done();
}

#[test]
fn each_side_of_a_partition_wakes_a_sleeping_service() {
    let (mut script, id) = deploy(4115, Features::ScaleToZero, 1);
    script.wait("sleep", 90, |script| versions(script, "web").is_empty());
    script.isolate(&[h(2)]);
    script.pass(60);
    [h(0), h(2)].into_iter().for_each(|on| script.run.world.request(on, id));
    script.wait("both responses", 30, |script| script.run.world.requests.served == 2);
    script.done();
}

#[test]
fn the_checks_of_the_random_workload_detect_its_mutants() {
    let mut schedule = Schedule::generate(3, &Profile::only(Workload::Deployments, 3, 60));
    schedule.steps.retain(|step| match &step.action {
        StepAction::Operator { act: OperatorAction::Create { draft, .. }, .. } => {
            draft.features.is_some()
        }
        StepAction::Operator { act, .. } => {
            matches!(act, OperatorAction::CreateNetwork { network: 9, .. })
        }
        StepAction::Fault(_) => false,
    });
    let update =
        |service| StepAction::Operator { on: 0, act: OperatorAction::Update { service, tag: 3 } };
    schedule
        .steps
        .extend((500..506).map(|service| RunStep { at_ms: 80_000, action: update(service) }));
    let crash = Fault { kind: Kind::Crash, hosts: vec![1], lasts_ms: 30_000, amount: 0 };
    schedule.steps.push(RunStep { at_ms: 85_000, action: StepAction::Fault(crash) });
    assert_eq!(schedule.run(false, real()).violations, []);
    for (mutation, texts) in [
        (Mutation::SkipsProbes, &["without an application that accepts requests"][..]),
        (Mutation::SkipsInitContainers, &["without a successful init container"]),
        (Mutation::IgnoresDeployLabels, &["before its predeploy job", "was never ready"]),
        (Mutation::IgnoresOpenRequests, &["with a request open"]),
        (Mutation::IgnoresLateRules, &["while packet rules"]),
        (Mutation::IgnoresCanaryErrors, &["fails every request"]),
        (Mutation::IgnoresHeldRequests, &["lost the request"]),
        (Mutation::SleepsThroughUpdates, &["does not start the version"]),
        (Mutation::TruncatesEndpoints, &["but the ready tasks are"]),
        (Mutation::LeaksHeldUpdates, &["was not promoted"]),
    ] {
        let violations = schedule.run(false, mutated(mutation)).violations;
        for text in texts {
            assert!(
                violations.iter().any(|violation| violation.text.contains(text)),
                "{mutation:?}, {text}: {violations:#?}"
            );
        }
    }
}
