//! Tests of the routes that the annotations of an Ingress produce.

use serde_json::json;
use shoal_model::spec::routes::middleware::Middleware;
use shoal_model::spec::routes::subrequest::Dialect;
use shoal_model::spec::routes::template::Variables;
use shoal_model::spec::routes::{Route, Scheme, middlewares_of, routes};

use crate::failure::Findings;
use crate::resources::Resource;
use crate::translate::{check_ingress_annotations, ingress};

const REQUEST: Variables<'static> = Variables {
    scheme: "https",
    authority: "shop.test:8443",
    host: "shop.test",
    method: "GET",
    uri: "/App/a?b=c",
    groups: &[],
};

/// Translates an Ingress with annotations such as `nginx/affinity=cookie`. Returns `None` if it is refused.
fn translate_rule(
    host: &str,
    path: &str,
    annotations: &str,
) -> Option<Vec<(Route, Vec<Middleware>)>> {
    let backend = json!({ "service": { "name": "shop", "port": { "number": 80 } } });
    let paths = json!([{ "path": path, "pathType": "ImplementationSpecific", "backend": backend }]);
    let mut object = json!({
        "kind": "Ingress", "metadata": { "name": "shop", "namespace": "default" },
        "spec": { "tls": [{ "hosts": ["*.test"] }], "rules": [{ "host": host, "http": { "paths": paths } }] },
    });
    for (key, value) in annotations.split(' ').filter_map(|pair| pair.split_once('=')) {
        object["metadata"]["annotations"][key.replace('/', ".ingress.kubernetes.io/")] =
            value.into();
    }
    let mut findings = Findings::default();
    check_ingress_annotations(&object, &mut findings);
    let labels = ingress::routes(&object, &mut findings).labels;
    findings.finish(Resource::known("Ingress"), "shop").ok()?;
    let (found, errors) = routes(labels.iter().map(|(name, value)| (&**name, &**value)), Some(0));
    assert_eq!(errors, Vec::new());
    let defined = middlewares_of(&labels);
    let with_chain = |route: Route| {
        let chain =
            Vec::from_iter(route.middlewares.iter().map(|name| defined[name].clone().unwrap()));
        (route, chain)
    };
    Some(found.into_iter().map(with_chain).collect())
}

/// Returns the last route of an Ingress for `shop.test/app`.
fn translate(annotations: &str) -> Option<(Route, Vec<Middleware>)> {
    translate_rule("shop.test", "/app", annotations)?.pop()
}

#[test]
fn annotations_that_would_misdirect_requests_are_refused() {
    for refused in [
        "nginx/canary-weight=5",
        "nginx/canary=true nginx/canary-weight=101",
        "nginx/rewrite-target=/$cookie_a",
        "nginx/permanent-redirect=/a nginx/permanent-redirect-code=200",
        "nginx/auth-url=x",
        "nginx/auth-url=",
        "nginx/auth-url=http://a$request_uri",
        "nginx/auth-signin=https://a",
        "nginx/auth-type=basic",
        "nginx/auth-type=digest nginx/auth-secret=a",
        "nginx/auth-type=basic nginx/auth-secret=other/a",
        "nginx/auth-snippet=return",
        "nginx/satisfy=any",
        "nginx/backend-protocol=FCGI",
        "nginx/server-alias=b",
        "nginx/whitelist-source-range=",
        "traefik/router.entrypoints=vpn",
        "traefik/router.middlewares=a",
        "alb/scheme=internal",
    ] {
        assert_eq!(translate(refused), None, "{refused}");
    }
    assert_eq!(translate_rule("*.test", "/", "nginx/auth-url=https://$host/auth"), None);
    assert_eq!(translate_rule("a.test", "/(a|b)", ""), None);
    assert_eq!(translate_rule("a.test", "/(?!a)", "nginx/use-regex=true"), None);
    let harmless = "nginx/canary=false nginx/canary-weight=5 nginx/proxy-read-timeout=600 nginx/proxy-body-size=0 nginx/rewrite-target=/app";
    assert_eq!(translate(harmless).unwrap(), translate("").unwrap());
}

