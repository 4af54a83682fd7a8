//! Services: life cycle, lookups, filters and errors.

use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::rfc3339;

use crate::harness::ALPHA;
use crate::server::{Server, encoded};

fn spec(name: &str) -> Value {
    json!({
        "Name": name,
        "Labels": {"team": "a"},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox", "Args": ["sleep", "9"]}},
        "Mode": {"Replicated": {"Replicas": 3}},
        "UpdateConfig": {"MaxFailureRatio": 0.4},
    })
}

async fn create(server: &Server, name: &str) -> String {
    let response = server.post("/v1.41/services/create", &spec(name)).await;
    assert_eq!(response.status, 201, "{response:?}");
    assert_eq!(response.json()["Warnings"], json!([]));
    response.json()["ID"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn service_matches_dockers_format() {
    let server = Server::start().await;
    let created = rfc3339::from_wall(server.cluster().now.wall);
    let id = create(&server, "web").await;
    let version = server.cluster().core().services()[0].version;
    let golden = json!({
        "ID": id,
        "Version": {"Index": version},
        "CreatedAt": created,
        "UpdatedAt": created,
        "Endpoint": {"Spec": {}},
        "Spec": {
            "Name": "web",
            "Labels": {"team": "a"},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "busybox:latest", "Args": ["sleep", "9"], "Isolation": "default",
                },
                "Runtime": "container",
                "ForceUpdate": 0,
            },
            "Mode": {"Replicated": {"Replicas": 3}},
            "UpdateConfig": {
                "MaxFailureRatio": 0.4, "FailureAction": "pause", "Order": "stop-first",
            },
        },
    });
    let inspected = server.get("/services/web").await;
    assert_eq!(inspected.status, 200);
    assert_eq!(inspected.json(), golden);
    assert!(inspected.header("api-version").is_some());
    assert_eq!(server.get("/services").await.json(), json!([golden]));

    let with_status = server.get("/services?status=true").await.json();
    assert_eq!(
        with_status[0]["ServiceStatus"],
        json!({"RunningTasks": 3, "DesiredTasks": 3, "CompletedTasks": 0})
    );
    let with_defaults = server.get("/services/web?insertDefaults=true").await.json();
    assert_eq!(with_defaults["Spec"]["RollbackConfig"]["FailureAction"], "pause");
    assert_eq!(with_defaults["Spec"]["UpdateConfig"]["MaxFailureRatio"], 0.4);
    assert_eq!(server.get("/services/web?insertDefaults=zz").await.status, 400);
}

#[tokio::test]
async fn lookups_go_by_id_name_and_prefix() {
    let server = Server::start().await;
    let id = create(&server, "web").await;
    // The CLI shows, and users paste, the first twelve characters.
    assert_eq!(server.get(&format!("/services/{}", &id[..12])).await.json()["ID"], id);
    let none = server.get("/services/nope").await;
    assert_eq!((none.status, none.message().as_str()), (404, "service nope not found"));
    // Create services until two ids begin with the same character.
    let mut initials = id[..1].to_owned();
    let shared = loop {
        let initial = create(&server, &format!("db{}", initials.len())).await.remove(0);
        if initials.contains(initial) {
            break initial;
        }
        initials.push(initial);
    };
    let several = server.get(&format!("/services/{shared}")).await;
    assert_eq!(
        (several.status, several.message()),
        (400, format!("service {shared} is ambiguous (2 matches found)"))
    );
    for path in ["/services/nope", "/services/nope/update?version=1"] {
        let response = if path.ends_with('1') {
            server.post(path, &spec("nope")).await
        } else {
            server.delete(path).await
        };
        assert_eq!(response.status, 404, "{path}");
    }
}

#[tokio::test]
async fn services_of_old_clients_keep_their_networks() {
    let server = Server::start().await;
    let older = json!([{"Target": "host"}]);
    let mut spec = spec("web");
    spec["Networks"] = older.clone();
    assert_eq!(server.post("/services/create", &spec).await.status, 201);
    let shown = server.get("/services/web").await.json()["Spec"].clone();
    assert_eq!(shown["TaskTemplate"]["Networks"].as_array().map(Vec::len), Some(1), "{shown}");
    assert!(!shown.to_string().contains("Legacy") && shown.get("Networks").is_none(), "{shown}");
    let old = server.get("/v1.43/services/web").await.json()["Spec"].clone();
    assert_eq!(old["Networks"], shown["TaskTemplate"]["Networks"]);
    assert_eq!(server.get("/v1.43/services").await.json()[0]["Spec"], old);
    // A spec that uses the new field does not get the legacy one.
    let mut newer = shown.clone();
    newer["Name"] = json!("newer");
    assert_eq!(server.post("/v1.43/services/create", &newer).await.status, 201);
    assert_eq!(server.get("/v1.43/services/newer").await.json()["Spec"].get("Networks"), None);
    assert_eq!(server.delete("/services/newer").await.status, 200);
    // A spec that an earlier release stored with the legacy field is unchanged by an equivalent update.
    server.delete("/services/web").await.expect(200);
    let mut stored = shown.clone();
    stored["Networks"] =
        stored["TaskTemplate"].as_object_mut().unwrap().shift_remove("Networks").unwrap();
    server
        .cluster()
        .execute(ALPHA, Command::CreateService { spec: stored.clone(), auth: None })
        .unwrap();
    assert_eq!(server.update("/services/web", |current| *current = spec).await.status, 200);
    assert_eq!(server.get("/services/web").await.json()["Spec"], stored);
}

