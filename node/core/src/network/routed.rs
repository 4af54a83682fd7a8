//! Resolves HTTP routes to their backends and middlewares.
//!
//! As in Traefik, a middleware may be defined in the labels of another service. Whether a route can be served therefore
//! depends on otherwise unrelated services, and is recomputed with each network config.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NetworkId, ServiceId};
use shoal_model::io::network::config::ServiceRoute;
use shoal_model::slot::Protocol;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::document::RouteTarget;
use shoal_model::spec::routes::middleware::{Middleware, MiddlewareMap};
use shoal_model::spec::routes::{self, PORTS_LABEL, Route};
use shoal_model::spec::schema::{StringMap, SubmittedSpec};

use crate::desired::documents::Document;
use crate::desired::services::Service;
use crate::env::Env;
use crate::network::build::backends;
use crate::network::canaries;
use crate::view::View;

/// Limits on the number of middlewares per route, including chains, and on the nesting depth of chains.
const MAX_MIDDLEWARES: usize = 128;
const MAX_DEPTH: usize = 8;

/// Until this host is on the ingress network, its routes have no backends, so that clients retry instead of getting 404.
pub(super) fn config_for_routes(env: &Env, ingress: Option<NetworkId>) -> Vec<ServiceRoute> {
    routed_services(&env.view)
        .flat_map(|(service, spec)| {
            let backends = ingress.map(|id| backends(env, id, service)).unwrap_or_default();
            let canary = canaries::split(service, &backends);
            let holds_requests = service.scales_to_zero();
            spec.routes.iter().map(move |route| ServiceRoute {
                service: service.id,
                name: service.name().to_owned(),
                namespace: service.namespace.as_ref().map(|namespace| namespace.name.clone()),
                route: route.clone(),
                middlewares: route_middlewares(&env.view, service.id, &spec.middlewares, route),
                backends: backends.clone(),
                canary,
                holds_requests,
            })
        })
        .collect()
}

fn routed_services(view: &View) -> impl Iterator<Item = (&Service, &ServiceSpec)> {
    let services = view.attached().routed.iter();
    let services = services.filter_map(|id| view.services().get(*id));
    services.filter_map(|service| Some((service, service.active()?)))
}

/// Returns the middlewares of a route, with chains flattened.
pub(super) fn route_middlewares(
    view: &View,
    service: ServiceId,
    own: &MiddlewareMap,
    route: &Route,
) -> Result<Vec<Middleware>, String> {
    let mut found = Vec::new();
    expand_middlewares(view, service, own, &route.middlewares, 0, &mut found)?;
    found.retain(|middleware| *middleware != Middleware::Ignored);
    Ok(found)
}

fn expand_middlewares(
    view: &View,
    service: ServiceId,
    own: &MiddlewareMap,
    names: &[String],
    depth: usize,
    found: &mut Vec<Middleware>,
) -> Result<(), String> {
    for name in names {
        if depth > MAX_DEPTH || found.len() >= MAX_MIDDLEWARES {
            return Err(format!(
                "the middleware '{name}' exceeds the limit on middlewares or is part of a cycle"
            ));
        }
        match middleware(view, service, own, name)? {
            Middleware::Chain(names) => {
                // Every step counts towards the limit, or nested chains could take exponential time.
                found.push(Middleware::Ignored);
                expand_middlewares(view, service, own, &names, depth + 1, found)?;
            }
            other => found.push(other),
        }
    }
    Ok(())
}

/// Looks up a middleware in the service's own labels, or else in other services, whose definitions must agree.
fn middleware(
    view: &View,
    service: ServiceId,
    own: &MiddlewareMap,
    named: &str,
) -> Result<Middleware, String> {
    let name = routes::strip_provider(named);
    let defining = view.attached().with_middlewares.iter().filter(|id| **id != service);
    let defining = defining.filter_map(|id| view.services().get(*id)?.active());
    let mut others = defining.filter_map(|spec| spec.middlewares.get(name));
    let defined = match (own.get(name), others.next()) {
        (Some(own), _) => own,
        (None, Some(other)) if others.all(|one| one == other) => other,
        (None, Some(_)) => {
            return Err(format!(
                "several services have conflicting definitions of the middleware '{name}'"
            ));
        }
        (None, None) if name.contains('@') => {
            return Err(format!(
                "the middleware '{name}' is defined outside of labels, which shoal does not support"
            ));
        }
        (None, None) => {
            return Err(format!("no service's labels define the middleware '{name}'"));
        }
    };
    defined.clone().map_err(|error| format!("the middleware '{name}' cannot be used: {error}"))
}

/// Returns the reason, if any, why a route forwards no requests to replicas.
fn route_closed_reason(
    view: &View,
    service: ServiceId,
    spec: &ServiceSpec,
    route: &Route,
) -> Option<String> {
    let middlewares = route_middlewares(view, service, &spec.middlewares, route);
    // A redirecting route does not need to forward requests.
    let redirects =
        middlewares.as_ref().is_ok_and(|through| through.iter().any(Middleware::is_redirect));
    let reason = middlewares.err().or_else(|| route.blocked.clone().filter(|_| !redirects))?;
    Some(format!(
        "route '{}' of service '{}' responds with 503 and forwards no requests: {reason}",
        route.name, spec.name
    ))
}

