//! The labels and volumes that `x-shoal.group` stands for.

use serde_json::{Value, json};
use shoal_model::spec::{ServiceSpec, member_group, template_id};

use super::{LAPTOP, project, stack, volume};
use crate::translate;

fn group(source: &str) -> Value {
    json!({"x-shoal": {"group": true}, "deploy": {"replicas": 3}, "volumes": [volume(source)]})
}

#[test]
fn each_member_gets_its_own_volume() {
    let mut source = group("data");
    source["ports"] = json!([{"target": 5432}]);
    let service = stack(json!({"db": source})).services.remove(0);
    let spec = ServiceSpec::parse(&service.spec).unwrap();
    assert!(spec.is_member_group && member_group::check(&spec).is_ok());
    let replication = spec.replication.unwrap();
    assert_eq!(replication.volumes(2).unwrap(), ["shop_data-2"]);
    assert_eq!(replication.copies, 0);
    let about_group = service.notes.iter().filter(|note| note.contains("member"));
    assert_eq!(about_group.count(), 2, "{:?}", service.notes);
    assert!(!service.notes.iter().any(|note| note.contains("replicated")), "{:?}", service.notes);
}

#[test]
fn a_group_without_volumes_is_always_restarted_and_never_overlaps() {
    for ports in [json!([]), json!([{"target": 26379}])] {
        let service =
            stack(json!({"db": {"x-shoal": {"group": {}}, "ports": ports}})).services.remove(0);
        assert!(ServiceSpec::parse(&service.spec).unwrap().is_member_group);
        assert!(service.spec["UpdateConfig"].is_null());
    }
}

#[test]
fn the_map_sets_the_probe_for_the_primary() {
    let setting = json!({"group": {"primary": "http://:8008/primary"}});
    let service = stack(json!({"db": {"x-shoal": setting}})).services.remove(0);
    assert_eq!(service.spec["Labels"]["shoal.group"], "true");
    let labels = &service.spec["TaskTemplate"]["ContainerSpec"]["Labels"];
    assert_eq!(labels["shoal.probe.primary"], "http://:8008/primary");
}

#[test]
fn a_service_with_a_volume_per_slot_becomes_a_group_and_back_without_a_restart() {
    let [plain, grouped] = [false, true].map(|is_group| {
        let mut source = group("data");
        source["x-shoal"]["group"] = json!(is_group);
        source["labels"] = json!({"shoal.probe.ready": "http://:8008/readiness"});
        source["deploy"]["labels"] = json!({"shoal.copies.failover": "wait"});
        let mut project = project(json!({"db": source}));
        project["volumes"]["data"]["name"] = json!("pg-{{.Task.Slot}}");
        translate(&project, &LAPTOP).unwrap()
    });
    let (before, after) = (&plain.services[0], &grouped.services[0]);
    assert!(ServiceSpec::parse(&after.spec).unwrap().is_member_group);
    assert_eq!(template_id(&before.spec), template_id(&after.spec));
    assert!(
        grouped.left_behind(&before.fields(), &after.fields(), true, &[], |_| false).is_empty()
    );
    assert!(plain.left_behind(&after.fields(), &before.fields(), true, &[], |_| false).is_empty());
}

#[test]
fn a_change_that_renames_the_volume_is_reported_as_a_loss() {
    let plain = stack(json!({"db": {"volumes": [volume("data")]}}));
    let grouped = stack(json!({"db": group("data")}));
    let (before, after) = (plain.services[0].fields(), grouped.services[0].fields());
    assert_eq!(grouped.left_behind(&before, &after, false, &[], |_| false).len(), 1);
    assert_eq!(plain.left_behind(&after, &before, false, &[], |_| false).len(), 1);
}

#[test]
fn shared_storage_keeps_its_name() {
    let fields = stack(json!({"db": group("nfs")})).services[0].fields();
    assert_eq!(Vec::from_iter(fields.task_template.volume_names()), ["nfs"]);
}

#[test]
fn what_members_cannot_have_is_refused() {
    let setting = |value: Value| json!({"db": {"x-shoal": {"group": value}}});
    let mut read_only = group("data");
    read_only["volumes"][0]["read_only"] = json!(true);
    let mut twice = setting(json!({"primary": "tcp://:1"}));
    twice["db"]["labels"] = json!({"shoal.probe.primary": "tcp://:2"});
    for (services, expected) in [
        (setting(json!("yes")), "expected true"),
        (setting(json!({"primry": "tcp://:1"})), "expected true"),
        (setting(json!({"primary": 8008})), "expected true"),
        (twice, "Keep only one"),
        (json!({"db": group("old")}), "old-{{.Task.Slot}}"),
        (json!({"db": read_only}), "Use a config"),
        (json!({"db": group("data"), "web": {"volumes": [volume("data")]}}), "another volume"),
    ] {
        let refusals = translate(&project(services), &LAPTOP).unwrap_err();
        assert!(refusals.len() == 1 && refusals[0].contains(expected), "{refusals:?}");
    }
}
