//! Nodes, the swarm, `/info`, `/version` and `/_ping`, on a node without an engine.

use serde_json::json;

use crate::harness::GAMMA;
use crate::server::{HttpResponse, Server, encoded, raw};

#[tokio::test]
async fn node_matches_dockers_format() {
    let server = Server::start().await;
    let node = server.get("/nodes/alpha").await.json();
    assert_eq!(
        node,
        json!({
            "ID": node["ID"],
            "Version": {"Index": 1},
            "CreatedAt": "2026-01-31T12:00:00.000Z",
            "UpdatedAt": "2026-01-31T12:00:00.000Z",
            "Spec": {"Labels": {}, "Role": "manager", "Availability": "active"},
            "Description": {
                "Hostname": "alpha",
                "Platform": {"Architecture": "x86_64", "OS": "linux"},
                "Resources": {"NanoCPUs": 4_000_000_000_u64, "MemoryBytes": 8_589_934_592_u64},
                "Engine": {"EngineVersion": "20.10.24", "Labels": {"disk": "ssd"}, "Plugins": []},
            },
            "Status": {"State": "ready", "Addr": "10.0.0.1"},
            "ManagerStatus": {"Reachability": "reachable", "Addr": "10.0.0.1:7946"},
        })
    );
    assert_eq!(server.get("/nodes/self").await.json()["ID"], node["ID"]);
    assert_eq!(server.get("/nodes/nope").await.message(), "node nope not found");
}

#[tokio::test]
async fn filters_select_nodes() {
    let server = Server::start().await;
    let spec = json!({"Role": "worker", "Availability": "drain", "Labels": {"rack": "r1"}});
    assert_eq!(server.post("/nodes/beta/update?version=1", &spec).await.status, 200);
    for (filters, names) in [
        (json!({"role": ["worker"]}), vec!["beta"]),
        (json!({"node.label": ["rack=r1"]}), vec!["beta"]),
        (json!({"label": ["disk=ssd"], "name": ["g"]}), vec!["gamma"]),
        (json!({"membership": ["accepted"]}), vec!["alpha", "beta", "gamma"]),
        (json!({"membership": ["pending"]}), vec![]),
    ] {
        let path = format!("/nodes?filters={}", encoded(&filters.to_string()));
        assert_eq!(server.get(&path).await.names(), names, "{filters}");
    }
}

#[tokio::test]
async fn a_node_update_echoes_its_spec_and_compares_versions() {
    let server = Server::start().await;
    let spec = json!({"Labels": {"a": "b"}, "Role": "manager", "Availability": "pause"});
    assert_eq!(server.post("/nodes/gamma/update?version=1", &spec).await.status, 200);
    let node = server.get("/nodes/gamma").await.json();
    assert_eq!(node["Spec"], spec);
    let version = server.version("/nodes/gamma").await;
    assert!(version > 1);
    let stale = server.post("/nodes/gamma/update?version=1", &spec).await;
    assert_eq!(stale.status, 500);
    assert!(stale.message().ends_with("update out of sequence"));
    let bad = json!({"Role": "zz", "Availability": "active"});
    assert_eq!(
        server.post(&format!("/nodes/gamma/update?version={version}"), &bad).await.message(),
        "invalid Role: \"zz\""
    );
    assert_eq!(server.post("/nodes/gamma/update", &spec).await.status, 400);
}

#[tokio::test]
async fn a_running_node_is_removed_only_by_force() {
    let server = Server::start().await;
    for path in ["/nodes/gamma", "/nodes/gamma?force=0", "/nodes/alpha?force=1"] {
        let response = server.delete(path).await;
        assert_eq!(response.status, 400);
        assert!(response.message().contains("is not down and can't be removed"), "{response:?}");
    }
    server.cluster().fail(&[GAMMA]);
    assert_eq!(server.get("/nodes/gamma").await.json()["Status"]["State"], "down");
    assert_eq!(server.delete("/nodes/gamma").await.status, 200);
    assert_eq!(server.get("/nodes").await.names(), ["alpha", "beta"]);
    assert_eq!(server.delete("/nodes/beta?force=1").await.status, 200);
    assert_eq!(server.get("/nodes").await.names(), ["alpha"]);
}

