//! What-if plans and placement explanations.

use serde_json::{Value, json};

use crate::harness::GAMMA;
use crate::server::Server;

/// Creates `web`, whose replicas reserve one core each and are spread over the three hosts.
async fn with_web(server: &Server, replicas: u64) {
    let spec = json!({
        "Name": "web",
        "TaskTemplate": {
            "ContainerSpec": { "Image": "busybox" },
            "Resources": { "Reservations": { "NanoCPUs": 1_000_000_000_u64 } },
        },
        "Mode": { "Replicated": { "Replicas": replicas } },
    });
    assert_eq!(server.post("/services/create", &spec).await.status, 201);
}

async fn plan(server: &Server, request: Value) -> Value {
    let response = server.post("/shoal/v1/plan", &request).await;
    assert_eq!(response.status, 200, "{}", response.json());
    response.json()
}

#[tokio::test]
async fn plan_moves_only_the_lost_hosts_replicas() {
    let server = Server::start().await;
    with_web(&server, 6).await;
    let result = plan(&server, json!({ "kill": ["beta"] })).await;
    assert_eq!(result["assumptions"], "lose beta");
    assert_eq!(result["fully_placed"], true);
    assert_eq!(result["counts"]["failed_over"], 2);
    assert_eq!(result["counts"]["pending"], 0);
    assert_eq!(result["quorum"], json!({ "alive": 2, "all": 3 }));
    let web = &result["services"][0];
    assert_eq!(web["running"], json!({ "before": 6, "after": 6 }));
    let moves = web["moves"].as_array().unwrap();
    assert_eq!(moves.len(), 2);
    for moved in moves {
        assert_eq!((&moved["kind"], &moved["from"]["name"]), (&json!("replaces"), &json!("beta")));
        assert_ne!(moved["to"]["name"], "beta");
        assert_eq!(moved["replica"], format!("web.{}", moved["slot"]));
    }
    let to: std::collections::BTreeSet<&str> =
        moves.iter().map(|moved| moved["to"]["name"].as_str().unwrap()).collect();
    assert_eq!(to.len(), 2, "one to each survivor");
    let beta = result["hosts"].as_array().unwrap().iter().find(|h| h["name"] == "beta").unwrap();
    assert_eq!(beta["state"], json!({ "before": "alive", "after": "down" }));
    assert_eq!(beta["replicas"], json!({ "before": 2, "after": 0, "end": 0 }));
    assert!(server.cluster().commands.len() == 1, "the plan issued no command");
}

#[tokio::test]
async fn unplaceable_replicas_are_pending_with_a_reason() {
    let server = Server::start().await;
    with_web(&server, 12).await;
    // Three hosts with four cores each are fully reserved.
    let result = plan(&server, json!({ "kill": ["self"], "scale": { "web": 13 } })).await;
    assert_eq!(result["fully_placed"], false);
    assert_eq!(result["counts"]["pending"], 5);
    let reason = result["services"][0]["pending"][0]["reason"].as_str().unwrap();
    assert!(reason.contains("no suitable node") && reason.contains("alpha is down"), "{reason}");
    let result = plan(&server, json!({ "kill": ["alpha"], "add": [{ "count": 2 }] })).await;
    assert_eq!(
        (&result["fully_placed"], &result["counts"]["failed_over"]),
        (&json!(true), &json!(4))
    );
    assert_eq!(
        result["services"][0]["moves"][0]["to"]["name"].as_str().map(|n| &n[..4]),
        Some("new-")
    );
}

