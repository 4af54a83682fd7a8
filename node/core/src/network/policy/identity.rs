//! The properties by which network policies select tasks.
//!
//! A task counts for as long as it has an address, whether it is starting, ready or stopping. It can outlive the version of
//! the service that describes it, and then keeps its last identity.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::fact::FactKey;
use membership::id::{NetworkId, ServiceId, TaskId};
use serde_json::Value;
use shoal_model::slot::{Slot, SlotId, TemplateId};
use shoal_model::spec::document::Content;
use shoal_model::spec::network_policy::{AddressSet, Peer, Port, PortRange, Rule, allow_from};
use shoal_model::spec::networks::IngressPort;
use shoal_model::spec::schema::StringMap;

use crate::desired::documents::Documents;
use crate::desired::services::Service;
use crate::desired::start_order::Dependencies;
use crate::env::Env;
use crate::network::build::may_serve;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::networks::EndpointPhase;

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
const JOB_NAMES: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];

#[derive(Clone, Debug)]
pub struct Task {
    pub id: TaskId,
    pub is_local: bool,
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    pub identity: Arc<Identity>,
}

#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// The name of its service, or of the service that this was derived from.
    pub service: String,
    /// `None` unless the task belongs to a Kubernetes workload.
    pub pod: Option<Pod>,
    /// The ingress rules that follow from its service's label `shoal.allow-from`. `None` without that label, whereas an
    /// empty list allows no client.
    pub allow_from: Option<Vec<Rule>>,
}

#[derive(Clone, Debug, Default)]
pub struct Pod {
    pub namespace: String,
    pub labels: StringMap,
    /// The numbers of its named ports.
    pub ports: StringMap,
}

/// The tasks of one version of a service have the same identity, except in a StatefulSet.
type SharedIdentities = BTreeMap<(ServiceId, Option<TemplateId>), Arc<Identity>>;

/// Lists the tasks that have an address, except those of members that are down.
pub(super) fn list_tasks(
    env: &Env,
    tasks: &Tasks,
    previous: &BTreeMap<TaskId, Arc<Identity>>,
) -> Vec<Task> {
    let (mut found, mut shared) = (Vec::new(), SharedIdentities::new());
    let running = tasks.slots().iter().flat_map(|(slot_id, own)| {
        own.runs().map(move |run| (*slot_id, &run.status, &run.addresses))
    });
    let stopping =
        tasks.stopping().values().map(|task| (task.slot_id, &task.status, &task.addresses));
    for (slot_id, status, addresses) in running.chain(stopping) {
        if addresses.is_empty() {
            continue;
        }
        let known = identify(
            &env.view,
            &mut shared,
            slot_id,
            Some(status.template),
            previous.get(&status.id),
        );
        // Its service was removed before this process saw the task, and may have had a policy.
        let closed = || Arc::new(Identity { allow_from: Some(Vec::new()), ..Identity::default() });
        let identity = known.unwrap_or_else(closed);
        found.push(Task { id: status.id, is_local: true, addresses: addresses.clone(), identity });
    }
    let templates = updating_templates(&env.view);
    for (&(service, node, part), endpoints) in env.view.endpoints() {
        if node == env.me || !may_serve(env, node, FactKey::Endpoints { service, part }) {
            continue;
        }
        for endpoint in endpoints {
            let (id, slot_id) = (endpoint.task, SlotId { service, slot: endpoint.slot });
            let known = match previous.get(&id) {
                // No claim names the template of a stopping task.
                Some(last) if endpoint.phase == EndpointPhase::Draining => Some(Arc::clone(last)),
                last => {
                    identify(&env.view, &mut shared, slot_id, templates.get(&id).copied(), last)
                }
            };
            let addresses = endpoint.addresses.clone();
            found.extend(known.map(|identity| Task { id, is_local: false, addresses, identity }));
        }
    }
    found
}

/// The template of each task whose service is being updated.
fn updating_templates(view: &View) -> BTreeMap<TaskId, TemplateId> {
    let updating = view.services().iter().filter(|service| service.fallback.is_some());
    updating
        .flat_map(|service| view.claims().slots(service.id))
        .flat_map(|(_, holders)| holders)
        .map(|(_, claim)| (claim.task.id, claim.task.template))
        .collect()
}

