//! The tables that `kubectl get` and k9s print.

use membership::time::Wall;
use serde_json::{Value, json};

use crate::json::{Json, plain};
use crate::selector::Selector;
use crate::time;

/// A column's name, and its cell. A name that ends with `+` is shown only by `-o wide`.
type Column = (&'static str, fn(&Value, Wall) -> Value);

const NAME: Column = ("Name", |it, _| it.name().into());
const AGE: Column = ("Age", |it, now| age(&it["metadata"]["creationTimestamp"], now));
const CONTAINERS: Column =
    ("Containers+", |it, _| join(containers(it).map(|it| plain(&it["name"]))));
const IMAGES: Column = ("Images+", |it, _| join(containers(it).map(|it| plain(&it["image"]))));
const SELECTOR: Column =
    ("Selector+", |it, _| Selector::of(&it["spec"]["selector"]).to_string().into());
const READY: Column = ("Ready", |it, _| {
    format!("{}/{}", it["status"]["readyReplicas"], it["spec"]["replicas"]).into()
});

#[rustfmt::skip]
fn columns(kind: &str) -> &'static [Column] {
    match kind {
        "Pod" => &[
            NAME,
            ("Ready", |it, _| {
                let ready = it["status"]["containerStatuses"].items().iter().filter(|it| it["ready"] == true).count();
                format!("{ready}/{}", it["spec"]["containers"].items().len()).into()
            }),
            ("Status", |it, _| pod_status(it).into()),
            ("Restarts", |it, _| it["status"]["containerStatuses"][0]["restartCount"].as_u64().unwrap_or(0).to_string().into()),
            AGE,
            ("IP+", |it, _| or_none(&it["status"]["podIP"])),
            ("Node+", |it, _| or_none(&it["spec"]["nodeName"])),
        ],
        "Deployment" => &[
            NAME, READY,
            ("Up-to-date", |it, _| it["status"]["updatedReplicas"].clone()),
            ("Available", |it, _| it["status"]["availableReplicas"].clone()),
            AGE, CONTAINERS, IMAGES, SELECTOR,
        ],
        "StatefulSet" => &[NAME, READY, AGE, CONTAINERS, IMAGES],
        "ReplicaSet" => &[
            NAME,
            ("Desired", |it, _| it["spec"]["replicas"].clone()),
            ("Current", |it, _| it["status"]["replicas"].clone()),
            ("Ready", |it, _| it["status"]["readyReplicas"].clone()),
            AGE, CONTAINERS, IMAGES, SELECTOR,
        ],
        "DaemonSet" => &[
            NAME,
            ("Desired", |it, _| it["status"]["desiredNumberScheduled"].clone()),
            ("Current", |it, _| it["status"]["currentNumberScheduled"].clone()),
            ("Ready", |it, _| it["status"]["numberReady"].clone()),
            ("Up-to-date", |it, _| it["status"]["updatedNumberScheduled"].clone()),
            ("Available", |it, _| it["status"]["numberAvailable"].clone()),
            ("Node Selector", |it, _| pairs(&it["spec"]["template"]["spec"]["nodeSelector"])),
            AGE, CONTAINERS, IMAGES, SELECTOR,
        ],
        "Job" => &[
            NAME,
            ("Status", |it, _| it["status"]["conditions"][0]["type"].as_str().unwrap_or("Running").into()),
            ("Completions", |it, _| {
                let total = it["spec"]["completions"].as_u64().or(it["spec"]["parallelism"].as_u64());
                format!("{}/{}", it["status"]["succeeded"].as_u64().unwrap_or(0), total.unwrap_or(1)).into()
            }),
            ("Duration", |it, now| age(&it["status"]["startTime"], time::parse(it["status"]["conditions"][0]["lastTransitionTime"].text()).unwrap_or(now))),
            AGE, CONTAINERS, IMAGES,
        ],
        "CronJob" => &[
            NAME,
            ("Schedule", |it, _| it["spec"]["schedule"].clone()),
            ("Timezone", |it, _| or_none(&it["spec"]["timeZone"])),
            ("Suspend", |it, _| if it["spec"]["suspend"] == true { "True" } else { "False" }.into()),
            ("Active", |it, _| it["status"]["active"].items().len().into()),
            ("Last Schedule", |it, now| age(&it["status"]["lastScheduleTime"], now)),
            AGE, CONTAINERS, IMAGES,
        ],
        "Service" => &[
            NAME,
            ("Type", |it, _| it["spec"]["type"].clone()),
            ("Cluster-IP", |it, _| or_none(&it["spec"]["clusterIP"])),
            ("External-IP", |it, _| match (it["spec"]["type"].text(), addresses(it)) {
                ("LoadBalancer", none) if none == NONE => "<pending>".into(),
                ("ExternalName", _) => it["spec"]["externalName"].clone(),
                (_, addresses) => addresses,
            }),
            ("Port(s)", |it, _| join(it["spec"]["ports"].items().iter().map(|port| {
                let published = port.get("nodePort").map(|it| format!(":{it}")).unwrap_or_default();
                format!("{}{published}/{}", port["port"], port["protocol"].text())
            }))),
            AGE,
            ("Selector+", |it, _| pairs(&it["spec"]["selector"])),
        ],
        "Endpoints" => &[
            NAME,
            ("Endpoints", |it, _| join(it["subsets"][0]["addresses"].items().iter().flat_map(|address| {
                it["subsets"][0]["ports"].items().iter().map(|port| format!("{}:{}", address["ip"].text(), port["port"]))
            }))),
            AGE,
        ],
        "EndpointSlice" => &[
            NAME,
            ("AddressType", |it, _| it["addressType"].clone()),
            ("Ports", |it, _| join(it["ports"].items().iter().map(|it| plain(&it["port"])))),
            ("Endpoints", |it, _| join(it["endpoints"].items().iter().map(|it| plain(&it["addresses"][0])))),
            AGE,
        ],
        "Ingress" => &[
            NAME,
            ("Class", |it, _| or_none(&it["spec"]["ingressClassName"])),
            ("Hosts", |it, _| join(it["spec"]["rules"].items().iter().map(|it| it["host"].as_str().unwrap_or("*").to_owned()))),
            ("Address", |it, _| addresses(it)),
            ("Ports", |it, _| if it["spec"]["tls"].is_set() { "80, 443" } else { "80" }.into()),
            AGE,
        ],
        "ConfigMap" => &[NAME, ("Data", |it, _| it["data"].entries().chain(it["binaryData"].entries()).count().into()), AGE],
        "Secret" => &[NAME, ("Type", |it, _| it["type"].clone()), ("Data", |it, _| it["data"].entries().count().into()), AGE],
        "Namespace" => &[NAME, ("Status", |it, _| it["status"]["phase"].clone()), AGE],
        "PersistentVolumeClaim" => &[
            NAME,
            ("Status", |it, _| if it["metadata"]["deletionTimestamp"].is_set() { "Terminating" } else { "Bound" }.into()),
            ("Volume", |it, _| crate::names::volume(it.namespace(), it.name()).into()),
            ("Capacity", |it, _| or_none(&it["status"]["capacity"]["storage"])),
            ("Access Modes", |it, _| join(it["spec"]["accessModes"].items().iter().map(|it| it.text().replace(char::is_lowercase, "").replace('M', "X")))),
            AGE,
        ],
        "HorizontalPodAutoscaler" => &[
            NAME,
            ("Reference", |it, _| format!("{}/{}", it["spec"]["scaleTargetRef"]["kind"].text(), it["spec"]["scaleTargetRef"]["name"].text()).into()),
            ("MinPods", |it, _| it["spec"]["minReplicas"].clone()),
            ("MaxPods", |it, _| it["spec"]["maxReplicas"].clone()),
            ("Replicas", |it, _| it["status"]["currentReplicas"].clone()),
            AGE,
        ],
        "Node" => &[
            NAME,
            ("Status", |it, _| {
                let ready = if it["status"]["conditions"][0]["status"] == "True" { "Ready" } else { "NotReady" };
                format!("{ready}{}", if it["spec"]["unschedulable"] == true { ",SchedulingDisabled" } else { "" }).into()
            }),
            ("Roles", |_, _| NONE.into()),
            AGE,
            ("Version", |it, _| or_none(&it["status"]["nodeInfo"]["kubeletVersion"])),
            ("Internal-IP+", |it, _| or_none(&it["status"]["addresses"][0]["address"])),
            ("Container-Runtime+", |it, _| or_none(&it["status"]["nodeInfo"]["containerRuntimeVersion"])),
        ],
        "Event" => &[
            ("Last Seen", |it, now| age(&it["lastTimestamp"], now)),
            ("Type", |it, _| it["type"].clone()),
            ("Reason", |it, _| it["reason"].clone()),
            ("Object", |it, _| format!("pod/{}", it["involvedObject"]["name"].text()).into()),
            ("Message", |it, _| it["message"].clone()),
        ],
        _ => &[NAME, AGE],
    }
}

