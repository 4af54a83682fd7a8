//! Every route with every role, and the separation of namespaces.

use serde_json::json;
use shoal_api::{Need, declared_routes};
use shoal_model::access::role::Role;

use crate::real_node::{RealNode, wait_for};

/// No node meets the constraint, so the service has a task but starts no process.
const CREATE: &str = "service create --detach --constraint node.labels.a==b";

fn start_with_namespaces() -> RealNode {
    let node = RealNode::new("alpha", "");
    node.ok("namespace add shop --allow process");
    node.ok("namespace add bank --allow process");
    node
}

fn fill(pattern: &str, name: &str) -> String {
    let parts = pattern.split('/').map(|part| if part.starts_with('{') { name } else { part });
    parts.collect::<Vec<_>>().join("/")
}

#[test]
fn every_route_enforces_its_declared_role() {
    let node = start_with_namespaces();
    let users = [
        ("", None),
        ("discovery", Some(Role::Discovery)),
        ("viewer", Some(Role::Viewer)),
        ("viewer:shop", Some(Role::Viewer)),
        ("deployer:shop", Some(Role::Deployer)),
    ];
    let tokens =
        users.map(|(grant, _)| node.add_user(&format!("u{}", grant.replace(':', "-")), grant));
    let invitation = node.ok("user invite u");
    let mut routes = declared_routes();
    // These have no route, and go to the engine.
    for (method, path) in
        [("GET", "/images/json"), ("GET", "/containers/a/archive"), ("POST", "/build")]
    {
        routes.push((method.parse().unwrap(), path, Need::ClusterRole(Role::Admin)));
    }
    for (method, pattern, need) in routes {
        let request = format!("{method} {}", fill(pattern, "shop_none"));
        assert_eq!(node.open("wrong", &request, "").0, 401, "{request}");
        assert!(
            need == Need::Invitation || node.open(&invitation, &request, "").0 == 401,
            "{request}"
        );
        for ((grant, role), token) in users.iter().zip(&tokens) {
            let is_allowed = match need {
                Need::Invitation => false,
                Need::Credential => true,
                Need::Role(needed) => *role >= Some(needed),
                Need::ClusterRole(needed) => *role >= Some(needed) && !grant.contains(':'),
            };
            let status = node.open(token, &request, "").0;
            assert_eq!(
                !matches!(status, 401 | 403),
                is_allowed,
                "{request} as '{grant}': {status}"
            );
        }
    }
}

/// A route that is added to one of these lists needs a review.
#[test]
fn few_routes_are_open_to_tools_or_let_others_than_admins_post() {
    let paths = |select: &dyn Fn(bool, Need) -> bool| {
        let routes = declared_routes()
            .into_iter()
            .filter(|(method, _, need)| select(method == "GET", *need));
        routes.map(|(_, path, _)| path).collect::<Vec<_>>().join(" ")
    };
    let is_open = |need| {
        matches!(
            need,
            Need::Credential | Need::Role(Role::Discovery) | Need::ClusterRole(Role::Discovery)
        )
    };
    assert_eq!(
        paths(&|_, need| is_open(need)),
        "/_ping /version /info /services /services/{id} /tasks /tasks/{id} /nodes /nodes/{id} /networks /networks/{id} \
         /metrics /shoal/v1/members /shoal/v1/members/{id} /shoal/v1/whoami /shoal/v1/session"
    );
    let is_reserved =
        |need| matches!(need, Need::Role(Role::Deployer) | Need::ClusterRole(Role::Admin));
    assert_eq!(
        paths(&|is_get, need| !is_get && !is_reserved(need)),
        "/shoal/v1/plan /shoal/v1/login /shoal/v1/session /shoal/v1/session /shoal/v1/session/link"
    );
}

