//! The event history with its reasons, authors and roles; saved logs; and the state of jobs.

use membership::time::Millis;
use serde_json::{Value, json};
use shoal_api::backend::{LogFrame, LogSource};
use shoal_model::io::answers::TaskInfo;
use shoal_runtime::archive::{ContainerLog, EndedTask, Output, SavedLog};

use crate::harness::{ALPHA, BETA, GAMMA};
use crate::kubernetes::with_web;
use crate::server::{Client, Server, service_spec};

/// One line for each event.
async fn events(client: &Client, query: &str) -> String {
    let page = client.get(&format!("/shoal/v1/events?{query}")).await.expect(200).json();
    let line = |event: &Value| {
        let author = event["author"].as_str().map(|author| format!(" by {author}"));
        format!("{}{}\n", event["text"].as_str().unwrap(), author.unwrap_or_default())
    };
    page["events"].as_array().unwrap().iter().map(line).collect()
}

fn failure(task: &TaskInfo, namespace: Option<&str>) -> SavedLog {
    let header = EndedTask {
        id: task.id(),
        service: task.service,
        service_name: task.service_name.clone(),
        namespace: namespace.map(str::to_owned),
        slot: task.slot(),
        node: task.node.unwrap(),
        created: task.status.created,
        ended: task.status.since,
        has_failed: true,
        outcome: "it failed".to_owned(),
    };
    let log = |name: &str, line: &str| {
        let timestamp = "2026-01-31T12:00:00.000000000Z".to_owned();
        let frames = vec![LogFrame { source: LogSource::Stdout, timestamp, line: line.into() }];
        ContainerLog { name: name.to_owned(), frames, is_truncated: false }
    };
    SavedLog::new(header, &Output(vec![log("proxy", "closed\n"), log("", "last words\n")])).unwrap()
}

#[tokio::test]
async fn starts_and_stops_have_their_reasons() {
    let server = Server::start().await;
    server.post("/services/create", &service_spec("web", "web:1", 2)).await.expect(201);
    let scale = |spec: &mut Value| spec["Mode"]["Replicated"]["Replicas"] = json!(3);
    server.update("/services/web", scale).await.expect(200);
    let edit =
        |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=hunter2"]);
    server.update("/services/web", edit).await.expect(200);
    server.cluster().exit("web.1", 7, None);
    server.cluster().advance(Millis(10_000));
    server.set_availability("gamma", "drain").await;
    server.cluster().fail(&[BETA]);
    let all = events(&server, "").await;
    for (text, count) in [
        ("web was created from web:1 by (socket)", 1),
        (": the service was created", 2),
        ("web was scaled from 2 to 3 by (socket)", 1),
        (": the service was scaled to 3", 1),
        ("web started a rollout: changed Env by (socket)", 1),
        (": replaced by a newer task", 3),
        (": the service was updated", 3),
        ("web completed its rollout\n", 1),
        (": task: non-zero exit (7)", 1),
        (": the previous task failed", 1),
        ("gamma was updated: changed availability to drain by (socket)", 1),
        (": moved from gamma, which is draining", 1),
        ("hunter2", 0),
    ] {
        assert_eq!(all.matches(text).count(), count, "{text} in\n{all}");
    }
    assert!(all.contains("is starting on alpha: failover from beta"), "{all}");
    for (query, count) in [
        ("service=web&level=error", 1),
        ("service=we", 0),
        ("node=x", 0),
        ("limit=2", 2),
        ("until=1", 0),
    ] {
        assert_eq!(events(&server, query).await.lines().count(), count, "{query}");
    }
    server.get("/shoal/v1/events?servce=web").await.expect_error(400, "servce");
}

#[tokio::test]
async fn an_unchanged_deploy_adds_nothing() {
    let server = Server::alone().await;
    server
        .post("/configs/create", &json!({"Name": "site", "Labels": {}, "Data": "eA=="}))
        .await
        .expect(201);
    server.post("/services/create", &service_spec("web", "web:1", 1)).await.expect(201);
    let before = events(&server, "").await;
    assert!(before.contains("config site was created by (socket)"), "{before}");
    for path in ["/services/web", "/configs/site", "/nodes/alpha"] {
        server.update(path, |_| {}).await.expect(200);
    }
    assert_eq!(events(&server, "").await, before);
}