pub(crate) fn has_http_ingress(view: &View) -> bool {
    view.members().iter().any(|(_, member)| {
        let profile = member.profile.as_ref();
        member.is_member() && profile.is_some_and(|one| one.labels.contains_key(PORTS_LABEL))
    })
}

/// Warnings about the routes of a spec. Empty if no node accepts HTTP requests, because the labels may then be
/// meant for Traefik.
pub(crate) fn route_warnings(view: &View, service: ServiceId, parsed: &ServiceSpec) -> Vec<String> {
    if !has_http_ingress(view) {
        return Vec::new();
    }
    let closed =
        parsed.routes.iter().filter_map(|route| route_closed_reason(view, service, parsed, route));
    let before = view.services().active_spec(service);
    let unreached = before.is_some_and(|before| {
        parsed.template == before.template
            && parsed.uses_routing_mesh()
            && !before.uses_routing_mesh()
    });
    let unreached = unreached.then(|| {
        format!(
            "the current replicas of service '{0}' have no address on the ingress network: docker service update --force \
             {0} gives them one",
            parsed.name
        )
    });
    route_errors(view, &parsed.submitted).into_iter().chain(closed).chain(unreached).collect()
}

fn runs_traefik(view: &View) -> bool {
    view.services().iter().any(|service| {
        let image = &service.submitted.container().image;
        let name = image.rsplit('/').next().and_then(|last| last.split([':', '@']).next());
        name == Some("traefik")
    })
}

/// Errors in the route labels of a spec. Empty if the labels are meant for Traefik, which supports more of them.
pub(crate) fn route_errors(view: &View, spec: &SubmittedSpec) -> Vec<String> {
    let has_routers =
        |labels: &StringMap| labels.keys().any(|name| name.starts_with("traefik.http.routers."));
    let mut errors: Vec<String> = routes::of_spec(spec).1.iter().map(ToString::to_string).collect();
    errors.extend(routes::admission::objections(&spec.labels));
    if has_routers(&spec.container().labels) && !has_routers(&spec.labels) {
        errors.push("the container's traefik.* labels define no route: they belong on the service (deploy.labels, or --label)".to_owned());
    }
    if errors.is_empty() || has_http_ingress(view) || !runs_traefik(view) {
        errors
    } else {
        Vec::new()
    }
}

/// Messages for operators about routes that reject all requests, get none, or lack their certificate.
pub(crate) fn closed_routes(view: &View) -> Vec<String> {
    if !has_http_ingress(view) {
        return Vec::new();
    }
    let all = routed_services(view);
    all.flat_map(|(service, spec)| {
        spec.routes.iter().filter_map(|route| route_closed_reason(view, service.id, spec, route))
    })
    .chain(ambiguous_routes(view))
    .chain(missing_targets(view))
    .chain(missing_certificates(view))
    .collect()
}

/// Other proxies divide the requests between two owners of one rule, as for a canary Ingress.
fn ambiguous_routes(view: &View) -> BTreeSet<String> {
    let services = routed_services(view).map(|(_, spec)| (&spec.name, &spec.routes));
    let documents =
        view.documents().routing().map(|(document, _)| (&document.name, &document.routes));
    let (mut owners, mut found) = (BTreeMap::new(), BTreeSet::new());
    for (owner, routes) in services.chain(documents) {
        for route in routes {
            let key = (route.rule.to_string(), route.priority, route.http, route.https);
            let first = *owners.entry(key).or_insert(owner);
            if first != owner {
                found.insert(format!(
                    "{first} and {owner} both route {} with the same priority, so one gets all requests: remove the other route",
                    route.rule
                ));
            }
        }
    }
    found
}

fn missing_targets(view: &View) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (document, routes) in view.documents().routing() {
        for RouteTarget { endpoint: name, port: wanted } in routes.targets.values() {
            let endpoint = view.documents().get(name).and_then(Document::endpoint);
            let has_port = endpoint.iter().flat_map(|endpoint| &endpoint.ports).any(|port| {
                port.protocol == Protocol::Tcp
                    && (port.name == *wanted || port.port.to_string() == *wanted)
            });
            let cause = match endpoint {
                Some(_) if has_port => continue,
                Some(_) => format!("has no TCP port {}", wanted.escape_debug()),
                None => "does not exist".to_owned(),
            };
            found.insert(format!(
                "{} responds with 503 because {} {cause}: add it, or correct the Ingress's backend",
                document.name,
                name.escape_debug()
            ));
        }
    }
    found
}

fn missing_certificates(view: &View) -> impl Iterator<Item = String> {
    let named = view.documents().routing().flat_map(|(_, routes)| &routes.certificates);
    named.filter(|(_, secret)| view.documents().get(secret).is_none()).map(|(host, secret)| {
        format!(
            "the certificate for {host} is missing: create {secret}, or remove it from the Ingress"
        )
    })
}
