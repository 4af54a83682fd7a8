//! The label that joins services into a bundle, on one core: which specs are accepted, and which volumes it joins.

use serde_json::{Value, json};
use shoal_core::Node;
use shoal_model::io::command::Command;
use shoal_model::spec::bundle::IMAGE_VOLUME_LABEL;
use shoal_model::spec::volume_policy::WITH;

use crate::harness::SERVICE;
use crate::host::Host;
use crate::volume_bundles::{create, node, service, volume};

/// A service with a replicated volume of its own name.
fn member(name: &str, key: &str) -> Value {
    let mut spec = service(name, &[volume(name, Some("1"))]);
    spec["Labels"] = json!({ WITH: key });
    spec
}

fn constrained(mut spec: Value, constraint: &str) -> Value {
    spec["TaskTemplate"]["Placement"] = json!({ "Constraints": [constraint] });
    spec
}

fn refusal(node: &mut Node, spec: Value) -> String {
    create(node, spec).expect_err("it is refused").to_string()
}

#[test]
fn only_services_with_the_same_key_and_standby_copies_are_joined() {
    let mut node = node(None);
    for (name, key) in [("db", "shop"), ("files", "shop"), ("blog", "blog"), ("a", ""), ("b", "")] {
        let warnings = create(&mut node, member(name, key)).unwrap();
        assert!(!warnings.contains("shared") && !warnings.contains(WITH), "{warnings}");
    }
    let owners = ["files", "blog", "b"].map(|volume| node.volume_owner(volume).unwrap());
    assert_eq!(owners, ["db", "blog", "b"]);
    for mounts in [vec![volume("cache", Some("0"))], Vec::new()] {
        let mut spec = service(&format!("cache{}", mounts.len()), &mounts);
        spec["Labels"] = json!({ WITH: "shop" });
        let warnings = create(&mut node, spec).unwrap();
        assert!(warnings.contains("no volume with a standby copy"), "{warnings}");
    }
}

#[test]
fn the_label_needs_a_valid_key() {
    let text = refusal(&mut node(None), member("db", "a/b"));
    assert!(text.contains("letters, digits"), "{text}");
}

#[test]
fn the_volumes_of_an_image_join_with_all_replicas_once_all_members_are_upgraded() {
    let mut mount = volume("cache.{{.Task.Slot}}", Some("1"));
    mount["VolumeOptions"]["Labels"][IMAGE_VOLUME_LABEL] = json!("/data");
    let mut cache = service("cache", &[mount]);
    cache["Labels"] = json!({ WITH: "shop" });
    cache["Mode"] = json!({ "Replicated": { "Replicas": 2 } });
    let text = refusal(&mut node(Some(22)), cache.clone());
    assert!(text.contains("VOLUME") && text.contains("older shoal"), "{text}");

    let mut node = node(None);
    create(&mut node, member("db", "shop")).unwrap();
    create(&mut node, cache).unwrap();
    let owners = ["cache.1", "cache.2"].map(|volume| node.volume_owner(volume).unwrap());
    assert_eq!(owners, ["db", "db"]);
}

#[test]
fn a_service_that_cannot_join_is_refused_with_the_reason() {
    let mut node = node(None);
    create(&mut node, constrained(member("db", "shop"), "service.name!=rival")).unwrap();
    let mut per_slot = member("app", "shop");
    per_slot["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] = json!("app-{{.Task.Slot}}");
    let mut readers = member("app", "shop");
    readers["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["ReadOnly"] = json!(true);
    readers["Mode"] = json!({ "Replicated": { "Replicas": 2 } });
    let mut spread = readers.clone();
    spread["TaskTemplate"]["Placement"] = json!({ "MaxReplicas": 1 });
    for (spec, reason) in [
        (constrained(member("app", "shop"), "node.hostname==h0"), "pinned to one host"),
        (constrained(member("app", "shop"), "service.name!=db"), "keeps app and db apart"),
        (member("rival", "shop"), "keeps db and rival apart"),
        (constrained(readers.clone(), "service.name!=app"), "keeps the replicas of app apart"),
        (per_slot, "its own volume"),
        (spread, "may not all run on one host"),
    ] {
        let text = refusal(&mut node, spec);
        assert!(text.contains(reason) && text.contains("an empty value"), "{text}");
    }
    create(&mut node, readers).unwrap();
}

#[test]
fn an_update_or_a_rollback_without_the_label_keeps_its_value() {
    let mut host = Host::new(&service("db", &[volume("db", Some("1"))]));
    let key = |host: &Host| host.view().spec["Labels"][WITH].clone();
    host.update(|spec| spec["Labels"] = json!({ WITH: "shop" }));
    host.command(Command::RollbackService { id: SERVICE, version: host.view().version });
    assert!(host.replies.iter().all(|reply| reply == "done"), "{:?}", host.replies);
    assert_eq!(key(&host), "shop");
    host.update(|spec| spec["Labels"] = json!({ "team": "a" }));
    assert_eq!(host.view().spec["Labels"], json!({ "team": "a", WITH: "shop" }));
    host.update(|spec| spec["Labels"] = json!({ WITH: "" }));
    host.update(|spec| spec["Labels"] = Value::Null);
    assert_eq!(key(&host), "");
}
