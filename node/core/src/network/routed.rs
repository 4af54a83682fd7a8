//! Resolves HTTP routes to their backends and middlewares.
//!
//! As in Traefik, a middleware may be defined in the labels of another service. Whether a route can be served therefore
//! depends on otherwise unrelated services, and is recomputed with each network config.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NetworkId, ServiceId};
use shoal_model::io::network::config::{Backend, DesiredNetworkConfig, ServiceRoute};
use shoal_model::reason::wording::CLOSED_ROUTE;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::document::RouteTarget;
use shoal_model::spec::routes::middleware::Middleware;
use shoal_model::spec::routes::subrequest::Upstream;
use shoal_model::spec::routes::{self, PORTS_LABEL, Route};
use shoal_model::spec::schema::{StringMap, SubmittedSpec};

use crate::desired::documents::Document;
use crate::desired::maintenance_pages::page_for;
use crate::desired::services::Service;
use crate::env::Env;
use crate::network::build::backends;
use crate::network::references::{Owner, Scope, find_service, resolve};
use crate::network::{canaries, canary_routes};
use crate::view::View;

/// Limits on the number of middlewares per route, including chains, and on the nesting depth of chains.
const MAX_MIDDLEWARES: usize = 128;
const MAX_DEPTH: usize = 8;

/// Until this host is on the ingress network, its routes have no backends, so that clients retry instead of getting 404.
pub(super) fn config_for_routes(env: &Env, ingress: Option<NetworkId>) -> Vec<ServiceRoute> {
    routed_services(&env.view)
        .flat_map(|(service, spec)| {
            let backends = ingress.map(|id| backends(env, id, service)).unwrap_or_default();
            let page = page_for(env.view.registers(), env.view.services(), service);
            spec.routes.iter().map(move |route| ServiceRoute {
                maintenance: page.as_ref().map(|page| page.message.clone()),
                middlewares: route_middlewares(
                    Scope::stored(&env.view),
                    Owner::Service(spec),
                    route,
                ),
                ..route_to_service(service, route.clone(), backends.clone())
            })
        })
        .collect()
}

/// Builds a route without middlewares and without a maintenance page.
fn route_to_service(service: &Service, route: Route, backends: Vec<Backend>) -> ServiceRoute {
    ServiceRoute {
        service: service.id,
        name: service.name().to_owned(),
        namespace: service.namespace.as_ref().map(|namespace| namespace.name.clone()),
        route,
        middlewares: Ok(Vec::new()),
        canary: canaries::split(service, &backends),
        backends,
        holds_requests: service.scales_to_zero(),
        maintenance: None,
    }
}

/// The ports to which middlewares send requests, by the names of their internal routes.
pub(super) fn upstreams(config: &DesiredNetworkConfig) -> BTreeMap<String, Upstream> {
    let middlewares = config.routes.iter().flat_map(|routed| routed.middlewares.iter().flatten());
    middlewares
        .filter_map(Middleware::upstream)
        .map(|upstream| (upstream.route_name(), upstream.clone()))
        .collect()
}

/// Adds an internal route for each upstream that is a service. Packet rules and draining treat it like any other route.
pub(super) fn add_upstream_services(env: &Env, config: &mut DesiredNetworkConfig) {
    for (name, Upstream { target, port, scheme }) in upstreams(config) {
        if let (Some(service), Ok(port)) = (env.view.services().named(&target), port.parse()) {
            let backends =
                config.ingress_network.map(|id| backends(env, id, service)).unwrap_or_default();
            config.routes.push(route_to_service(
                service,
                Route::internal(name, port, scheme),
                backends,
            ));
        }
    }
}

/// The services and documents that have routes.
pub(super) fn owners(scope: Scope<'_>) -> impl Iterator<Item = Owner<'_>> {
    let documents = scope.view.documents().routing().map(|(document, _)| Owner::Document(document));
    let stored = routed_services(scope.view).map(|(_, spec)| spec);
    scope.with_drafts(stored).map(Owner::Service).chain(documents)
}

fn routed_services(view: &View) -> impl Iterator<Item = (&Service, &ServiceSpec)> {
    let services = view.attached().routed.iter();
    let services = services.filter_map(|id| view.services().get(*id));
    services.filter_map(|service| Some((service, service.active()?)))
}

/// Returns the middlewares of a route, with their references resolved.
pub(super) fn route_middlewares(
    scope: Scope<'_>,
    owner: Owner<'_>,
    route: &Route,
) -> Result<Vec<Middleware>, String> {
    let declared = declared_middlewares(scope, owner, route)?;
    declared.into_iter().map(|(definer, middleware)| resolve(scope, definer, middleware)).collect()
}

/// A middleware, and the object that defines it.
type Declared<'a> = (Owner<'a>, &'a Middleware);

/// Returns the middlewares of a route, with chains flattened.
pub(super) fn declared_middlewares<'a>(
    scope: Scope<'a>,
    owner: Owner<'a>,
    route: &Route,
) -> Result<Vec<Declared<'a>>, String> {
    let mut found = Vec::new();
    expand_middlewares(scope, owner, &route.middlewares, 0, &mut found)?;
    found.retain(|(_, middleware)| {
        !matches!(middleware, Middleware::Ignored | Middleware::Chain(_))
    });
    Ok(found)
}

fn expand_middlewares<'a>(
    scope: Scope<'a>,
    owner: Owner<'a>,
    names: &[String],
    depth: usize,
    found: &mut Vec<Declared<'a>>,
) -> Result<(), String> {
    for name in names {
        if depth > MAX_DEPTH || found.len() >= MAX_MIDDLEWARES {
            return Err(format!(
                "the middleware '{name}' exceeds the limit on middlewares or is part of a cycle"
            ));
        }
        let declared = middleware(scope, owner, name)?;
        // A chain counts towards the limit too, or nested chains could take exponential time.
        found.push(declared);
        if let (_, Middleware::Chain(names)) = declared {
            expand_middlewares(scope, owner, names, depth + 1, found)?;
        }
    }
    Ok(())
}

