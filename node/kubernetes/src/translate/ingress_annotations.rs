//! The annotations of other ingress controllers. Each is translated into route labels, is known to be harmless, or is refused,
//! because ignoring it could open a route or send its requests to the wrong pods.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_model::spec::routes::range::parse_ranges;
use shoal_model::spec::routes::{HTTP_ENTRY_POINTS, HTTPS_ENTRY_POINTS};
use shoal_model::units::parse_size;

use super::ingress_middlewares::{MiddlewareAnnotations, MiddlewareStep};
use super::ingress_paths::PathMatcher;
use crate::failure::Findings;
use crate::json::Json;

/// The classes that usually stand for a public controller whose annotations shoal knows.
const PUBLIC_CLASSES: [&str; 3] = ["shoal", "nginx", "traefik"];
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// A controller's annotations have one of these words in their prefix.
const CONTROLLERS: [&str; 7] =
    ["ingress", "nginx", "traefik", "haproxy", "konghq", "projectcontour", "citrix"];
/// An annotation with one of these in its name only tunes or observes the controller.
const TUNING: [&str; 18] = [
    "auth-cache",
    "timeout",
    "buffer",
    "temp-file",
    "keepalive",
    "access-log",
    "rewrite-log",
    "opentelemetry",
    "opentracing",
    "observability",
    "next-upstream",
    "http-version",
    "websocket",
    "connection-proxy-header",
    "service-upstream",
    "affinity-mode",
    "change-on-failure",
    "session-cookie-hash",
];
/// The lines of an `auth-snippet` that ask for what shoal always does.
const IMPLIED_DIRECTIVES: [&str; 2] = [
    "proxy_set_header X-Forwarded-Host $http_host;",
    "proxy_set_header X-Forwarded-Method $request_method;",
];
const UNSUPPORTED: &str = "shoal does not implement this annotation, and without it requests could be admitted or routed differently. Remove it";

#[derive(Default)]
pub(super) struct Annotations<'a> {
    /// Whether the routes are served over HTTP.
    pub(super) http: bool,
    /// Whether the routes are served over HTTPS.
    pub(super) https: bool,
    redirects_tls_hosts: bool,
    redirects_all_hosts: bool,
    allowed_sources: Option<&'a str>,
    max_body_bytes: u64,
    pub(super) redirects_www: bool,
    pub(super) is_canary: bool,
    uses_regex: bool,
    pub(super) middlewares: MiddlewareAnnotations<'a>,
    scheme: Option<&'static str>,
    is_sticky: bool,
    /// The options of the sticky cookie, by their names in route labels.
    cookie: BTreeMap<&'a str, &'a str>,
}

impl<'a> Annotations<'a> {
    pub(super) fn read(object: &'a Value, findings: &mut Findings) -> Self {
        let mut found =
            Self { http: true, https: true, redirects_tls_hosts: true, ..Self::default() };
        for (key, value) in object["metadata"]["annotations"].entries() {
            let path = format!("metadata.annotations[{key}]");
            let (domain, name) = key.split_once('/').unwrap_or_default();
            if !CONTROLLERS.iter().any(|controller| domain.to_lowercase().contains(controller)) {
                continue;
            }
            let result = match domain {
                _ if TUNING.iter().any(|word| name.contains(word)) => {
                    findings.ignore(&path, "it tunes another ingress controller");
                    continue;
                }
                "nginx.ingress.kubernetes.io" | "ingress.kubernetes.io" => {
                    found.read_nginx(name, value.text())
                }
                "traefik.ingress.kubernetes.io" => found.read_traefik(name, value.text()),
                _ => Err(UNSUPPORTED),
            };
            if let Err(reason) = result {
                findings.refuse(&path, reason);
            }
        }
        for (name, reason) in found.middlewares.conflicts(object.namespace()) {
            findings.refuse(&field_of(name), &reason);
        }
        let has_auth =
            ["auth-url", "auth-secret"].iter().any(|name| found.middlewares.get(name).is_some());
        if found.is_canary && (has_auth || found.allowed_sources.is_some()) {
            findings.note(&field_of("canary"), "a canary has the authentication and the allow list of its main Ingress, and not its own");
        }
        found
    }

