//! The defaults of updates and restarts, and their introduction to running stacks.

use serde_json::{Value, json};
use shoal_model::lifecycle::slow_start;
use shoal_model::spec::is_equivalent;
use shoal_model::spec::lifecycle::{Action, Lifecycle, OTHER_PORTS};

use super::{bind, stack, volume};
use crate::Service;

fn service(source: Value) -> Service {
    stack(json!({"web": source})).services.remove(0)
}

fn with_port(mut source: Value) -> Service {
    source["ports"] =
        json!([{"target": 53, "protocol": "udp"}, {"target": 80, "published": "8080"}]);
    service(source)
}

fn probed_port(service: &Service) -> Option<u16> {
    match Lifecycle::parse(&service.fields().container().labels).unwrap()?.startup?.action {
        Action::Tcp { port } => Some(port),
        _ => None,
    }
}

fn starts_first(service: &Service) -> bool {
    ["UpdateConfig", "RollbackConfig"]
        .iter()
        .all(|name| service.spec[*name]["Order"] == "start-first")
}

fn route() -> Value {
    json!({
        "traefik.enable": "true",
        "traefik.http.routers.web.rule": "Host(`a`)",
        "traefik.http.services.web.loadbalancer.server.port": "3000",
    })
}

#[test]
fn only_a_stateless_server_starts_first() {
    for (source, port) in [
        (json!({}), Some(80)),
        (json!({"labels": route()}), Some(3000)),
        (json!({"deploy": {"update_config": {"monitor": "30s"}}}), Some(80)),
        (json!({"deploy": {"update_config": {"order": "start-first"}}}), Some(80)),
        (json!({"deploy": {"rollback_config": {"parallelism": 2}}}), Some(80)),
        (json!({"volumes": [bind("/src/shop/init", true)], "tmpfs": ["/tmp"]}), Some(80)),
        (json!({"healthcheck": {"disable": true}}), Some(80)),
        (json!({"healthcheck": {"test": ["CMD", "true"]}}), None),
        (json!({"labels": {"shoal.probe.ready": "tcp://:81"}}), None),
        (json!({"labels": {"shoal.probe.primary": "tcp://:81"}}), Some(80)),
    ] {
        let web = with_port(source);
        assert!(starts_first(&web) && probed_port(&web) == port, "{}", web.spec);
    }
    for other in [
        service(json!({})),
        service(json!({"ports": [{"target": 80, "mode": "host"}]})),
        with_port(json!({"volumes": [volume("cache")]})),
        with_port(json!({"network_mode": "host"})),
        with_port(json!({"devices": ["/dev/dri"]})),
        with_port(json!({"deploy": {"labels": {"shoal.partition": "fenced"}}})),
        with_port(json!({"deploy": {"update_config": {"order": "stop-first"}}})),
        with_port(json!({"deploy": {"mode": "replicated-job"}})),
    ] {
        assert!(!starts_first(&other) && probed_port(&other).is_none(), "{}", other.spec);
    }
}

#[test]
fn only_a_server_is_restarted_after_exit_code_0_by_default() {
    for (source, condition) in [
        (json!({}), "on-failure"),
        (json!({"restart": "always"}), "any"),
        (json!({"ports": [{"target": 53, "protocol": "udp"}]}), ""),
        (json!({"expose": ["80"]}), ""),
        (json!({"healthcheck": {"test": ["CMD", "true"]}}), ""),
    ] {
        assert_eq!(service(source).fields().task_template.restart_policy.condition, condition);
    }
}

/// Adds what the API fills in.
fn store(mut spec: Value) -> Value {
    spec["TaskTemplate"]["Runtime"] = json!("container");
    spec["TaskTemplate"]["ContainerSpec"]["Isolation"] = json!("default");
    spec
}

fn deploy(mut service: Service, stored: &Value) -> Value {
    service.align_with(stored, false);
    store(service.spec)
}

