//! The pods behind each Service, as Endpoints and as EndpointSlices.

use membership::time::Wall;
use serde_json::{Value, json};

use super::{Document, State, computed, owner, pods};
use crate::json::{Json, hash};
use crate::names;
use crate::selector::Selector;

pub(super) fn all(kind: &str, state: &State) -> Vec<Value> {
    let pods = state.active().flat_map(|workload| pods::all(workload, state));
    let pods = pods.filter(|pod| !pod["metadata"]["deletionTimestamp"].is_set());
    let pods = Vec::from_iter(
        pods.filter(|pod| pod["status"]["podIP"].is_set() && pod["spec"]["hostNetwork"] != true),
    );
    state
        .documents
        .iter()
        .filter(|service| service.stored.object["spec"]["selector"].is_set())
        .map(|service| of_service(kind, service, &pods))
        .collect()
}

fn of_service(kind: &str, document: &Document, pods: &[Value]) -> Value {
    let service = &document.stored.object;
    let record = &document.info.document;
    let spec = &service["spec"];
    let selector = Selector::of(&json!({ "matchLabels": service["spec"]["selector"] }));
    let selected = pods.iter().filter(|pod| {
        pod.namespace() == service.namespace()
            && selector.matches_labels(&pod["metadata"]["labels"])
    });
    let selected = Vec::from_iter(selected);
    let is_ready = |pod: &Value| {
        spec["publishNotReadyAddresses"] == true
            || pod["status"]["containerStatuses"][0]["ready"] == true
    };
    let reference = |pod: &Value| json!({ "kind": "Pod", "namespace": pod.namespace(), "name": pod.name(), "uid": pod["metadata"]["uid"] });
    let ports = spec["ports"].items().iter().filter_map(|port| {
        let declared = selected
            .iter()
            .flat_map(|pod| pod["spec"]["containers"].items())
            .flat_map(|container| container["ports"].items());
        let named = declared
            .filter(|own| own["name"] == port["targetPort"])
            .map(|own| &own["containerPort"]);
        let number = named.chain([&port["targetPort"]]).find(|port| port.is_number())?;
        Some(json!({ "name": port["name"].text(), "protocol": port["protocol"], "port": number }))
    });
    let ports = Vec::from_iter(ports);
    let fields = if kind == "Endpoints" {
        let addresses = |ready| {
            let pods = selected.iter().filter(|pod| is_ready(pod) == ready);
            Vec::from_iter(pods.map(|pod| json!({ "ip": pod["status"]["podIP"], "nodeName": pod["spec"]["nodeName"], "targetRef": reference(pod) })))
        };
        json!({ "subsets": (!selected.is_empty()).then(|| [json!({ "addresses": addresses(true), "notReadyAddresses": addresses(false), "ports": ports })]) })
    } else {
        let describe = |pod: &&Value| json!({ "addresses": [pod["status"]["podIP"]], "conditions": { "ready": is_ready(pod) }, "nodeName": pod["spec"]["nodeName"], "targetRef": reference(pod) });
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
    object
}
