//! How the core resolves the authentication services, secrets and canaries of routes.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use serde_json::json;
use shoal_core::query::deploy::ServiceDraft;
use shoal_model::access::AccessChange;
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::spec::document::{Definition, Routes, StoredContent};
use shoal_model::spec::routes::middleware::Middleware;
use shoal_model::spec::schema::StringMap;

use crate::harness::now;
use crate::host::Host;
use crate::routes::host_with_ingress;

/// The labels of a route, with a middleware if one is given as `KIND.OPTION=VALUE`.
fn labels(name: &str, rule: &str, middleware: &str) -> StringMap {
    let mut labels = vec![
        ("enable".to_owned(), "true"),
        (format!("http.routers.{name}.rule"), rule),
        (format!("http.services.{name}.loadbalancer.server.port"), "80"),
    ];
    if let Some((option, value)) = middleware.split_once('=') {
        labels.push((format!("http.routers.{name}.middlewares"), name));
        labels.push((format!("http.middlewares.{name}.{option}"), value));
    }
    labels
        .into_iter()
        .map(|(label, value)| (format!("traefik.{label}"), value.to_owned()))
        .collect()
}

fn create(host: &mut Host, name: &str, rule: &str, middleware: &str) {
    let task = json!({ "ContainerSpec": { "Image": "x" } });
    let spec =
        json!({ "Name": name, "Labels": labels(name, rule, middleware), "TaskTemplate": task });
    host.command(Command::CreateService { spec, auth: None });
}

fn put(host: &mut Host, name: &str, labels: Option<StringMap>) {
    let definition =
        labels.map(|labels| Definition::Routes(Routes { labels, ..Routes::default() }));
    let change = DocumentChange::Put {
        name: name.to_owned(),
        version: None,
        content: StoredContent::default(),
        definition,
    };
    host.command(Command::Document { change: change.into(), is_dry_run: false });
}

fn add_namespace(host: &mut Host, name: &str) {
    let allow = ["domain=*.example.test".parse().unwrap()].into();
    host.command(Command::Access(AccessChange::AddNamespace { name: name.into(), allow }));
}

fn chain(host: &Host, route: &str) -> Result<Vec<Middleware>, String> {
    let config = host.node.network_config();
    let found = config.routes.iter().find(|routed| routed.route.name == route);
    found.unwrap_or_else(|| panic!("no route {route}: {:?}", host.replies)).middlewares.clone()
}

/// The service and port that a route asks, or `None` if the route is closed.
fn upstream(host: &Host, route: &str) -> Option<String> {
    let name = chain(host, route).ok()?[0].upstream().unwrap().route_name();
    let config = host.node.network_config();
    let internal = config.internal_route(&name).unwrap();
    Some(format!("{}:{}", internal.name, internal.route.port))
}

#[test]
fn a_route_is_closed_until_its_authentication_service_exists() {
    let mut host = host_with_ingress("docker");
    create(&mut host, "front", "Host(`b`)", "");
    create(&mut host, "by-name", "Host(`c`)", "forwardauth.address=http://auth:4180");
    create(
        &mut host,
        "by-url",
        "Host(`b`) && Path(`/admin`)",
        "forwardauth.address=https://b/oauth2/auth",
    );
    assert_eq!([upstream(&host, "by-name"), upstream(&host, "by-url")], [None, None]);
    assert!(host.node.closed_routes().concat().contains("serves b/oauth2/auth"));
    create(&mut host, "auth", "Host(`b`) && PathPrefix(`/oauth2`)", "");
    assert_eq!(upstream(&host, "by-name").unwrap(), "auth:4180");
    assert_eq!(upstream(&host, "by-url").unwrap(), "auth:80");
}