#[tokio::test]
async fn filters_select_services() {
    let server = Server::start().await;
    let id = create(&server, "web").await;
    create(&server, "web2").await;
    create(&server, "db").await;
    for (filters, names) in [
        (r#"{"name":{"web":true}}"#.to_owned(), vec!["web", "web2"]),
        (r#"{"name":["db","web2"]}"#.to_owned(), vec!["db", "web2"]),
        (format!(r#"{{"id":["{}"]}}"#, &id[..25]), vec!["web"]),
        (r#"{"label":["team=a"],"name":["db"]}"#.to_owned(), vec!["db"]),
        (r#"{"label":["team=b"]}"#.to_owned(), vec![]),
        (r#"{"mode":["global"]}"#.to_owned(), vec![]),
        (
            r#"{"mode":["replicated"],"runtime":["container"]}"#.to_owned(),
            vec!["db", "web", "web2"],
        ),
        (String::new(), vec!["db", "web", "web2"]),
    ] {
        let response = server.get(&format!("/services?filters={}", encoded(&filters))).await;
        assert_eq!(response.sorted_names(), names, "{filters}");
    }
    let all = server.get("/services").await.json();
    assert!(all.as_array().unwrap().is_sorted_by_key(|service| service["ID"].as_str()));
    let bad = server.get(&format!("/services?filters={}", encoded(r#"{"bogus":["x"]}"#))).await;
    assert_eq!((bad.status, bad.message().as_str()), (400, "invalid filter 'bogus'"));
    assert_eq!(server.get("/services?filters=%7B").await.status, 400);
}

#[tokio::test]
async fn sorting_the_mounts_starts_no_rollout() {
    let server = Server::start().await;
    let mounts = |targets: [&str; 2]| {
        json!(targets.map(|target| json!({"Type": "tmpfs", "Target": target})))
    };
    let mut web = spec("web");
    web["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts(["/z", "/a"]);
    server.post("/services/create", &web).await.expect(201);
    for (targets, rolls) in [(["/a", "/z"], false), (["/a", "/y"], true)] {
        let edit =
            |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts(targets);
        server.update("/services/web", edit).await.expect(200);
        let service = server.get("/services/web").await.json();
        assert_eq!(service["UpdateStatus"].is_object(), rolls, "{service}");
    }
}

#[tokio::test]
async fn updates_compare_versions_and_roll_back() {
    let server = Server::start().await;
    let id = create(&server, "web").await;
    let mut changed = spec("web");
    changed["TaskTemplate"]["ContainerSpec"]["Image"] = json!("busybox:2");

    for version in ["", "?version=", "?version=NaN"] {
        let response = server.post(&format!("/services/web/update{version}"), &changed).await;
        assert_eq!(response.status, 400);
        assert!(response.message().starts_with("invalid service version '"), "{response:?}");
    }
    let stale = server.post("/services/web/update?version=9", &changed).await;
    assert_eq!(stale.status, 500);
    assert!(stale.message().ends_with("update out of sequence"));
    assert_eq!(stale.header("shoal-error-code"), Some("out-of-sequence"));
    let first = server.version("/services/web").await;
    let early = server
        .post(&format!("/services/web/update?version={first}&rollback=previous"), &changed)
        .await;
    assert_eq!(
        (early.status, early.message().as_str()),
        (400, &format!("service {id} does not have a previous spec")[..])
    );

    let done = server.post(&format!("/services/web/update?version={first}"), &changed).await;
    assert_eq!((done.status, done.json()), (200, json!({"Warnings": null})));
    let now = server.get("/services/web").await.json();
    let second = now["Version"]["Index"].as_u64().unwrap();
    assert!(second > first);
    assert_eq!(now["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Image"], "busybox:latest");
    assert_eq!(now["UpdateStatus"]["State"], "completed");

    // The body of a rollback is ignored, even if it is malformed.
    let back = server
        .send("POST", &format!("/services/web/update?version={second}&rollback=previous"), "{")
        .await;
    assert_eq!(back.status, 200);
    let now = server.get("/services/web").await.json();
    assert_eq!(now["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"], "busybox:latest");
    assert_eq!(now["UpdateStatus"]["State"], "rollback_completed");
    assert_eq!(server.delete("/services/web").await.status, 200);
    assert_eq!(server.get("/services").await.json(), json!([]));
}

#[tokio::test]
async fn rejected_requests_give_a_reason_and_change_nothing() {
    let server = Server::start().await;
    create(&server, "web").await;
    let mut twice = spec("web");
    twice["Name"] = json!("web");
    let response = server.post("/services/create", &twice).await;
    assert_eq!(response.status, 409);
    assert!(response.message().contains("service web already exists"));

    let first = server.version("/services/web").await;
    let mut renamed = spec("other");
    let response = server.post(&format!("/services/web/update?version={first}"), &renamed).await;
    assert_eq!(response.status, 501);
    assert!(response.message().contains("renaming services is not supported"));
    renamed["Name"] = json!("web");
    renamed["Mode"] = json!({"Global": {}});
    let response = server.post(&format!("/services/web/update?version={first}"), &renamed).await;
    assert_eq!(response.status, 501);
    assert!(response.message().contains("service mode change is not allowed"));

    let mut ingress = spec("ingress");
    ingress["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
    let response = server.post("/services/create", &ingress).await;
    assert_eq!(response.status, 501);
    assert!(response.message().contains("mode=host,target=80,published=8080"), "{response:?}");

    assert_eq!(server.cluster().commands.len(), 1, "only the first create reached the node");
}

#[tokio::test]
async fn a_service_without_a_name_gets_one() {
    let server = Server::start().await;
    let mut spec = spec("");
    assert_eq!(server.post("/services/create", &spec).await.status, 201);
    spec.as_object_mut().unwrap().remove("Name");
    assert_eq!(server.post("/services/create", &spec).await.status, 201);
    let names = server.get("/services").await.names();
    assert_eq!(names.len(), 2);
    assert!(names.iter().all(|name| name.contains('_')), "{names:?}");
}

#[tokio::test]
async fn host_ports_are_shown_in_the_endpoint() {
    let server = Server::start().await;
    let mut spec = spec("web");
    spec["EndpointSpec"] =
        json!({"Mode": "vip", "Ports": [{"TargetPort": 80, "PublishMode": "host"}]});
    assert_eq!(server.post("/services/create", &spec).await.status, 201);
    assert_eq!(
        server.get("/services/web").await.json()["Endpoint"],
        json!({
            "Spec": spec["EndpointSpec"],
            "Ports": [{"TargetPort": 80, "PublishMode": "host", "Protocol": "tcp"}],
        })
    );
}

#[tokio::test]
async fn registry_credentials_reach_the_core_and_are_never_returned() {
    let server = Server::start().await;
    let body = spec("web").to_string();
    // {"username":"u","password":"p"}
    let request = format!(
        "POST /services/create HTTP/1.1\r\nHost: d\r\nConnection: close\r\nX-Registry-Auth: eyJ1c2VybmFtZSI6InUiLCJwYXNzd29yZCI6InAifQ==\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let bytes = crate::server::raw(&server.socket, request.into_bytes()).await;
    let response = crate::server::HttpResponse::parse(&bytes);
    assert_eq!(response.status, 201);
    assert_eq!(response.json()["Warnings"], json!([]));
    let sent = match server.cluster().commands.last() {
        Some(Command::CreateService { auth, .. }) => auth.clone().unwrap(),
        other => panic!("{other:?}"),
    };
    assert_eq!(sent.reveal(), r#"{"username":"u","password":"p"}"#);
    assert!(!server.get("/services/web").await.json().to_string().contains("password"));
}

#[tokio::test]
async fn a_job_starts_each_task_without_waiting_for_a_resync() {
    let server = Server::start().await;
    for concurrency in [2, 3, 5] {
        let spec = json!({
            "Name": format!("job{concurrency}"),
            "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}},
            "Mode": {"ReplicatedJob": {"TotalCompletions": 20, "MaxConcurrent": concurrency}},
        });
        assert_eq!(server.post("/services/create", &spec).await.status, 201);
        let services = server.cluster().core().services();
        assert_eq!(services.iter().map(|service| service.completed).min(), Some(20));
    }
}

#[tokio::test]
async fn job_reports_its_iteration_and_rejects_an_update_config() {
    let server = Server::start().await;
    let spec = |update: Value| {
        json!({
            "Name": "job",
            "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}},
            "Mode": {"ReplicatedJob": {"TotalCompletions": 2}},
            "UpdateConfig": update,
        })
    };
    let refused = server.post("/services/create", &spec(json!({}))).await;
    assert_eq!(refused.status, 400);
    assert!(refused.message().contains("Jobs may not have an update config"), "{refused:?}");
    let accepted = server.post("/services/create", &spec(Value::Null)).await;
    assert_eq!(accepted.status, 201, "{accepted:?}");
    let job = server.get("/services/job").await.json();
    let mode = json!({"ReplicatedJob": {"TotalCompletions": 2, "MaxConcurrent": 1}});
    assert_eq!(job["Spec"]["Mode"], mode);
    assert_eq!(job["JobStatus"]["JobIteration"]["Index"], 0);
    assert!(job["JobStatus"]["LastExecution"].is_string());
    let listed =
        server.get("/services?filters=%7B%22mode%22%3A%5B%22replicated-job%22%5D%7D").await;
    assert_eq!(listed.json()[0]["ID"], job["ID"]);
    let tasks = server.get("/tasks").await.json();
    assert_eq!(tasks[0]["JobIteration"]["Index"], 0);
    assert_eq!(tasks[0]["DesiredState"], "complete");
}
