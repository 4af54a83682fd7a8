//! Normalises a service spec before it is stored.
//!
//! A spec is stored and returned as submitted, including unknown fields. Only the defaults that Docker itself fills in
//! are added, so that clients read back what they would from Docker, and a stack that is deployed twice compares equal.

use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};
use shoal_engine::predefined;

use crate::requests::field_names::canonicalize;
use crate::requests::invalid_entries::drop_invalid;
use crate::requests::spellings::{canonicalize_values, list};
use crate::responses::defaults::set_default;

/// Converts a spec to its stored form and returns warnings about replaced or dropped values. Values of the wrong type
/// are left for `validate` to reject.
pub(crate) fn normalise(spec: &mut Value) -> Vec<String> {
    canonicalize(spec);
    move_legacy_networks(spec);
    let mut warnings = canonicalize_values(spec);
    fill_defaults(spec);
    resolve_predefined_networks(spec);
    warnings.extend(drop_invalid(spec));
    warnings
}

fn fill_defaults(spec: &mut Value) {
    let Some(spec) = spec.as_object_mut() else { return };
    set_default(spec, "Labels", json!({}));
    set_default(spec, "Mode", json!({ "Replicated": {} }));
    if let Some(Value::Object(mode)) = spec.get_mut("Mode") {
        let modes = ["Replicated", "Global", "ReplicatedJob", "GlobalJob"];
        if !modes.iter().any(|name| has_value(mode, name)) {
            mode.insert("Replicated".to_owned(), json!({}));
        }
        // Without a replica count the CLI fails with "unrecognized service mode".
        if let Some(Value::Object(replicated)) = mode.get_mut("Replicated") {
            set_default(replicated, "Replicas", json!(1));
        }
        // The CLI crashes without these fields.
        if let Some(Value::Object(job)) = mode.get_mut("ReplicatedJob") {
            set_default(job, "MaxConcurrent", json!(1));
            let max = job.get("MaxConcurrent").cloned().unwrap_or_default();
            set_default(job, "TotalCompletions", max);
        }
    }
    for config in ["UpdateConfig", "RollbackConfig"] {
        if let Some(Value::Object(config)) = spec.get_mut(config) {
            fill_text(config, "FailureAction", "pause");
            fill_text(config, "Order", "stop-first");
        }
    }
    // Stack files omit the mode, but Swarm returns it.
    if let Some(Value::Object(endpoint)) = spec.get_mut("EndpointSpec") {
        fill_text(endpoint, "Mode", "vip");
    }
    set_default(spec, "TaskTemplate", json!({}));
    if let Some(Value::Object(template)) = spec.get_mut("TaskTemplate") {
        fill_text(template, "Runtime", "container");
        set_default(template, "ForceUpdate", json!(0));
        if let Some(Value::Object(container)) = template.get_mut("ContainerSpec") {
            fill_text(container, "Isolation", "default");
            if let Some(Value::String(image)) = container.get_mut("Image") {
                *image = with_tag(image);
            }
        }
    }
}

/// Moves `Spec.Networks`, which old clients and some UIs use, into the task template. Newer clients read only the
/// template, and their next update would otherwise detach the service.
fn move_legacy_networks(spec: &mut Value) {
    let is_list = |value: &Value| value.as_array().is_some_and(|list| !list.is_empty());
    let template = &spec["TaskTemplate"];
    if !is_list(&spec["Networks"]) || !(template.is_null() || template.is_object()) {
        return;
    }
    let in_both = is_list(&template["Networks"]);
    let networks = spec.as_object_mut().and_then(|map| map.shift_remove("Networks"));
    if let Some(networks) = networks
        && !in_both
    {
        spec["TaskTemplate"]["Networks"] = networks;
    }
}

/// Replaces the names of predefined networks, which stack files use, with their ids.
fn resolve_predefined_networks(spec: &mut Value) {
    for target in network_targets(spec) {
        if let Some(name) = predefined::resolve_listed(target) {
            *target = predefined::id(name);
        }
    }
}

