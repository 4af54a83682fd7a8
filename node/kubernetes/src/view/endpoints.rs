//! The pods behind each Service, as Endpoints and as EndpointSlices.

use membership::time::Wall;
use serde_json::{Value, json};

use super::{Document, State, computed, owner, pods};
use crate::admit::JOB_NAME;
use crate::json::{Json, hash};
use crate::names::{self, HASH_LABELS, POD_INDEX, POD_NAME};
use crate::selector::Selector;
use crate::stored::template_of;

/// A pod that a Service selects.
struct Backend {
    /// As an Endpoints object lists it.
    address: Value,
    is_ready: bool,
    ports: Vec<Value>,
}

fn select_pods(service: &Value, state: &State) -> Vec<Backend> {
    let selector = Selector::of(&json!({ "matchLabels": service["spec"]["selector"] }));
    let of_templates =
        selector.without(&HASH_LABELS).without(&[POD_NAME, POD_INDEX, JOB_NAME, "job-name"]);
    let mut selected = Vec::new();
    for workload in state.active().filter(|workload| workload.namespace() == service.namespace()) {
        let earlier = workload.stored.revisions.iter().map(|revision| &revision.template);
        let mut templates = earlier.chain([template_of(&workload.stored.object)]);
        if !templates.any(|template| of_templates.matches_labels(&template["metadata"]["labels"])) {
            continue;
        }
        for replica in workload.pods().iter().filter(|replica| replica.address.is_some()) {
            let pod = pods::pod(workload, replica, state);
            let [metadata, spec, status] = ["metadata", "spec", "status"].map(|part| &pod[part]);
            if metadata["deletionTimestamp"].is_null()
                && spec["hostNetwork"] != true
                && selector.matches_labels(&metadata["labels"])
            {
                let ports = spec["containers"]
                    .items()
                    .iter()
                    .flat_map(|container| container["ports"].items());
                let reference = json!({ "kind": "Pod", "namespace": pod.namespace(), "name": pod.name(), "uid": metadata["uid"] });
                selected.push(Backend {
                    address: json!({ "ip": status["podIP"], "nodeName": spec["nodeName"], "targetRef": reference }),
                    is_ready: replica.is_ready() || service["spec"]["publishNotReadyAddresses"] == true,
                    ports: ports.cloned().collect(),
                });
            }
        }
    }
    selected
}

/// `None` if the Service has no selector.
pub(super) fn of_service(kind: &str, document: &Document, state: &State) -> Option<Value> {
    let service = &document.stored.object;
    let record = &document.info.document;
    let spec = &service["spec"];
    spec.get("selector")?;
    let selected = select_pods(service, state);
    let ports = spec["ports"].items().iter().filter_map(|port| {
        let declared = selected.iter().flat_map(|pod| &pod.ports);
        let named = declared
            .filter(|own| own["name"] == port["targetPort"])
            .map(|own| &own["containerPort"]);
        let number = named.chain([&port["targetPort"]]).find(|port| port.is_number())?;
        Some(json!({ "name": port["name"].text(), "protocol": port["protocol"], "port": number }))
    });
    let ports = Vec::from_iter(ports);
    let fields = if kind == "Endpoints" {
        let addresses = |ready| {
            let pods = selected.iter().filter(|pod| pod.is_ready == ready);
            Vec::from_iter(pods.map(|pod| &pod.address))
        };
        json!({ "subsets": (!selected.is_empty()).then(|| [json!({ "addresses": addresses(true), "notReadyAddresses": addresses(false), "ports": ports })]) })
    } else {
        let describe = |Backend { address, is_ready, .. }: &Backend| json!({ "addresses": [address["ip"]], "conditions": { "ready": is_ready }, "nodeName": address["nodeName"], "targetRef": address["targetRef"] });
        json!({ "addressType": "IPv4", "ports": ports, "endpoints": Vec::from_iter(selected.iter().map(describe)) })
    };
    let uid = names::derived_uid(&format!("{kind} {}", record.id));
    let mut object = computed(
        kind,
        (service.namespace(), service.name()),
        &uid,
        hash(&fields) as u64 >> 2,
        Wall(record.created.ms),
    );
    object["metadata"]["labels"] = service["metadata"]["labels"].clone();
    object["metadata"]["labels"]["kubernetes.io/service-name"] = service.name().into();
    object["metadata"]["ownerReferences"] =
        owner("v1", "Service", service.name(), &names::uid(record.id));
    object.append(fields);
    Some(object)
}
