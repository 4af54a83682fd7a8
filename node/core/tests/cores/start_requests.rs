//! The templates that the core passes to its runtime.

use serde_json::{Value, json};
use shoal_model::access::AccessChange;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::{RuntimeAction, StartTask};

use crate::host::Host;

/// The request that starts the second replica, in a cluster with the namespace `shop`.
pub(crate) fn second_start(name: &str, template: &Value) -> Box<StartTask> {
    let mut host = Host::new(&json!({ "Name": name, "TaskTemplate": template }));
    host.command(Command::Access(AccessChange::AddNamespace {
        name: "shop".into(),
        allow: [].into(),
    }));
    host.slow_engine = Some(Vec::new());
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(2));
    host.advance(2_000);
    match host.slow_engine.unwrap_or_default().pop() {
        Some((_, RuntimeAction::Start(start))) => start,
        other => panic!("expected a start, got {other:?} after {:?}", host.replies),
    }
}

#[test]
fn an_expanded_template_still_reports_its_unknown_field() {
    let template = |slot: &str| json!({ "ContainerSpec": { "Image": "x", "Hostname": slot, "Env": [slot], "Sandbox": 1 } });
    let expanded = second_start("web", &template("{{.Task.Slot}}")).task_template;
    assert_eq!(expanded.expanded_json().to_string(), template("2").to_string());
    assert_eq!(expanded.unreadable.as_ref().unwrap().field, "ContainerSpec.Sandbox");
}

#[test]
fn every_container_in_a_namespace_loses_raw_sockets() {
    let mut template = json!({ "ContainerSpec": { "Image": "x" } });
    template["Composition"] = json!({ "others": { "proxy": { "template": template } } });
    let start = second_start("shop_web", &template);
    for template in [&start.task_template, &start.files.other_templates["proxy"]] {
        assert_eq!(template.container().capability_drop, ["CAP_NET_RAW"]);
    }
}
