//! An Ingress, as HTTP routes to the endpoints of Services.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::spec::document::{RouteTarget, Routes};
use shoal_model::spec::routes::domains::{is_wildcard, wildcard_of};
use shoal_model::spec::routes::middleware::Middleware;

use super::each;
use super::ingress_annotations::{Annotations, field_of};
use super::ingress_middlewares::MiddlewareStep;
use super::ingress_paths::PathMatcher;
use crate::failure::Findings;
use crate::json::{Json, hash, plain};
use crate::names;

const ISSUERS: [&str; 3] =
    ["cert-manager.io/cluster-issuer", "cert-manager.io/issuer", "kubernetes.io/tls-acme"];
/// Below all other routes, so that a member that does not know canaries serves the main Ingress.
const CANARY_PRIORITY: &str = "-1";

struct Builder<'a> {
    object: &'a Value,
    routes: Routes,
    /// The hosts that get a certificate from the ACME CA.
    ordered: Vec<&'a str>,
    /// All hosts under `spec.tls`.
    secured: Vec<&'a str>,
    annotations: Annotations<'a>,
    router_count: usize,
    /// The annotations that give an invalid middleware, with the reason.
    invalid: BTreeMap<&'static str, String>,
}

pub(super) fn routes(object: &Value, findings: &mut Findings) -> Routes {
    // Admission has reported on the annotations.
    let annotations = Annotations::read(object, &mut Findings::default());
    let spec = &object["spec"];
    let default_backend = ("spec.defaultBackend", &spec["defaultBackend"]);
    let mut builder = Builder {
        object,
        routes: Routes::default(),
        ordered: Vec::new(),
        secured: Vec::new(),
        annotations,
        router_count: 0,
        invalid: BTreeMap::new(),
    };
    builder.routes.labels.insert("traefik.enable".to_owned(), "true".to_owned());
    for (path, tls) in each("spec", "tls", spec["tls"].items()) {
        builder.tls(&path, tls, findings);
    }
    for (path, rule) in each("spec", "rules", spec["rules"].items()) {
        let host = rule["host"].text();
        if !host.is_empty() && !is_host(host) {
            findings.invalid(
                &format!("{path}.host"),
                host,
                "must be a DNS name, which may begin with *.",
            );
        }
        for (path, entry) in each(&path, "http.paths", rule["http"]["paths"].items()) {
            builder.add_path(host, &path, entry, findings);
        }
        if rule["http"].is_null() && spec["defaultBackend"].is_set() {
            builder.add(host, &PathMatcher::any(), None, default_backend, findings);
        }
    }
    if spec["defaultBackend"].is_set() {
        builder.add("", &PathMatcher::any(), None, default_backend, findings);
    } else if spec["rules"].is_null() {
        findings.require("spec.rules");
    }
    if !builder.annotations.is_canary {
        builder.add_host_redirects();
    }
    for (annotation, reason) in &builder.invalid {
        findings.refuse(&field_of(annotation), reason);
    }
    builder.routes
}

fn is_host(host: &str) -> bool {
    names::is_dns_name(host.strip_prefix("*.").unwrap_or(host))
}

impl<'a> Builder<'a> {
    fn tls(&mut self, path: &str, tls: &'a Value, findings: &mut Findings) {
        let annotations = &self.object["metadata"]["annotations"];
        let is_ordered =
            ISSUERS.iter().any(|key| annotations[key].is_set() && annotations[key] != "false");
        let rules = self.object["spec"]["rules"].items();
        let hosts: Vec<&str> = match tls["hosts"].items() {
            [] => rules.iter().filter_map(|rule| rule["host"].as_str()).collect(),
            listed => listed.iter().map(Json::text).collect(),
        };
        self.secured.extend(&hosts);
        for host in hosts {
            if !is_host(host) {
                findings.invalid(
                    &format!("{path}.hosts"),
                    host,
                    "must be a DNS name, which may begin with *.",
                );
                continue;
            }
            if is_ordered {
                self.ordered.push(host);
            }
            // Not every cluster can order a wildcard, so its Secret is used if it exists.
            if (!is_ordered || is_wildcard(host))
                && let Some(secret) = tls["secretName"].as_str()
            {
                self.routes.certificates.insert(
                    host.to_owned(),
                    names::document_of("Secret", self.object.namespace(), secret),
                );
            }
        }
    }

