use serde_json::{Value, json};

use super::*;
use crate::tests::{create, deployment, write};

fn with(mut object: Value, patch: &Value) -> Value {
    json_patch::merge(&mut object, patch);
    object
}

fn apply(
    manager: &str,
    object: &Value,
    current: Option<&Admitted>,
) -> Result<Admitted, ApiFailure> {
    let change =
        Change::Apply { object: object.clone(), manager: manager.to_owned(), is_forced: false };
    Ok(write(object["kind"].text(), &change, current)?.0)
}

fn edit(current: &Admitted, patch: Value) -> Result<Admitted, ApiFailure> {
    Ok(write(current.stored.kind(), &Change::Patch(PatchKind::Strategic, patch), Some(current))?.0)
}

fn containers(list: &Value) -> Value {
    json!({ "spec": { "template": { "spec": { "containers": list } } } })
}

#[test]
fn only_kubectl_inherits_a_client_side_apply() {
    let secret = |data| json!({ "apiVersion": "v1", "kind": "Secret", "data": data });
    let original = secret(json!({ "a": "eA==", "b": "eA==" }));
    let annotation =
        json!({ "metadata": { "annotations": { LAST_APPLIED: original.to_string() } } });
    let (mut current, _) = create(with(original.clone(), &annotation)).unwrap();
    for data in [Value::Null, json!({}), Value::Null] {
        current = apply("tool", &secret(data), Some(&current)).unwrap();
        assert_eq!(current.stored.object["data"], original["data"]);
    }
    let migrated = apply("kubectl", &secret(json!({ "a": "eQ==" })), Some(&current)).unwrap();
    assert_eq!(migrated.stored.object["data"], json!({ "a": "eQ==" }));
}

#[test]
fn a_manager_that_withdraws_leaves_what_was_there_before_it() {
    let (created, _) = create(deployment(&json!({}))).unwrap();
    let nothing = json!({ "apiVersion": "apps/v1", "kind": "Deployment" });
    let variable = containers(&json!([{ "name": "a", "env": [{ "name": "A" }] }]));
    let added = apply("tool", &with(nothing.clone(), &variable), Some(&created)).unwrap();
    assert_eq!(apply("tool", &nothing, Some(&added)).unwrap().stored.object, created.stored.object);
}

#[test]
fn other_writes_own_what_they_change() {
    let main = json!({ "name": "a", "image": "a:1", "resources": { "requests": { "cpu": "1" } } });
    let both = deployment(&json!({ "containers": [main, { "name": "b", "image": "b:1" }] }));
    let applied = apply("ci", &both, None).unwrap();
    let limits = json!({ "limits": { "cpu": "2" } });
    let hotfix = json!([{ "name": "a", "resources": limits }, { "name": "b", "image": "b:2" }]);
    let edited = edit(&applied, containers(&hotfix)).unwrap();
    assert_eq!(Stored::from_json(&edited.stored.to_json()).unwrap(), edited.stored);
    assert_eq!(apply("ci", &both, Some(&edited)).unwrap_err().code, 409);
    let reduced = apply("ci", &deployment(&json!({})), Some(&edited)).unwrap().stored.object;
    let [only] = reduced["spec"]["template"]["spec"]["containers"].items() else { panic!() };
    assert_eq!(only["resources"], limits);
}

#[test]
fn the_first_apply_conflicts_with_each_earlier_writer() {
    let (created, _) = create(deployment(&json!({}))).unwrap();
    let mut hotfix = edit(&created, containers(&json!([{ "name": "a", "image": "a:2" }]))).unwrap();
    hotfix.stored = scaled("operator", &hotfix.stored, 9, 1);
    let original = with(deployment(&json!({})), &json!({ "spec": { "replicas": 7 } }));
    let status = apply("ci", &original, Some(&hotfix)).unwrap_err().status();
    let fields = status["details"]["causes"].items().iter().map(|cause| cause["field"].text());
    let image = r#".spec.template.spec.containers[name="a"].image"#;
    assert_eq!(Vec::from_iter(fields), [".spec.replicas", image]);
}

#[test]
fn the_stored_form_of_owners_is_fixed() {
    let text =
        r#"{"object":{},"generation":1,"managers":{"a":{"data":{}}},"updaters":{"b":{"type":{}}}}"#;
    let stored: Stored = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&stored).unwrap(), text);
}

