//! A core's reports for `shoal status`: service outages, and spec warnings that persist until their cause is fixed.

use membership::fact::FactKey;
use membership::member::Profile;
use serde_json::{Value, json};
use shoal_core::{Input, Settings};
use shoal_model::io::command::Command;
use shoal_model::io::notifications::{
    AlertKind, NotificationChange, NotificationSettings, Urgency,
};
use shoal_model::io::problem::{ProblemKind, texts};
use shoal_model::io::runtime::{ActionResult, RuntimeEvent, StartFailure};
use shoal_model::reason::Fault;
use shoal_model::slot::{Slot, SlotId};

use crate::harness::{addr, core, fact, now, profile, records};
use crate::host::Host;

fn web(replicas: u32, restart: Value) -> Value {
    let task = json!({ "ContainerSpec": { "Image": "x" }, "RestartPolicy": restart });
    json!({ "Name": "web", "Mode": { "Replicated": { "Replicas": replicas } }, "TaskTemplate": task })
}

fn outages(host: &Host) -> Vec<(ProblemKind, String)> {
    host.node
        .outages(now(host.at).wall)
        .into_iter()
        .map(|outage| (outage.kind, outage.to_string()))
        .collect()
}

fn reports(host: &Host, kind: ProblemKind, words: &[&str]) {
    let found = outages(host);
    let matches = |text: &String| words.iter().all(|word| text.contains(word));
    assert!(
        found.len() == 1 && found[0].0.name() == kind.name() && matches(&found[0].1),
        "{found:?}"
    );
}

#[test]
fn exhausted_restarts_are_an_outage_but_completion_is_not() {
    let mut host = Host::new(&web(1, json!({ "Condition": "on-failure", "MaxAttempts": 1 })));
    assert_eq!(outages(&host), []);
    host.exit_task(1, 3);
    host.exit_task(1, 3);
    host.advance(900_000);
    reports(&host, ProblemKind::ServiceDown, &["0 of 1", "not be restarted", "exit (3)"]);
    let mut host = Host::new(&web(1, json!({ "Condition": "on-failure" })));
    host.exit_task(1, 0);
    assert_eq!(outages(&host), []);
}

#[test]
fn a_crash_loop_is_reported_between_crashes_and_for_ten_minutes() {
    let mut host = Host::new(&web(1, Value::Null));
    host.exit_task(1, 1);
    host.advance(45_000);
    assert_eq!(outages(&host), []);
    host.exit_task(1, 1);
    host.advance(45_000);
    reports(&host, ProblemKind::ServiceDegraded, &["1 of 1", "crash loop", "exit (1)"]);
    host.advance(600_000);
    assert_eq!(outages(&host), []);
}

#[test]
fn a_slow_first_start_and_crashes_that_have_stopped_are_no_urgent_alerts() {
    let mut host = Host::new(&web(1, Value::Null));
    let settings = NotificationSettings { name: "ops".into(), ..NotificationSettings::default() };
    let add = NotificationChange::Add {
        settings,
        origin: String::new(),
        url: Default::default(),
        deploys: false,
    };
    host.command(Command::Notification(add));
    let snapshot = |host: &Host| host.node.alert_snapshot(now(host.at)).unwrap();
    host.exit_task(1, 1);
    host.advance(45_000);
    host.exit_task(1, 1);
    let key = snapshot(&host).alerts.remove(0).key;
    assert_eq!(key.kind, AlertKind::CrashLoop);
    host.advance(15_000);
    assert!(snapshot(&host).alerts.is_empty() && snapshot(&host).undecided.contains(&key));

    host.slow_engine = Some(Vec::new());
    let mut spec = web(1, Value::Null);
    spec["Name"] = json!("new");
    host.command(Command::CreateService { spec, auth: None });
    host.advance(90_000);
    assert_eq!(snapshot(&host).alerts[0].urgency, Urgency::Planned);
}

#[test]
fn crashes_before_a_planned_stop_cause_no_later_alert() {
    let mut host = Host::new(&web(1, Value::Null));
    let settings = NotificationSettings { name: "ops".into(), ..NotificationSettings::default() };
    let add = NotificationChange::Add {
        settings,
        origin: String::new(),
        url: Default::default(),
        deploys: false,
    };
    host.command(Command::Notification(add));
    for _ in 0..2 {
        host.exit_task(1, 1);
        host.advance(45_000);
    }
    let slot = SlotId { service: host.view().id, slot: Slot::Index(1) };
    host.slow_engine = Some(Vec::new());
    host.command(Command::RestartSlot { slot });
    host.advance(20_000);
    let (id, _) = host.slow_engine.as_mut().unwrap().remove(0);
    host.feed(Input::Done { id, result: ActionResult::Stopped });
    host.advance(20_000);
    let alerts = host.node.alert_snapshot(now(host.at)).unwrap().alerts;
    assert_eq!(Vec::from_iter(alerts.iter().map(|alert| alert.key.kind)), [AlertKind::ServiceDown]);
}