/// The references to networks in a spec whose legacy list has been moved.
pub(crate) fn network_targets(spec: &mut Value) -> Vec<&mut String> {
    let networks = list(spec, "/TaskTemplate/Networks").iter_mut();
    let targets = networks.filter_map(|network| match network.get_mut("Target") {
        Some(Value::String(target)) => Some(target),
        _ => None,
    });
    targets.collect()
}

/// Names a spec that has no name.
pub(crate) fn fill_name(spec: &mut Value, name: &str) {
    if let Some(fields) = spec.as_object_mut() {
        fill_text(fields, "Name", name);
    }
}

fn has_value(map: &Map<String, Value>, key: &str) -> bool {
    map.get(key).is_some_and(|value| !value.is_null())
}

/// Sets a string that is absent, null or empty. Other types are left for `validate` to reject.
fn fill_text(map: &mut Map<String, Value>, key: &str, value: &str) {
    if map.get(key).is_none_or(|current| current.is_null() || current == "") {
        map.insert(key.to_owned(), json!(value));
    }
}

/// Turns `nginx` into `nginx:latest`. Image ids and references with a tag or digest are unchanged.
pub(crate) fn with_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let is_id = image.len() == 64 && image.bytes().all(|b| b.is_ascii_hexdigit());
    // A reference with a space is invalid. Keep it, so that the error shows it as written.
    if image.is_empty() || image.contains(' ') || last.contains(':') || image.contains('@') || is_id
    {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}

const ADJECTIVES: &[&str] = &[
    "agile", "bold", "brisk", "calm", "clever", "deep", "eager", "fleet", "gentle", "glad", "keen",
    "lively", "merry", "nimble", "proud", "quick", "quiet", "silver", "swift", "wise",
];
const FISH: &[&str] = &[
    "anchovy", "barbel", "bleak", "bream", "capelin", "char", "dace", "garfish", "grayling",
    "gudgeon", "herring", "mackerel", "minnow", "mullet", "perch", "pilchard", "roach", "sardine",
    "smelt", "sprat",
];