#[test]
fn the_hosts_under_tls_redirect_to_https_by_default() {
    for (host, annotations, redirects) in [
        ("shop.test", "", true),
        ("shop.example", "", false),
        ("shop.test", "nginx/ssl-redirect=false", false),
        ("shop.test", "traefik/router.entrypoints=web", false),
    ] {
        let (_, chain) = translate_rule(host, "/", annotations).unwrap().remove(0);
        let has_redirect = matches!(chain[..], [Middleware::RedirectScheme { .. }]);
        assert_eq!(has_redirect, redirects, "{host} {annotations}");
    }
    let mut without_host = translate_rule("", "/", "").unwrap();
    without_host.sort_by_key(|(route, _)| route.priority);
    let [(_, plain), (_, secured)] = &without_host[..] else { panic!("{without_host:?}") };
    assert!(plain.is_empty() && matches!(secured[..], [Middleware::RedirectScheme { .. }]));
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
}

#[test]
fn authentication_follows_the_redirect_to_https_and_sees_the_original_path() {
    let annotations = "nginx/ssl-redirect=true nginx/allowlist-source-range=::1 nginx/proxy-body-size=1k nginx/rewrite-target=/$2 \
        nginx/auth-type=basic nginx/auth-secret=default/users nginx/auth-url=https://$host/auth nginx/auth-signin=https://$host/start";
    let (_, chain) = translate_rule("shop.test", "/app(/|$)(.*)", annotations).unwrap().remove(0);
    let [
        Middleware::RedirectScheme { permanent: true, .. },
        Middleware::IpAllowList { .. },
        Middleware::BodyLimit { request: 1024, .. },
        Middleware::PasswordFile(file),
        Middleware::ForwardAuth(auth),
        Middleware::Rewrite(rewrite),
    ] = &chain[..]
    else {
        panic!("{chain:?}")
    };
    assert_eq!((&*file.document, &*auth.address.host), ("default_secrets/users", "shop.test"));
    assert_eq!(rewrite.apply(&REQUEST).unwrap(), "/a?b=c");
    let Dialect::Nginx { sign_in: Some(page) } = &auth.dialect else { panic!("{auth:?}") };
    assert_eq!(
        page.expand(&REQUEST),
        "https://shop.test/start?rd=https://shop.test:8443%2FApp%2Fa%3Fb%3Dc"
    );
}

#[test]
fn redirects_have_the_codes_of_nginx() {
    for (annotation, rule, expected) in [
        ("permanent-redirect=https://b$request_uri", "/app", "301 https://b/App/a?b=c"),
        ("temporal-redirect=https://b", "/app", "302 https://b"),
        ("app-root=/app", "Path(`/`)", "302 https://shop.test:8443/app"),
        ("from-to-www-redirect=true", "www.shop.test", "308 https://shop.test:8443/App/a?b=c"),
    ] {
        let (route, chain) = translate(&format!("nginx/{annotation}")).unwrap();
        let [Middleware::Redirect { to, status }] = &chain[..] else { panic!("{chain:?}") };
        assert!(route.rule.to_string().contains(rule), "{route:?}");
        assert_eq!(format!("{status} {}", to.expand(&REQUEST)), expected);
    }
}

#[test]
fn a_canary_has_the_rule_of_its_main_route_and_never_outranks_it() {
    for (path, annotation) in
        [("/a", ""), ("/a", "nginx/use-regex=true"), ("/a/(.*)", "nginx/rewrite-target=/$1")]
    {
        let (main, _) = translate_rule("shop.test", path, annotation).unwrap().remove(0);
        let (route, chain) =
            translate_rule("shop.test", path, "nginx/canary=true").unwrap().remove(0);
        let [Middleware::Canary(canary)] = &chain[..] else { panic!("{chain:?}") };
        assert!(route.priority < main.priority);
        assert!(route.rule == main.rule || canary.pattern_rule == Some(main.rule), "{route:?}");
    }
}

#[test]
fn an_issuer_orders_the_wildcard_for_the_hosts_that_it_covers() {
    for (host, expected) in [("*.shop.test", 1), ("www.shop.test", 1), ("a.b.shop.test", 0)] {
        let object = json!({
            "metadata": { "name": "shop", "namespace": "default", "annotations": { "cert-manager.io/issuer": "le" } },
            "spec": {
                "tls": [{ "hosts": ["*.shop.test"] }],
                "rules": [{ "host": host }],
                "defaultBackend": { "service": { "name": "shop", "port": { "number": 80 } } },
            },
        });
        let labels = ingress::routes(&object, &mut Findings::default()).labels;
        let (found, _) = routes(labels.iter().map(|(name, value)| (&**name, &**value)), Some(0));
        let ordering =
            found.iter().filter(|route| route.certificate && route.domains.contains("*.shop.test"));
        assert_eq!(ordering.count(), expected, "{host}");
    }
}
