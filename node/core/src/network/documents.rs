//! Adds the endpoints, published ports and HTTP routes that documents define to a host's network config. A document is
//! a stored Kubernetes object, such as a Service or an Ingress.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use membership::id::{ServiceId, TaskId};
use shoal_model::io::network::config::{
    AttachedEndpoint, Backend, DesiredNetworkConfig, Ingress, MappedPort, Network, ServiceRoute,
};
use shoal_model::slot::Protocol;
use shoal_model::spec::document::{Endpoint, EndpointPort, RouteTarget};
use shoal_model::spec::routes::Route;
use shoal_model::spec::routes::middleware::Middleware;

use crate::desired::attached::endpoint_id;
use crate::desired::documents::Document;
use crate::desired::services::Service;
use crate::env::Env;
use crate::network::canary_routes;
use crate::network::references::{Owner, Scope, namespace_of};
use crate::network::routed::{route_middlewares, upstreams};
use crate::network::zones::mark_zone;
use crate::view::View;

/// A task behind an endpoint, with the version of its service that it runs.
type Selected<'a> = (&'a Service, Backend);

/// An endpoint on this host, and one of its services, under whose name requests are counted.
type Resolved<'a> = (AttachedEndpoint, Option<&'a Service>);

pub(super) fn add_documents(env: &Env, config: &mut DesiredNetworkConfig) {
    let view: &View = &env.view;
    let mut resolved: BTreeMap<&str, Resolved> = BTreeMap::new();
    for (document, endpoint) in view.documents().endpoints() {
        let Some(network) = config.networks.get_mut(&endpoint.network) else { continue };
        let mut selected = select(view, network, document, endpoint);
        mark_zone(env, endpoint.prefers_zone, selected.iter_mut().map(|(_, backend)| backend));
        let attached = AttachedEndpoint {
            name: endpoint.name.clone(),
            address: view.attached().address(endpoint.network, endpoint_id(&document.name)),
            ports: endpoint.ports.iter().map(|port| map_port(port, &selected)).collect(),
            backends: selected.iter().map(|(_, backend)| backend.clone()).collect(),
            members: members(endpoint, &selected),
            alias_of: endpoint.alias_of.clone(),
            primary_of: None,
        };
        for (port, mapped) in endpoint.ports.iter().zip(&attached.ports) {
            // Several documents may ask for the same port on the nodes, and only one of them gets it.
            let is_granted = |number: &u16| {
                view.attached().document_ports.get(&(port.protocol, *number))
                    == Some(&document.name)
            };
            config.ingress.extend(port.node_ports().filter(is_granted).map(|published| Ingress {
                service: endpoint_id(&document.name),
                addresses: [].into(),
                is_unconfirmed: false,
                protocol: port.protocol,
                published,
                target: mapped.target,
                prefer_local: false,
                proxy: None,
                on_other_networks: false,
                backends: mapped.backends.clone(),
            }));
        }
        network.endpoints.push(attached.clone());
        resolved.insert(&document.name, (attached, selected.first().map(|(service, _)| *service)));
    }
    add_routes(view, &resolved, config);
}

fn add_routes(
    view: &View,
    endpoints: &BTreeMap<&str, Resolved>,
    config: &mut DesiredNetworkConfig,
) {
    let (mains, canaries) = canary_routes::partition(view);
    for (document, main) in mains {
        let mut middlewares =
            route_middlewares(Scope::stored(view), Owner::Document(document), main);
        // The canary's backends get an internal route, to which a last middleware of the main route diverts requests.
        if let Some(found) = canaries.iter().find(|canary| canary.belongs_to(view, document, main))
            && let Ok(chain) = &mut middlewares
        {
            let name = format!("{}/{}", document.name, main.name);
            let mut internal = Route::internal(name.clone(), 0, main.scheme);
            internal.sticky.clone_from(&main.sticky);
            let target = found.document.target_of(found.route);
            config.routes.push(route(view, found.document, target, &internal, endpoints));
            let mut canary = found.canary.clone();
            canary.route = Some(name);
            chain.push(Middleware::Canary(canary.into()));
        }
        let mut routed = route(view, document, document.target_of(main), main, endpoints);
        // The regular expressions of other Ingresses ignore case, so `/APP/admin` would otherwise avoid this route.
        if document.middlewares.values().flatten().any(Middleware::restricts_access) {
            routed.route.rule.ignore_path_case();
        }
        config.routes.push(ServiceRoute { middlewares, ..routed });
    }
    // Middlewares send their own requests, for example to an authentication service, through internal routes.
    for (name, upstream) in upstreams(config) {
        let Some(document) = view.documents().get(&upstream.target) else { continue };
        let internal = Route::internal(name, 0, upstream.scheme);
        let target = RouteTarget { endpoint: upstream.target, port: upstream.port };
        config.routes.push(route(view, document, Some(&target), &internal, endpoints));
    }
}

