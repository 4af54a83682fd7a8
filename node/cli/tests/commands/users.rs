//! Credentials of the TLS API, their revocation, and the audit log.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;

use serde_json::json;

use crate::real_node::{RealNode, wait_for};

#[test]
fn an_invitation_registers_one_key_which_survives_a_ca_rotation() {
    let node = RealNode::new("alpha", "");
    let invitation = node.ok("user add ann --grant viewer");
    let login = format!("login {} --invitation-file invitation", node.tls);
    std::fs::write(node.path("invitation"), &invitation[..invitation.len() - 1]).unwrap();
    node.refuses(&login, "truncated or has a typo");
    std::fs::write(node.path("invitation"), &invitation).unwrap();

    // The client verifies the server before it sends the invitation.
    let impostor = RealNode::new("impostor", "");
    impostor.add_user("ann", "admin");
    node.refuses(&format!("login {} --invitation-file invitation", impostor.tls), "certificate");

    assert_eq!(node.ok(&format!("{login} --kubeconfig kube")), "logged in as ann: viewer");
    node.refuses(&login, "already exists");
    node.refuses(&format!("--context other {login}"), "used, revoked or expired");
    let ca = node.ok("trust ca");
    node.ok("trust rotate-ca");
    assert_ne!(node.ok("trust ca"), ca);
    assert_eq!(node.ok("--context shoal whoami"), "ann: viewer");
    node.ok("login --refresh");
    let other = node.add_member("beta");
    node.ok(&format!("login --refresh {}", other.tls));
    assert_eq!(std::fs::read_to_string(node.path("kube")).unwrap().trim(), node.ok("kubeconfig"));
    node.ok("--context shoal service ls");
    node.ok("user rm ann");
    node.refuses("--context shoal service ls", "authentication required");
}

#[test]
fn revocation_and_expiry_close_open_streams_on_other_members() {
    let alpha = RealNode::new("alpha", "");
    let beta = alpha.add_member("beta");
    let [ann, bob, eve] = ["ann", "bob", "eve"].map(|name| alpha.add_user(name, "viewer"));
    let cases = [
        (&ann, format!("user revoke ann {ann}"), 401),
        (&bob, "user revoke bob viewer".to_owned(), 403),
        (&eve, "user rm eve".to_owned(), 401),
    ];
    let assert_closes = |stream: &mut dyn Read| {
        let error = stream.read_to_end(&mut Vec::new()).err().map(|error| error.kind());
        assert_ne!(error, Some(ErrorKind::WouldBlock), "the stream is still open");
    };
    for (token, revoke, refusal) in cases {
        let (status, mut events) = beta.open(token, "GET /events", "");
        assert_eq!(status, 200);
        alpha.ok(&revoke);
        assert_closes(&mut events);
        assert_eq!(beta.open(token, "GET /services", "").0, refusal);
    }
    let brief = alpha.ok("user token ann --ttl 2s");
    assert_closes(&mut beta.open(&brief, "GET /events", "").1);
    assert_eq!(beta.open(&brief, "GET /services", "").0, 401);
    assert!(!alpha.ok("audit --format json").contains("SHOAL-"));
    let used = beta.audit("--user bob --denied").remove(0);
    let fields = json!(used["credential"].as_str().unwrap().split(' ').collect::<Vec<_>>());
    assert!(
        alpha.audit("--since 1h").iter().any(|entry| entry["fields"] == fields),
        "no entry issues {fields}"
    );
}

#[test]
fn a_member_that_was_down_learns_a_revocation_before_it_serves_clients() {
    let alpha = RealNode::new("alpha", "");
    let mut beta = alpha.add_member("beta");
    let token = alpha.add_user("ann", "admin");
    assert_eq!(beta.open(&token, "GET /services", "").0, 200);
    beta.kill();
    let removed = alpha.run("user rm ann");
    // The second applies once beta counts as down.
    let warnings = ["saved on this node only", "beta"];
    assert!(
        removed.code != 0 && warnings.iter().any(|warning| removed.err.contains(warning)),
        "{removed:?}"
    );
    beta.start("");
    assert_eq!(beta.open(&token, "GET /services", "").0, 401);
}

#[test]
fn a_removed_node_accepts_no_credential_and_no_change() {
    let alpha = RealNode::new("alpha", "");
    let mut beta = alpha.add_member("beta");
    let token = alpha.add_user("ann", "admin");
    let (status, mut events) = beta.open(&token, "GET /events", "");
    assert_eq!(status, 200);
    alpha.ok("node rm --force beta");
    wait_for("the refusal", || beta.run("status").out.contains("was removed from the cluster"));
    let error = events.read_to_end(&mut Vec::new()).err().map(|error| error.kind());
    assert_ne!(error, Some(ErrorKind::WouldBlock), "the stream is still open");
    beta.refuses(
        "service create --detach --replicas 0 --name web a",
        "run the command on a member",
    );
    beta.kill();
    beta.start("");
    let (status, response) = beta.request(&token, "GET /services", "");
    assert!(status == 401 && response.contains("login --refresh"), "{response}");
    assert_eq!(alpha.open(&token, "GET /services", "").0, 200);
}

