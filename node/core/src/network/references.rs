//! Resolves the references of middlewares: the address of an authentication service, the service of an error page, and the
//! secret with the passwords. A reference that cannot be resolved closes its routes.
//!
//! An address is never looked up in the DNS, so a label cannot make a node connect to anything but a replica. It is resolved
//! with the rights of the middleware's definer, which lets an admin share one authentication service among namespaces.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use shoal_model::spec::ServiceSpec;
use shoal_model::spec::routes::middleware::{Middleware, MiddlewareMap};
use shoal_model::spec::routes::rule::Request;
use shoal_model::spec::routes::subrequest::{Address, Upstream};
use shoal_model::spec::routes::{Route, Scheme, named_port};

use crate::desired::documents::Document;
use crate::network::routed::{declared_middlewares, owners};
use crate::view::View;

/// The objects that a reference can name: the stored ones, and the services that a deploy is about to store.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub view: &'a View,
    pub drafts: &'a [ServiceSpec],
    /// The names of the services that the deploy removes.
    pub removed: &'a [&'a str],
}

impl<'a> Scope<'a> {
    pub(super) fn stored(view: &'a View) -> Self {
        Self { view, drafts: &[], removed: &[] }
    }

    /// Adds all drafts to some stored services, and drops those that are replaced or removed.
    pub(super) fn with_drafts(
        self,
        stored: impl Iterator<Item = &'a ServiceSpec>,
    ) -> impl Iterator<Item = &'a ServiceSpec> {
        let Self { drafts, removed, .. } = self;
        let kept = stored.filter(move |spec| !removed.contains(&spec.name.as_str()));
        kept.filter(move |spec| drafts.iter().all(|draft| draft.name != spec.name)).chain(drafts)
    }
}

/// The object that defines a route or a middleware: a service with its labels, or a stored Kubernetes object.
#[derive(Clone, Copy)]
pub(super) enum Owner<'a> {
    Service(&'a ServiceSpec),
    Document(&'a Document),
}

impl<'a> Owner<'a> {
    pub(super) fn name(self) -> &'a str {
        match self {
            Self::Service(spec) => &spec.name,
            Self::Document(document) => &document.name,
        }
    }

    pub(super) fn routes(self) -> &'a [Route] {
        match self {
            Self::Service(spec) => &spec.routes,
            Self::Document(document) => &document.routes,
        }
    }

    pub(super) fn middlewares(self) -> &'a MiddlewareMap {
        match self {
            Self::Service(spec) => &spec.middlewares,
            Self::Document(document) => &document.middlewares,
        }
    }

    /// An object in a namespace may refer only to the objects of that namespace.
    fn may_use(self, view: &View, object: &str) -> bool {
        namespace_of(view, self.name()).is_none_or(|own| namespace_of(view, object) == Some(own))
    }

    /// The stored services, with this one in place of its stored version, because it may be a draft.
    fn with_services(
        self,
        stored: impl Iterator<Item = &'a ServiceSpec>,
    ) -> impl Iterator<Item = &'a ServiceSpec> {
        let mut by_name: BTreeMap<_, _> = stored.map(|spec| (&spec.name, spec)).collect();
        if let Self::Service(spec) = self {
            by_name.insert(&spec.name, spec);
        }
        by_name.into_values()
    }
}

pub(super) fn namespace_of<'a>(view: &'a View, object: &str) -> Option<&'a str> {
    view.access().namespaces.owner(object).map(|namespace| namespace.name.as_str())
}

/// # Errors
/// The cause, and its remedy.
pub(super) fn resolve(
    scope: Scope<'_>,
    definer: Owner<'_>,
    declared: &Middleware,
) -> Result<Middleware, String> {
    let mut middleware = declared.clone();
    match (&mut middleware, definer) {
        (Middleware::ForwardAuth(auth), _) => {
            auth.upstream = Some(resolve_address(scope, definer, &auth.address)?)
        }
        (Middleware::ErrorPage(page), _) => {
            page.upstream = Some(find_named_port(scope, definer, &page.service)?)
        }
        (Middleware::PasswordFile(_) | Middleware::Canary(_), Owner::Service(_)) => {
            return Err("only an Ingress can have a middleware of this kind".to_owned());
        }
        (Middleware::PasswordFile(file), _) => {
            let secret = scope
                .view
                .documents()
                .get(&file.document)
                .filter(|secret| definer.may_use(scope.view, &secret.name));
            let secret =
                secret.ok_or_else(|| format!("{} does not exist: create it", file.document))?;
            file.content = secret.content.clone();
        }
        _ => {}
    }
    Ok(middleware)
}

