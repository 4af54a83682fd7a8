//! Pods read the Kubernetes API with the token of their ServiceAccount.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_api::tls::PodListener;
use shoal_kubernetes::commands::change_document;
use shoal_model::io::command::DocumentChange;
use shoal_model::io::network::config::{DesiredNetworkConfig, Subnet};
use shoal_model::io::network::devices::POD_API_PORT;
use shoal_model::spec::composition::Documents;
use shoal_secrets::credentials::KeyWithCertificate;
use shoal_secrets::pod_tokens::TokenIssuer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::harness::{ALPHA, Cluster};
use crate::server::{Client, Server, TIMEOUT};

const SHOP: &str = "/api/v1/namespaces/shop";
const PODS: &str = "/api/v1/namespaces/shop/pods";
const ACCOUNTS: &str = "/api/v1/namespaces/shop/serviceaccounts";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings";
const CLUSTER_BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubject";

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn pod(name: &str) -> Value {
    let containers = json!([{"name": "app", "image": "shop/web:1"}]);
    json!({"metadata": {"name": name}, "spec": {"serviceAccountName": "app", "containers": containers}})
}

fn binding(role: &str) -> Value {
    json!({
        "metadata": {"name": "app"}, "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "namespace": "shop", "name": "app"}],
    })
}

/// Starts the pod shop/web in a team's namespace. Returns a client with its credentials, and the sender that keeps the
/// listener open.
async fn start() -> (Server, Client, watch::Sender<Arc<DesiredNetworkConfig>>) {
    let issuer = Arc::new(TokenIssuer::new(&[1; 32], KeyWithCertificate::for_authority().unwrap()));
    let (sender, configs) = watch::channel(Arc::default());
    let listener = PodListener { issuer: issuer.clone(), configs, problems: Default::default() };
    let server = Server::with_pods(Cluster::of_one(), None, Some(listener)).await;
    server.add_namespace("shop").await;
    server.post(ACCOUNTS, &named("app")).await.expect(201);
    server.post(PODS, &pod("web")).await.expect(201);

    // The port is fixed, so each test has its own loopback address as the gateway.
    let gateway = Ipv4Addr::from_bits(rand::random_range(0x7f01_0000..0x7fff_0000));
    let mut config = Arc::unwrap_or_clone(server.cluster().core().network_config());
    for network in config.networks.values_mut() {
        (network.gateway, network.subnet) = (gateway, Subnet::containing(gateway, 8));
    }
    sender.send_replace(Arc::new(config));
    let address = SocketAddr::from((gateway, POD_API_PORT));
    let listening = async {
        while TcpStream::connect(address).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, listening).await.unwrap();

    let task = server.cluster().runtime.last_start.take().unwrap();
    let mut documents = Documents::new();
    issuer.add_credentials(
        task.task,
        &task.files.account.as_ref().unwrap().account,
        &mut documents,
    );
    let files = task.files.composition.as_ref().unwrap().directories[0].files(&documents).unwrap();
    let [ca, secret] = ["ca.crt", "token"].map(|name| str::from_utf8(&files[name].0).unwrap());
    let for_users = server.client_with(&json!({"ca": ca, "secret": secret}));
    let Client::Tls { connector, token, .. } = for_users else { unreachable!() };
    (server, Client::Tls { address, connector, token }, sender)
}