#[test]
fn a_running_service_gets_the_additions_with_the_next_change_of_its_tasks() {
    let source = json!({"image": "web:1", "volumes": [bind("/src/shop/init", true)]});
    for translate in [with_port, service] {
        let current = store(translate(source.clone()).spec);
        let mut earlier = current.clone();
        for pointer in [
            "/UpdateConfig",
            "/RollbackConfig",
            "/TaskTemplate/RestartPolicy",
            "/TaskTemplate/ContainerSpec/Mounts",
        ] {
            if let Some(value) = earlier.pointer_mut(pointer) {
                value.take();
            }
        }
        earlier["TaskTemplate"]["ContainerSpec"]["Labels"] =
            json!({"com.docker.stack.namespace": "shop"});
        assert!(is_equivalent(&deploy(translate(source.clone()), &Value::Null), &current));
        for stored in [&earlier, &current] {
            assert!(is_equivalent(&deploy(translate(source.clone()), stored), stored));
            let rollback = Service { spec: earlier.clone(), ..Service::default() };
            assert!(is_equivalent(&deploy(rollback, stored), &earlier));
        }

        let mut changed = source.clone();
        changed["deploy"] = json!({"replicas": 3, "labels": {"team": "a"}});
        let scaled = deploy(translate(changed.clone()), &earlier);
        assert!(is_equivalent(&scaled["TaskTemplate"], &earlier["TaskTemplate"]));
        changed["image"] = json!("web:2");
        let updated = deploy(translate(changed.clone()), &earlier);
        assert!(is_equivalent(&updated, &store(translate(changed).spec)));
    }
}

#[test]
fn only_a_service_with_data_may_start_slowly_and_a_running_one_is_not_restarted_for_that() {
    let is_slow = |spec: &Value| {
        !spec["TaskTemplate"]["ContainerSpec"]["Labels"][slow_start::LABEL].is_null()
    };
    let source = json!({"image": "db:1", "volumes": [volume("data")]});
    let mut earlier = store(service(source.clone()).spec);
    assert!(is_slow(&earlier));
    for other in [
        json!({"healthcheck": {"test": ["CMD", "true"]}}),
        json!({"volumes": [bind("/src/shop/init", true)]}),
        json!({"volumes": [volume("data")], "healthcheck": {"disable": true}}),
        json!({"volumes": [volume("data")], "deploy": {"update_config": {"failure_action": "rollback"}}}),
    ] {
        assert!(!is_slow(&service(other.clone()).spec), "{other}");
    }

    let labels = earlier["TaskTemplate"]["ContainerSpec"]["Labels"].as_object_mut().unwrap();
    labels.remove(slow_start::LABEL);
    assert!(is_equivalent(&deploy(service(source), &earlier), &earlier));
    let changed = json!({"image": "db:2", "volumes": [volume("data")]});
    assert!(is_slow(&deploy(service(changed), &earlier)));
}

#[test]
fn a_routed_service_waits_for_its_port_in_either_order() {
    for mut source in [
        json!({"volumes": [volume("data")]}),
        json!({"deploy": {"update_config": {"order": "stop-first"}}}),
    ] {
        source["labels"] = route();
        let web = service(source);
        assert!(web.spec["RollbackConfig"].is_null() && !starts_first(&web), "{}", web.spec);
        assert_eq!(probed_port(&web), Some(3000));
    }
}

