//! Init containers, sidecars, a migration, a canary, a schedule and a sleeping service, each in the middle of its work when
//! a prune, a reboot, a restore, a drain or a failed release happens.

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::command::Command;
use shoal_model::spec::routes::PORTS_LABEL;
use simulations::kernel::time::Span;
use simulations::run::operators::{Features, ServiceParams, service};
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::{Script, h};

use crate::deployments::{image, status, versions};
use crate::harness::real;

const SERVICES: [(&str, Features, u64); 4] = [
    ("pod", Features::Probes, 2),
    ("migrated", Features::Migration, 2),
    ("canaried", Features::BlueGreen, 2),
    ("sleeper", Features::ScaleToZero, 0),
];

fn hosts(seed: u64, count: usize) -> RunSpec {
    let mut spec = RunSpec::plain(seed, count);
    spec.engine.image_faults = false;
    for host in &mut spec.hosts {
        host.labels.insert(PORTS_LABEL.to_owned(), "80".to_owned());
    }
    spec
}

fn find(script: &Script, name: &str) -> ServiceInfo {
    script.run.core(h(0)).node().find_service(name).expect("the service exists")
}

fn id(script: &Script, name: &str) -> ServiceId {
    find(script, name).id
}

fn deploy() -> Script {
    let mut script = Script::with(&hosts(6900, 3));
    for (name, features, replicas) in SERVICES {
        let mut spec =
            ServiceParams { features: Some(features), ..ServiceParams::web(replicas) }.spec(name);
        spec["UpdateConfig"] =
            json!({ "FailureAction": "rollback", "Monitor": 10_000_000_000_u64 });
        match features {
            Features::Probes => spec["Labels"] = json!({}),
            Features::Migration => spec["Labels"] = json!({ "shoal.predeploy": r#"["sim/job"]"# }),
            _ => {}
        }
        script.create(h(0), spec);
    }
    let mut report = service("report", "sim/job", 1);
    report["Mode"] = json!({ "ReplicatedJob": {} });
    report["Labels"] = json!({ "shoal.schedule": "* * * * *" });
    report["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "none" });
    script.create(h(0), report);
    script.wait("all replicas", 90, |script| {
        SERVICES.iter().all(|(name, _, replicas)| versions(script, name).len() as u64 == *replicas)
    });
    script
}

/// Returns when a canary waits, and a scheduled run, a migration and an init container are working.
fn deploy_and_begin_work() -> Script {
    let mut script = deploy();
    script.update(h(0), id(&script, "canaried"), image("sim/new")).expect("a valid update");
    script.wait("the canary", 60, |script| versions(script, "canaried.canary").len() == 2);
    script.wait("the end of a run", 90, |script| versions(script, "report").is_empty());
    script.wait("the next run", 90, |script| !versions(script, "report").is_empty());
    script.update(h(0), id(&script, "migrated"), image("sim/new")).expect("a valid update");
    script.scale(h(0), id(&script, "pod"), 3).expect("a valid count");
    script.wait("the migration", 30, |script| !versions(script, "migrated.predeploy").is_empty());
    script
}

fn assert_work_continues(script: &mut Script) {
    script
        .wait("the init containers and sidecars", 120, |script| versions(script, "pod").len() == 3);
    script
        .wait("the migrated version", 120, |script| versions(script, "migrated") == ["sim/new"; 2]);
    script.wait("the canary beside the old version", 120, |script| {
        versions(script, "canaried") == ["sim/web"; 2]
            && status(script, id(script, "canaried")).contains("shoal service promote")
    });
    script.run.require_releases();
    assert_eq!(versions(script, "canaried"), ["sim/new"; 2]);
    assert!(versions(script, "sleeper").is_empty(), "nothing has asked for the sleeping service");
    assert_request_and_next_run_succeed(script);
}

fn assert_request_and_next_run_succeed(script: &mut Script) {
    let sleeper = id(script, "sleeper");
    script.run.world.request(h(0), sleeper);
    script.wait("the response", 60, |script| script.run.world.requests.served == 1);
    let iteration = |script: &Script| find(script, "report").job.map(|job| job.iteration);
    let before = iteration(script);
    script.wait("a complete run", 150, |script| {
        iteration(script) > before && find(script, "report").completed == 1
    });
}

#[test]
fn work_continues_through_prunes() {
    let mut script = deploy_and_begin_work();
    for host in (0..3).cycle().take(30) {
        script.engine(h(host), |engine, rng, out| engine.prune(rng, out));
        script.run.pass(Span::ms(700));
    }
    assert_work_continues(&mut script);
    script.done();
}

#[test]
fn work_continues_after_all_hosts_reboot() {
    let mut script = deploy_and_begin_work();
    for host in 0..3 {
        assert!(script.run.world.shut_down(h(host), Span::secs(40)));
    }
    script.wait("the shutdown", 60, |script| script.run.world.processes().count() == 0);
    script.wait("the boot", 90, |script| script.run.world.processes().count() == 3);
    assert_work_continues(&mut script);
    script.done();
}

#[test]
fn work_continues_while_each_host_is_drained() {
    let mut script = deploy_and_begin_work();
    let first = script.host_of(id(&script, "migrated.predeploy")).0;
    for host in (first..first + 3).map(|host| h(host % 3)) {
        script.availability(h(0), host, "drain");
        script.wait("an empty host", 90, |script| script.running(host).is_empty());
        script.availability(h(0), host, "active");
    }
    assert_work_continues(&mut script);
    script.done();
}

#[test]
fn work_continues_after_a_restore() {
    let backup = deploy_and_begin_work().run.core(h(0)).node().live_records();
    // The checks of the new run lack the history of its records, so their findings are not used.
    let mut script = Script { run: Run::new(&hosts(6901, 1), real()) };
    script.run.restore(backup).unwrap();
    script.wait("the migration", 60, |script| !versions(script, "migrated.predeploy").is_empty());
    assert!(!versions(&script, "migrated").contains(&"sim/new".to_owned()));
    script.command(h(0), Command::ResumeService { id: id(&script, "report") }).unwrap();
    assert_work_continues(&mut script);
}

#[test]
fn failed_releases_are_rolled_back() {
    let mut script = deploy();
    let set_faults = |script: &mut Script, has_faults| {
        script
            .run
            .world
            .hosts
            .iter_mut()
            .for_each(|host| host.engine.behavior.image_faults = has_faults);
    };
    set_faults(&mut script, true);
    let before = SERVICES.map(|(name, ..)| find(&script, name));
    for service in before.iter().chain([&find(&script, "report")]) {
        script
            .update(h(0), service.id, |spec| {
                image("sim/crash")(spec);
                if let Some(command) = spec["Labels"].get_mut("shoal.predeploy") {
                    *command = r#"["sim/crash"]"#.into();
                }
            })
            .unwrap();
    }
    for old in &before {
        script.wait(&format!("the rollback of {}", old.name), 120, |script| {
            find(script, &old.name).spec["TaskTemplate"] == old.spec["TaskTemplate"]
        });
    }
    script.wait("a failed run", 90, |script| {
        script
            .tasks(h(0))
            .iter()
            .any(|task| task.service_name == "report" && task.status.exit_code == Some(1))
    });
    set_faults(&mut script, false);
    let ServiceInfo { id, version, .. } = find(&script, "report");
    script.command(h(0), Command::RollbackService { id, version }).unwrap();
    assert_request_and_next_run_succeed(&mut script);
    script.wait("the old versions, and sleep", 180, |script| {
        before.iter().all(|old| {
            let image = old.spec.fields().container().image.as_str();
            versions(script, &old.name) == vec![image; old.desired as usize]
        })
    });
    script.done();
}