/// Looks up a middleware in the service's own labels, or else in other services, whose definitions must agree.
fn middleware<'a>(scope: Scope<'a>, owner: Owner<'a>, named: &str) -> Result<Declared<'a>, String> {
    let name = routes::strip_provider(named);
    let defining = scope
        .view
        .attached()
        .with_middlewares
        .iter()
        .filter_map(|id| scope.view.services().get(*id)?.active());
    let defining = scope.with_drafts(defining).filter(|spec| spec.name != owner.name());
    let mut others =
        defining.filter_map(|spec| Some((Owner::Service(spec), spec.middlewares.get(name)?)));
    // The owner's own definition wins. Otherwise the first other one is used, if all the rest agree with it.
    let (definer, defined) = match (owner.middlewares().get(name), others.next()) {
        (Some(own), _) => (owner, own),
        (None, Some(first))
            if others.all(|(definer, defined)| {
                defined == first.1 && means_the_same(scope, defined, [first.0, definer])
                    || is_optional(defined) && is_optional(first.1)
            }) =>
        {
            first
        }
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
    match defined {
        Ok(middleware) => Ok((definer, middleware)),
        Err(error) => Err(format!("the middleware '{name}' cannot be used: {error}")),
    }
}

/// Whether a route works without the middleware. Definitions of it that differ are no reason to close the route.
fn is_optional(defined: &Result<Middleware, String>) -> bool {
    matches!(defined, Ok(Middleware::Compress(_) | Middleware::Ignored))
}

/// One address, such as `http://auth`, can name a different service in each stack.
fn means_the_same(
    scope: Scope<'_>,
    defined: &Result<Middleware, String>,
    definers: [Owner<'_>; 2],
) -> bool {
    let Ok(Middleware::ForwardAuth(auth)) = defined else { return true };
    let [first, second] = definers.map(|definer| find_service(scope, definer, &auth.address.host));
    first == second
}

/// Returns the reason, if any, why a route forwards no requests to replicas.
fn route_closed_reason(scope: Scope<'_>, owner: Owner<'_>, route: &Route) -> Option<String> {
    let middlewares = route_middlewares(scope, owner, route);
    // A redirecting route does not need to forward requests.
    let redirects =
        middlewares.as_ref().is_ok_and(|through| through.iter().any(Middleware::is_redirect));
    let reason = middlewares.err().or_else(|| route.blocked.clone().filter(|_| !redirects))?;
    let subject = match owner {
        Owner::Service(spec) => format!("route '{}' of service '{}'", route.name, spec.name),
        Owner::Document(document) => document.name.clone(),
    };
    Some(format!("{subject} {CLOSED_ROUTE}: {reason}"))
}

/// Whether any member accepts HTTP requests for routes.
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
    let closed = closed_route_warnings(view, &[], &[], parsed);
    let before = view.services().active_spec(service);
    // Running tasks get no address on the ingress network, and an unchanged template does not replace them.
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

/// Warnings about the routes of `spec` that would forward no requests once it and all `drafts` are stored, and the
/// services in `removed` are gone.
pub(crate) fn closed_route_warnings(
    view: &View,
    drafts: &[ServiceSpec],
    removed: &[&str],
    spec: &ServiceSpec,
) -> Vec<String> {
    if !has_http_ingress(view) {
        return Vec::new();
    }
    let (scope, owner) = (Scope { view, drafts, removed }, Owner::Service(spec));
    spec.routes.iter().filter_map(|route| route_closed_reason(scope, owner, route)).collect()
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
    owners(Scope::stored(view))
        .flat_map(|owner| {
            BTreeSet::from_iter(
                owner
                    .routes()
                    .iter()
                    .filter_map(|route| route_closed_reason(Scope::stored(view), owner, route)),
            )
        })
        .chain(canary_routes::unpaired(view))
        .chain(ambiguous_routes(view))
        .chain(missing_targets(view))
        .chain(missing_certificates(view))
        .collect()
}

/// Other proxies divide the requests between two owners of one rule. This also finds a route's second canary.
fn ambiguous_routes(view: &View) -> BTreeSet<String> {
    let (mut first_owners, mut found) = (BTreeMap::new(), BTreeSet::new());
    for (owner, routes) in owners(Scope::stored(view)).map(|owner| (owner.name(), owner.routes())) {
        for route in routes {
            let key = (route.rule.to_string(), route.priority, route.http, route.https);
            let first = *first_owners.entry(key).or_insert(owner);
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
            let cause = match endpoint {
                Some(endpoint) if endpoint.has_tcp_port(wanted) => continue,
                Some(endpoint) if endpoint.alias_of.is_some() => {
                    "is an ExternalName, and a backend needs a selector".to_owned()
                }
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
    // A wildcard that can be ordered needs no Secret. The status of certificates reports its problems.
    let mut profiles = view.members().iter().filter_map(|(_, member)| member.profile.as_ref());
    let has_acme =
        profiles.any(|profile| profile.labels.contains_key(shoal_model::io::certificates::LABEL));
    let named = view.documents().routing().flat_map(move |(document, routes)| {
        routes.certificates.iter().filter(move |(host, _)| {
            !has_acme || !document.routes.iter().any(|route| route.domains.contains(*host))
        })
    });
    named.filter(|(_, secret)| view.documents().get(secret).is_none()).map(|(host, secret)| {
        format!(
            "the certificate for {host} is missing: create {secret}, or remove it from the Ingress"
        )
    })
}
