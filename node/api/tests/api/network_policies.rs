//! The admission and activation of network policies.

use serde_json::{Value, json};
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::io::problem::texts;
use shoal_model::spec::document::{Content, StoredContent};
use shoal_model::spec::files::RedactedBytes;

use crate::harness::{ALPHA, START};
use crate::kubernetes::with_web;
use crate::server::{Server, service_spec};

const POLICIES: &str = "/kubernetes/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies";

fn policy(spec: &Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "web"}, "spec": spec})
}

/// Stores the policy `web` as an earlier version did.
fn store_inactive(server: &Server, namespace: &str) {
    let mut object =
        policy(&json!({"ingress": [{"ports": [{"port": 80}]}], "policyTypes": ["Ingress"]}));
    object["metadata"]["namespace"] = namespace.into();
    let content = Content { text: json!({"object": object}).to_string(), ..Content::default() };
    let change = Box::new(DocumentChange::Put {
        name: format!("{namespace}_networkpolicies/web"),
        version: None,
        content: StoredContent {
            bytes: RedactedBytes::new(content.encode().unwrap()),
            is_encrypted: false,
        },
        definition: None,
    });
    server.cluster().execute(ALPHA, Command::Document { change, is_dry_run: false }).unwrap();
}

#[tokio::test]
async fn a_policy_of_an_earlier_version_is_inactive_until_it_is_written_again() {
    let server = with_web(3).await;
    store_inactive(&server, "shop");
    let is_enforced = || server.cluster().core().network_config().enforced_policies().is_some();
    let is_listed = || {
        texts(&server.cluster().core().spec_warnings(START))
            .concat()
            .contains("no traffic: shop/web")
    };
    assert!(is_listed() && !is_enforced());

    let path = format!("{POLICIES}/web");
    let unchanged = server.get(&path).await.text();
    server.send("PUT", &format!("{path}?dryRun=All"), &unchanged).await.expect(200);
    assert!(is_listed() && !is_enforced());
    server.send("PUT", &path, &unchanged).await.expect(200);
    assert!(!is_listed() && is_enforced());
}

#[tokio::test]
async fn a_malformed_policy_is_refused_instead_of_matching_too_much() {
    let server = with_web(0).await;
    let empty_list = json!({"matchExpressions": [{"key": "a", "operator": "In"}]});
    for (rule, field) in [
        (json!({"from": [{}]}), "from[0]: Required"),
        (json!({"from": [{"podSelector": empty_list}]}), "values"),
        (
            json!({"from": [{"podSelector": {"matchLabels": {"pod-template-hash": "a"}}}]}),
            "pod-template-hash",
        ),
        (json!({"from": [{"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}}]}), "either"),
        (json!({"from": [{"ipBlock": {"cidr": "10.0.0.1"}}]}), "cidr"),
        (
            json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/9"]}}]}),
            "except[0]",
        ),
        (json!({"ports": [{"port": 0}]}), "port"),
        (json!({"ports": [{"port": "80"}]}), "without quotes"),
        (json!({"ports": [{"port": 81, "endPort": 80}]}), "endPort"),
        (json!({"ports": [{"endPort": 80}]}), "endPort"),
        (json!({"ports": [{"protocol": "udp"}]}), "protocol"),
    ] {
        server.post(POLICIES, &policy(&json!({"ingress": [rule]}))).await.expect_error(422, field);
    }
    let mut spec = service_spec("db", "db:1", 1);
    spec["Labels"] = json!({"shoal.allow-from": "web"});
    server.post("/services/create", &spec).await.expect_error(400, "only overlay networks");
}