#[test]
fn a_missing_image_is_no_outage_once_the_replica_runs() {
    let mut host = Host::new(&web(0, Value::Null));
    host.slow_engine = Some(Vec::new());
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(1));
    for _ in 0..2 {
        host.advance(20_000);
        let (id, _) = host.slow_engine.as_mut().unwrap().pop().expect("a task is starting");
        let (reason, message) =
            (StartFailure::NoSuchImage, Fault::NoSuchImage { detail: ": x".to_owned() }.into());
        host.feed(Input::Done { id, result: ActionResult::StartFailed { reason, message } });
    }
    host.slow_engine = None;
    host.advance(100);
    reports(&host, ProblemKind::ServiceDown, &["2 recent failures"]);
    host.advance(60_000);
    assert_eq!(outages(&host), []);
}

#[test]
fn the_failed_attempts_of_an_update_do_not_hide_the_task_that_ended_after_them() {
    let mut host = Host::new(&web(1, Value::Null));
    host.advance(10_000);
    let first = host.node.tasks()[0].id();
    host.cannot_pull = true;
    host.update(|spec| {
        spec["UpdateConfig"] = json!({ "FailureAction": "continue" });
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("y");
    });
    host.advance(60_000);
    host.cannot_pull = false;
    host.advance(120_000);
    let tasks = host.node.tasks();
    assert_eq!(tasks.len(), 5, "{tasks:?}");
    assert!(tasks.iter().any(|task| task.id() == first && task.state().is_terminal()), "{tasks:?}");
}

#[test]
fn replicas_without_a_host_are_reported_with_the_reason() {
    let mut host = Host::new(&web(1, Value::Null));
    host.update(|spec| {
        spec["Mode"]["Replicated"]["Replicas"] = json!(2);
        spec["TaskTemplate"]["Placement"] = json!({ "MaxReplicas": 1 });
    });
    reports(&host, ProblemKind::ServiceDegraded, &["1 of 2", "no suitable node"]);
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(0));
    assert_eq!(outages(&host), []);
}

#[test]
fn an_update_that_no_host_can_take_is_reported_while_the_old_tasks_run() {
    for (field, value, reason) in [
        ("Placement", json!({ "Constraints": ["node.hostname==typo"] }), "constraints"),
        ("Resources", json!({ "Reservations": { "MemoryBytes": 1u64 << 50 } }), "capacity"),
    ] {
        let mut host = Host::new(&web(1, Value::Null));
        host.update(|spec| {
            spec["TaskTemplate"][field] = value;
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("newer");
        });
        host.advance(30_000);
        reports(&host, ProblemKind::UpdatePaused, &[reason, "rollback web"]);
        host.update(|spec| spec["TaskTemplate"][field] = json!({}));
        host.advance(30_000);
        assert_eq!(outages(&host), []);
    }
}

#[test]
fn warnings_about_a_spec_last_until_it_is_corrected() {
    let mut spec = web(1, Value::Null);
    spec["Labels"] = json!({ "shoal.partiton": "fenced" });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "cache", "Target": "/c" }]);
    let mut host = Host::new(&spec);
    let warnings = texts(&host.node.spec_warnings(Default::default()));
    assert!(warnings[0].starts_with("service web: label shoal.partiton"), "{warnings:?}");
    // A single host has no other to move a replica to.
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    host.update(|spec| spec["Labels"] = json!({}));
    assert_eq!(texts(&host.node.spec_warnings(Default::default())), Vec::<String>::new());
}

#[test]
fn an_invalid_route_is_reported_unless_the_cluster_runs_traefik() {
    for (image, count) in [("traefik/whoami", 1), ("docker.io/library/traefik:v3@sha256:12", 0)] {
        let mut spec = web(0, Value::Null);
        spec["TaskTemplate"]["ContainerSpec"] = json!({ "Image": image, "Labels": { "traefik.http.routers.a.rule": "Host(`a.test`)" } });
        assert_eq!(Host::new(&spec).node.spec_warnings(Default::default()).len(), count, "{image}");
    }
}

#[test]
fn a_host_with_a_full_disk_keeps_its_replicas_and_gets_no_new_ones() {
    let task = json!({ "ContainerSpec": { "Image": "x" } });
    let mut host = Host::new(&json!({ "Name": "web", "TaskTemplate": task }));
    host.feed(Input::Runtime(RuntimeEvent::DiskFull(true)));
    host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": 2 } }));
    host.advance(10_000);
    assert_eq!(host.running().len(), 1);
    let errors: Vec<_> = host
        .node
        .tasks()
        .into_iter()
        .filter_map(|task| Some(task.status.error?.to_string()))
        .collect();
    assert!(matches!(&errors[..], [error] if error.contains("full disk")), "{errors:?}");
    assert!(host.node.members()[0].reason.contains("disk is full"));
    host.feed(Input::Runtime(RuntimeEvent::DiskFull(false)));
    host.advance(2_000);
    assert_eq!(host.running().len(), 2);
}

#[test]
fn live_members_with_one_name_are_reported() {
    let (mut node, _) = core(0, 1, records(2, 0), &Settings::lan(), 0);
    node.handle(now(0), Input::Tick);
    for (seq, name, at, warns) in
        [(1, "host-0", 1, true), (2, "host-1", 1, false), (3, "host-0", 0, false)]
    {
        let profile = Profile { name: name.to_owned(), addr: addr(at), ..profile(1) };
        node.handle(now(seq), Input::Fact(fact(seq, FactKey::Profile, &profile)));
        let warnings = texts(&node.active_warnings()).join("\n");
        assert_eq!(warnings.contains("2 members are named host-0"), warns, "{warnings}");
    }
}