    fn add_path(&mut self, host: &str, field: &str, entry: &Value, findings: &mut Findings) {
        let path = entry["path"].as_str().unwrap_or("/");
        // Only the main Ingress says whether the path is a regular expression, so a canary has both readings.
        let (matcher, as_pattern) = if self.annotations.is_canary {
            let as_pattern = || PathMatcher::read(entry, true);
            (PathMatcher::read(entry, false).or_else(|_| as_pattern()), as_pattern().ok())
        } else {
            (PathMatcher::read(entry, self.annotations.uses_regex(path)), None)
        };
        let backend_field = format!("{field}.backend");
        match matcher {
            Ok(matcher) => {
                self.add(host, &matcher, as_pattern, (&backend_field, &entry["backend"]), findings)
            }
            Err(reason) => findings.invalid(&format!("{field}.path"), path, &reason),
        }
    }

    fn add(
        &mut self,
        host: &str,
        matcher: &PathMatcher<'_>,
        as_pattern: Option<PathMatcher<'_>>,
        (path, backend): (&str, &Value),
        findings: &mut Findings,
    ) {
        let service = &backend["service"];
        let namespace = self.object.namespace();
        let port = [&service["port"]["number"], &service["port"]["name"]]
            .into_iter()
            .find(|port| port.is_set());
        let Some(port) = port else { return findings.require(&format!("{path}.service.port")) };
        let target = RouteTarget {
            endpoint: names::document_of("Service", namespace, service["name"].text()),
            port: plain(port),
        };
        if self.annotations.is_canary {
            let rule = as_pattern.map(|matcher| matcher.on_host(host).0);
            let step = self.annotations.middlewares.canary().with("patternrule", rule.as_deref());
            self.add_routers(host, matcher, &[step], Some(&target));
        } else if let Some(redirect) = self.annotations.middlewares.redirect() {
            self.add_routers(host, matcher, &[redirect], None);
        } else {
            let wildcard = wildcard_of(host);
            let has_tls =
                self.secured.iter().any(|name| *name == host || Some(*name) == wildcard.as_deref());
            let chain = self.annotations.chain(namespace, host, matcher, has_tls);
            self.add_routers(host, matcher, &chain, Some(&target));
            if host.is_empty() && self.annotations.https_redirect(false).is_none() {
                self.redirect_secured_hosts(matcher, &chain, &target);
            }
        }
    }

    /// A route without a host also serves the hosts under `spec.tls`. Their redirects rank just above it, and so below the
    /// routes that name a host.
    fn redirect_secured_hosts(
        &mut self,
        matcher: &PathMatcher<'_>,
        chain: &[MiddlewareStep],
        target: &RouteTarget,
    ) {
        let Some(step) = self.annotations.https_redirect(true) else { return };
        let ingress = self.label_prefix();
        // A request that a trusted proxy has received over HTTPS is not redirected, and needs the rest of the chain.
        let steps = [&step].into_iter().chain(chain);
        let middlewares = Vec::from_iter(steps.map(|step| self.define(&ingress, step))).join(",");
        let priority = matcher.on_host("").1 + 1;
        for host in BTreeSet::from_iter(self.secured.clone()) {
            let router = format!("{ingress}-{}", self.router_count);
            self.router_count += 1;
            self.set(&format!("routers.{router}.rule"), &matcher.on_host(host).0);
            self.set(&format!("routers.{router}.priority"), &priority.to_string());
            self.set(&format!("routers.{router}.entrypoints"), "web");
            self.set(&format!("routers.{router}.middlewares"), &middlewares);
            for (option, value) in self.annotations.balancer_options(matcher.path) {
                self.set(&format!("services.{router}.loadbalancer.{option}"), &value);
            }
            self.routes.targets.insert(router, target.clone());
        }
    }

    fn label_prefix(&self) -> String {
        format!("{}_{}", self.object.namespace(), self.object.name().replace('.', "-"))
    }

