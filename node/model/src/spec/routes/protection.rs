//! Finds the protections that a return to an older spec would remove.

use super::middleware::Middleware;
use super::{middlewares_of, of_spec};
use crate::spec::network_policy::allow_from;
use crate::spec::schema::SubmittedSpec;

/// Returns a warning for each login, address filter or `shoal.allow-from` label that only `current` has.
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
        let same =
            older_routes.iter().filter(|old| old.name == route.name || old.rule == route.rule);
        for old in same {
            for name in &route.middlewares {
                let is_kept =
                    old.middlewares.contains(name) && may_protect(older_defined.get(name));
                // Routes for HTTP and for HTTPS often share a rule.
                let overlaps = old.http && route.http || old.https && route.https;
                if overlaps && !is_kept && may_protect(defined.get(name)) {
                    warnings.push(format!(
                        "route {} loses the middleware {name}, and any login or address filter in it",
                        old.name
                    ));
                }
            }
        }
    }
    warnings
}

/// A middleware that another service defines may be of any kind.
fn may_protect(middleware: Option<&Result<Middleware, String>>) -> bool {
    use Middleware::{BasicAuth, Chain, ForwardAuth, IpAllowList, PasswordFile};
    matches!(
        middleware,
        None | Some(Ok(BasicAuth(_)
            | PasswordFile(_)
            | ForwardAuth(_)
            | IpAllowList { .. }
            | Chain(_)))
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(middlewares: &str, allow_from: Option<&str>) -> SubmittedSpec {
        let mut labels = json!({
            "traefik.enable": "true",
            "traefik.http.routers.web.rule": "Host(`a.test`)",
            "traefik.http.routers.web.middlewares": middlewares,
            "traefik.http.services.web.loadbalancer.server.port": "80",
            "traefik.http.middlewares.login.forwardauth.address": "http://login",
            "traefik.http.middlewares.prefix.addprefix.prefix": "/a",
            "traefik.http.middlewares.other.addprefix.prefix": "/b",
        });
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
}
