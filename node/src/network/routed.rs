//! Routes of HTTP requests as nodes go by them: with the replicas, and with what requests have to go through.
//!
//! A middleware may be defined in the labels of another service, as in Traefik. So whether a route can be served changes
//! with services that have nothing else to do with it, and is worked out with each picture.

use membership::id::{NetworkId, ServiceId};
use serde_json::Value;

use crate::desired::services::Service;
use crate::io::network::picture::Routed;
use crate::node::Node;
use crate::spec::routes::middleware::{Defined, Middleware};
use crate::spec::routes::{self, Route, TAKES};
use crate::spec::{ServiceSpec, first_port};

/// The most middlewares that a request goes through, and how deeply chains may lie in chains.
const MAX_THROUGH: usize = 64;
const MAX_DEPTH: usize = 8;

impl Node {
    pub(super) fn pictured_routes(&self, ingress: NetworkId) -> Vec<Routed> {
        self.routed_services()
            .flat_map(|(service, spec)| {
                let backends = self.backends(ingress, service);
                spec.routes.iter().map(move |route| Routed {
                    service: service.id,
                    name: service.name().to_owned(),
                    route: route.clone(),
                    through: self.through(service.id, &spec.middlewares, route),
                    backends: backends.clone(),
                })
            })
            .collect()
    }

    fn routed_services(&self) -> impl Iterator<Item = (&Service, &ServiceSpec)> {
        let services = self.view.attached().routed.iter();
        let services = services.filter_map(|id| self.view.services().get(*id));
        services.filter_map(|service| Some((service, service.active()?)))
    }

    /// What requests of a route go through, chains taken apart.
    fn through(
        &self,
        service: ServiceId,
        own: &Defined,
        route: &Route,
    ) -> Result<Vec<Middleware>, String> {
        let mut found = Vec::new();
        self.follow(service, own, &route.through, 0, &mut found)?;
        Ok(found)
    }

    fn follow(
        &self,
        service: ServiceId,
        own: &Defined,
        names: &[String],
        depth: usize,
        found: &mut Vec<Middleware>,
    ) -> Result<(), String> {
        for name in names {
            if depth > MAX_DEPTH || found.len() >= MAX_THROUGH {
                return Err(format!(
                    "the middleware '{name}' is one of too many, or leads to itself"
                ));
            }
            match self.middleware(service, own, name)? {
                Middleware::Chain(names) => {
                    self.follow(service, own, &names, depth + 1, found)?;
                }
                Middleware::Nothing => {}
                other => found.push(other),
            }
        }
        Ok(())
    }

    /// As the service's own labels define it, or else all others that do.
    fn middleware(
        &self,
        service: ServiceId,
        own: &Defined,
        named: &str,
    ) -> Result<Middleware, String> {
        let name = routes::of_labels(named);
        let defining = self.view.attached().defining.iter().filter(|id| **id != service);
        let defining = defining.filter_map(|id| self.view.services().get(*id)?.active());
        let mut others = defining.filter_map(|spec| spec.middlewares.get(name));
        let defined = match (own.get(name), others.next()) {
            (Some(own), _) => own,
            (None, Some(other)) if others.all(|one| one == other) => other,
            (None, Some(_)) => {
                return Err(format!(
                    "several services define the middleware '{name}', and not in the same way"
                ));
            }
            (None, None) if name.contains('@') => {
                return Err(format!(
                    "the middleware '{name}' is defined outside of labels, where shoal does not look"
                ));
            }
            (None, None) => {
                return Err(format!("no service's labels define the middleware '{name}'"));
            }
        };
        defined.clone().map_err(|error| format!("the middleware '{name}' cannot be used: {error}"))
    }

    /// Why a route lets no request get to a replica.
    fn closed(&self, service: ServiceId, spec: &ServiceSpec, route: &Route) -> Option<String> {
        let through = self.through(service, &spec.middlewares, route);
        // Clients are sent elsewhere by it, and that is all that it is for.
        let leads = through.as_ref().is_ok_and(|through| through.iter().any(sends_elsewhere));
        let why = through.err().or_else(|| route.withheld.clone().filter(|_| !leads))?;
        Some(format!(
            "route '{}' of service '{}' answers requests with 503 and passes none on: {why}",
            route.name, spec.name
        ))
    }

    fn requests_are_taken(&self) -> bool {
        self.view.members().iter().any(|(_, known)| {
            let profile = known.profile.as_ref();
            known.belongs() && profile.is_some_and(|one| one.labels.contains_key(TAKES))
        })
    }

    /// What whoever writes a spec has to know of its routes. Nothing where no node takes requests: the labels may be for a
    /// Traefik then.
    pub(crate) fn route_warnings(
        &self,
        service: ServiceId,
        spec: &Value,
        parsed: &ServiceSpec,
    ) -> Vec<String> {
        if !self.requests_are_taken() {
            return Vec::new();
        }
        let closed = parsed.routes.iter().filter_map(|route| self.closed(service, parsed, route));
        let before = self.view.services().get(service).and_then(Service::active);
        let unreached = before.is_some_and(|before| {
            parsed.template == before.template
                && parsed.is_reached_by_all()
                && !before.is_reached_by_all()
        });
        let unreached = unreached.then(|| {
            format!(
                "the present replicas of service '{0}' have no address that requests reach: docker service update --force \
                 {0} gives them one",
                parsed.name
            )
        });
        self.route_errors(spec).into_iter().chain(closed).chain(unreached).collect()
    }

    /// The labels of a spec that should define routes and do not. As above, only where a node takes requests.
    pub(crate) fn route_errors(&self, spec: &Value) -> Vec<String> {
        let has_routers = |labels: &Value| {
            let mut names = labels.as_object().into_iter().flat_map(|labels| labels.keys());
            names.any(|name| name.starts_with("traefik.http.routers."))
        };
        let (_, wrong) = routes::of_spec(spec, first_port(spec));
        let mut errors: Vec<String> = wrong.iter().map(ToString::to_string).collect();
        if has_routers(&spec["TaskTemplate"]["ContainerSpec"]["Labels"])
            && !has_routers(&spec["Labels"])
        {
            errors.push("the container's traefik.* labels define no route: they belong on the service (deploy.labels, or --label)".to_owned());
        }
        if errors.is_empty() || self.requests_are_taken() { errors } else { Vec::new() }
    }

    /// Routes that let nobody in, for operators.
    pub fn closed_routes(&self) -> Vec<String> {
        if !self.requests_are_taken() {
            return Vec::new();
        }
        let all = self.routed_services();
        all.flat_map(|(service, spec)| {
            spec.routes.iter().filter_map(|route| self.closed(service.id, spec, route))
        })
        .collect()
    }
}

fn sends_elsewhere(middleware: &Middleware) -> bool {
    matches!(middleware, Middleware::ToScheme { .. } | Middleware::ToAddress { .. })
}