/// Generates a name for a service that was created without one.
pub(crate) fn random_name() -> String {
    let mut rng = rand::rng();
    let adjective = ADJECTIVES.choose(&mut rng).copied().unwrap_or("quick");
    let fish = FISH.choose(&mut rng).copied().unwrap_or("herring");
    format!("{adjective}_{fish}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalised(mut spec: Value) -> Value {
        normalise(&mut spec);
        spec
    }

    #[test]
    fn fills_in_what_docker_fills_in() {
        let spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}});
        assert_eq!(
            normalised(spec),
            json!({
                "Name": "web",
                "Labels": {},
                "Mode": {"Replicated": {"Replicas": 1}},
                "TaskTemplate": {
                    "ContainerSpec": {"Image": "nginx:latest", "Isolation": "default"},
                    "Runtime": "container",
                    "ForceUpdate": 0,
                },
            })
        );
    }

    #[test]
    fn stored_bytes_match_the_released_ones() {
        let container = json!({"image": "x", "ulimits": [{"name": "nofile", "soft": 1}]});
        let spec =
            json!({"networks": [{"target": "host"}], "taskTemplate": {"containerSpec": container}});
        assert_eq!(
            normalised(spec).to_string(),
            r#"{"TaskTemplate":{"ContainerSpec":{"Image":"x:latest","Ulimits":[{"Name":"nofile","soft":1}],"Isolation":"default"},"Networks":[{"Target":"host000000000000000000000"}],"Runtime":"container","ForceUpdate":0},"Labels":{},"Mode":{"Replicated":{"Replicas":1}}}"#
        );
    }

    #[test]
    fn preserves_all_submitted_fields() {
        let spec = json!({
            "Name": "web", "Labels": {"a": "b"}, "FromTheFuture": [1, {"x": null}],
            "Mode": {"Global": {}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "h:5000/a/b@sha256:0", "Isolation": "default", "New": 1},
                "Runtime": "container", "ForceUpdate": 7, "RestartPolicy": {"Delay": 1},
            },
            "UpdateConfig": {
                "MaxFailureRatio": 0.4, "FailureAction": "continue", "Order": "start-first",
            },
        });
        assert_eq!(normalised(spec.clone()), spec);
    }

    #[test]
    fn normalising_is_idempotent() {
        let once = normalised(json!({"Mode": {"Replicated": null}, "Labels": null}));
        assert_eq!(normalised(once.clone()), once);
        assert_eq!(once["Mode"], json!({"Replicated": {"Replicas": 1}}));
    }

    #[test]
    fn endpoint_spec_gets_a_default_mode_if_present() {
        let of = |endpoint: Value| {
            normalised(json!({ "EndpointSpec": endpoint }))["EndpointSpec"].take()
        };
        let ports = json!([{"TargetPort": 80, "PublishMode": "host"}]);
        assert_eq!(of(json!({})), json!({"Mode": "vip"}));
        assert_eq!(of(json!({"Ports": ports})), json!({"Mode": "vip", "Ports": ports}));
        assert_eq!(of(json!({"Mode": "dnsrr"})), json!({"Mode": "dnsrr"}));
        assert_eq!(of(Value::Null), Value::Null);
    }

    #[test]
    fn job_gets_default_concurrency_and_completions() {
        for (given, filled) in [
            (json!({}), (1, 1)),
            (json!({"MaxConcurrent": 3}), (3, 3)),
            (json!({"TotalCompletions": 5}), (1, 5)),
        ] {
            let job = normalised(json!({"Mode": {"ReplicatedJob": given}}));
            let (max, total) = filled;
            let expected = json!({"MaxConcurrent": max, "TotalCompletions": total});
            assert_eq!(job["Mode"], json!({ "ReplicatedJob": expected }));
        }
    }

    #[test]
    fn legacy_networks_move_into_the_task_template() {
        let of = |older: Value, task: Value| {
            normalised(json!({"Networks": older, "TaskTemplate": {"Networks": task}}))
        };
        let (x, y) = (json!([{"Target": "x"}]), json!([{"Target": "y"}]));
        for (older, task, left) in [(&x, &Value::Null, &x), (&x, &json!([]), &x), (&x, &y, &y)] {
            assert_eq!(&of(older.clone(), task.clone())["TaskTemplate"]["Networks"], left);
        }
        assert_eq!(of(x.clone(), Value::Null).get("Networks"), None);
        assert_eq!(normalised(json!({"Networks": x}))["TaskTemplate"]["Networks"], x);
        assert_eq!(normalised(json!({"Networks": x, "TaskTemplate": 5}))["TaskTemplate"], 5);
    }

    #[test]
    fn predefined_networks_resolve_to_ids() {
        let by = |target: &str| json!({"TaskTemplate": {"Networks": [{"Target": target}, {"Target": "x"}]}});
        let once = normalised(by("bridge"));
        assert_eq!(once["TaskTemplate"]["Networks"][0]["Target"], predefined::id("bridge"));
        assert_eq!(once["TaskTemplate"]["Networks"][1]["Target"], "x");
        assert_eq!(normalised(by(&predefined::id("bridge"))), once);
    }

    #[test]
    fn garbage_is_left_to_the_validator() {
        for spec in [json!(null), json!([]), json!("x"), json!({"TaskTemplate": 5, "Mode": []})] {
            normalised(spec);
        }
        let odd = normalised(json!({"TaskTemplate": {"Runtime": 5}}));
        assert_eq!(odd["TaskTemplate"]["Runtime"], 5);
    }

    #[test]
    fn images_get_a_tag_only_where_they_need_one() {
        for (image, with) in [
            ("busybox", "busybox:latest"),
            ("h:5000/a", "h:5000/a:latest"),
            ("a:1", "a:1"),
            ("a@sha256:00", "a@sha256:00"),
            ("", ""),
        ] {
            assert_eq!(with_tag(image), with);
        }
        let id = "0".repeat(64);
        assert_eq!(with_tag(&id), id);
    }
}
