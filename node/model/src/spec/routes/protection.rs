//! Finds the protections that a return to an older spec would remove.

use std::collections::BTreeSet;

use super::middleware::{Middleware, MiddlewareMap};
use super::{middlewares_of, of_spec};
use crate::spec::network_policy::allow_from;
use crate::spec::schema::SubmittedSpec;

/// Returns a warning for each login, address filter or `shoal.allow-from` label of `current` that `older` lacks or changes.
pub fn describe_lost(current: &SubmittedSpec, older: &SubmittedSpec) -> Vec<String> {
    let label = allow_from::LABEL;
    let mut warnings = Vec::new();
    match (current.label(label), older.label(label)) {
        (Some(_), None) => warnings.push(format!(
            "the label {label} is removed, so every client on the service's networks can connect"
        )),
        (Some(now), Some(before)) if now != before => {
            warnings.push(format!("the label {label} changes from {now} to {before}"));
        }
        _ => {}
    }
    let (defined, older_defined) = (middlewares_of(&current.labels), middlewares_of(&older.labels));
    let older_routes = of_spec(older).0;
    for route in of_spec(current).0 {
        let protections = find_protections(&route.middlewares, &defined);
        // Routes for HTTP and for HTTPS often share a rule.
        let same = Vec::from_iter(older_routes.iter().filter(|old| {
            (old.name == route.name || old.rule == route.rule)
                && (old.http && route.http || old.https && route.https)
        }));
        if !protections.is_empty() && same.iter().all(|old| old.rule != route.rule) {
            warnings.push(format!(
                "the rule of route {} is removed, so another route may serve its requests without its login or address filter",
                route.name
            ));
        }
        for old in same {
            let kept = find_protections(&old.middlewares, &older_defined);
            for name in &protections {
                if !kept.contains(name) {
                    warnings.push(format!(
                        "route {} loses the middleware {name}, and any login or address filter in it",
                        old.name
                    ));
                } else if defined.get(*name) != older_defined.get(*name) {
                    warnings.push(format!(
                        "the middleware {name} of route {} changes, and may admit other clients",
                        old.name
                    ));
                }
            }
        }
    }
    warnings
}

/// Returns the middlewares that may restrict access, including those in chains. One that another service defines may be of
/// any kind.
fn find_protections<'a>(names: &'a [String], defined: &'a MiddlewareMap) -> BTreeSet<&'a str> {
    use Middleware::{BasicAuth, Chain, ForwardAuth, IpAllowList, PasswordFile};
    let (mut waiting, mut seen, mut found) =
        (Vec::from_iter(names), BTreeSet::new(), BTreeSet::new());
    while let Some(name) = waiting.pop() {
        match defined.get(name) {
            Some(Ok(Chain(members))) if seen.insert(name) => waiting.extend(members),
            None
            | Some(Ok(BasicAuth(_) | PasswordFile(_) | ForwardAuth(_) | IpAllowList { .. })) => {
                found.insert(name.as_str());
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(middlewares: &str, allow_from: Option<&str>) -> SubmittedSpec {
        spec_with(middlewares, allow_from, &[])
    }

    fn spec_with(
        middlewares: &str,
        allow_from: Option<&str>,
        more: &[(&str, &str)],
    ) -> SubmittedSpec {
        let mut labels = json!({
            "traefik.enable": "true",
            "traefik.http.routers.web.rule": "Host(`a.test`)",
            "traefik.http.routers.web.middlewares": middlewares,
            "traefik.http.services.web.loadbalancer.server.port": "80",
            "traefik.http.middlewares.login.forwardauth.address": "http://login",
            "traefik.http.middlewares.prefix.addprefix.prefix": "/a",
            "traefik.http.middlewares.other.addprefix.prefix": "/b",
        });
        for (key, value) in more {
            labels[format!("traefik.http.{key}")] = json!(value);
        }
        if let Some(clients) = allow_from {
            labels[allow_from::LABEL] = json!(clients);
        }
        SubmittedSpec::of(&json!({ "Name": "web", "Labels": labels }))
    }

    #[test]
    fn only_the_removal_of_a_protection_is_reported() {
        let (protected, open) = (spec("login,prefix,shared", Some("db")), spec("other", None));
        let warnings = describe_lost(&protected, &open);
        assert_eq!(warnings.len(), 3, "{warnings:?}");
        for (warning, subject) in warnings.iter().zip(["allow-from", "login,", "shared,"]) {
            assert!(warning.contains(subject), "{warning}");
        }
        assert_eq!(describe_lost(&open, &protected), [""; 0]);
        assert_eq!(describe_lost(&protected, &protected), [""; 0]);
    }

    #[test]
    fn a_protected_path_a_chain_and_a_changed_list_are_reported() {
        let warning = |now, older| describe_lost(&now, &older).concat();
        let admin = [
            ("routers.admin.rule", "PathPrefix(`/admin`)"),
            ("routers.admin.middlewares", "login"),
        ];
        let text = warning(spec_with("other", None, &admin), spec("other", None));
        assert!(text.contains("the rule of route admin is removed"), "{text}");
        let chain =
            |members| spec_with("all", None, &[("middlewares.all.chain.middlewares", members)]);
        assert!(
            warning(chain("prefix,login"), chain("prefix")).contains("loses the middleware login")
        );
        assert_eq!(warning(chain("prefix,login"), spec("login", None)), "");
        let list =
            |range| spec_with("ips", None, &[("middlewares.ips.ipallowlist.sourcerange", range)]);
        assert!(
            warning(list("192.0.2.0/24"), list("0.0.0.0/0")).contains("ips of route web changes")
        );
    }
}
