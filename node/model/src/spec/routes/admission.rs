//! Finds the Traefik labels that a new spec may not have: those whose absence would send requests to the wrong place, and
//! those that make a request expensive for the ingress, which all services share. A stored spec keeps its routes, with a warning.

use std::collections::{BTreeMap, BTreeSet};

use super::compress::Compress;
use super::middleware::{bcrypt_cost, is_false, is_true, list};
use super::pattern::{self, Pattern};
use super::rule::Rule;
use super::{
    ACCESS_LOGS, ENABLE, HTTP_ENTRY_POINTS, HTTPS_ENTRY_POINTS, TraefikLabels, domains,
    is_internal, pairs, service_of, sticky,
};
use crate::spec::schema::StringMap;

/// One hash of this cost takes about a second.
pub(super) const MAX_NEW_BCRYPT_COST: u32 = 14;
const EXPENSIVE_PATTERN: &str =
    "its regular expression is too large: use + or * instead of high repetition counts";

/// Returns a message for each label that must be refused.
pub fn objections(labels: &StringMap) -> BTreeSet<String> {
    let grouped = TraefikLabels::of(pairs(labels));
    let mut found = BTreeSet::new();
    if !grouped.enabled {
        if pairs(labels)
            .any(|(label, value)| label == ENABLE && !value.is_empty() && !is_false(value))
        {
            found.insert(format!("label {ENABLE}: it must be true or false"));
        }
        return found;
    }
    found.extend(labels.keys().filter(|label| is_misspelt(label)).map(|label| {
        format!("label {}: it must have the form traefik.http.KIND.NAME.OPTION, where KIND is routers, services or middlewares", label.escape_debug())
    }));
    for (kind, objects) in [
        ("routers", &grouped.routers),
        ("services", &grouped.services),
        ("middlewares", &grouped.middlewares),
    ] {
        for (name, settings) in objects {
            for (setting, value) in settings {
                let reason = match kind {
                    "routers" => check_router(&grouped, name, settings, setting, value),
                    "services" => check_service(setting, value),
                    _ => check_middleware(setting, value),
                };
                found.extend(
                    reason.map(|reason| {
                        format!("label traefik.http.{kind}.{name}.{setting}: {reason}")
                    }),
                );
            }
        }
    }
    found.extend(grouped.services.values().filter_map(|settings| sticky::read(settings).err()));
    for (name, settings) in &grouped.middlewares {
        if let Err(reason) = Compress::read(options_of("compress", settings)) {
            found.insert(format!("label traefik.http.middlewares.{name}.compress: {reason}"));
        }
    }
    found
}

/// Returns the options that a middleware has for one kind, without that prefix.
fn options_of<'a>(kind: &str, settings: &'a BTreeMap<String, &str>) -> Vec<(&'a str, &'a str)> {
    let options = settings.iter().filter_map(|(setting, value)| {
        let (own_kind, option) = setting.split_once('.').unwrap_or((setting.as_str(), ""));
        (own_kind == kind).then_some((option, *value))
    });
    options.collect()
}

/// Whether shoal ignores a setting of a Traefik service, and the same replicas get the requests nevertheless.
pub(super) fn is_harmless(setting: &str) -> bool {
    let option = setting.strip_prefix("loadbalancer.").unwrap_or_default();
    matches!(option, "serverstransport" | "strategy" | "responseforwarding.flushinterval")
}

/// Whether a label is meant for an HTTP route, but would not be read.
fn is_misspelt(label: &str) -> bool {
    let is_kind = |kind: &str| matches!(kind, "routers" | "services" | "middlewares");
    match label.to_ascii_lowercase().splitn(5, '.').collect::<Vec<_>>()[..] {
        ["traefik", "tcp" | "udp", ..] | ["traefik", "http", "serverstransports", ..] => false,
        ["traefik", "http", kind, _, _] => !is_kind(kind),
        ["traefik", section, kind, ..] => section == "http" || is_kind(section) || is_kind(kind),
        _ => false,
    }
}

fn is_entry_point(name: &str) -> bool {
    HTTP_ENTRY_POINTS.contains(&name) || HTTPS_ENTRY_POINTS.contains(&name)
}

fn check_router(
    labels: &TraefikLabels<'_>,
    name: &str,
    settings: &BTreeMap<String, &str>,
    setting: &str,
    value: &str,
) -> Option<&'static str> {
    match setting {
        "rule" if Rule::parse(value).ok()?.patterns().into_iter().any(Pattern::is_expensive) => {
            Some(EXPENSIVE_PATTERN)
        }
        _ if setting.starts_with(domains::PREFIX) => domains::parse(setting, value).err(),
        "tls" | ACCESS_LOGS if !is_true(value) && !is_false(value) => {
            Some("it must be true or false")
        }
        "entrypoints" if !list(value).iter().any(|name| is_entry_point(name)) => Some(
            "shoal has only the public entry points web and websecure: name those, and restrict access with ipallowlist",
        ),
        "service"
            if !is_internal(settings) && service_of(name, settings, &labels.services).is_none() =>
        {
            Some(
                "a router leads only to the service that has its labels: define the named port here, or move the router",
            )
        }
        _ => None,
    }
}

