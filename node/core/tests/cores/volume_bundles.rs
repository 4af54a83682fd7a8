//! Bundles on one core: which specs are accepted, and the warnings about them.

use membership::id::ServiceId;
use membership::time::Wall;
use serde_json::{Value, json};
use shoal_core::{Effect, Input, Node, Settings};
use shoal_model::io::CommandId;
use shoal_model::io::command::{Command, CommandError, Reply};
use shoal_model::io::problem::texts;
use shoal_model::io::runtime::ContainerState;

use crate::harness::{SERVICE, core, fact, now, profile, records};
use crate::host::Host;

pub(crate) fn volume(source: &str, copies: Option<&str>) -> Value {
    let labels = json!({ "shoal.copies": copies });
    json!({ "Type": "volume", "Source": source, "Target": source, "VolumeOptions": { "Labels": labels } })
}

pub(crate) fn service(name: &str, mounts: &[Value]) -> Value {
    json!({ "Name": name, "TaskTemplate": { "ContainerSpec": { "Image": "x", "Mounts": mounts } } })
}

/// A node whose disk stores everything at once. Its second member, if any, speaks `protocol`.
pub(crate) fn node(protocol: Option<u16>) -> Node {
    let members = 1 + usize::from(protocol.is_some());
    let (mut node, _) = core(0, 1, records(members, 0), &Settings::lan(), 0);
    if let Some(protocol_version) = protocol {
        let profile = membership::member::Profile { protocol_version, ..profile(1) };
        node.handle(now(1), Input::Fact(fact(1, membership::fact::FactKey::Profile, &profile)));
    }
    node
}

/// The warnings of an accepted service, or the refusal.
pub(crate) fn create(node: &mut Node, spec: Value) -> Result<String, CommandError> {
    let command = Command::CreateService { spec, auth: None };
    let mut inputs = vec![Input::Command { id: CommandId(1), command }];
    while let Some(input) = inputs.pop() {
        for effect in node.handle(now(2), input) {
            match effect {
                Effect::Persist { id, .. } => inputs.push(Input::Persisted { id, result: Ok(()) }),
                Effect::Reply { result: Ok(Reply::Created { warnings, .. }), .. } => {
                    return Ok(warnings.join("\n"));
                }
                Effect::Reply { result: Err(error), .. } => return Err(error),
                _ => {}
            }
        }
    }
    panic!("the command got no reply")
}

#[test]
fn start_first_and_sharing_are_accepted_with_a_warning() {
    let mut node = node(None);
    let mut app = service("app", &[volume("a", Some("1")), volume("b", Some("2"))]);
    app["UpdateConfig"] = json!({ "Order": "start-first" });
    let warnings = create(&mut node, app).unwrap();
    assert!(warnings.contains("start-first is applied as stop-first"), "{warnings}");
    let warnings = create(&mut node, service("cron", &[volume("b", None)])).unwrap();
    assert!(warnings.starts_with("replicated volume b is shared with app:"), "{warnings}");
    let mounts = [volume("a", None), volume("own", Some("1"))];
    let warnings = create(&mut node, service("worker", &mounts)).unwrap();
    assert!(warnings.starts_with("replicated volume a is shared with app:"), "{warnings}");
    assert!(!warnings.contains("cron") && !warnings.contains("own"), "{warnings}");
}

#[test]
fn a_global_service_and_a_replicated_volume_are_refused_in_either_order() {
    let mut agent = service("agent", &[volume("a", None)]);
    agent["Mode"] = json!({ "Global": {} });
    let app = service("app", &[volume("a", Some("1"))]);
    for [first, second] in [[app.clone(), agent.clone()], [agent, app]] {
        let mut node = node(None);
        create(&mut node, first).unwrap();
        let refusal = create(&mut node, second).unwrap_err().message;
        assert!(refusal.starts_with("global service agent cannot mount"), "{refusal}");
    }
}

#[test]
fn the_interval_of_rounds_must_be_valid() {
    let with_interval = |interval: &str| {
        let mut app = service("app", &[volume("a", Some("1"))]);
        app["Labels"] = json!({ "shoal.copies.interval": interval });
        create(&mut node(None), app)
    };
    with_interval("30s").unwrap();
    let refusal = with_interval("10m").unwrap_err().message;
    assert!(refusal.contains("shoal.copies.max-lag"), "{refusal}");
}

#[test]
fn mount_options_are_refused_but_a_stored_service_with_them_runs_and_scales() {
    let mut mount = volume("a", Some("1"));
    mount["VolumeOptions"]["DriverConfig"] = json!({ "Options": { "o": "bind", "device": "/d" } });
    let spec = service("db", &[mount]);
    let refusal = create(&mut node(None), spec.clone()).unwrap_err().message;
    assert!(refusal.contains("with mount options cannot be replicated"), "{refusal}");
    let mut host = Host::new(&spec);
    assert_eq!(host.running().len(), 1);
    host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": 0 } }));
    assert!(host.running().is_empty(), "{:?}", host.replies);
}

#[test]
fn a_crash_of_the_owner_does_not_restart_its_companion() {
    let mut host = Host::new(&service("db", &[volume("a", Some("1"))]));
    let spec = service("cron", &[volume("a", None)]);
    let command = Command::CreateService { spec, auth: None };
    host.feed(Input::Command { id: CommandId(2), command });
    host.advance(5_000);
    let running = |host: &Host| -> Vec<(ServiceId, Wall)> {
        let found = host.engine.values();
        let running =
            found.filter(|container| matches!(container.state, ContainerState::Running { .. }));
        let mut all: Vec<_> =
            running.map(|container| (container.service, container.created)).collect();
        all.sort_by_key(|(service, _)| *service != SERVICE);
        all
    };
    let before = running(&host);
    assert_eq!(before.len(), 2);
    let owner = host.engine.values_mut().find(|container| container.service == SERVICE).unwrap();
    owner.state = ContainerState::Exited { code: 1, out_of_memory: false };
    let event = shoal_model::io::runtime::RuntimeEvent::Container(Box::new(owner.clone()));
    host.feed(Input::Runtime(event));
    host.advance(20_000);
    let after = running(&host);
    assert!(after.len() == 2 && after[0] != before[0] && after[1] == before[1], "{after:?}");
}

#[test]
fn a_plain_volume_beside_a_replicated_one_is_a_lasting_warning() {
    let mut host = Host::new(&service("db", &[volume("a", Some("1")), volume("config", None)]));
    let warnings = texts(&host.node.active_warnings());
    assert!(warnings.len() == 1 && warnings[0].contains("volume config is not"), "{warnings:?}");
    host.update(|spec| spec["Labels"] = json!({ "shoal.copies.config": "1" }));
    assert_eq!(texts(&host.node.active_warnings()), Vec::<String>::new());
}