/// The tasks on the network that the endpoint's selector matches, each judged by the version that it runs.
fn select<'a>(
    view: &'a View,
    network: &Network,
    document: &Document,
    endpoint: &Endpoint,
) -> Vec<Selected<'a>> {
    let namespace = view.access().namespaces.owner(&document.name);
    let mut selected = Vec::new();
    for (id, attached) in &network.services {
        // A label must not let another team's service take the traffic.
        let is_candidate = |service: &&Service| {
            service.origin.is_none()
                && service.namespace.as_ref() == namespace
                && service.pool().is_none()
        };
        let Some(service) = view.services().get(*id).filter(is_candidate) else { continue };
        let matches = |version: &Service| endpoint.selects(&version.submitted.labels);
        // During an update, some tasks still run the fallback (the last fully rolled out version) and have its labels.
        if !matches(service) && !service.fallback.as_deref().is_some_and(matches) {
            continue;
        }
        let versions = task_versions(view, service);
        for backend in &attached.backends {
            let version = versions.get(&backend.task).copied().unwrap_or(service);
            if matches(version)
                && (endpoint.hostname.is_none() || endpoint.hostname == backend.hostname)
            {
                let ready = backend.ready || endpoint.includes_unready && !backend.draining;
                selected.push((version, Backend { ready, ..backend.clone() }));
            }
        }
    }
    selected
}

/// The version of the service that each task runs during an update, when the old tasks have the old labels, ports and
/// hostnames. Empty at other times.
pub(super) fn task_versions<'a>(
    view: &View,
    service: &'a Service,
) -> BTreeMap<TaskId, &'a Service> {
    if service.fallback.is_none() {
        return BTreeMap::new();
    }
    let claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
    claims.map(|(_, claim)| (claim.task.id, service.version_of(claim.task.template))).collect()
}

/// An endpoint that includes unready tasks also lists those that are stopping, whose hooks may have to reach their peers.
fn members(endpoint: &Endpoint, selected: &[Selected]) -> BTreeMap<Ipv4Addr, Option<String>> {
    let mut members = BTreeMap::new();
    for (service, backend) in selected {
        if endpoint.includes_unready || backend.ready && !backend.draining {
            let composition = service.task_template.composition().unwrap_or_default();
            let is_own_domain =
                composition.is_some_and(|composition| composition.domain == endpoint.name);
            members.insert(
                backend.address,
                if is_own_domain { backend.hostname.clone() } else { None },
            );
        }
    }
    members
}

/// If the tasks have different numbers for the port, it leads to the number with the most ready tasks.
fn map_port(port: &EndpointPort, selected: &[Selected]) -> MappedPort {
    let mut by_target: BTreeMap<u16, Vec<Backend>> = BTreeMap::new();
    for (service, backend) in selected {
        if let Some(target) = port.target.resolve(&service.submitted.labels) {
            by_target.entry(target).or_default().push(backend.clone());
        }
    }
    let ready = |backends: &[Backend]| backends.iter().filter(|backend| backend.ready).count();
    let largest = by_target.into_iter().min_by_key(|(_, backends)| Reverse(ready(backends)));
    let (target, backends) = largest.unwrap_or((port.port, Vec::new()));
    MappedPort {
        name: port.name.clone(),
        protocol: port.protocol,
        port: port.port,
        target,
        backends,
    }
}

/// A route whose endpoint or port is missing has no backends, so that clients get 503 instead of another route.
fn route(
    view: &View,
    document: &Document,
    target: Option<&RouteTarget>,
    route: &Route,
    endpoints: &BTreeMap<&str, Resolved>,
) -> ServiceRoute {
    let found = target.and_then(|target| {
        let (endpoint, service) = endpoints.get(target.endpoint.as_str())?;
        let mut ports = endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        Some((
            ports.find(|port| port.name == target.port || port.port.to_string() == target.port)?,
            (*service)?,
        ))
    });
    let id: ServiceId =
        found.map_or_else(|| endpoint_id(&document.name), |(_, endpoint)| endpoint.id);
    ServiceRoute {
        service: id,
        name: found.map_or(document.name.as_str(), |(_, service)| service.name()).to_owned(),
        namespace: namespace_of(view, &document.name).map(str::to_owned),
        route: route.with_port(found.map_or(0, |(port, _)| port.target)),
        middlewares: Ok(Vec::new()),
        backends: found.map(|(port, _)| port.backends.clone()).unwrap_or_default(),
        canary: None,
        holds_requests: false,
        maintenance: None,
    }
}