fn check_service(setting: &str, value: &str) -> Option<&'static str> {
    match setting {
        "loadbalancer.server.port" | "loadbalancer.server.scheme" => None,
        "loadbalancer.passhostheader" if is_true(value) => None,
        "loadbalancer.passhostheader" => {
            Some("replicas get the client's Host header: replace it with a headers middleware")
        }
        _ if setting.starts_with(sticky::PREFIX) || is_harmless(setting) => None,
        _ if setting.starts_with("loadbalancer.healthcheck") => Some(
            "the ingress does not check replicas itself: use the container label shoal.probe.ready",
        ),
        _ if ["weight", "mirroring", "failover"].iter().any(|word| setting.contains(word)) => Some(
            "shoal does not support it, and divides requests evenly among this service's replicas: remove it, or use shoal.canary",
        ),
        _ => Some(
            "shoal does not support it: the options of loadbalancer are server.port, server.scheme and sticky.cookie",
        ),
    }
}

fn check_middleware(setting: &str, value: &str) -> Option<&'static str> {
    let is_expensive = |text: &str| Pattern::new(text).is_ok_and(|pattern| pattern.is_expensive());
    if setting == "basicauth.users" && bcrypt_cost(value) > MAX_NEW_BCRYPT_COST {
        Some("a bcrypt cost above 14 delays other logins: create the hash with htpasswd -nB -C 10")
    } else if setting.ends_with(".replacement") && value.len() > pattern::MAX_BYTES {
        Some("it is longer than 1024 bytes")
    } else if setting.ends_with("regex") && value.split(',').chain([value]).any(is_expensive) {
        Some(EXPENSIVE_PATTERN)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(label: &str, value: &str) -> StringMap {
        let enable = ("traefik.enable".to_owned(), "true".to_owned());
        [enable, (format!("traefik.http.{label}"), value.to_owned())].into_iter().collect()
    }

    #[test]
    fn labels_that_misdirect_or_slow_requests_are_refused() {
        for (label, accepted, refused) in [
            ("routers.a.entrypoints", "https,vpn", "vpn"),
            ("routers.a.tls", "False", "ture"),
            ("routers.a.observability.accessLogs", "true", "ture"),
            ("services.a.loadbalancer.sticky.cookie", "true", "yes"),
            ("services.a.loadbalancer.sticky.cookie.secure", "false", "ture"),
            ("routers.a.service", "noop@internal", "elsewhere@file"),
            ("routers.a.rule", "HostRegexp(`[a-z0-9-]{1,63}`)", "!PathRegexp(`(a{200}){200}`)"),
            ("services.a.loadBalancer.passHostHeader", "true", "false"),
            ("services.a.loadbalancer.sticky.cookie.name", "lb", "a; Domain=example"),
            ("services.a.loadbalancer.sticky.cookie.sameSite", "Lax", "often"),
            ("middlewares.a.basicauth.users", "a:$2y$14$x", "a:$2y$05$x,b:$2y$15$x"),
            ("middlewares.a.compress", "true", "ture"),
            ("middlewares.a.compress.encodings", "br,gzip", "br"),
            ("middlewares.a.redirectregex.regex", "^(.*)$", "(a{1,200}){200}"),
        ] {
            assert_eq!(objections(&labels(label, accepted)), BTreeSet::new());
            assert_eq!(objections(&labels(label, refused)).len(), 1, "{label}");
        }
        for setting in [
            "weighted.services[0].name",
            "loadbalancer.server.url",
            "loadbalancer.healthcheck.path",
        ] {
            assert_eq!(
                objections(&labels(&format!("services.a.{setting}"), "x")).len(),
                1,
                "{setting}"
            );
        }
    }

    #[test]
    fn typos_are_refused_with_the_valid_forms() {
        for (label, value, expected) in [
            ("enable", "ture", "true or false"),
            ("http.router.a.middlewares", "ip", "KIND is routers"),
            ("http.routers.middlewares", "ip", "KIND is routers"),
            ("https.routers.a.middlewares", "ip", "KIND is routers"),
            ("http.services.a.loadbalancer.server.schema", "https", "server.scheme"),
            ("http.services.a.loadbalancer.sticky.cookie.maxage", "1h", "seconds"),
        ] {
            let mut all = labels("routers.a.rule", "Path(`/`)");
            all.insert("traefik.tcp.routers.a.tls".to_owned(), "true".to_owned());
            all.insert(format!("traefik.{label}"), value.to_owned());
            let found = Vec::from_iter(objections(&all));
            assert!(found.len() == 1 && found[0].contains(expected), "{label}: {found:?}");
        }
    }
}