#[tokio::test]
async fn a_team_reads_only_its_own_events_and_saved_logs() {
    let server = Server::alone().await;
    let run_once = async |client: &Client, name: &str, namespace| {
        client
            .post("/services/create", &service_spec(name, &name.replace('_', "/"), 1))
            .await
            .expect(201);
        let task = server.cluster().task(&format!("{name}.1"));
        server.node.calls().saved_logs.push((ALPHA, failure(&task, namespace)));
        client.delete(&format!("/services/{name}")).await.expect(200);
    };
    run_once(&server, "shop_old", None).await;
    server.add_namespace("shop").await;
    server.add_namespace("bank").await;
    let ann = server.add_user("ann", "deployer:shop").await;
    run_once(&ann, "shop_web", Some("shop")).await;
    run_once(&server, "bank_db", Some("bank")).await;
    let own = events(&ann, "scope=bank").await;
    assert!(own.contains("shop_web was removed by ann"), "{own}");
    for seen in [own, ann.get("/shoal/v1/overview?details=true").await.text()] {
        assert!(
            seen.contains("shop_web") && !seen.contains("bank_db") && !seen.contains("shop_old"),
            "{seen}"
        );
    }
    for (name, status) in [("shop_web", 200), ("shop_old", 404), ("bank_db", 404)] {
        let path = format!("/services/{name}/logs?stdout=1&ended=1");
        assert!(server.get(&path).await.text().contains("last words"));
        ann.get(&path).await.expect(status);
    }
}

#[tokio::test]
async fn both_apis_read_a_failure_from_its_copy() {
    let server = with_web(3).await;
    let pods = "/kubernetes/api/v1/namespaces/shop/pods";
    let on_beta = server.get(&format!("{pods}?fieldSelector=spec.nodeName%3Dbeta")).await.json();
    let pod = on_beta["items"][0]["metadata"]["name"].as_str().unwrap();
    let previous = format!("{pods}/{pod}/log?previous=true");
    server.get(&previous).await.expect(400);
    let replica = server.cluster().replica_on(BETA);
    let task = server.cluster().task(&replica);
    server.node.calls().saved_logs.push((GAMMA, failure(&task, None)));
    server.cluster().exit(&replica, 1, None);
    server.cluster().advance(Millis(10_000));
    server.cluster().fail(&[BETA]);
    assert_eq!(server.get(&previous).await.text(), "last words\n");
    let log = server.get("/services/shop_web/logs?stdout=1").await.text();
    assert!(log.contains("last words") && log.contains("[proxy] closed"), "{log}");
    let log = server.get("/services/shop_web/logs?stdout=1&ended=1").await.text();
    assert!(log.contains("beta did not respond") && log.contains("it failed"), "{log}");
}

#[tokio::test]
async fn the_last_success_of_a_job_outlasts_failed_runs() {
    let server = Server::alone().await;
    server.cluster().runtime.completes_jobs = false;
    let mut spec = service_spec("report", "report:1", 1);
    spec["Mode"] = json!({"ReplicatedJob": {}});
    spec["Labels"] = json!({"shoal.schedule": "* * * * *"});
    spec["TaskTemplate"]["RestartPolicy"] = json!({"Condition": "none"});
    server.post("/services/create", &spec).await.expect(201);
    let job = async || server.get("/shoal/v1/jobs").await.json()[0].clone();
    let created = job().await;
    assert_eq!((&created["state"], &created["last_success"]), (&json!("waiting"), &Value::Null));
    assert!(server.get("/metrics").await.text().contains(r#"desired{service="report"} 0"#));
    assert_eq!(created["next_run"], "2026-01-31T12:01:00.000Z");
    for (code, is_forced, state, minute) in [
        (0, false, "succeeded", "T12:01"),
        (1, true, "failed", "T12:01"),
        (1, false, "failed", "T12:01"),
        (0, false, "succeeded", "T12:03"),
        (1, false, "failed", "T12:03"),
    ] {
        if is_forced {
            server
                .update("/services/report", |spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1))
                .await
                .expect(200);
        }
        server.cluster().run_until("a run", |cluster| cluster.core().services()[0].running == 1);
        assert_eq!(server.cluster().core().members()[0].replicas, 1);
        server.cluster().exit("report.0", code, None);
        assert_eq!(server.cluster().core().members()[0].replicas, 0);
        let job = job().await;
        assert!(job["state"] == state && job["last_success"].to_string().contains(minute), "{job}");
    }
    let metrics = server.get("/metrics").await.text();
    for sample in [
        r#"shoal_job_failed{service="report"} 1"#,
        r#"shoal_job_last_success_timestamp_seconds{service="report"} 176986098"#,
        r#"shoal_job_next_run_timestamp_seconds{service="report"} 1769861100"#,
    ] {
        assert!(metrics.contains(sample), "{sample} in {metrics}");
    }
}
