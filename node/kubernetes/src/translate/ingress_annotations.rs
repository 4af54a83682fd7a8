//! The annotations of other ingress controllers. Each is translated into route labels, is known to be harmless, or is refused,
//! because ignoring it could open a route or send its requests to the wrong pods.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_model::spec::routes::range::parse_ranges;
use shoal_model::spec::routes::{HTTP_ENTRY_POINTS, HTTPS_ENTRY_POINTS};
use shoal_model::units::parse_size;

use crate::failure::Findings;
use crate::json::Json;

/// A controller's annotations have one of these words in their prefix.
const CONTROLLERS: [&str; 7] =
    ["ingress", "nginx", "traefik", "haproxy", "konghq", "projectcontour", "citrix"];
/// An annotation with one of these in its name only tunes or observes the controller.
const TUNING: [&str; 17] = [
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
    rewrite_target: Option<&'a str>,
    scheme: Option<&'static str>,
    is_sticky: bool,
    /// The options of the sticky cookie, by their names in route labels.
    cookie: BTreeMap<&'a str, &'a str>,
}

impl<'a> Annotations<'a> {
    pub(super) fn read(object: &'a Value, findings: &mut Findings) -> Self {
        let mut found = Self { http: true, https: true, ..Self::default() };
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
            "rewrite-target" if value.starts_with('/') && !value.contains(['$', '?']) => {
                self.rewrite_target = Some(value)
            }
            "rewrite-target" => {
                return Err(
                    "it must be a plain path, because paths are not regular expressions here",
                );
            }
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
            "canary" | "use-regex" | "enable-cors" | "ssl-passthrough" if !parse_switch(value)? => {
            }
            _ if name.starts_with("canary") => {
                return Err(
                    "shoal does not divide requests between Ingresses. Let one Service select the pods of both versions",
                );
            }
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

    /// Returns the labels for one router, which matches `path`. The routers of an Ingress share its middlewares.
    pub(super) fn labels(
        &self,
        ingress: &str,
        router: &str,
        path: &str,
        has_tls: bool,
    ) -> Vec<(String, String)> {
        let redirects = self.redirects_all_hosts || self.redirects_tls_hosts && has_tls;
        let limit = self.max_body_bytes.to_string();
        let (mut labels, mut chain) = (Vec::new(), Vec::new());
        let mut set = |label: String, value: &str| {
            labels.push((format!("traefik.http.{label}"), value.to_owned()))
        };
        for (kind, option, value) in [
            ("redirectscheme", "scheme", redirects.then_some("https")),
            ("redirectscheme", "permanent", redirects.then_some("true")),
            ("ipallowlist", "sourcerange", self.allowed_sources),
            (
                "buffering",
                "maxrequestbodybytes",
                (self.max_body_bytes > 0).then_some(limit.as_str()),
            ),
            // ingress-nginx replaces the whole path, unless the target is the rule's own path.
            ("replacepath", "path", self.rewrite_target.filter(|target| *target != path)),
        ] {
            let Some(value) = value else { continue };
            set(format!("middlewares.{ingress}-{kind}.{kind}.{option}"), value);
            chain.push(format!("{ingress}-{kind}"));
        }
        chain.dedup();
        if !chain.is_empty() {
            set(format!("routers.{router}.middlewares"), &chain.join(","));
        }
        if let Some(scheme) = self.scheme {
            set(format!("services.{router}.loadbalancer.server.scheme"), scheme);
        }
        if self.is_sticky {
            let mut cookie =
                BTreeMap::from([("name", "INGRESSCOOKIE"), ("path", path), ("httponly", "true")]);
            cookie.extend(&self.cookie);
            for (option, value) in cookie {
                set(format!("services.{router}.loadbalancer.sticky.cookie.{option}"), value);
            }
        }
        labels
    }
}

/// Reports the annotations that are refused or ignored.
pub(crate) fn check(object: &Value, findings: &mut Findings) {
    match object["kind"].text() {
        "Ingress" => _ = Annotations::read(object, findings),
        "Service" => check_service(object, findings),
        _ => {}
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

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_model::spec::routes::middleware::Middleware;
    use shoal_model::spec::routes::{Route, Scheme, middlewares_of, routes};

    use super::*;
    use crate::resources::Resource;
    use crate::translate::ingress;

    /// Translates an Ingress for `/app` with annotations such as `nginx/affinity=cookie`. Returns `None` if it is refused.
    fn translate(annotations: &str) -> Option<(Route, Vec<Middleware>)> {
        let backend = json!({ "service": { "name": "shop", "port": { "number": 80 } } });
        let paths = json!([{ "path": "/app", "pathType": "Prefix", "backend": backend }]);
        let mut object = json!({
            "metadata": { "name": "shop", "namespace": "default" },
            "spec": { "tls": [{ "hosts": ["*.test"] }], "rules": [{ "host": "shop.test", "http": { "paths": paths } }] },
        });
        for (key, value) in annotations.split(' ').filter_map(|pair| pair.split_once('=')) {
            object["metadata"]["annotations"][key.replace('/', ".ingress.kubernetes.io/")] =
                value.into();
        }
        let mut findings = Findings::default();
        Annotations::read(&object, &mut findings);
        let labels = ingress::routes(&object, &mut findings).labels;
        findings.finish(Resource::known("Ingress"), "shop").ok()?;
        let (mut found, errors) =
            routes(labels.iter().map(|(name, value)| (&**name, &**value)), Some(0));
        assert_eq!((found.len(), errors), (1, Vec::new()));
        let chain = found[0]
            .middlewares
            .iter()
            .map(|name| middlewares_of(&labels)[name].clone().unwrap())
            .collect();
        Some((found.remove(0), chain))
    }

    #[test]
    fn annotations_that_would_misdirect_requests_are_refused() {
        for refused in [
            "nginx/canary=true",
            "nginx/rewrite-target=/$2",
            "nginx/auth-url=x",
            "nginx/backend-protocol=FCGI",
            "nginx/server-alias=b",
            "nginx/whitelist-source-range=",
            "traefik/router.entrypoints=vpn",
            "traefik/router.middlewares=a",
            "alb/scheme=internal",
        ] {
            assert_eq!(translate(refused), None, "{refused}");
        }
        let harmless = "nginx/canary=false nginx/proxy-read-timeout=600 nginx/proxy-body-size=0 nginx/rewrite-target=/app";
        assert_eq!(translate(harmless).unwrap(), translate("").unwrap());
    }

    #[test]
    fn annotations_become_route_options() {
        for secure in ["traefik/router.entrypoints=websecure", "traefik/router.tls=true"] {
            let (route, _) = translate(secure).unwrap();
            assert!(route.https && !route.http, "{secure}");
        }
        let (route, _) = translate(
            "nginx/backend-protocol=HTTPS nginx/affinity=cookie nginx/session-cookie-expires=60",
        )
        .unwrap();
        assert_eq!(route.scheme, Scheme::Https);
        assert_eq!(route.sticky.unwrap().attributes, "; Path=/app; HttpOnly; Max-Age=60");
        let (_, chain) = translate("nginx/ssl-redirect=true nginx/allowlist-source-range=::1 nginx/proxy-body-size=1k nginx/rewrite-target=/").unwrap();
        let [
            Middleware::RedirectScheme { permanent: true, .. },
            Middleware::IpAllowList { .. },
            Middleware::BodyLimit { request: 1024, .. },
            Middleware::ReplacePath(_),
        ] = &chain[..]
        else {
            panic!("{chain:?}")
        };
    }
}