#[tokio::test]
async fn info_reports_an_active_swarm() {
    let server = Server::start().await;
    let info = server.get("/info").await.json();
    let swarm = &info["Swarm"];
    assert_eq!(swarm["LocalNodeState"], "active");
    assert_eq!(swarm["ControlAvailable"], true);
    assert_eq!((&swarm["Nodes"], &swarm["Managers"]), (&json!(3), &json!(3)));
    assert_eq!(swarm["NodeID"], server.get("/nodes/self").await.json()["ID"]);
    assert_eq!(swarm["Cluster"]["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"], 5);
    assert_eq!(info["NCPU"], 4);

    let version = server.get("/version").await.json();
    assert_eq!(version["ApiVersion"], "1.47");
    assert_eq!(version["Components"][0]["Name"], "shoal");
}

#[tokio::test]
async fn ping_has_the_version_negotiation_headers() {
    let server = Server::start().await;
    for method in ["HEAD", "GET"] {
        let ping = server.send(method, "/_ping", "").await;
        assert_eq!(ping.status, 200);
        assert_eq!(ping.header("swarm"), Some("active/manager"));
        assert_eq!(ping.header("api-version"), Some("1.47"));
        assert_eq!(ping.header("ostype"), Some("linux"));
        assert_eq!(ping.header("docker-experimental"), Some("false"));
    }
    let new = server.get("/v1.99/_ping").await;
    assert_eq!(new.status, 400);
    assert_eq!(
        new.message(),
        "client version 1.99 is too new. Maximum supported API version is 1.47"
    );
    assert!(
        server.get("/v1.11/services").await.message().contains("client version 1.11 is too old")
    );
}

#[tokio::test]
async fn swarm_endpoints_return_tokens_and_dockers_errors() {
    let server = Server::start().await;
    let swarm = server.get("/swarm").await.json();
    assert_eq!(swarm["JoinTokens"]["Worker"], "SHOAL-1-secret");
    assert_eq!(swarm["JoinTokens"]["Manager"], "SHOAL-1-secret-manager");
    assert_eq!(swarm["Spec"]["Name"], "default");
    for path in ["/swarm/init", "/swarm/join"] {
        let response = server.post(path, &json!({})).await;
        assert_eq!(response.status, 503);
        assert!(
            response.message().starts_with("This node is already part of a swarm."),
            "{response:?}"
        );
    }
    // On a single node init succeeds, and the CLI then prints the join command.
    let server = Server::alone().await;
    let me = server.get("/nodes/self").await.json()["ID"].clone();
    let init = server.post("/swarm/init", &json!({"ListenAddr": "0.0.0.0:2377"})).await;
    assert_eq!((init.status, init.json()), (200, me));
    for option in ["ForceNewCluster", "AutoLockManagers"] {
        server.post("/swarm/init", &json!({ option: true })).await.expect(200);
    }
    assert_ne!(server.get("/swarm/unlockkey").await.json()["UnlockKey"], "");
    assert_eq!(server.post("/swarm/init", &json!({"Availability": "pause"})).await.status, 200);
    assert_eq!(server.get("/nodes").await.json()[0]["Spec"]["Availability"], "pause");
    // A single node can join another cluster. Users give Swarm's port or none.
    for (token, address, status) in [
        ("SHOAL-1-other", "10.0.0.9:2377", 200),
        ("SHOAL-1-other", "10.0.0.9", 200),
        ("t", "10.0.0.9:7946", 400),
    ] {
        let join =
            json!({"RemoteAddrs": [address], "JoinToken": token, "ListenAddr": "0.0.0.0:2377"});
        assert_eq!(server.post("/swarm/join", &join).await.status, status, "{address}");
    }
    for (key, value, status) in [
        ("AdvertiseAddr", "10.9.9.9", 400),
        ("Availability", "drain", 200),
        ("Availability", "off", 400),
    ] {
        let join = json!({"RemoteAddrs": ["10.0.0.9"], "JoinToken": "SHOAL-1-other", key: value});
        assert_eq!(server.post("/swarm/join", &join).await.status, status, "{key}");
    }
    assert_eq!(server.post("/swarm/leave", &json!({})).await.status, 503);
    assert_eq!(server.post("/swarm/leave?force=1", &json!({})).await.status, 200);
    assert_eq!(server.get("/swarm/unlockkey").await.json(), json!({"UnlockKey": ""}));
    let response = server.post("/swarm/unlock", &json!({})).await;
    assert!(response.status == 409 && response.message().contains("not locked"), "{response:?}");
    let response =
        server.post("/networks/create", &json!({"Name": "x", "Driver": "overlay"})).await;
    assert!(response.status == 501 && response.message().contains("not supported"), "{response:?}");
    assert_eq!(server.get("/secrets").await.json(), json!([]));
    assert_eq!(server.get("/configs").await.json(), json!([]));
    assert_eq!(server.get("/secrets/x").await.message(), "secret x not found");
    let spec = json!({"Name": "default", "Orchestration": {"TaskHistoryRetentionLimit": 2}});
    let version = server.cluster().core().cluster_spec().0;
    assert_eq!(server.post(&format!("/swarm/update?version={version}"), &spec).await.status, 200);
    // Fields that an update omits keep their values.
    let before = server.get("/swarm").await.json()["Spec"].clone();
    assert_eq!(before["Orchestration"], spec["Orchestration"]);
    assert_eq!(before["CAConfig"]["NodeCertExpiry"], 7_776_000_000_000_000_u64);
    let part =
        json!({"Labels": {"a": "b"}, "Orchestration": null, "Raft": {"SnapshotInterval": 5}});
    let version = server.version("/swarm").await;
    assert_eq!(server.post(&format!("/swarm/update?version={version}"), &part).await.status, 200);
    let spec = server.get("/swarm").await.json()["Spec"].clone();
    assert_eq!(
        (&spec["Labels"], &spec["Orchestration"]),
        (&json!({"a": "b"}), &before["Orchestration"])
    );
    assert_eq!(
        (&spec["Raft"]["SnapshotInterval"], &spec["Raft"]["ElectionTick"]),
        (&json!(5), &json!(10))
    );
}

