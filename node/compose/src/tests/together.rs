//! Services that share something on their host, including a network namespace.

use serde_json::{Value, json};
use shoal_model::spec::networks::provider;

use super::{LAPTOP, bind};
use crate::data::is_replicated;
use crate::{Stack, translate};

/// The services `a` and `b` mount these volumes and paths. `edits` are paths below `services` with their values.
fn project(mounts: [&[&str]; 2], edits: &[(&str, Value)]) -> Value {
    let mut project = json!({"name": "s", "x-shoal": {"per_host": ["/srv/local"]}, "volumes": {
        "memory": {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
        "share": {"driver_opts": {"type": "nfs", "device": ":/export"}},
        "cache": {"labels": {"shoal.copies": "0"}},
        "one": {},
        "two": {},
    }});
    let mount = |source: &&str| match source.starts_with('/') {
        true => bind(source, false),
        false => json!({"type": "volume", "source": source, "target": format!("/{source}")}),
    };
    for (key, sources) in ["a", "b"].into_iter().zip(mounts) {
        let volumes = Vec::from_iter(sources.iter().map(mount));
        project["services"][key] = json!({"image": key, "volumes": volumes});
    }
    for (path, value) in edits {
        let services = &mut project["services"];
        *path.split('/').fold(services, |parent, key| &mut parent[key]) = value.clone();
    }
    project
}

fn constrained(constraint: &str) -> Value {
    json!({"placement": {"constraints": [constraint]}})
}

/// The constraints and the empty volumes of the services, as in `a: s_memory.together`.
fn describe(stack: &Stack) -> String {
    let mut all = Vec::new();
    for service in &stack.services {
        let spec = service.fields();
        let volumes = spec.task_template.volume_names();
        let empty =
            volumes.filter(|name| name.ends_with(".together") && is_replicated(&spec, name));
        let constraints = spec.task_template.placement.constraints.iter().map(String::as_str);
        all.extend(constraints.chain(empty).map(|text| format!("{}: {text}", service.key)));
    }
    all.sort();
    all.join(", ")
}

fn assert_placed(project: &Value, expected: &str) {
    assert_eq!(describe(&translate(project, &LAPTOP).unwrap()), expected, "{project}");
}

fn assert_refused(project: &Value, expected: &str) {
    let refusals = translate(project, &LAPTOP).unwrap_err().join("\n");
    assert!(refusals.contains(expected), "{project}: {refusals}");
}

const B_FOLLOWS: &str = "b: service.name==s_a";
const A_FOLLOWS: &str = "a: service.name==s_b";
const BY_VOLUME: &str = "a: s_memory.together, b: s_memory.together";

#[test]
fn only_what_is_local_and_belongs_to_the_stack_keeps_services_together() {
    for source in ["memory", "cache", "/run/php", "/dev/shm/frames", "/srv/local/sockets"] {
        assert_placed(&project([&[source], &[source]], &[]), B_FOLLOWS);
    }
    assert_placed(&project([&["/var/run/php"], &["/run/php/fpm"]], &[]), B_FOLLOWS);
    for source in ["share", "one", "/var/run/docker.sock", "/run/dbus", "/dev/shm", "/dev/dri"] {
        assert_placed(&project([&[source], &[source]], &[]), "");
    }
    let global = ("b/deploy/mode", json!("global"));
    assert_placed(&project([&["memory"], &["memory"]], &[global]), "");
    assert_placed(&project([&["cache"], &["cache"]], &[("b/scale", json!(3))]), "");
}

#[test]
fn files_that_may_differ_between_hosts_cause_no_pin_restart_or_refusal() {
    let logs = "/srv/local/logs";
    let pin = ("a/deploy", constrained("node.hostname==h1"));
    for (project, expected) in [
        (project([&[logs], &[logs, "one"]], &[pin]), "a: node.hostname==h1"),
        (project([&[logs, "one"], &[logs, "two"]], &[]), ""),
        (project([&["/run/agent"], &["/run/agent"]], &[("a/scale", json!(3))]), ""),
    ] {
        assert_placed(&project, expected);
        let notes = translate(&project, &LAPTOP).unwrap().services[1].notes.join("\n");
        assert!(notes.contains("may run on another host"), "{notes}");
    }
    let volumes = json!([bind("/run/agent", false)]);
    let agent = ("c", json!({"image": "c", "volumes": volumes, "deploy": {"mode": "global"}}));
    assert_placed(&project([&["/run/agent"], &["/run/agent"]], &[agent]), "");
}

#[test]
fn the_reader_of_a_parent_directory_stays_with_the_writer_of_a_socket() {
    for (parent, expected) in [("/run/app", B_FOLLOWS), ("/run", "")] {
        let reader = ("b/volumes", json!([bind(parent, true)]));
        assert_placed(&project([&["/run/app/php"], &[]], &[reader]), expected);
    }
}

#[test]
fn an_empty_volume_is_used_only_where_an_affinity_would_not_hold() {
    let plain: [&[&str]; 2] = [&["memory"], &["memory"]];
    let needs_a = ("b/depends_on/a", json!({"condition": "service_started"}));
    for (project, expected) in [
        (project([&["memory"], &["memory", "one"]], &[]), A_FOLLOWS),
        (project([&["memory", "one"], &["memory", "one"]], &[]), ""),
        (project(plain, &[("a/scale", json!(2))]), A_FOLLOWS),
        (project(plain, &[("a/deploy/mode", json!("replicated-job"))]), A_FOLLOWS),
        (
            project(plain, &[("b/deploy", constrained("node.labels.ssd==1"))]),
            "a: service.name==s_b, b: node.labels.ssd==1",
        ),
        (project([&["memory", "one"], &["memory", "two"]], &[]), BY_VOLUME),
        (project([&["memory"], &["memory", "one"]], &[needs_a]), BY_VOLUME),
        (project(plain, &[("a/scale", json!(2)), ("b/scale", json!(2))]), BY_VOLUME),
    ] {
        assert_placed(&project, expected);
    }
}

#[test]
fn a_pin_spreads_and_a_rule_that_separates_the_services_is_refused() {
    let plain: [&[&str]; 2] = [&["memory"], &["memory", "one"]];
    let pin = |key, host: &str| (key, constrained(&format!("node.hostname=={host}")));
    let pinned = project(plain, &[pin("a/deploy", "h1")]);
    assert_placed(&pinned, "a: node.hostname==h1, b: node.hostname==h1");

    let apart = project(plain, &[pin("a/deploy", "h1"), pin("b/deploy", "h2")]);
    assert_refused(&apart, "because they mount volume s_memory, but they are pinned to h1 and h2");
    let avoiding = project(plain, &[("a/deploy", constrained("service.name!=b"))]);
    assert_refused(&avoiding, "a constraint keeps a away from b");
    let spread = json!({"replicas": 2, "placement": {"max_replicas_per_node": 1}});
    assert_refused(&project(plain, &[("a/deploy", spread)]), "must be on different hosts");
}

#[test]
fn a_service_behind_a_vpn_has_no_network_of_its_own() {
    for mode in ["service:a", "container:gluetun", "service:c"] {
        let edits = [
            ("a/container_name", json!("gluetun")),
            ("a/ports", json!([{"target": 8080, "published": "8080"}])),
            ("b/network_mode", json!(mode)),
            ("c", json!({"image": "c", "network_mode": "service:a"})),
        ];
        let stack = translate(&project([&[], &["two"]], &edits), &LAPTOP).unwrap();
        assert_eq!(describe(&stack), "a: s_a.together, b: s_a.together, c: s_a.together");
        let [vpn, user, _] = &stack.services[..] else { panic!("not three services") };
        let spec = user.fields();
        assert_eq!(provider(&spec.name, &spec.task_template), Ok(Some("s_a")));
        assert_eq!(spec.label("shoal.after"), Some("a"));
        assert_eq!(spec.container().hostname, "");
        // Its port is that of a service that waits for it.
        assert!(!vpn.spec.to_string().contains("shoal.probe"), "{}", vpn.spec);
    }
    assert_placed(&project([&["one"], &[]], &[("b/network_mode", json!("service:a"))]), B_FOLLOWS);
}

#[test]
fn what_a_shared_namespace_cannot_do_is_refused() {
    for (path, value, expected) in [
        ("b/ports", json!([{"target": 80}]), "Move its ports to a"),
        ("b/x-shoal/domain", json!("b.example:80"), "Move its domain"),
        ("a/scale", json!(2), "have one replica"),
        ("b/deploy/mode", json!("global"), "a must be global too"),
        ("a/labels/shoal.sidecar.log.image", json!("x"), "init containers or sidecars"),
        ("a/network_mode", json!("service:b"), "does not lead to a service"),
        ("b/pid", json!("service:a"), "the only mode is host"),
        ("b/ipc", json!("service:a"), "ipc: not supported"),
        ("b/volumes_from", json!(["a"]), "mount the same named volumes"),
    ] {
        let edits = [("b/network_mode", json!("service:a")), (path, value)];
        assert_refused(&project([&[], &[]], &edits), expected);
    }
}