const NONE: &str = "<none>";

fn or_none(value: &Value) -> Value {
    if value.is_set() { value.clone() } else { NONE.into() }
}

fn join(parts: impl Iterator<Item = String>) -> Value {
    Some(Vec::from_iter(parts).join(","))
        .filter(|it| !it.is_empty())
        .unwrap_or(NONE.to_owned())
        .into()
}

fn pairs(map: &Value) -> Value {
    join(map.entries().map(|(key, value)| format!("{key}={}", value.text())))
}

fn addresses(object: &Value) -> Value {
    join(object["status"]["loadBalancer"]["ingress"].items().iter().map(|it| plain(&it["ip"])))
}

fn age(since: &Value, now: Wall) -> Value {
    time::parse(since.text()).map_or(NONE.to_owned(), |since| time::age(since, now)).into()
}

fn containers(workload: &Value) -> impl Iterator<Item = &Value> {
    crate::stored::template_of(workload)["spec"]["containers"].items().iter()
}

fn pod_status(pod: &Value) -> String {
    if pod["metadata"]["deletionTimestamp"].is_set() {
        return "Terminating".to_owned();
    }
    let status = &pod["status"];
    let reason = |container: &Value| {
        container["state"].entries().find_map(|(_, it)| it["reason"].as_str()).map(str::to_owned)
    };
    let init = status["initContainerStatuses"].items();
    let unfinished = init
        .iter()
        .position(|it| it["ready"] != true)
        .filter(|_| status["phase"] == "Pending" || status["phase"] == "Failed");
    match unfinished.map(|at| (at, reason(&init[at]))) {
        Some((at, None)) => format!("Init:{at}/{}", init.len()),
        Some((_, Some(reason))) => format!("Init:{reason}"),
        None => reason(&status["containerStatuses"][0]).unwrap_or_else(|| plain(&status["phase"])),
    }
}

/// `include` is the parameter `includeObject`.
pub fn table(kind: &str, objects: &[Value], version: &str, include: &str, now: Wall) -> Value {
    let definitions = columns(kind).iter().map(|(name, _)| {
        let format = if *name == "Name" { "name" } else { "" };
        json!({ "name": name.trim_end_matches('+'), "type": "string", "format": format, "description": "", "priority": u8::from(name.ends_with('+')) })
    });
    let rows = objects.iter().map(|object| {
        let cells = Vec::from_iter(columns(kind).iter().map(|(_, cell)| cell(object, now)));
        match include {
            "None" => json!({ "cells": cells }),
            "Object" => json!({ "cells": cells, "object": object }),
            _ => json!({ "cells": cells, "object": { "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"] } }),
        }
    });
    let mut table = json!({ "kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": { "resourceVersion": version } });
    (table["columnDefinitions"], table["rows"]) = (definitions.collect(), rows.collect());
    table
}