    fn read_nginx(&mut self, name: &'a str, value: &'a str) -> Result<(), &'static str> {
        match name {
            "ssl-redirect" => self.redirects_tls_hosts = parse_switch(value)?,
            "force-ssl-redirect" => self.redirects_all_hosts = parse_switch(value)?,
            "whitelist-source-range" | "allowlist-source-range" => {
                let is_valid = parse_ranges(value).is_ok_and(|ranges| !ranges.is_empty());
                if !is_valid || *self.allowed_sources.get_or_insert(value) != value {
                    return Err(
                        "an Ingress takes one comma-separated list of addresses and ranges",
                    );
                }
            }
            "proxy-body-size" => {
                self.max_body_bytes =
                    parse_size(value).ok_or("it must be a size such as 8m, or 0")?
            }
            "use-regex" => self.uses_regex = parse_switch(value)?,
            "from-to-www-redirect" => self.redirects_www = parse_switch(value)?,
            "canary" => {
                self.is_canary = parse_switch(value)?;
                self.middlewares.insert(name, value)?;
            }
            _ if MiddlewareAnnotations::knows(name) => self.middlewares.insert(name, value)?,
            "backend-protocol" => {
                self.scheme = match value.to_ascii_uppercase().as_str() {
                    "HTTP" => None,
                    "HTTPS" => Some("https"),
                    "GRPC" => Some("h2c"),
                    _ => return Err("shoal speaks only HTTP, HTTPS and GRPC to pods"),
                }
            }
            "affinity" if value == "cookie" => self.is_sticky = true,
            "affinity" => return Err("it must be cookie"),
            "session-cookie-max-age" => _ = self.cookie.insert("maxage", value),
            "session-cookie-expires" => _ = self.cookie.entry("maxage").or_insert(value),
            "enable-cors" | "ssl-passthrough" | "enable-global-auth" if !parse_switch(value)? => {}
            "auth-always-set-cookie" if parse_switch(value)? => {}
            "satisfy" if value == "all" => {}
            "affinity-canary-behavior" if value == "sticky" => {}
            "auth-snippet"
                if value.trim().lines().all(|line| IMPLIED_DIRECTIVES.contains(&line.trim())) => {}
            _ => match name.strip_prefix("session-cookie-") {
                Some(option @ ("name" | "path" | "domain" | "secure" | "samesite")) => {
                    _ = self.cookie.insert(option, value)
                }
                _ => return Err(UNSUPPORTED),
            },
        }
        Ok(())
    }

    fn read_traefik(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        match name {
            "router.entrypoints" => {
                let enters =
                    |names: &[&str]| value.split(',').any(|entry| names.contains(&entry.trim()));
                let (http, https) = (enters(&HTTP_ENTRY_POINTS), enters(&HTTPS_ENTRY_POINTS));
                if !http && !https {
                    return Err("shoal has only the public entry points web and websecure");
                }
                (self.http, self.https) = (self.http && http, https);
            }
            "router.tls" => self.http &= !parse_switch(value)?,
            _ => return Err(UNSUPPORTED),
        }
        Ok(())
    }

    pub(super) fn uses_regex(&self, path: &str) -> bool {
        self.uses_regex || self.middlewares.rewrite_target(path).is_some()
    }

    /// The redirect to HTTPS. By default the hosts under `tls` have it, if they are served over both schemes.
    pub(super) fn https_redirect(&self, has_tls: bool) -> Option<MiddlewareStep> {
        let is_default = self.redirects_tls_hosts && has_tls && self.http && self.https;
        let step = MiddlewareStep::new("ssl-redirect", "redirectscheme");
        (self.redirects_all_hosts || is_default)
            .then(|| step.with("scheme", "https").with("permanent", "true"))
    }

    /// Returns the middlewares for one path, in order.
    pub(super) fn chain(
        &self,
        namespace: &str,
        host: &str,
        matcher: &PathMatcher<'_>,
        has_tls: bool,
    ) -> Vec<MiddlewareStep> {
        let mut chain = Vec::new();
        chain.extend(self.https_redirect(has_tls));
        if let Some(ranges) = self.allowed_sources {
            chain.push(
                MiddlewareStep::new("allowlist-source-range", "ipallowlist")
                    .with("sourcerange", ranges),
            );
        }
        if self.max_body_bytes > 0 {
            let limit = self.max_body_bytes.to_string();
            chain.push(
                MiddlewareStep::new("proxy-body-size", "buffering")
                    .with("maxrequestbodybytes", limit.as_str()),
            );
        }
        chain.extend(self.middlewares.basic_auth(namespace));
        chain.extend(self.middlewares.external_auth(host));
        chain.extend(self.middlewares.headers());
        chain.extend(self.middlewares.rewrite(matcher.path, &matcher.pattern));
        chain
    }

    /// Returns the `loadbalancer` options for one path.
    pub(super) fn balancer_options(&self, path: &str) -> Vec<(String, String)> {
        let mut options = Vec::from_iter(
            self.scheme.map(|scheme| ("server.scheme".to_owned(), scheme.to_owned())),
        );
        if self.is_sticky && !self.is_canary {
            // A cookie's path cannot be a regular expression.
            let path = if self.uses_regex(path) { "/" } else { path };
            let mut cookie =
                BTreeMap::from([("name", "INGRESSCOOKIE"), ("path", path), ("httponly", "true")]);
            cookie.extend(&self.cookie);
            options.extend(
                cookie
                    .into_iter()
                    .map(|(option, value)| (format!("sticky.cookie.{option}"), value.to_owned())),
            );
        }
        options
    }
}

