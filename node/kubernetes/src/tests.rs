//! Tests across admission and translation, and of the field table as a whole.

use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Value, json};

use crate::admit::{Admitted, Change, Current, Validation, admit};
use crate::failure::{ApiFailure, Findings};
use crate::json::Json;
use crate::patch::PatchKind;
use crate::resources::{ALL, Resource, Storage, Target};
use crate::schema::{self, Field, Form, Type, Verdict};
use crate::stored::Stored;
use crate::translate::{Context, Translation, translate};
use crate::{body, view};

pub(crate) fn deployment(pod: &Value) -> Value {
    let mut spec = json!({ "containers": [{ "name": "a", "image": "a:1" }] });
    json_patch::merge(&mut spec, pod);
    let template = json!({ "metadata": { "labels": { "a": "b" } }, "spec": spec });
    json!({ "apiVersion": "apps/v1", "kind": "Deployment", "spec": { "selector": { "matchLabels": { "a": "b" } }, "template": template } })
}

pub(crate) fn write(
    kind: &str,
    change: &Change,
    current: Option<&Admitted>,
) -> Result<(Admitted, Translation), ApiFailure> {
    let target = Target::new(Resource::known(kind), "shop", "web");
    let current = current.map(|admitted| Current {
        stored: admitted.stored.clone(),
        shown: view::preview(admitted, None, Default::default()),
    });
    let mut admitted = admit(&target, change, current.as_ref(), Validation::Strict)?;
    let translation = translate(target.resource, &mut admitted, &Context::default())?;
    Ok((admitted, translation))
}

pub(crate) fn create(object: Value) -> Result<(Admitted, Translation), ApiFailure> {
    write(object.clone()["kind"].text(), &Change::Create(object), None)
}

