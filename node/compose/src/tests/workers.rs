//! The services that are marked as lone workers.

use serde_json::{Value, json};
use shoal_model::spec::LONE_WORKER_LABEL;

use super::{stack, volume};

fn workers(services: Value) -> Vec<String> {
    let mut services = stack(services).services;
    services.retain(|service| service.fields().label(LONE_WORKER_LABEL).is_some());
    services.into_iter().map(|service| service.key).collect()
}

#[test]
fn only_services_that_no_request_needs_are_lone_workers() {
    let after = |key: &str| json!({ key: {"condition": "service_started"} });
    let services = json!({
        "proxy": {"image": "x", "ports": [{"target": 80, "published": "80"}], "command": ["--to", "app:8000"]},
        "app": {"image": "x", "environment": {"CACHE": "redis://memory/0"}, "depends_on": after("search")},
        "cache": {"image": "x", "container_name": "memory"},
        "search": {"image": "x"},
        "exposed": {"image": "x", "expose": ["9000"]},
        "worker": {"image": "x", "environment": {"API": "http://app"}},
        "beat": {"image": "x", "depends_on": after("worker")},
    });
    assert_eq!(workers(services), ["worker", "beat"]);
}

#[test]
fn a_site_behind_a_tunnel_is_no_worker() {
    let services = json!({
        "tunnel": {"image": "cloudflare/cloudflared"},
        "web": {"image": "x"},
        "worker": {"image": "x"},
    });
    assert_eq!(workers(services), ["worker"]);
    let services = json!({"bot": {"image": "x", "environment": {"CACHE": "redis:6379"}}, "redis": {"image": "x"}});
    assert_eq!(workers(services), ["bot"]);
}

#[test]
fn a_worker_with_rules_of_its_own_is_not_marked() {
    let services = json!({
        "several": {"image": "x", "deploy": {"replicas": 2}},
        "chosen": {"image": "x", "deploy": {"labels": {"shoal.partition": "available"}}},
        "overlaps": {"image": "x", "deploy": {"update_config": {"order": "start-first"}}},
        "stateful": {"image": "x", "volumes": [volume("data")]},
        "pinned": {"image": "x", "deploy": {"placement": {"constraints": ["node.hostname==a"]}}},
    });
    assert_eq!(workers(services), [""; 0]);
}