/// Finds what an authentication address names: a service, else a Kubernetes Service, else the route of a public URL.
fn resolve_address(
    scope: Scope<'_>,
    definer: Owner<'_>,
    address: &Address,
) -> Result<Upstream, String> {
    let target = match find_service(scope, definer, &address.host)? {
        Some(service) => Some(service),
        None => find_endpoint(scope, definer, address)?,
    };
    match target {
        Some(target) => {
            Ok(Upstream { target, port: address.port.to_string(), scheme: address.scheme })
        }
        None => find_route(scope, definer, address),
    }
}

/// Finds a service by its name, or by its alias on one of the definer's networks. Even an admin finds no service of
/// another namespace, or a team could take over a login by choosing its name.
pub(super) fn find_service(
    scope: Scope<'_>,
    definer: Owner<'_>,
    host: &str,
) -> Result<Option<String>, String> {
    let Owner::Service(own) = definer else { return Ok(None) };
    let has_name = |spec: &&ServiceSpec| {
        let shared = spec
            .networks
            .iter()
            .filter(|theirs| own.networks.iter().any(|ours| ours.network == theirs.network));
        let mut aliases = shared.flat_map(|attachment| &attachment.aliases);
        (spec.name.eq_ignore_ascii_case(host)
            || aliases.any(|alias| alias.eq_ignore_ascii_case(host)))
            && namespace_of(scope.view, &spec.name) == namespace_of(scope.view, &own.name)
    };
    let stored = scope.view.services().iter().filter(|service| service.origin.is_none());
    let stored = stored.filter_map(|service| service.active()).filter(has_name);
    match Vec::from_iter(definer.with_services(scope.with_drafts(stored)).filter(has_name))[..] {
        [] => Ok(None),
        [spec] => require_ingress_network(spec).map(Some),
        [first, second, ..] => Err(format!(
            "both {} and {} are called '{host}': use a name that only one service has",
            first.name, second.name
        )),
    }
}

/// Returns the service's name if the proxy can reach its replicas.
fn require_ingress_network(spec: &ServiceSpec) -> Result<String, String> {
    if !spec.uses_routing_mesh() {
        return Err(format!(
            "service '{}' is not on the ingress network: give it a route",
            spec.name
        ));
    }
    Ok(spec.name.clone())
}

/// Finds the document of `SERVICE.NAMESPACE.svc`, with or without the cluster's domain. Without `svc`, anyone who may create
/// a namespace `com` could take over a public name.
fn find_endpoint(
    scope: Scope<'_>,
    definer: Owner<'_>,
    address: &Address,
) -> Result<Option<String>, String> {
    let Address { host, port, .. } = address;
    let found = scope.view.documents().endpoints().find(|(document, endpoint)| {
        let domain = endpoint.name.strip_prefix(host.as_str());
        domain.is_some_and(|domain| {
            domain.is_empty() || domain.starts_with('.') && host.ends_with(".svc")
        }) && definer.may_use(scope.view, &document.name)
    });
    let Some((Document { name, .. }, endpoint)) = found else { return Ok(None) };
    if !endpoint.has_tcp_port(&port.to_string()) {
        return Err(format!(
            "{name} has no TCP port {port} that leads to pods: correct the address"
        ));
    }
    if !scope.view.attached().exposed.contains(&endpoint.network) {
        return Err(format!(
            "the proxy is not on the network of {name}: give that Service an Ingress"
        ));
    }
    Ok(Some(name.clone()))
}