/// The path of an annotation of ingress-nginx in messages.
pub(super) fn field_of(name: &str) -> String {
    format!("metadata.annotations[nginx.ingress.kubernetes.io/{name}]")
}

/// Reports the annotations that are refused or ignored.
pub(crate) fn check(object: &Value, findings: &mut Findings) {
    let annotations = &object["metadata"]["annotations"];
    match object["kind"].text() {
        "Ingress" => {
            Annotations::read(object, findings);
            check_class("spec.ingressClassName", &object["spec"]["ingressClassName"], findings);
            let path = format!("metadata.annotations[{CLASS_ANNOTATION}]");
            check_class(&path, &annotations[CLASS_ANNOTATION], findings);
        }
        // It would be the class of every Ingress that names none.
        "IngressClass" if annotations[DEFAULT_CLASS_ANNOTATION] == "true" => {
            check_class("metadata.name", &object["metadata"]["name"], findings);
        }
        "Service" => check_service(object, findings),
        _ => {}
    }
}

/// Unlike a refused field, an invalid one is not tolerated in a stored object, which would then stay public.
fn check_class(path: &str, class: &Value, findings: &mut Findings) {
    let class = class.text();
    if !class.is_empty() && !PUBLIC_CLASSES.contains(&class) {
        let reason = "shoal has only one ingress, which is public. To publish there, use the class shoal, nginx or traefik. To admit only some clients, also set nginx.ingress.kubernetes.io/allowlist-source-range";
        findings.invalid(path, class, reason);
    }
}

/// Traefik reads sticky sessions and the pods' protocol from the Service, but an Ingress is translated on its own.
fn check_service(object: &Value, findings: &mut Findings) {
    for (key, value) in object["metadata"]["annotations"].entries() {
        let replacement = match key.strip_prefix("traefik.ingress.kubernetes.io/service.") {
            Some("sticky.cookie") if value != "false" => "affinity",
            Some("serversscheme") if value != "http" => "backend-protocol",
            _ => continue,
        };
        let reason = format!(
            "shoal does not read it from a Service. Set nginx.ingress.kubernetes.io/{replacement} on the Ingress"
        );
        findings.refuse(&format!("metadata.annotations[{key}]"), &reason);
    }
}

fn parse_switch(value: &str) -> Result<bool, &'static str> {
    value.to_ascii_lowercase().parse().map_err(|_| "it must be true or false")
}