#[tokio::test]
async fn plan_and_explain_report_job_progress() {
    let server = Server::start().await;
    let job = json!({
        "Name": "work",
        "TaskTemplate": { "ContainerSpec": { "Image": "busybox" } },
        "Mode": { "ReplicatedJob": { "MaxConcurrent": 2, "TotalCompletions": 5 } },
    });
    assert_eq!(server.post("/services/create", &job).await.status, 201);
    server.cluster().run_until("the release of the completed slots", |cluster| {
        cluster.core().snapshot().services.values().all(|service| service.claims.is_empty())
    });
    let lost = plan(&server, json!({ "kill": ["beta"] })).await;
    assert_eq!(lost["services"][0]["remarks"], json!(["a job: 5 of 5 slots are done"]));
    assert_eq!(lost["summary"], "nothing would move");
    let scaled = plan(&server, json!({ "scale": { "work": 7 } })).await;
    assert_eq!(
        (&scaled["counts"]["started"], &scaled["counts"]["restarted"]),
        (&json!(2), &json!(0))
    );
    let done = server.get("/shoal/v1/explain/work.4").await.json();
    assert_eq!((&done["outcome"], &done["holder"]), (&json!("done"), &Value::Null));
    let none = server.get("/shoal/v1/explain/work.5").await.json();
    assert_eq!(none["text"], "the job has 5 slots, numbered from 0");
}

#[tokio::test]
async fn invalid_plan_requests_are_rejected_with_a_reason() {
    let server = Server::start().await;
    with_web(&server, 3).await;
    let agent = json!({
        "Name": "agent",
        "TaskTemplate": { "ContainerSpec": { "Image": "busybox" } },
        "Mode": { "Global": {} },
    });
    assert_eq!(server.post("/services/create", &agent).await.status, 201);
    server.cluster().fail(&[GAMMA]);
    for (request, status, expected) in [
        (json!({ "kill": ["delta"] }), 404, "node delta not found"),
        (json!({ "kill_zones": ["r9"] }), 404, "zone r9 not found: no member has a zone"),
        (json!({ "scale": { "nope": 3 } }), 404, "service nope not found"),
        (json!({ "scale": { "agent": 3 } }), 400, "service agent is global"),
        (json!({ "scale": { "web": 2_000_000 } }), 400, "at most 1000000 replicas"),
        (json!({ "drain": ["gamma"] }), 400, "node gamma is down"),
        (json!({ "remove_labels": [{ "node": "beta", "key": "rack" }] }), 400, "has no such label"),
        (json!({ "add": [{ "count": 1001 }] }), 400, "at most 1000 hosts"),
        (json!({ "kil": ["beta"] }), 400, "unknown field `kil`"),
        (json!({ "kill": "beta" }), 400, "invalid plan request"),
        (json!({}), 400, "the plan has no changes"),
        (json!([]), 400, ""),
    ] {
        let response = server.post("/shoal/v1/plan", &request).await;
        let message = response.json()["message"].as_str().unwrap().to_owned();
        assert_eq!(response.status, status, "{request}: {message}");
        assert!(message.contains(expected), "{request}: {message}");
    }
}

#[tokio::test]
async fn a_replica_a_service_and_a_task_are_explained() {
    let server = Server::start().await;
    with_web(&server, 3).await;
    let replica = server.get("/shoal/v1/explain/web.2").await.json();
    assert_eq!(
        (&replica["replica"], &replica["service"]["name"]),
        (&json!("web.2"), &json!("web"))
    );
    assert_eq!(replica["holder"]["phase"], "ready");
    let hosts = replica["hosts"].as_array().unwrap();
    assert_eq!(hosts.len(), 3);
    assert_eq!(hosts[0]["rank"], 0);
    assert_eq!(hosts[0]["is_holder"], true, "the others hold one each");
    assert_eq!(replica["outcome"], "stays, first choice");
    assert!(hosts[1]["reason"].as_str().unwrap().contains("runs 1 of this service"), "{replica}");

    let all = server.get("/shoal/v1/explain/web").await.json();
    assert_eq!((&all["total_slots"], all["slots"].as_array().unwrap().len()), (&json!(3), 3));
    let task = replica["holder"]["task"].as_str().unwrap();
    let by_task = server.get(&format!("/shoal/v1/explain/{task}")).await.json();
    assert_eq!(
        (&by_task["replica"], &by_task["task"]["state"]),
        (&json!("web.2"), &json!("running"))
    );
    let gone = server.get("/shoal/v1/explain/web.9").await.json();
    assert_eq!(gone["outcome"], "not wanted");
    let unknown = server.get("/shoal/v1/explain/nope.1").await;
    assert_eq!(unknown.status, 404);
    assert_eq!(unknown.json()["message"], "nope.1 is not a service, a SERVICE.SLOT or a task");
}