#[test]
fn a_running_service_keeps_its_order_until_the_file_names_one() {
    let file = |image: &str, update: Value| {
        with_port(json!({"image": image, "deploy": {"update_config": update}}))
    };
    let monitor = || json!({"monitor": "30s"});
    // An earlier release has stored it without an order.
    let mut earlier = store(file("web:1", json!({"monitor": "30s", "order": "stop-first"})).spec);
    earlier["UpdateConfig"].as_object_mut().unwrap().remove("Order");
    assert!(is_equivalent(&deploy(file("web:1", monitor()), &earlier), &earlier));

    for image in ["web:2", "web:3"] {
        let mut web = file(image, monitor());
        web.align_with(&earlier, false);
        assert!(web.advice.is_some() && probed_port(&web).is_none());
        assert_eq!(web.spec["UpdateConfig"], earlier["UpdateConfig"]);
        assert!(web.spec["RollbackConfig"].is_null());
        earlier = store(web.spec);
    }

    let rollback = |config: Value| with_port(json!({"deploy": {"rollback_config": config}}));
    let stored = store(rollback(json!({"parallelism": 2, "order": "stop-first"})).spec);
    assert_ne!(
        deploy(rollback(json!({"parallelism": 2})), &stored)["RollbackConfig"]["Order"],
        "start-first"
    );

    let named = deploy(file("web:4", json!({"order": "start-first"})), &earlier);
    for stored in [named, store(with_port(json!({"image": "web:1"})).spec), Value::Null] {
        let mut web = file("web:5", monitor());
        web.align_with(&stored, false);
        assert!(starts_first(&web) && web.advice.is_none(), "{}", web.spec);
    }
}

#[test]
fn restart_completes_a_restart_policy() {
    for (restart, policy, expected) in [
        ("on-failure:3", json!({"window": "1s"}), json!(["on-failure", 3])),
        ("on-failure:3", json!({"condition": "on-failure"}), json!(["on-failure", 3])),
        ("on-failure:3", json!({"max_attempts": 5}), json!(["on-failure", 5])),
        ("on-failure:3", json!({"condition": "any"}), json!(["any", null])),
        ("no", json!({"delay": "1s"}), json!(["none", null])),
    ] {
        let web = service(json!({"restart": restart, "deploy": {"restart_policy": policy}}));
        let found = &web.spec["TaskTemplate"]["RestartPolicy"];
        assert_eq!(json!([found["Condition"], found["MaxAttempts"]]), expected);

        let earlier = store(service(json!({"deploy": {"restart_policy": policy}})).spec);
        assert!(is_equivalent(&deploy(web, &earlier), &earlier), "{policy}");
    }
}

fn publishing(image: &str, targets: &[u16]) -> Service {
    let ports = Vec::from_iter(targets.iter().map(|target| json!({"target": target})));
    service(json!({"image": image, "ports": ports}))
}

#[test]
fn any_published_port_makes_a_service_ready_and_a_running_one_is_not_restarted_for_that() {
    let web = || publishing("web:1", &[8443, 8080, 8443]);
    assert_eq!(web().awaited_ports(), [8443, 8080]);
    let mut earlier = store(web().spec);
    let labels = earlier["TaskTemplate"]["ContainerSpec"]["Labels"].as_object_mut().unwrap();
    labels.remove(OTHER_PORTS).unwrap();
    assert!(is_equivalent(&deploy(web(), &earlier), &earlier));
}

#[test]
fn ports_that_an_adopted_container_did_not_use_are_not_awaited_until_they_change() {
    let mut adopted = publishing("web:1", &[9229]);
    adopted.adopt_unused_ports();
    let stored = store(adopted.spec);
    assert!(is_equivalent(&deploy(publishing("web:1", &[9229]), &stored), &stored));
    for (targets, awaited) in [(&[9229][..], &[][..]), (&[9229, 80], &[9229, 80])] {
        let mut updated = publishing("web:2", targets);
        updated.align_with(&stored, false);
        assert_eq!(updated.awaited_ports(), awaited);
    }
}

#[test]
fn an_adopted_version_may_start_slowly_without_data_and_its_successor_may_not() {
    let mut adopted = publishing("web:1", &[80]);
    assert!(adopted.allow_slow_start());
    let stored = store(adopted.spec);
    assert!(is_equivalent(&deploy(publishing("web:1", &[80]), &stored), &stored));
    let updated = deploy(publishing("web:2", &[80]), &stored);
    assert!(updated["TaskTemplate"]["ContainerSpec"]["Labels"][slow_start::LABEL].is_null());
}