#[test]
fn the_audit_log_survives_the_host_that_took_the_request() {
    let mut alpha = RealNode::new("alpha", "");
    let beta = alpha.add_member("beta");
    let token = alpha.add_user("ann", "admin");
    let secret = json!({ "Name": "key", "Data": "aHVudGVyMg==" });
    assert_eq!(alpha.request(&token, "POST /secrets/create", &secret.to_string()).0, 201);
    alpha.kill();
    let entries = beta.audit("--user Ann");
    let [entry] = entries.as_slice() else { panic!("{entries:?}") };
    let shown = ["node", "action", "object"].map(|key| entry[key].as_str().unwrap());
    assert_eq!(shown, ["alpha", "secret create", "key"]);
    assert!(entry["source"].as_str().unwrap().starts_with("127."), "{entry}");
    assert!(beta.run("audit").err.contains("alpha did not respond"));
}

#[test]
fn a_deployer_changes_nothing_while_no_disk_takes_the_audit_entry() {
    let mut node = RealNode::new("alpha", "");
    node.ok("namespace add shop");
    let [ann, root] =
        [("ann", "deployer:shop"), ("root", "admin")].map(|user| node.add_user(user.0, user.1));
    node.kill();
    std::fs::remove_dir_all(node.path("data/audit")).unwrap();
    std::fs::write(node.path("data/audit"), "").unwrap();
    node.start("");
    let secret = json!({ "Name": "shop_key", "Data": "YQ==" }).to_string();
    assert_eq!(node.request(&ann, "POST /secrets/create", &secret).0, 503);
    assert_eq!(node.request(&root, "POST /secrets/create", &secret).0, 201);
    assert!(node.run("status").out.contains("audit log lacks"));
}

#[test]
fn anonymous_connections_displace_only_each_other() {
    let node = RealNode::new("alpha", "");
    let token = node.add_user("ann", "viewer");
    let (_, mut events) = node.open(&token, "GET /events", "");
    let flood: Vec<TcpStream> = (0..300).map(|_| TcpStream::connect(node.tls).unwrap()).collect();
    assert_eq!(node.open(&token, "GET /services", "").0, 200);
    flood.iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
    let is_closed = |stream: &&TcpStream| matches!(stream.peek(&mut [0]), Ok(0));
    wait_for("the surplus to be closed", || flood.iter().filter(is_closed).count() >= 300 - 256);

    node.ok("service create --detach --replicas 0 --name later a");
    let mut text = Vec::new();
    wait_for("the event", || {
        let mut buffer = [0; 4096];
        let count = events.read(&mut buffer).unwrap();
        text.extend(&buffer[..count]);
        String::from_utf8_lossy(&text).contains("later")
    });
}

#[test]
fn the_audit_log_has_the_effects_of_kubernetes_requests() {
    const API: &str = "/kubernetes/api/v1";
    let node = RealNode::new("alpha", "");
    node.ok("namespace add shop");
    let ann = node.add_user("ann", "deployer:shop");
    let send = |method: &str, path: &str, body: &str| {
        node.request(&ann, &format!("{method} {API}/{path}"), body).0
    };
    for name in ["a", "b"] {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}});
        assert_eq!(send("POST", "namespaces/shop/secrets", &secret.to_string()), 201);
    }
    assert!(node.run("backup file").err.contains("secrets: 2, configs: 0"));
    for (method, path) in [
        ("GET", "secrets"),
        ("GET", "namespaces/shop/secrets/none"),
        ("DELETE", "namespaces/shop/secrets/a?dryRun=All"),
        ("DELETE", "namespaces/shop/secrets?fieldSelector=metadata.name%3Da"),
        ("GET", "secrets?watch=1&timeoutSeconds=1"),
        ("DELETE", "namespaces/shop"),
        ("DELETE", "namespaces/shop/secrets"),
    ] {
        send(method, path, "");
    }
    node.request(&ann, "DELETE /secrets/shop_none", "");
    let entries = node.audit("--user ann --namespace shop").into_iter().skip(2).map(|entry| {
        let values =
            ["action", "object", "status", "fields"].iter().filter_map(|key| entry.get(key));
        Vec::from_iter(values.map(ToString::to_string)).join(" ").replace('"', "")
    });
    // Entries of the same millisecond have no order.
    let mut entries = Vec::from_iter(entries);
    entries.sort();
    assert_eq!(
        entries,
        [
            "kubernetes namespace remove shop_namespaces/shop 200",
            "kubernetes secret read shop_secrets/ 200 [a,b]",
            "kubernetes secret read shop_secrets/ 200 [b]",
            "kubernetes secret read shop_secrets/none 404",
            "kubernetes secret remove (dry run) shop_secrets/a 200",
            "kubernetes secret remove shop_secrets/ 200",
            "kubernetes secret remove shop_secrets/ 200 [(unchanged)]",
            "kubernetes secret remove shop_secrets/a 200",
            "kubernetes secret remove shop_secrets/b 200",
            "secret remove shop_none 404",
        ]
    );
    assert!(node.audit("--denied").is_empty());
    assert_eq!(node.audit("--namespace shop")[0]["action"], "namespace add");
    for _ in 0..40 {
        send("GET", "namespaces/shop/secrets/none", "");
    }
    assert!(node.audit("--user ann").len() < 50, "repeated reads are limited");
}
