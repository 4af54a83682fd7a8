//! The defaults that depend on other fields. The others are in the table of fields.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::json::{Json, without_nulls};
use crate::stored::template_path;

pub(crate) const JOB_NAME: &str = "batch.kubernetes.io/job-name";

fn set_default(object: &mut Value, field: &str, value: impl Into<Value>) {
    object.object_at(&[]).entry(field).or_insert_with(|| value.into());
}

fn list<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// `object` has been completed by the schema. `current` is null for a new object.
pub(super) fn fill(kind: &str, object: &mut Value, current: &Value) {
    let name = object.name().to_owned();
    match kind {
        "Namespace" => drop(
            object
                .object_at(&["metadata", "labels"])
                .insert("kubernetes.io/metadata.name".to_owned(), name.into()),
        ),
        "Secret" => merge_string_data(object),
        "Service" => service(&mut object["spec"], &current["spec"]),
        "PersistentVolumeClaim" => set_default(object, "spec", json!({})),
        "NetworkPolicy" => {
            let has_egress = object["spec"]["egress"].is_set();
            let types = if has_egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
            set_default(&mut object["spec"], "policyTypes", types);
        }
        "HorizontalPodAutoscaler" => set_default(object, "spec", json!({})),
        "Deployment" => rolling_update(&mut object["spec"]["strategy"]),
        "StatefulSet" | "DaemonSet" => rolling_update(&mut object["spec"]["updateStrategy"]),
        "Job" => job(&mut object["spec"], &name),
        // A client that has read the pod sends its current node back.
        "Pod" if current.is_set() && current["spec"]["nodeName"].is_null() => {
            drop(object.object_at(&["spec"]).shift_remove("nodeName"))
        }
        "CronJob" | "Pod" => set_default(object, "spec", json!({})),
        _ => {}
    }
    if let Some(spec) = object.pointer_mut(&format!("{}/spec", template_path(kind))) {
        pod(spec);
    }
}

/// `stringData` is only another way to write `data`.
pub(super) fn merge_string_data(secret: &mut Value) {
    let is_valid = |data: &Value| {
        data.as_object()
            .is_some_and(|all| all.values().all(|value| value.is_string() || value.is_null()))
    };
    if is_valid(&secret["stringData"]) && (secret["data"].is_object() || secret["data"].is_null()) {
        let given = secret.take_field("stringData").unwrap_or_default();
        let encoded =
            given.entries().map(|(key, value)| (key.clone(), STANDARD.encode(value.text()).into()));
        secret.object_at(&["data"]).extend(encoded);
    }
}

fn rolling_update(strategy: &mut Value) {
    if strategy["type"].is_null() || strategy["type"] == "RollingUpdate" {
        set_default(strategy, "rollingUpdate", json!({}));
    } else {
        strategy.take_field("rollingUpdate");
    }
}

fn job(spec: &mut Value, name: &str) {
    if spec["parallelism"].is_null() {
        set_default(spec, "completions", 1);
    }
    let defaults = [
        ("parallelism", json!(1)),
        ("backoffLimit", json!(6)),
        ("completionMode", json!("NonIndexed")),
        ("suspend", json!(false)),
    ];
    defaults.into_iter().for_each(|(field, value)| set_default(spec, field, value));
    if spec["manualSelector"] != true {
        spec["selector"] = json!({ "matchLabels": { JOB_NAME: name } });
        let labels = spec.object_at(&["template", "metadata", "labels"]);
        labels.extend([JOB_NAME, "job-name"].map(|key| (key.to_owned(), name.into())));
    }
}

/// A write that omits the address or a node port keeps it.
fn service(spec: &mut Value, current: &Value) {
    set_default(spec, "type", "ClusterIP");
    if spec["type"] == "ExternalName" {
        spec.object_at(&[]).retain(|field, _| !field.starts_with("clusterIP"));
    } else if let Some(address) =
        [&spec["clusterIP"], &spec["clusterIPs"][0], &current["clusterIP"]]
            .map(Value::clone)
            .into_iter()
            .find(Json::is_set)
    {
        spec["clusterIPs"] = json!([address]);
        spec["clusterIP"] = address;
    }
    let has_node_ports = spec["type"] == "NodePort" || spec["type"] == "LoadBalancer";
    if spec["type"] != "ExternalName" {
        set_default(spec, "internalTrafficPolicy", "Cluster");
        set_default(spec, "ipFamilies", json!(["IPv4"]));
        set_default(spec, "ipFamilyPolicy", "SingleStack");
    }
    if has_node_ports {
        set_default(spec, "externalTrafficPolicy", "Cluster");
    }
    let same = |old: &&Value, port: &Value| {
        (&old["port"], &old["protocol"]) == (&port["port"], &port["protocol"])
    };
    for port in list(spec, "ports") {
        set_default(port, "targetPort", port["port"].clone());
        let old = current["ports"]
            .items()
            .iter()
            .take(super::rules::MAX_PORTS)
            .find(|old| same(old, port));
        match old.map(|old| &old["nodePort"]) {
            Some(old) if has_node_ports => set_default(port, "nodePort", old.clone()),
            Some(old) if *old == port["nodePort"] => drop(port.take_field("nodePort")),
            _ => {}
        }
    }
}

fn pod(spec: &mut Value) {
    for field in ["initContainers", "containers"] {
        for container in list(spec, field) {
            let image = container["image"].text();
            let name = image.rsplit('/').next().unwrap_or_default();
            let is_latest =
                !image.contains('@') && (!name.contains(':') || name.ends_with(":latest"));
            set_default(
                container,
                "imagePullPolicy",
                if is_latest { "Always" } else { "IfNotPresent" },
            );
        }
    }
    list(spec, "volumes")
        .filter(|volume| volume.entries().count() == 1)
        .for_each(|volume| set_default(volume, "emptyDir", json!({})));
}

/// Converts a HorizontalPodAutoscaler between its two versions.
pub(crate) fn convert(mut object: Value, api_version: &str) -> Value {
    const TARGET: &str = "targetCPUUtilizationPercentage";
    if object["apiVersion"] == api_version || object["kind"] != "HorizontalPodAutoscaler" {
        return object;
    }
    object["apiVersion"] = api_version.into();
    let spec = &mut object["spec"];
    if api_version.ends_with("v1") {
        let metrics = spec.take_field("metrics").unwrap_or_default();
        let cpu = metrics
            .items()
            .iter()
            .map(|metric| &metric["resource"])
            .find(|resource| resource["name"] == "cpu");
        spec[TARGET] = cpu.map(|resource| resource["target"]["averageUtilization"].clone()).into();
        spec.take_field("behavior");
    } else if let Some(percent) = spec.take_field(TARGET) {
        let target = json!({ "type": "Utilization", "averageUtilization": percent });
        spec["metrics"] =
            json!([{ "type": "Resource", "resource": { "name": "cpu", "target": target } }]);
    }
    without_nulls(object)
}