#[tokio::test]
async fn a_token_reads_what_its_bindings_allow_and_a_revocation_ends_its_watches() {
    for (revoked, status) in [
        (format!("{BINDINGS}/app"), 403),
        (format!("{ACCOUNTS}/app"), 401),
        (format!("{PODS}/web"), 401),
    ] {
        let (server, client, _listener) = start().await;
        client.get(PODS).await.expect_error(403, "cannot list resource");
        server.post(BINDINGS, &binding("view")).await.expect(201);
        assert_eq!(client.get(PODS).await.json()["items"][0]["metadata"]["name"], "web");
        client.get(&format!("{SHOP}/secrets")).await.expect(403);
        client.get("/api/v1/pods").await.expect_error(403, "at the cluster scope");

        let Client::Tls { address, connector, token } = &client else { unreachable!() };
        let stream = TcpStream::connect(address).await.unwrap();
        let name = "kubernetes.default.svc".try_into().unwrap();
        let mut stream = Box::pin(connector.connect(name, stream)).await.unwrap();
        let request =
            format!("GET {PODS}?watch=1 HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = [0; 12];
        stream.read_exact(&mut head).await.unwrap();
        assert_eq!(&head, b"HTTP/1.1 200");
        server.delete(&revoked).await.expect(200);
        assert!(timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.is_ok(), "{revoked}");
        client.get(PODS).await.expect(status);
    }
}

#[tokio::test]
async fn no_binding_allows_writes_streams_other_apis_or_other_teams() {
    let (server, client, _listener) = start().await;
    let bound = server.post(CLUSTER_BINDINGS, &binding("cluster-admin")).await.expect(201);
    assert!(bound.head.contains("cannot read other namespaces"), "{}", bound.head);
    for (namespace, status) in [("shop", 200), ("default", 403)] {
        let secrets = format!("/api/v1/namespaces/{namespace}/secrets");
        server.post(&secrets, &named("db")).await.expect(201);
        client.get(&format!("{secrets}/db")).await.expect(status);
    }
    for query in ["", "?watch=1&timeoutSeconds=1"] {
        let text = client.get(&format!("/api/v1/secrets{query}")).await.text();
        assert!(text.contains("\"shop\"") && !text.contains("\"default\""), "{text}");
    }
    let records = server.cluster().core().root();
    for stream in ["exec", "attach", "portforward"] {
        client.get(&format!("{PODS}/web/{stream}")).await.expect_error(403, "can only read");
    }
    client.post(PODS, &pod("other")).await.expect_error(403, "can only read");
    client.delete(&format!("{PODS}/web")).await.expect(403);
    client.post(&format!("{SHOP}/events"), &named("joined")).await.expect(201);
    assert_eq!(server.cluster().core().root(), records);
    assert!(client.get("/version").await.json()["gitVersion"].is_string());
    for path in ["/_ping", "/services", "/v1.41/containers/json", "/shoal/v1/status"] {
        client.get(path).await.expect(404);
    }
}

#[tokio::test]
async fn a_binding_from_an_earlier_version_grants_nothing_until_it_is_written_again() {
    let (server, client, _listener) = start().await;
    server.post(BINDINGS, &binding("view")).await.expect(201);
    let stored =
        server.cluster().core().documents("shop_rolebindings", |_| true).remove(0).document;
    let (name, content) = (stored.name.clone(), stored.content.clone());
    let put =
        DocumentChange::Put { name, version: Some(stored.version()), content, definition: None };
    server.cluster().execute(ALPHA, change_document(put, false)).unwrap();
    client.get(PODS).await.expect(403);
    assert!(server.get("/shoal/v1/status").await.text().contains("grant nothing: shop/app"));
    server.send("PUT", &format!("{BINDINGS}/app"), &binding("view").to_string()).await.expect(200);
    client.get(PODS).await.expect(200);
}

#[tokio::test]
async fn a_pod_waits_for_its_account_and_may_override_its_automount() {
    let server = Server::alone().await;
    server.add_namespace("shop").await;
    let mounts = || {
        let task = server.cluster().runtime.last_start.take()?;
        Some(task.files.composition.as_ref()?.main.mounts.len())
    };
    server.post(PODS, &pod("web")).await.expect(201);
    assert_eq!(mounts(), None);
    let (mut account, mut other) = (named("app"), pod("other"));
    account["automountServiceAccountToken"] = false.into();
    server.post(ACCOUNTS, &account).await.expect(201);
    assert_eq!(mounts(), Some(0));
    other["spec"]["automountServiceAccountToken"] = true.into();
    server.post(PODS, &other).await.expect(201);
    assert_eq!(mounts(), Some(1));
}

#[tokio::test]
async fn a_pod_gets_changed_files_after_its_account_is_deleted() {
    let (server, _, _listener) = start().await;
    let mut other = pod("other");
    other["spec"]["volumes"] = json!([{"name": "a", "configMap": {"name": "a", "optional": true}}]);
    other["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "a", "mountPath": "/a"}]);
    server.post(PODS, &other).await.expect(201);
    server.delete(&format!("{ACCOUNTS}/app")).await.expect(200);
    let before = server.cluster().runtime.refreshes;
    server.post(&format!("{SHOP}/configmaps"), &named("a")).await.expect(201);
    assert!(server.cluster().runtime.refreshes > before);
}

#[tokio::test]
async fn reviews_describe_accounts_and_users() {
    let (server, client, _listener) = start().await;
    server.post(BINDINGS, &binding("view")).await.expect(201);
    let viewer = server.add_user("vic", "viewer:shop").await;
    let as_app = "Impersonate-User: system:serviceaccount:shop:app\r\n";
    for (asker, header) in [(&client, ""), (&*server, as_app), (&viewer, "")] {
        let review = async |kind: &str, spec: Value| {
            let (path, body) =
                (format!("{REVIEWS}{kind}reviews"), json!({"spec": spec}).to_string());
            asker.send_with_headers("POST", &path, header, &body).await.expect(201).json()["status"]
                .take()
        };
        for (resource, is_allowed) in [("pods", true), ("secrets", false)] {
            let asked = json!({"verb": "list", "resource": resource, "namespace": "shop"});
            assert_eq!(
                review("access", json!({"resourceAttributes": asked})).await["allowed"],
                is_allowed
            );
            let rules = review("rules", json!({"namespace": "shop"})).await.to_string();
            assert!(rules.contains(resource) == is_allowed && !rules.contains("delete"), "{rules}");
        }
    }
    viewer
        .send_with_headers("POST", &format!("{REVIEWS}rulesreviews"), as_app, "{}")
        .await
        .expect(403);
    server.send_with_headers("GET", PODS, as_app, "").await.expect_error(403, "impersonation");
}
