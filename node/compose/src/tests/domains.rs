//! The routes that `x-shoal.domain` expands to.

use serde_json::{Value, json};
use shoal_model::spec::routes::{self, Route, admission};

use super::{LAPTOP, project};
use crate::translate;

fn routes_of(name: &str, service: Value) -> Vec<Route> {
    let mut project = project(json!({"web": service}));
    project["name"] = json!(name);
    let fields = translate(&project, &LAPTOP).unwrap().services[0].fields();
    let (routes, errors) = routes::of_spec(&fields);
    assert!(errors.is_empty() && admission::objections(&fields.labels).is_empty(), "{errors:?}");
    let middlewares = routes::middlewares_of(&fields.labels);
    for route in &routes {
        assert_eq!(route.blocked, None);
        assert!(route.middlewares.iter().all(|name| middlewares.contains_key(name)));
    }
    routes
}

#[test]
fn a_domain_is_served_over_https_and_redirected_from_http() {
    let service = json!({"x-shoal": {"domain": "Shop.example.com:3000"}});
    let [secure, plain] = &routes_of("shop", service.clone())[..] else { panic!("two routes") };
    assert!(secure.https && !secure.http && secure.certificate && secure.middlewares.is_empty());
    assert!(plain.http && !plain.https && !plain.certificate && plain.middlewares.len() == 1);
    assert!(secure.port == 3000 && secure.rule.lists_host("shop.example.com"));
    let preview = routes_of("preview", service);
    assert!(preview[0].name != secure.name && preview[1].middlewares != plain.middlewares);
}

#[test]
fn a_domain_is_compressed_and_logged_only_on_request() {
    for is_on in [false, true] {
        // Compose's YAML output is read as text.
        let settings =
            json!({"domain": "a.example:80", "compress": is_on, "request_log": is_on.to_string()});
        let routes = routes_of("shop", json!({"x-shoal": settings}));
        assert_eq!(routes[0].middlewares == ["shop_web-compress"], is_on);
        assert!(routes.iter().all(|route| route.is_logged == is_on));
    }
}

#[test]
fn a_wildcard_requests_its_certificate_and_yields_to_exact_names() {
    let service = json!({
        "x-shoal": {"domain": ["*.example.com", "a.b:81"]},
        "ports": [{"target": 80}, {"target": 53, "protocol": "udp"}],
        "expose": ["80/tcp", "54/udp"],
    });
    let [wildcard, _, exact, _] = &routes_of("shop", service)[..] else { panic!("four routes") };
    assert!(wildcard.domains.contains("*.example.com") && wildcard.priority < exact.priority);
    assert_eq!((wildcard.port, exact.port), (80, 81));
}

#[test]
fn ambiguous_and_conflicting_domains_are_refused() {
    let label = |name: &str| json!({"labels": {name: "false"}});
    for (domain, mut service, expected) in [
        (json!("a.example"), json!({}), "add the container's port"),
        (json!("a.example"), json!({"expose": ["80", "81"]}), "add the container's port"),
        (json!("a.example"), json!({"expose": ["80-81"]}), "add the container's port"),
        (json!("https://a.example"), json!({}), "expected NAME"),
        (json!("feature/x.example:80"), json!({}), "expected NAME"),
        (json!(".example:80"), json!({}), "expected NAME"),
        (json!("a.example:0"), json!({}), "expected NAME"),
        (json!(["a.example:80", "A.example:81"]), json!({}), "twice"),
        (json!("a.example:80"), label("traefik.enable"), "Keep only one"),
        (json!("a.example:80"), label("traefik.http.routers.a.middlewares"), "Keep only one"),
        (json!("a.example:80"), json!({"deploy": label("traefik.http.services.a.b")}), "only one"),
        (json!("a.example:80"), json!({"x-shoal": {"pin": "a"}}), "only the settings domain"),
        (json!("a.example:80"), json!({"x-shoal": {"compress": "gzip"}}), "true or false"),
        (Value::Null, json!({"x-shoal": {"request_log": true}}), "only to x-shoal.domain"),
    ] {
        service["x-shoal"]["domain"] = domain;
        let refusals = translate(&project(json!({"web": service})), &LAPTOP).unwrap_err();
        assert!(refusals.len() == 1 && refusals[0].contains(expected), "{refusals:?}");
    }
}