    /// Adds the redirects that apply to a host, whatever paths the Ingress has.
    fn add_host_redirects(&mut self) {
        let rules = self.object["spec"]["rules"].items();
        let hosts = BTreeSet::from_iter(rules.iter().map(|rule| rule["host"].text()));
        for host in &hosts {
            if let Some(root) = self.annotations.middlewares.get("app-root") {
                let step = MiddlewareStep::redirect(
                    "app-root",
                    &format!("$scheme://$http_host{root}"),
                    "302",
                );
                self.add_routers(host, &PathMatcher::root(), &[step], None);
            }
            let other = host.strip_prefix("www.").map_or(format!("www.{host}"), str::to_owned);
            if self.annotations.redirects_www
                && names::is_dns_name(&other)
                && !hosts.contains(other.as_str())
            {
                let to = format!("$scheme://{host}$port_suffix$request_uri");
                let step = MiddlewareStep::redirect("from-to-www-redirect", &to, "308");
                self.add_routers(&other, &PathMatcher::any(), &[step], None);
            }
        }
    }

    fn add_routers(
        &mut self,
        host: &str,
        matcher: &PathMatcher<'_>,
        chain: &[MiddlewareStep],
        target: Option<&RouteTarget>,
    ) {
        // A router with a certificate resolver serves only HTTPS.
        let (plain, ordered) = (("entrypoints", "web"), ("tls.certresolver", "acme"));
        let ordered_name = self.ordered_name(host);
        let routers = match (self.annotations.http, self.annotations.https, ordered_name.is_some())
        {
            (true, true, true) => vec![plain, ordered],
            (true, true, false) => vec![("entrypoints", "web,websecure")],
            (true, false, _) => vec![plain],
            (false, _, true) => vec![ordered],
            (false, _, false) => vec![("entrypoints", "websecure")],
        };
        let ingress = self.label_prefix();
        let (rule, priority) = matcher.on_host(host);
        let priority = if self.annotations.is_canary {
            CANARY_PRIORITY.to_owned()
        } else {
            priority.to_string()
        };
        let middlewares = Vec::from_iter(chain.iter().map(|step| self.define(&ingress, step)));
        for entry_point in routers {
            let router = format!("{ingress}-{}", self.router_count);
            self.router_count += 1;
            for (option, value) in
                [("rule", rule.as_str()), ("priority", priority.as_str()), entry_point]
            {
                self.set(&format!("routers.{router}.{option}"), value);
            }
            if entry_point == ordered
                && let Some(wildcard) = ordered_name.filter(|name| is_wildcard(name))
            {
                self.set(&format!("routers.{router}.tls.domains[0].main"), wildcard);
            }
            if !middlewares.is_empty() {
                self.set(&format!("routers.{router}.middlewares"), &middlewares.join(","));
            }
            for (option, value) in self.annotations.balancer_options(matcher.path) {
                self.set(&format!("services.{router}.loadbalancer.{option}"), &value);
            }
            self.routes.targets.extend(target.map(|target| (router, target.clone())));
        }
    }

    /// Returns the name under `spec.tls` whose ACME certificate serves a host: the host itself, or else its wildcard.
    fn ordered_name(&self, host: &str) -> Option<&'a str> {
        let find = |wanted: &str| self.ordered.iter().copied().find(|name| *name == wanted);
        find(host).or_else(|| find(&wildcard_of(host)?))
    }

    /// Defines a middleware, and returns its name. Routers share the middlewares that have the same options.
    fn define(
        &mut self,
        ingress: &str,
        MiddlewareStep { annotation, kind, options }: &MiddlewareStep,
    ) -> String {
        let borrowed = options.iter().map(|(option, value)| (*option, value.as_str()));
        if let Err(reason) = Middleware::parse(kind, borrowed.collect()) {
            self.invalid.insert(*annotation, reason);
        }
        let name = format!("{ingress}-{kind}-{}", names::token(hash(&json!(options)), 10));
        for (option, value) in options {
            self.set(&format!("middlewares.{name}.{kind}.{option}"), value);
        }
        name
    }

    fn set(&mut self, label: &str, value: &str) {
        self.routes.labels.insert(format!("traefik.http.{label}"), value.to_owned());
    }
}
