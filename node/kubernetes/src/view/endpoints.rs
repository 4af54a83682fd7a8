//! The pods behind each Service, as Endpoints and as EndpointSlices.

use membership::time::Wall;
use serde_json::{Value, json};

use super::{Document, State, computed, owner, pods};
use crate::json::{Json, hash};
use crate::names;
use crate::selector::Selector;

pub(super) fn all(kind: &str, state: &State) -> Vec<Value> {
    let pods = state.active().flat_map(|it| pods::all(it, state));
    let pods = pods.filter(|it| !it["metadata"]["deletionTimestamp"].is_set());
    let pods = Vec::from_iter(
        pods.filter(|it| it["status"]["podIP"].is_set() && it["spec"]["hostNetwork"] != true),
    );
    state
        .documents
        .iter()
        .filter(|it| it.stored.object["spec"]["selector"].is_set())
        .map(|it| of_service(kind, it, &pods))
        .collect()
}

fn of_service(kind: &str, document: &Document, pods: &[Value]) -> Value {
    let (service, record) = (&document.stored.object, &document.info.document);
    let (spec, selector) =
        (&service["spec"], Selector::of(&json!({ "matchLabels": service["spec"]["selector"] })));
    let selected = pods.iter().filter(|it| {
        it.namespace() == service.namespace() && selector.matches_labels(&it["metadata"]["labels"])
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
            .flat_map(|it| it["spec"]["containers"].items())
            .flat_map(|it| it["ports"].items());
        let named =
            declared.filter(|it| it["name"] == port["targetPort"]).map(|it| &it["containerPort"]);
        let number = named.chain([&port["targetPort"]]).find(|it| it.is_number())?;
        Some(json!({ "name": port["name"].text(), "protocol": port["protocol"], "port": number }))
    });
    let ports = Vec::from_iter(ports);
    let fields = if kind == "Endpoints" {
        let addresses = |ready| {
            let pods = selected.iter().filter(|it| is_ready(it) == ready);
            Vec::from_iter(pods.map(|it| json!({ "ip": it["status"]["podIP"], "nodeName": it["spec"]["nodeName"], "targetRef": reference(it) })))
        };
        json!({ "subsets": (!selected.is_empty()).then(|| [json!({ "addresses": addresses(true), "notReadyAddresses": addresses(false), "ports": ports })]) })
    } else {
        let describe = |it: &&Value| json!({ "addresses": [it["status"]["podIP"]], "conditions": { "ready": is_ready(it) }, "nodeName": it["spec"]["nodeName"], "targetRef": reference(it) });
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