#[tokio::test]
async fn pristine_node_reports_no_swarm_but_accepts_commands() {
    let server = Server::alone().await;
    let swarm = async || server.get("/info").await.json()["Swarm"].clone();
    let new = swarm().await;
    assert_eq!((&new["LocalNodeState"], &new["NodeID"]), (&json!("inactive"), &json!("")));
    assert_eq!(new["ControlAvailable"], true, "stacks are deployed without docker swarm init");
    assert_eq!(server.get("/_ping").await.header("swarm"), Some("inactive/manager"));
    let request = b"GET /info HTTP/1.1\r\nHost: d\r\nUser-Agent: Docker-Client/28.2.2 (linux)\r\nConnection: close\r\n\r\n";
    let by_cli = HttpResponse::parse(&raw(&server.socket, request.to_vec()).await).json();
    assert_ne!(by_cli["Swarm"]["NodeID"], "", "the CLI needs the id to resolve 'self'");
    let leave = server.post("/swarm/leave?force=1", &json!({})).await;
    assert_eq!((leave.status, leave.message().as_str()), (503, "This node is not part of a swarm"));
    assert_eq!(server.get("/swarm").await.status, 503);
    let init = json!({
        "Spec": {"Orchestration": {"TaskHistoryRetentionLimit": 3}},
        "DefaultAddrPool": ["172.30.0.0/16"],
        "SubnetSize": 22,
    });
    assert_eq!(server.post("/swarm/init", &init).await.status, 200);
    let shown = server.get("/swarm").await.json();
    assert_eq!(shown["DefaultAddrPool"], init["DefaultAddrPool"]);
    assert_eq!((&shown["SubnetSize"], shown["Spec"].get("AddressPools")), (&json!(22), None));
    assert_eq!(
        server.post("/swarm/init", &init).await.status,
        503,
        "the address pools are already set"
    );
    let used = swarm().await;
    assert_eq!((&used["LocalNodeState"], &used["Nodes"]), (&json!("active"), &json!(1)));
    assert_eq!(used["Cluster"]["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"], 3);
    assert_eq!(server.post("/swarm/leave?force=1", &json!({})).await.status, 200);
    assert_eq!(swarm().await["LocalNodeState"], "inactive");
}

#[tokio::test]
async fn node_reports_no_swarm_after_leaving() {
    let server = Server::start().await;
    assert_eq!(server.get("/info").await.json()["Swarm"]["LocalNodeState"], "active");
    assert_eq!(server.post("/swarm/leave?force=1", &json!({})).await.status, 200);
    assert_eq!(server.get("/info").await.json()["Swarm"]["LocalNodeState"], "inactive");
}

#[tokio::test]
async fn unknown_routes_get_dockers_404() {
    let server = Server::start().await;
    for (method, path) in [
        ("PUT", "/services"),
        ("GET", "/services/a/b/c"),
        ("GET", "/shoal/v9/x"),
        ("DELETE", "/tasks"),
    ] {
        let response = server.send(method, path, "").await;
        assert_eq!(
            (response.status, response.message().as_str()),
            (404, "page not found"),
            "{path}"
        );
    }
    let containers = server.get("/containers/json").await;
    assert_eq!(containers.status, 501);
    assert!(containers.message().contains("not supported"), "{containers:?}");
}
