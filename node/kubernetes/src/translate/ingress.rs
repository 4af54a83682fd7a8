//! An Ingress, as HTTP routes to the endpoints of Services.

use serde_json::Value;
use shoal_model::spec::document::{RouteTarget, Routes};

use super::each;
use super::ingress_annotations::Annotations;
use crate::failure::Findings;
use crate::json::{Json, plain};
use crate::names;

const ISSUERS: [&str; 3] =
    ["cert-manager.io/cluster-issuer", "cert-manager.io/issuer", "kubernetes.io/tls-acme"];
/// A rule with a host precedes one with a wildcard, and that precedes one without. Paths are shorter than this.
const HOST_PRIORITY: usize = 100_000;
const MAX_PATH_BYTES: usize = 4_096;

struct Builder<'a> {
    object: &'a Value,
    routes: Routes,
    /// The hosts that get a certificate from the ACME CA.
    ordered: Vec<&'a str>,
    /// All hosts under `spec.tls`.
    secured: Vec<&'a str>,
    annotations: Annotations<'a>,
}

struct PathMatcher<'a> {
    path: &'a str,
    rule: String,
    priority: usize,
}

impl PathMatcher<'_> {
    fn any() -> Self {
        Self { path: "/", rule: "PathPrefix(`/`)".to_owned(), priority: 1 }
    }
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
            let matcher = path_matcher(&path, entry, findings);
            builder.add(host, &matcher, (&format!("{path}.backend"), &entry["backend"]), findings);
        }
        if rule["http"].is_null() && spec["defaultBackend"].is_set() {
            builder.add(host, &PathMatcher::any(), default_backend, findings);
        }
    }
    if spec["defaultBackend"].is_set() {
        builder.add("", &PathMatcher::any(), default_backend, findings);
    } else if spec["rules"].is_null() {
        findings.require("spec.rules");
    }
    builder.routes
}

fn is_host(host: &str) -> bool {
    names::is_dns_name(host.strip_prefix("*.").unwrap_or(host))
}

/// The longest path wins, and then an exact one.
fn path_matcher<'a>(field: &str, entry: &'a Value, findings: &mut Findings) -> PathMatcher<'a> {
    let kind = entry["pathType"].text();
    let path = entry["path"].as_str().unwrap_or("/");
    let is_loose = kind == "ImplementationSpecific";
    let path = if is_loose { path.trim_end_matches('*').trim_end_matches('.') } else { path };
    let is_pattern = is_loose && path.contains(['(', '[', '*', '$', '|', '?', '+']);
    if !path.starts_with('/')
        || path.len() > MAX_PATH_BYTES
        || path.contains(['`', '{', '}'])
        || is_pattern
    {
        findings.invalid(
            &format!("{field}.path"),
            path,
            "must be an absolute path. Regular expressions are not supported",
        );
        return PathMatcher::any();
    }
    let stem = path.trim_end_matches('/');
    let rule = match kind {
        "Exact" => format!("Path(`{path}`)"),
        "Prefix" if !stem.is_empty() => format!("(Path(`{stem}`) || PathPrefix(`{stem}/`))"),
        _ => format!("PathPrefix(`{path}`)"),
    };
    PathMatcher { path, rule, priority: 2 + 2 * stem.len() + usize::from(kind == "Exact") }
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
            } else if is_ordered && !host.starts_with('*') {
                self.ordered.push(host);
            } else if let Some(secret) = tls["secretName"].as_str() {
                self.routes.certificates.insert(
                    host.to_owned(),
                    names::document_of("Secret", self.object.namespace(), secret),
                );
            }
        }
    }

    fn add(
        &mut self,
        host: &str,
        PathMatcher { path: url_path, rule: matcher, priority }: &PathMatcher<'_>,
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
        let (rule, rank) = match host.strip_prefix("*.") {
            Some(domain) => {
                (format!("HostRegexp(`^[^.]+\\.{}$`) && {matcher}", domain.replace('.', "\\.")), 1)
            }
            None if host.is_empty() => (matcher.to_owned(), 0),
            None => (format!("Host(`{host}`) && {matcher}"), 2),
        };
        // A router with a certificate resolver serves only HTTPS.
        let (plain, ordered) = (("entrypoints", "web"), ("tls.certresolver", "acme"));
        let routers =
            match (self.annotations.http, self.annotations.https, self.ordered.contains(&host)) {
                (true, true, true) => vec![plain, ordered],
                (true, true, false) => vec![("entrypoints", "web,websecure")],
                (true, false, _) => vec![plain],
                (false, _, true) => vec![ordered],
                (false, _, false) => vec![("entrypoints", "websecure")],
            };
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let has_tls =
            self.secured.iter().any(|name| *name == host || Some(*name) == wildcard.as_deref());
        let ingress = format!("{namespace}_{}", self.object.name().replace('.', "-"));
        for (option, value) in routers {
            let router = format!("{ingress}-{}", self.routes.targets.len());
            let settings = [
                ("rule", rule.clone()),
                ("priority", (rank * HOST_PRIORITY + priority).to_string()),
                (option, value.to_owned()),
            ];
            self.routes.labels.extend(
                settings
                    .map(|(name, value)| (format!("traefik.http.routers.{router}.{name}"), value)),
            );
            self.routes
                .labels
                .extend(self.annotations.labels(&ingress, &router, url_path, has_tls));
            self.routes.targets.insert(router, target.clone());
        }
    }
}