#[test]
fn a_namespace_reaches_only_its_own_services_and_the_open_routes_of_admins() {
    let mut host = host_with_ingress("docker");
    add_namespace(&mut host, "shop");
    add_namespace(&mut host, "bank");
    create(&mut host, "shop_auth", "Host(`shop.example.test`)", "");
    create(&mut host, "bank_auth", "Host(`bank.example.test`)", "");
    create(&mut host, "private", "Host(`private.test`)", "ipallowlist.sourcerange=10.0.0.1");
    create(&mut host, "admin", "Host(`admin.test`)", "forwardauth.address=http://shop_auth");
    assert_eq!(upstream(&host, "admin"), None);
    let cases = [
        ("shop_auth", Some("shop_auth:80")),
        ("a", Some("web:80")),
        ("web", None),
        ("bank_auth", None),
        ("bank.example.test", None),
        ("private.test", None),
    ];
    for (index, (address, expected)) in cases.into_iter().enumerate() {
        let (name, middleware) =
            (format!("shop_{index}"), format!("authrequest.address=http://{address}"));
        create(&mut host, &name, "Host(`app.example.test`)", &middleware);
        assert_eq!(upstream(&host, &name).as_deref(), expected, "{address}");
    }
}

#[test]
fn a_canary_is_served_only_behind_the_middlewares_of_its_own_namespace() {
    const RULE: &str = "Host(`shop.example.test`) && Path(`/a`)";
    let mut host = host_with_ingress("docker");
    add_namespace(&mut host, "bank");
    put(&mut host, "bank_ingresses/new", Some(labels("bank_new", RULE, "canary.weight=100")));
    assert_eq!(host.node.network_config().routes.len(), 1);
    put(
        &mut host,
        "shop_ingresses/main",
        Some(labels("main", RULE, "passwordfile.document=shop_secrets/users")),
    );
    let warnings = host.node.closed_routes().concat();
    assert!(warnings.contains("bank_ingresses/new gets no requests"), "{warnings}");
    assert!(warnings.contains("shop_secrets/users does not exist"), "{warnings}");
    assert!(host.node.network_config().routes[1].route.rule.to_string().contains("(?i)^/a$"));
    put(&mut host, "shop_secrets/users", None);
    assert!(matches!(chain(&host, "main").unwrap()[..], [Middleware::PasswordFile(_)]));
    put(&mut host, "shop_ingresses/new", Some(labels("new", RULE, "canary.weight=100")));
    assert!(matches!(
        chain(&host, "main").unwrap()[..],
        [Middleware::PasswordFile(_), Middleware::Canary(_)]
    ));
}

#[test]
fn a_deploy_resolves_references_among_its_own_services() {
    let host = host_with_ingress("docker");
    let mut app = labels("app", "Host(`app`)", "");
    app.insert("traefik.http.routers.app.middlewares".to_owned(), "guard".to_owned());
    let guard = labels("guard", "Host(`guard`)", "forwardauth.address=http://login");
    let login = labels("login", "Host(`login`)", "");
    let drafts = [("app", app), ("guard", guard), ("login", login)].map(|(name, labels)| {
        let task = json!({ "ContainerSpec": { "Image": "x" } });
        let spec = json!({ "Name": name, "Labels": labels, "TaskTemplate": task });
        ServiceDraft { admissible: spec.clone(), spec }
    });
    let warnings = |count: usize| {
        let mut preview =
            host.node.preview_deploy(drafts[..count].to_vec(), &[], now(host.at).wall);
        preview.services.remove(0).unwrap().warnings.concat()
    };
    assert!(warnings(1).contains("define the middleware 'guard'"), "{}", warnings(1));
    assert!(warnings(2).contains("deploy the authentication service"), "{}", warnings(2));
    assert_eq!(warnings(3), "");
}

#[test]
fn compression_closes_no_route() {
    let mut host = host_with_ingress("docker");
    create(&mut host, "login", "Host(`login.example`)", "compress=true");
    create(&mut host, "site", "Host(`b`)", "forwardauth.address=http://login.example/check");
    assert_eq!(upstream(&host, "site").as_deref(), Some("login:80"));

    // A second service defines the middleware differently, and a third one uses it.
    for (name, label, value) in [
        ("rival", "middlewares.login.compress.encodings", "gzip"),
        ("user", "routers.user.middlewares", "login"),
    ] {
        let mut all = labels(name, &format!("Host(`{name}`)"), "");
        all.insert(format!("traefik.http.{label}"), value.to_owned());
        let task = json!({ "ContainerSpec": { "Image": "x" } });
        let spec = json!({ "Name": name, "Labels": all, "TaskTemplate": task });
        host.command(Command::CreateService { spec, auth: None });
    }
    assert!(matches!(chain(&host, "user").unwrap()[..], [Middleware::Compress(_)]));
}