#[test]
fn no_route_reveals_a_foreign_object_or_a_private_field() {
    let node = start_with_namespaces();
    node.add_asset("config", "bank_ledger");
    node.ok(&format!("{CREATE} --name bank_ledger --env A=hunter2 bank/a login hunter2"));
    node.ok("service update --detach --env-add B=hunter2 bank_ledger");
    let id = node.ok("service ls --quiet");
    // The second is the content of the config in base64.
    let private = ["hunter2", "aHVudGVyMg", "SHOAL-"];
    for (name, grant, hidden) in [("ann", "deployer:shop", "ledger"), ("eve", "viewer", "hunter2")]
    {
        let token = node.add_user(name, grant);
        for (_, pattern, _) in declared_routes().into_iter().filter(|(method, ..)| method == "GET")
        {
            let query = if pattern == "/events" { "?since=0&until=1" } else { "" };
            let (_, response) =
                node.request(&token, &format!("GET {}{query}", fill(pattern, &id)), "");
            let leaked = private.iter().chain([&hidden]).find(|text| response.contains(**text));
            assert_eq!(leaked, None, "{pattern} as {grant}: {response}");
        }
    }
    let owner = node.add_user("bob", "deployer:bank");
    assert!(node.request(&owner, "GET /tasks", "").1.contains("hunter2"));

    let tools = format!("--host {}", node.socket("tools/read.sock"));
    let inspected = node.ok(&format!("{tools} service inspect bank_ledger"));
    assert!(inspected.contains("bank/a") && !inspected.contains("hunter2"), "{inspected}");
    node.refuses(&format!("{tools} service rm bank_ledger"), "this socket has the role discovery");
    node.refuses(&format!("{tools} token"), "needs the role admin");
}

#[test]
fn a_deployer_changes_only_its_own_namespace() {
    let node = start_with_namespaces();
    node.ok(&format!("{CREATE} --name bank_web bank/a"));
    std::fs::write(node.path("invitation"), node.ok("user add ann --grant deployer:shop")).unwrap();
    node.ok(&format!("login {} --invitation-file invitation", node.tls));
    let as_ann = |line: &str| format!("--context shoal {line}");

    node.ok(&as_ann(&format!("{CREATE} --name shop_web shop/a")));
    node.ok(&as_ann("service update --detach --env-add A=hunter2 shop_web"));
    assert!(!node.ok(&as_ann("service ls")).contains("bank_web"));
    node.refuses(&as_ann("service rm bank_web"), "not found");
    node.refuses(
        &as_ann(&format!("{CREATE} --name bank_b a")),
        "`shoal user grant ann deployer:bank`",
    );
    node.refuses(&as_ann(&format!("{CREATE} --name web a")), "Begin the name with shop_");
    node.refuses(&as_ann("user grant ann admin"), "needs the role admin");

    // The daemon and the core must agree on the name.
    let token = node.ok("user token ann");
    let spec = json!({ "Name": "shop_b", "name": "bank_b", "TaskTemplate": { "ContainerSpec": { "Image": "a" } } });
    node.request(&token, "POST /services/create", &spec.to_string());
    assert!(!node.ok("service ls").contains("bank_b"));

    wait_for("the refusals to be logged", || node.audit("--user ann --denied").len() >= 4);
    let entries = node.audit("--user ann --namespace shop");
    let update = entries.iter().find(|entry| entry["action"] == "service update").unwrap();
    assert_eq!((&update["object"], &update["status"]), (&json!("shop_web"), &json!(200)));
    assert_eq!(update["fields"], json!(["TaskTemplate.ContainerSpec.Env"]));
    assert!(!node.ok("audit --format json").contains("hunter2"));
}

#[test]
fn the_policy_binds_admins_and_rollbacks() {
    let node = RealNode::new("alpha", "");
    node.ok(&format!("{CREATE} --name shop_web --publish mode=host,published=8080,target=80 a"));
    node.refuses("namespace add shop", "service shop_web: port 8080 needs --allow ports=8080");
    node.ok("namespace add shop --ports 8080");
    node.refuses("namespace add shop-eu", "would overlap");
    node.refuses("namespace update shop --deny ports=8080", "would refuse existing objects");
    node.ok("service update --detach --publish-rm 80 shop_web");
    node.ok("namespace update shop --deny ports=8080");
    node.refuses("service rollback --detach shop_web", "ports=8080");

    // A plain process is not isolated from its host.
    node.ok("service create --detach --name shop_shell true");
    assert!(node.ok("explain shop_shell").contains("shoal.runtime"));
}