/// Returns the identity of a task. `template` is `None` if the task is taken to run the current version, and `last` is
/// its identity in the previous rules, which applies once its service or its version is gone.
fn identify(
    view: &View,
    shared: &mut SharedIdentities,
    slot_id: SlotId,
    template: Option<TemplateId>,
    last: Option<&Arc<Identity>>,
) -> Option<Arc<Identity>> {
    if let Some(identity) = shared.get(&(slot_id.service, template)) {
        return Some(Arc::clone(identity));
    }
    let Some(service) = view.services().get(slot_id.service) else { return last.cloned() };
    let origin = origin_of(view, service).unwrap_or(service);
    let version = template.map_or(service, |template| service.version_of(template));
    let is_outdated = template.is_some() && template != version.active().map(|spec| spec.template);
    let pod = match last {
        Some(last) if is_outdated => last.pod.clone(),
        _ => describe_pod(version, slot_id.slot),
    };
    let allow_from = label_rules(view, origin);
    let identity = Arc::new(Identity { service: origin.name().to_owned(), pod, allow_from });
    // Other tasks can reuse the identity unless it is particular to this one, as a StatefulSet's labels are.
    if !is_outdated && identity.pod.as_ref().is_none_or(|pod| !pod.labels.contains_key(POD_INDEX)) {
        shared.insert((slot_id.service, template), Arc::clone(&identity));
    }
    Some(identity)
}

/// The service whose connections a derived service or a one-off container may make and receive.
fn origin_of<'v>(view: &'v View, service: &Service) -> Option<&'v Service> {
    if let Some((id, _)) = service.origin {
        return view.services().get(id);
    }
    // Any deployer can write the label.
    let origin = view.services().named(service.submitted.one_off_origin()?)?;
    (origin.namespace == service.namespace).then_some(origin)
}

/// Reads the service labels that the translation of a Kubernetes workload has written.
fn describe_pod(service: &Service, slot: Slot) -> Option<Pod> {
    let object = service.submitted.label("kubernetes.object")?;
    let (namespace, _) = service.name().split_once('_')?;
    let with_prefix = |prefix: &str| -> StringMap {
        let all = service.submitted.labels.iter();
        all.filter_map(|(key, value)| Some((key.strip_prefix(prefix)?.to_owned(), value.clone())))
            .collect()
    };
    let mut labels = with_prefix(&format!("pod.{namespace}."));
    match object.split_once('/') {
        Some(("statefulset", name)) => {
            labels.insert(POD_NAME.to_owned(), format!("{name}-{}", slot.index()));
            labels.insert(POD_INDEX.to_owned(), slot.index().to_string());
        }
        // Each run has another name, so a selector can test only that the label exists.
        Some(("cronjob", _)) => {
            labels.extend(JOB_NAMES.map(|key| (key.to_owned(), object.to_owned())));
        }
        _ => {}
    }
    Some(Pod { namespace: namespace.to_owned(), labels, ports: with_prefix("port.") })
}

/// Besides the listed clients, a service accepts its own tasks, and everyone at the ports that it publishes.
fn label_rules(view: &View, service: &Service) -> Option<Vec<Rule>> {
    // An invalid label allows no client, and `shoal status` reports it.
    let mut rules =
        allow_from::parse(service.submitted.label(allow_from::LABEL)?).unwrap_or_default();
    let Ok(spec) = &service.spec else { return Some(Vec::new()) };
    for peer in rules.iter_mut().flat_map(|rule| &mut rule.peers) {
        if let Peer::Service(name) = peer {
            *peer = match Dependencies::of(view.services()).resolve(spec, name) {
                Some(client) => Peer::Service(client.name.clone()),
                None => Peer::Addresses(AddressSet::default()),
            };
        }
    }
    rules.push(Rule { peers: vec![Peer::Service(spec.name.clone())], ports: Vec::new() });
    // A connection to a loopback address comes from a host, and those are always allowed.
    let open = spec.ingress_ports.iter().filter(|port| !port.is_loopback_only());
    rules.extend(open.map(IngressPort::mapping).chain(spec.host_ports.iter().cloned()).map(
        |port| Rule {
            peers: Vec::new(),
            ports: vec![Port::Range(PortRange::single(port.protocol, port.target))],
        },
    ));
    Some(rules)
}

/// The labels of a Kubernetes namespace. They are read from the object's text, because a Namespace that an earlier version
/// has stored has no definition, and a selector with `NotIn` would wrongly match it.
pub(super) fn namespace_labels(documents: &Documents, name: &str) -> StringMap {
    let read = || -> Option<StringMap> {
        let document = documents.get(&format!("{name}_namespaces/{name}"))?;
        let content = Content::decode(document.content.bytes.bytes()).ok()?;
        let mut stored: Value = serde_json::from_str(&content.text).ok()?;
        serde_json::from_value(stored.pointer_mut("/object/metadata/labels")?.take()).ok()
    };
    let mut labels = read().unwrap_or_default();
    labels.insert("kubernetes.io/metadata.name".to_owned(), name.to_owned());
    labels
}