#[test]
fn an_apply_replaces_a_selector_as_a_whole() {
    let service = |selector| json!({ "apiVersion": "v1", "kind": "Service", "spec": { "selector": selector, "ports": [{ "port": 80 }] } });
    let (mut created, _) = create(service(json!({ "a": "b" }))).unwrap();
    // An earlier version stored no owners.
    created.stored.owners = Owners::default();
    let applied = apply("ci", &service(json!({ "c": "d" })), Some(&created)).unwrap();
    assert_eq!(applied.stored.object["spec"]["selector"], json!({ "c": "d" }));
}

/// Objects that would go wrong, each with the path of its refusal.
fn hazardous_objects() -> Vec<(Value, &'static str)> {
    let container =
        |name: &str, fields: Value| with(json!({ "name": name, "image": "a:1" }), &fields);
    let lasting = container("a", json!({ "restartPolicy": "Always" }));
    let probe = |host| json!({ "startupProbe": { "tcpSocket": { "port": 1, "host": host } } });
    let pod = |spec: Value| json!({ "kind": "Pod", "spec": with(json!({ "containers": [container("a", json!({}))] }), &spec) });
    let mounting = |mount, volume| {
        let mounts =
            json!({ "volumeMounts": [with(mount, &json!({ "name": "v", "mountPath": "/v" }))] });
        pod(
            json!({ "containers": [container("a", mounts)], "volumes": [with(volume, &json!({ "name": "v" }))] }),
        )
    };
    let on_nodes = |term: Value| {
        let nodes = json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term] } });
        pod(json!({ "affinity": { "nodeAffinity": nodes } }))
    };
    let service = |patch: Value| {
        with(
            json!({ "kind": "Service", "spec": { "type": "LoadBalancer", "ports": [{ "port": 80 }] } }),
            &patch,
        )
    };
    let scaler = json!({ "scaleTargetRef": { "kind": "Deployment", "name": "a" }, "maxReplicas": 2, "behavior": { "scaleDown": { "selectPolicy": "Disabled" } } });
    vec![
        (
            with(
                pod(json!({})),
                &json!({ "metadata": { "labels": { "shoal.network.prefer": "local" } } }),
            ),
            "prefer]",
        ),
        (pod(json!({ "restartPolicy": "Never", "containers": [lasting] })), "[0].restartPolicy"),
        (pod(json!({ "containers": [container("a", probe("db"))] })), "tcpSocket.host"),
        (on_nodes(json!({})), "Terms[0]"),
        (on_nodes(json!({ "matchExpressions": [{ "key": "a", "operator": "In" }] })), "Terms[0]"),
        (pod(json!({ "activeDeadlineSeconds": 5 })), "activeDeadlineSeconds"),
        (pod(json!({ "hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet" })), "dnsPolicy"),
        (mounting(json!({ "mountPropagation": "Bidirectional" }), json!({})), "volumes[0]"),
        (
            mounting(json!({}), json!({ "hostPath": { "path": "/a", "type": "FileOrCreate" } })),
            "type",
        ),
        (service(json!({ "spec": { "sessionAffinity": "ClientIP" } })), "sessionAffinity"),
        (service(json!({ "spec": { "ipFamilies": ["IPv6"] } })), "ipFamilies"),
        (service(json!({ "spec": { "selector": { "pod-template-hash": "a" } } })), "hash]"),
        (
            service(
                json!({ "metadata": { "annotations": { "networking.gke.io/load-balancer-type": "Internal" } } }),
            ),
            "type]",
        ),
        (json!({ "kind": "Secret", "metadata": { "finalizers": ["a/keep"] } }), "finalizers"),
        (json!({ "kind": "HorizontalPodAutoscaler", "spec": scaler }), "selectPolicy"),
    ]
}

#[test]
fn what_would_go_wrong_is_refused_unless_it_is_stored_already() {
    for (object, path) in hazardous_objects() {
        let message = create(object.clone()).unwrap_err().message;
        assert!(message.contains(&format!("{path}: Forbidden")), "{message}");
        let target = Target::new(Resource::known(object["kind"].text()), "shop", "web");
        let current = Current { stored: Stored::default(), shown: object.clone() };
        let again = admit(&target, &Change::Replace(object), Some(&current), Validation::Strict);
        let warnings = again.unwrap().warnings.join("\n");
        assert!(warnings.contains(&format!("{path}: refused in new objects")), "{warnings}");
    }
    let (harmless, _) = create(deployment(&json!({}))).unwrap();
    let patch = json!({ "spec": { "template": { "spec": { "hostnameOverride": "a" } } } });
    assert_eq!(edit(&harmless, patch).unwrap_err().code, 422);
}

#[test]
fn harmless_differences_are_only_warnings() {
    for object in [
        deployment(&json!({ "enableServiceLinks": true })),
        json!({ "kind": "Service", "spec": { "clusterIP": "None", "sessionAffinity": "ClientIP" } }),
    ] {
        assert!(!create(object).unwrap().0.warnings.is_empty());
    }
}

