//! Networks: create, list together with the engine's, inspect and remove, and how services show theirs.

use serde_json::{Value, json};

use crate::engine::{BACKING_ID, with_engine};
use crate::server::{Server, encoded};

async fn create(server: &Server, spec: &Value) -> String {
    let response = server.post("/v1.41/networks/create", spec).await;
    assert_eq!(response.status, 201, "{response:?}");
    assert_eq!(response.json()["Warning"], "");
    response.json()["Id"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn network_matches_dockers_format() {
    let (server, _dir) = with_engine().await;
    let spec = json!({
        "Name": "back", "Driver": "overlay", "Attachable": true, "IPAM": null,
        "Labels": {"com.docker.stack.namespace": "shop"},
    });
    let id = create(&server, &spec).await;
    let networks = server.cluster().core().networks();
    let subnet = networks.iter().find(|network| network.name == "back").unwrap().subnet;
    for reference in ["back", &id, &id[..12]] {
        let shown = server.get(&format!("/networks/{reference}?scope=swarm")).await.json();
        assert_eq!((&shown["Id"], &shown["Name"]), (&json!(id), &json!("back")), "{reference}");
        assert_eq!((&shown["Scope"], &shown["Driver"]), (&json!("swarm"), &json!("overlay")));
        assert_eq!((&shown["Attachable"], &shown["Internal"]), (&json!(true), &json!(false)));
        assert_eq!(shown["IPAM"]["Config"][0]["Subnet"], subnet.to_string());
        assert_eq!(shown["Labels"]["com.docker.stack.namespace"], "shop");
    }
    let missing = server.get("/networks/nope?scope=swarm").await;
    assert_eq!((missing.status, missing.message().as_str()), (404, "network nope not found"));
    let listed = server.get("/networks").await;
    let names: Vec<Value> =
        listed.json().as_array().unwrap().iter().map(|network| network["Name"].clone()).collect();
    assert_eq!(
        names,
        ["bridge", "back", "ingress"],
        "local networks come first, and backing networks are hidden"
    );
    for (label, found) in [("shop", 2), ("none", 1)] {
        let filters = json!({"label": [format!("com.docker.stack.namespace={label}")]});
        let path = format!("/networks?filters={}", encoded(&filters.to_string()));
        assert_eq!(server.get(&path).await.json().as_array().unwrap().len(), found, "{label}");
    }
    assert_eq!(server.delete("/networks/back").await.status, 204);
}

#[tokio::test]
async fn network_has_the_same_id_everywhere() {
    let (server, _dir) = with_engine().await;
    let id = create(&server, &json!({"Name": "back", "Driver": "overlay"})).await;
    for path in ["/v1.41/containers/json", "/containers/a/json"] {
        let shown = server.get(path).await.json()[0]["NetworkSettings"]["Networks"].clone();
        assert_eq!(shown["back"]["NetworkID"], id);
        assert_eq!(shown["bridge"]["NetworkID"], "b".repeat(64), "local networks keep their ids");
    }
    // The engine's id is accepted too.
    for reference in [BACKING_ID, &BACKING_ID[..12], &id[..24]] {
        assert_eq!(
            server.get(&format!("/networks/{reference}")).await.json()["Id"],
            id,
            "{reference}"
        );
    }
    let by_id = encoded(&json!({"network": {&id: true}}).to_string());
    let listed = server.get(&format!("/containers/json?filters={by_id}")).await.json();
    let forwarded = listed[0]["Asked"].as_str().unwrap().to_owned();
    assert!(forwarded.contains(&encoded(r#"{"network":{"back":true}}"#)), "{forwarded}");
}

#[tokio::test]
async fn exact_local_name_takes_precedence_over_an_id_prefix() {
    let (server, _dir) = with_engine().await;
    let id = create(&server, &json!({"Name": "other", "Driver": "overlay"})).await;
    assert_eq!(
        server.delete(&format!("/networks/{id:.6}")).await.status,
        418,
        "the request goes to the engine"
    );
    server.get("/networks/other?scope=swarm").await.expect(200);
    assert_eq!(server.delete(&format!("/networks/{id:.7}")).await.status, 204);
    server.get("/networks/other?scope=swarm").await.expect(404);
}

#[tokio::test]
async fn ineffective_options_are_accepted_with_a_warning() {
    let (server, _dir) = with_engine().await;
    let config = json!([{"Subnet": "10.9.0.0/16", "Gateway": "10.9.0.254"}]);
    let spec = json!({"Name": "back", "Driver": "overlay", "IPAM": {"Config": config}});
    let created = server.post("/networks/create", &spec).await;
    assert_eq!(created.status, 201, "{created:?}");
    assert!(created.json()["Warning"].as_str().unwrap().contains("gateway"), "{created:?}");
    // Clients that read back a different config would recreate the network every time.
    assert_eq!(server.get("/networks/back").await.json()["IPAM"]["Config"], config);
    let service = json!({"Name": "web", "TaskTemplate": {
        "ContainerSpec": {"Image": "x"}, "Networks": [{"Target": "back", "DriverOpts": {"a": "b"}}],
    }});
    let created = server.post("/services/create", &service).await;
    assert!(created.json()["Warnings"][0].as_str().unwrap().contains("driver-opt"), "{created:?}");
    let refused = json!({"Name": "six", "Driver": "overlay", "EnableIPv4": false});
    let refused = server.post("/networks/create", &refused).await;
    let expected = "IPv4 cannot be disabled in a Swarm scoped network";
    assert_eq!((refused.status, refused.message().as_str()), (400, expected));
}

#[tokio::test]
async fn cluster_networks_are_listed_while_the_engine_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::with_engine(Some(dir.path().join("nobody.sock"))).await;
    server.cluster().create_network(json!({"Name": "back"}));
    assert_eq!(server.get("/networks").await.status, 503);
    let filters = encoded(&json!({"scope": ["swarm"]}).to_string());
    let listed = server.get(&format!("/networks?filters={filters}")).await.json();
    assert_eq!(listed[0]["Name"], "back");
}

#[tokio::test]
async fn services_are_attached_by_name_and_stored_by_id() {
    let (server, _dir) = with_engine().await;
    let id = create(&server, &json!({"Name": "back", "Driver": "overlay"})).await;
    let service = |network: &str| {
        json!({"Name": "web", "TaskTemplate": {
            "ContainerSpec": {"Image": "x"}, "Networks": [{"Target": network, "Aliases": ["w"]}],
        }})
    };
    let unknown = server.post("/services/create", &service("nope")).await;
    assert_eq!((unknown.status, unknown.message().as_str()), (404, "network nope not found"));
    assert_eq!(server.post("/services/create", &service("back")).await.status, 201);
    let shown = server.get("/services/web").await.json();
    let stored = &shown["Spec"]["TaskTemplate"]["Networks"][0];
    assert_eq!(stored, &json!({"Target": id, "Aliases": ["w"]}));
}

#[tokio::test]
async fn prune_removes_unused_local_and_cluster_networks() {
    let (server, _dir) = with_engine().await;
    let label = json!({"keep": "me"});
    create(&server, &json!({"Name": "back", "Driver": "overlay", "Labels": label})).await;
    create(&server, &json!({"Name": "spare", "Driver": "overlay"})).await;
    create(&server, &json!({"Name": "open", "Driver": "overlay", "Attachable": true})).await;
    let prune = async |filters: Value| {
        let query = match filters {
            Value::Null => String::new(),
            filters => format!("?filters={}", encoded(&filters.to_string())),
        };
        let response = server.post(&format!("/v1.41/networks/prune{query}"), &json!(null)).await;
        assert_eq!(response.status, 200, "{response:?}");
        response.json()["NetworksDeleted"].clone()
    };
    assert_eq!(prune(json!({"until": ["24h"]})).await, json!(["old"]));
    // The engine also pruned the network that backs `back`. That is not reported, because the cluster network still
    // exists.
    assert_eq!(prune(json!({"label!": ["keep"]})).await, json!(["old", "spare"]));
    assert_eq!(prune(Value::Null).await, json!(["old", "back"]));
    assert_eq!(server.get("/networks/open?scope=swarm").await.status, 200);
    let wrong = server.post("/networks/prune?filters=%7B%22x%22:%5B%5D%7D", &json!(null)).await;
    assert_eq!(wrong.status, 400, "{wrong:?}");
}

#[tokio::test]
async fn conflicting_or_unsupported_networks_are_rejected() {
    let (server, _dir) = with_engine().await;
    create(&server, &json!({"Name": "back", "Driver": "overlay"})).await;
    for (spec, status, expected) in [
        (json!({"Name": "bridge", "Driver": "overlay"}), 409, "bridge already exists"),
        (json!({"Name": "back", "Driver": "bridge"}), 409, "back already exists"),
        (
            json!({"Name": "x", "Driver": "weave", "Scope": "swarm"}),
            404,
            "plugin \"weave\" not found",
        ),
        (json!({"Name": "x", "Driver": "overlay", "ConfigOnly": true}), 501, "not supported"),
    ] {
        let response = server.post("/networks/create", &spec).await;
        assert_eq!(response.status, status, "{spec} {response:?}");
        assert!(response.message().contains(expected), "{}", response.message());
    }
    let without_engine = Server::start().await;
    let spec = json!({"Name": "x", "Driver": "overlay"});
    let response = without_engine.post("/networks/create", &spec).await;
    assert_eq!(response.status, 501);
    assert!(response.message().contains("plain processes"), "{}", response.message());
}

/// Ansible polls until the network is gone. A service that needs it still gets it.
#[tokio::test]
async fn ingress_removal_is_recorded() {
    let (server, _dir) = with_engine().await;
    assert_eq!(server.delete("/networks/ingress").await.status, 204);
    server.get("/networks/ingress?scope=swarm").await.expect(404);
    let stored = server.cluster().core().cluster_spec().1.unwrap();
    assert_eq!(stored["IngressRemoved"], true);
    let shown = server.get("/swarm").await.json();
    assert_eq!(shown["Spec"].get("IngressRemoved"), None);
}