/// Finds the route that serves a public URL. Its replicas are asked directly, so it must not restrict or change requests.
fn find_route(scope: Scope<'_>, definer: Owner<'_>, address: &Address) -> Result<Upstream, String> {
    let request = PlainRequest { host: &address.host, paths: address.path.readings() };
    let is_secure = address.scheme == Scheme::Https;
    let routes =
        || owners(scope).flat_map(|owner| owner.routes().iter().map(move |route| (owner, route)));
    let best = routes()
        .filter(|(_, route)| if is_secure { route.https } else { route.http })
        .filter(|(_, route)| route.rule.lists_host(&address.host) && route.rule.matches(&request))
        .max_by_key(|(_, route)| route.priority)
        .filter(|(owner, _)| {
            definer.may_use(scope.view, owner.name())
                || namespace_of(scope.view, owner.name()).is_none()
        });
    let url = format!("{}{}", address.host, address.path.as_str());
    let missing = || {
        format!(
            "no service or route that it may use serves {url}: deploy the authentication service in this cluster, or correct the address"
        )
    };
    let (owner, route) = best.ok_or_else(missing)?;
    // While the route for `/oauth2` on a protected site is missing, the site's front page must not approve the requests.
    let uses_address = |(_, middleware): &(Owner<'_>, &Middleware)| matches!(middleware, Middleware::ForwardAuth(auth) if auth.address == *address);
    let protects_host = |(owner, route): (Owner<'_>, &Route)| {
        route.rule.lists_host(&address.host)
            && declared_middlewares(scope, owner, route)
                .is_ok_and(|chain| chain.iter().any(uses_address))
    };
    if route.rule.matches(&PlainRequest { paths: &["/".to_owned()], ..request })
        && routes().any(protects_host)
    {
        return Err(missing());
    }
    let chain = declared_middlewares(scope, owner, route)?;
    if route.blocked.is_some() || !chain.iter().all(|(_, middleware)| is_transparent(middleware)) {
        return Err(format!(
            "the route for {url} restricts or changes requests: use the name of its service in the address"
        ));
    }
    let (target, port) = match owner {
        Owner::Service(spec) => (spec.name.clone(), route.port.to_string()),
        Owner::Document(document) => {
            let target = document.target_of(route).ok_or_else(missing)?;
            (target.endpoint.clone(), target.port.clone())
        }
    };
    Ok(Upstream { target, port, scheme: route.scheme })
}

/// Whether a request that goes straight to a replica can skip the middleware without harm.
fn is_transparent(middleware: &Middleware) -> bool {
    match middleware {
        Middleware::Headers(headers) => headers.request.is_empty(),
        Middleware::RedirectScheme { .. }
        | Middleware::BodyLimit { .. }
        | Middleware::Compress(_) => true,
        _ => false,
    }
}

/// Finds the service with the labels `traefik.http.services.NAME`.
fn find_named_port(scope: Scope<'_>, definer: Owner<'_>, name: &str) -> Result<Upstream, String> {
    let stored =
        scope.view.attached().routed.iter().filter_map(|id| scope.view.services().active_spec(*id));
    let usable = definer.with_services(scope.with_drafts(stored)).filter(|spec| {
        namespace_of(scope.view, &spec.name) == namespace_of(scope.view, definer.name())
    });
    let found = usable.filter_map(|spec| Some((spec, named_port(&spec.submitted, name)?)));
    let [(spec, (port, scheme))] = Vec::from_iter(found)[..] else {
        return Err(format!(
            "exactly one service with a route must have the label traefik.http.services.{name}.loadbalancer.server.port"
        ));
    };
    Ok(Upstream { target: require_ingress_network(spec)?, port: port.to_string(), scheme })
}

/// A GET without a query or headers.
struct PlainRequest<'a> {
    host: &'a str,
    paths: &'a [String],
}

impl Request for PlainRequest<'_> {
    fn host(&self) -> &str {
        self.host
    }
    fn paths(&self) -> &[String] {
        self.paths
    }
    fn query(&self) -> &str {
        ""
    }
    fn method(&self) -> &str {
        "GET"
    }
    fn has_header(&self, _: &str, _: &dyn Fn(&str) -> bool) -> bool {
        false
    }
    fn client(&self) -> IpAddr {
        Ipv4Addr::UNSPECIFIED.into()
    }
}