#[test]
fn on_delete_warns_only_of_a_change_that_moves_pods() {
    let set =
        json!({ "kind": "StatefulSet", "spec": { "updateStrategy": { "type": "OnDelete" } } });
    let (created, _) = create(with(deployment(&json!({})), &set)).unwrap();
    let image = containers(&json!([{ "name": "a", "image": "a:2" }]));
    assert_eq!(edit(&created, image).unwrap().warnings, [""; 0]);
    let node = json!({ "spec": { "template": { "spec": { "nodeName": "h1" } } } });
    assert!(edit(&created, node).unwrap().warnings[0].contains("moves without waiting"));
}

#[test]
fn a_stored_item_that_would_be_refused_may_move_in_its_list() {
    let volume = json!({ "name": "v", "hostPath": { "path": "/a", "type": "FileOrCreate" } });
    let shown = deployment(&json!({ "volumes": [volume] }));
    let change = Change::Replace(deployment(&json!({ "volumes": [{ "name": "new" }, volume] })));
    let target = Target::new(Resource::known("Deployment"), "shop", "web");
    let current = Current { stored: Stored::default(), shown };
    admit(&target, &change, Some(&current), Validation::Strict).unwrap();
}

#[test]
fn a_stored_ingress_keeps_a_refused_annotation_with_a_warning() {
    let annotated = |name: &str| {
        let key = format!("nginx.ingress.kubernetes.io/{name}");
        json!({ "metadata": { "annotations": { key: "true" } } })
    };
    let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
    let ingress = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "spec": { "defaultBackend": backend } });
    let (mut current, _) = create(ingress).unwrap();
    assert_eq!(edit(&current, annotated("enable-cors")).unwrap_err().code, 422);
    json_patch::merge(&mut current.stored.object, &annotated("enable-cors"));
    let warnings = edit(&current, annotated("ssl-redirect")).unwrap().warnings;
    assert!(warnings.concat().contains("enable-cors]: refused in new objects"), "{warnings:?}");
    assert_eq!(edit(&current, annotated("ssl-passthrough")).unwrap_err().code, 422);
}

#[test]
fn service_ports_that_would_lead_nowhere_are_refused() {
    for (second, is_accepted) in [
        (json!({ "port": 81, "name": "b", "targetPort": "web" }), true),
        (json!({ "port": 81, "name": "b", "targetPort": "8080" }), false),
        (json!({ "port": 81, "name": "a" }), false),
    ] {
        let spec = json!({ "ports": [{ "port": 80, "name": "a" }, second] });
        let result = create(json!({ "apiVersion": "v1", "kind": "Service", "spec": spec }));
        assert_eq!(result.is_ok(), is_accepted, "{spec}");
    }
}

#[test]
fn an_ingress_of_another_class_is_refused_even_if_it_is_stored() {
    let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
    let ingress = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "spec": { "defaultBackend": backend } });
    for (class, is_public) in [("nginx", true), ("nginx-internal", false), ("tailscale", false)] {
        for patch in [
            json!({ "spec": { "ingressClassName": class } }),
            json!({ "metadata": { "annotations": { "kubernetes.io/ingress.class": class } } }),
        ] {
            let (mut current, _) = create(ingress.clone()).unwrap();
            assert_eq!(edit(&current, patch.clone()).is_ok(), is_public, "{patch}");
            json_patch::merge(&mut current.stored.object, &patch);
            assert_eq!(edit(&current, json!({})).is_ok(), is_public, "{patch}");
        }
    }
}

#[test]
fn a_stored_stateful_set_with_claims_for_a_single_pod_still_gets_claims() {
    let spec = json!({ "accessModes": ["ReadWriteOncePod"], "resources": { "requests": { "storage": "1Gi" } } });
    let templates = json!([{ "metadata": { "name": "data" }, "spec": spec }]);
    let set = json!({ "metadata": { "name": "db", "namespace": "shop" }, "spec": { "volumeClaimTemplates": templates } });
    assert_eq!(crate::claims::find_missing(&set, 2, &[]).unwrap().len(), 2);
}

#[test]
fn a_claim_for_a_single_pod_is_refused() {
    for (mode, is_accepted) in [("ReadWriteOnce", true), ("ReadWriteOncePod", false)] {
        let spec =
            json!({ "accessModes": [mode], "resources": { "requests": { "storage": "1Gi" } } });
        let claim = json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec });
        assert_eq!(create(claim).is_ok(), is_accepted, "{mode}");
    }
}