/// Calls `visit` with each field that an object can have, and the fields that lead to it. It stops at those that are not honoured.
fn walk(
    of: &'static Type,
    parents: &mut Vec<&'static Field>,
    visit: &mut impl FnMut(&[&'static Field]),
) {
    for field in of.named_fields() {
        parents.push(field);
        visit(parents);
        if let (Verdict::Honoured, Some(inner)) = (field.verdict, field.object_type()) {
            walk(inner, parents, visit);
        }
        parents.pop();
    }
}

fn walk_all(mut visit: impl FnMut(&'static Resource, &[&'static Field])) {
    for resource in ALL
        .iter()
        .filter(|resource| matches!(resource.storage, Storage::Document | Storage::Workload))
    {
        walk(schema::find(resource.type_name()).unwrap(), &mut Vec::new(), &mut |path| {
            visit(resource, path)
        });
    }
}

#[test]
fn each_field_that_is_not_honoured_is_reported_with_its_path() {
    let mut count = 0;
    walk_all(|resource, path| {
        let field = path[path.len() - 1];
        if field.verdict == Verdict::Honoured {
            return;
        }
        let is_unusual =
            |value: &&&str| !field.allowed.contains(value) && field.default != Some(**value);
        let value = json!(field.one_of.iter().find(is_unusual).unwrap_or(&"unusual"));
        let nest = |inner, field: &&Field| json!({ field.name: if field.form == Form::List { json!([inner]) } else { inner } });
        let mut findings = Findings::default();
        schema::judge(
            schema::find(resource.type_name()).unwrap(),
            "",
            &path.iter().rev().fold(value, nest),
            &mut findings,
        );
        let names = path.iter().map(|field| {
            format!("{}{}", field.name, if field.form == Form::List { "[0]" } else { "" })
        });
        let expected = Vec::from_iter(names).join(".");
        let found = format!("{findings:?}");
        assert!(
            found.contains(&format!("\"{}\"", expected.trim_end_matches("[0]"))),
            "{resource} {expected}: {found}"
        );
        count += 1;
    });
    assert!(count > 100, "{count}");
}

/// A field that is added to the table without code for it fails here. The manifest's tests cover workloads.
#[test]
fn the_code_names_each_field_that_is_honoured() {
    macro_rules! sources {
        ($($file:literal)*) => { concat!($(include_str!(concat!($file, ".rs"))),*) };
    }
    let code = sources!(
        "rbac/admission" "rbac/rule" "../../core/src/tasks/files"
        "admit/mod" "admit/defaults" "admit/rules" "selector" "stored" "view/pods" "view/replicas" "view/workloads" "view/documents"
        "translate/autoscaler" "translate/budget" "translate/ingress" "translate/ingress_annotations"
        "translate/ingress_paths" "translate/policy" "translate/service"
    );
    let mut unread = BTreeSet::new();
    walk_all(|resource, path| {
        let field = path[path.len() - 1];
        if resource.storage != Storage::Workload
            && field.verdict == Verdict::Honoured
            && matches!(field.shape, schema::Shape::Scalar(_) | schema::Shape::Any)
            && !code.contains(&format!("\"{}\"", field.name))
        {
            unread.insert(field.name);
        }
    });
    // Both are a PriorityClass's: a text for people, and the value that the API puts into the `Context`.
    assert_eq!(Vec::from_iter(unread), ["description", "value"]);
}

#[test]
fn the_manual_has_the_support_matrix_of_the_table() {
    let page = include_str!("../../../docs/reference/kubernetes-fields.md");
    let rows = page.split_once("| type | fields | in shoal |\n| --- | --- | --- |\n").unwrap().1;
    assert!(
        rows == schema::support_matrix(),
        "the table's rows must be:\n{}",
        schema::support_matrix()
    );
}

#[test]
fn a_port_name_refers_to_the_first_container_that_has_it() {
    let container = |name: &str, port: u16| json!({ "name": name, "image": "a:1", "ports": [{ "name": "http", "containerPort": port }] });
    let pod = json!({ "initContainers": [container("c", 82)], "containers": [container("a", 80), container("b", 81)] });
    let (_, Translation::Service(spec)) = create(deployment(&pod)).unwrap() else { panic!() };
    assert_eq!(spec["Labels"]["port.http"], "80");
}

#[test]
fn a_service_with_a_cluster_ip_can_prefer_the_zone() {
    let prefers_zone = |distribution: &str, address: Option<&str>| {
        let spec = json!({ "ports": [{ "port": 80 }], "clusterIP": address, "trafficDistribution": distribution });
        let (_, translation) =
            create(json!({ "apiVersion": "v1", "kind": "Service", "spec": spec })).ok()?;
        Some(format!("{translation:?}").contains("prefers_zone: true"))
    };
    assert_eq!(prefers_zone("PreferClose", None), Some(true));
    assert_eq!(prefers_zone("PreferSameZone", None), Some(true));
    assert_eq!(prefers_zone("PreferSameZone", Some("None")), Some(false));
    assert_eq!(prefers_zone("PreferSameNode", None), Some(false));
    assert_eq!(prefers_zone("PreferZone", None), None);
}

#[test]
fn mistakes_name_their_field() {
    for (pod, expected) in [
        (json!({ "container": [] }), r#"unknown field "spec.template.spec.container""#),
        (json!({ "hostNetwork": "yes" }), "spec.template.spec.hostNetwork"),
        (
            json!({ "containers": [{ "name": "a" }] }),
            "spec.template.spec.containers[0].image: Required",
        ),
        (
            json!({ "volumes": [{ "name": "v", "csi": { "driver": "d" } }] }),
            "spec.template.spec.volumes[0].csi: Forbidden",
        ),
        (
            json!({ "containers": [{ "name": "a", "image": "a", "ports": [{ "containerPort": 70_000 }] }] }),
            "containerPort: Invalid value: 70000",
        ),
        (
            json!({ "containers": [{ "name": "a", "image": "a", "volumeMounts": [{ "name": "v", "mountPath": "/v" }] }] }),
            "volumeMounts[0].name",
        ),
    ] {
        let message = create(deployment(&pod)).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn oversized_bodies_are_refused_before_they_are_built() {
    let many = format!("[{}0]", "0,".repeat(300_000));
    assert_eq!(body::decode("", many.as_bytes()).unwrap_err().code, 413);
    assert_eq!(body::decode("", &vec![b' '; body::MAX_BYTES + 1]).unwrap_err().code, 413);
    assert_eq!(body::decode("", &[b'['; 10_000]).unwrap_err().code, 400);
    // Each operation would double the object.
    let doubling = (0..64)
        .map(|index| json!({ "op": "copy", "from": "/spec", "path": format!("/spec/{index}") }));
    let (current, _) = create(deployment(&json!({}))).unwrap();
    assert!(
        write("Deployment", &Change::Patch(PatchKind::Json, doubling.collect()), Some(&current))
            .is_err()
    );
}

#[test]
fn only_a_change_of_the_pod_template_replaces_tasks() {
    let (first, Translation::Service(spec)) = create(deployment(&json!({}))).unwrap() else {
        panic!()
    };
    let after = |patch: Value| match write(
        "Deployment",
        &Change::Patch(PatchKind::Merge, patch),
        Some(&first),
    )
    .unwrap()
    {
        (_, Translation::Service(changed)) => changed["TaskTemplate"] == spec["TaskTemplate"],
        _ => panic!(),
    };
    assert!(after(
        json!({ "metadata": { "labels": { "x": "y" } }, "spec": { "replicas": 7, "minReadySeconds": 3 } })
    ));
    assert!(!after(
        json!({ "spec": { "template": { "metadata": { "annotations": { "restartedAt": "now" } } } } })
    ));
}

#[test]
fn variables_are_replaced_in_probes_but_not_in_hooks() {
    let handler = json!({ "exec": { "command": ["check", "$(USER)", "$(date)"] } });
    let container = json!({
        "name": "a", "image": "a:1", "env": [{ "name": "USER", "value": "ann" }],
        "livenessProbe": handler, "lifecycle": { "preStop": handler },
    });
    let (_, Translation::Service(spec)) =
        create(deployment(&json!({ "containers": [container] }))).unwrap()
    else {
        panic!()
    };
    let labels = &spec["TaskTemplate"]["ContainerSpec"]["Labels"];
    assert_eq!(labels["shoal.probe.live"], r#"exec:["check","ann","$(date)"]"#);
    assert_eq!(labels["shoal.hook.stop"], r#"exec:["check","$(USER)","$(date)"]"#);
}

#[test]
fn the_released_constraint_for_an_empty_label_is_recognised() {
    let (admitted, _) = create(deployment(&json!({ "nodeSelector": { "edge": "" } }))).unwrap();
    let pod = admitted.manifest.unwrap().template.spec;
    let misreads = |stored: &str, label: &str| {
        crate::translate::misreads_empty_label(&pod, &[stored.to_owned()], label)
    };
    assert!(misreads("node.labels.edge in ()", "edge"));
    assert!(!misreads("node.labels.edge==-", "edge") && !misreads("node.labels.gpu in ()", "gpu"));
}

#[test]
fn pods_that_share_a_claim_are_replaced_stop_first_and_the_claim_is_replicated() {
    let container = json!({ "name": "a", "image": "a:1", "volumeMounts": [{ "name": "v", "mountPath": "/v" }] });
    let pod = json!({ "containers": [container], "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }] });
    let (_, Translation::Service(spec)) = create(deployment(&pod)).unwrap() else { panic!() };
    assert_eq!(spec["UpdateConfig"]["Order"], "stop-first");
    assert_eq!(spec["Labels"]["shoal.copies.shop_pvc.data"], "1");
}

/// The failover label and the warnings of a StatefulSet with a claim template.
fn failover(replicas: u64, annotations: &Value, current_spec: Option<Value>) -> (Value, String) {
    let container = json!({ "name": "a", "image": "a:1", "volumeMounts": [{ "name": "v", "mountPath": "/v" }] });
    let mut object = deployment(&json!({ "containers": [container] }));
    let claim = json!({ "metadata": { "name": "v", "annotations": annotations } });
    let spec = json!({ "replicas": replicas, "volumeClaimTemplates": [claim] });
    json_patch::merge(&mut object, &json!({ "kind": "StatefulSet", "spec": spec }));
    let target = Target::new(Resource::known("StatefulSet"), "shop", "web");
    let mut admitted = admit(&target, &Change::Create(object), None, Validation::Strict).unwrap();
    let context = Context { current_spec, ..Context::default() };
    let translation = translate(target.resource, &mut admitted, &context).unwrap();
    let Translation::Service(spec) = translation else { panic!() };
    (spec["Labels"]["shoal.copies.failover"].clone(), admitted.warnings.join("\n"))
}

#[test]
fn new_claims_of_several_replicas_wait_for_their_host_and_all_say_what_they_can_lose() {
    let none = json!({});
    let (label, warning) = failover(3, &none, None);
    assert!(label == "wait" && warning.contains("loses no write"), "{warning}");
    let (label, warning) = failover(1, &none, None);
    assert!(label.is_null() && warning.contains("lacks the latest writes"), "{warning}");
    for (replicas, choice) in [(1, "wait"), (3, "auto")] {
        let (label, warning) =
            failover(replicas, &json!({ "shoal.copies.failover": choice }), None);
        assert!(label == choice && !warning.contains("latest writes"), "{warning}");
    }
    let stored = |replicas| Some(json!({ "Mode": { "Replicated": { "Replicas": replicas } } }));
    assert_eq!(failover(3, &none, stored(3)).0, Value::Null, "stored claims keep failing over");
    assert_eq!(failover(3, &none, stored(1)).0, "wait");
}

#[test]
fn a_claim_has_a_size_only_if_its_workload_asks_for_one() {
    let label = |size: Option<&str>| {
        let container = json!({ "name": "a", "image": "a:1", "volumeMounts": [{ "name": "v", "mountPath": "/v" }] });
        let mut object = deployment(&json!({ "containers": [container] }));
        let claim = json!({ "metadata": { "name": "v" }, "spec": { "resources": { "requests": { "storage": "2Gi" } } } });
        let metadata = json!({ "annotations": { "shoal.copies.size": size } });
        let spec = json!({ "volumeClaimTemplates": [claim] });
        json_patch::merge(
            &mut object,
            &json!({ "kind": "StatefulSet", "metadata": metadata, "spec": spec }),
        );
        let target = Target::new(Resource::known("StatefulSet"), "shop", "web");
        let mut admitted =
            admit(&target, &Change::Create(object), None, Validation::Strict).unwrap();
        let translation = translate(target.resource, &mut admitted, &Context::default()).ok()?;
        let Translation::Service(spec) = translation else { panic!() };
        Some(spec["Labels"]["shoal.copies.size"].clone())
    };
    assert_eq!(label(None), Some(Value::Null));
    assert_eq!(label(Some("requested")).unwrap(), "shop_pvc.v-web-{{.Task.Index}}=2147483648");
    assert_eq!(label(Some("3G")).unwrap(), "3000000000");
    assert_eq!(label(Some("large")), None);
}

fn apply(manager: &str, data: &Value, current: Option<&Admitted>) -> Result<Admitted, ApiFailure> {
    let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "data": data });
    write(
        "ConfigMap",
        &Change::Apply { object, manager: manager.to_owned(), is_forced: false },
        current,
    )
    .map(|(admitted, _)| admitted)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_manager_replaces_its_own_keys_and_leaves_the_others(
        first in prop::collection::btree_map("[a-c]", "[xy]", 1..3),
        other in prop::collection::btree_map("[c-e]", "[xy]", 1..3),
        second in prop::collection::btree_map("[ab]", "[xy]", 0..3),
    ) {
        let created = apply("one", &json!(first), None).unwrap();
        let shared = apply("two", &json!(other), Some(&created));
        if first.get("c").zip(other.get("c")).is_some_and(|(a, b)| a != b) {
            prop_assert_eq!(shared.unwrap_err().code, 409);
        } else {
            let last = apply("one", &json!(second), Some(&shared.unwrap())).unwrap();
            let expected = std::collections::BTreeMap::from_iter(other.into_iter().chain(second));
            prop_assert_eq!(&last.stored.object["data"], &json!(expected));
        }
    }

    #[test]
    fn a_secret_keeps_any_bytes(data in prop::collection::btree_map("[a-z.]{0,3}k", prop::collection::vec(any::<u8>(), 0..9), 1..4)) {
        use base64::Engine as _;
        let encoded = data.iter().map(|(key, bytes)| (format!("a{key}"), json!(base64::engine::general_purpose::STANDARD.encode(bytes))));
        let (admitted, _) = create(json!({ "kind": "Secret", "data": serde_json::Map::from_iter(encoded) })).unwrap();
        let content = admitted.stored.to_content();
        prop_assert!(content.keys.values().eq(data.values()));
        prop_assert_eq!(Stored::from_content(&content), Some(admitted.stored));
    }
}

#[test]
fn no_change_of_a_job_that_has_begun_reaches_its_service() {
    let pod = json!({ "restartPolicy": "Never", "priorityClassName": "high", "containers": [{ "name": "a", "image": "a:1" }] });
    let (mut job, Translation::Service(spec)) =
        create(json!({ "kind": "Job", "spec": { "template": { "spec": pod } } })).unwrap()
    else {
        panic!()
    };
    let annotate = Change::Patch(
        PatchKind::Merge,
        json!({ "metadata": { "annotations": { "shoal.priority": "5" } } }),
    );
    assert!(write("Job", &annotate, Some(&job)).unwrap_err().message.contains("once it has begun"));
    let later = Context {
        current_spec: Some(spec.clone()),
        priorities: [("high".to_owned(), 9)].into(),
        ..Context::default()
    };
    assert_eq!(translate(Resource::known("Job"), &mut job, &later), Ok(Translation::Service(spec)));
}
