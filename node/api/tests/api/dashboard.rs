//! The dashboard's data: service details, the timeline, and the files of the page.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use membership::member::MemberState;
use membership::time::Wall;
use serde_json::{Value, json};
use shoal_model::io::answers::{DesiredState, UpdateStatus};
use shoal_model::io::{Notice, ServiceChange};
use shoal_model::slot::TaskState;

use crate::fake::START;
use crate::server::Server;

/// A cluster with one replica of `shop_db` on each of its three hosts.
async fn cluster() -> Server {
    let server = Server::start().await;
    let db = json!({
        "Name": "shop_db",
        "Labels": { "com.docker.stack.namespace": "shop", "auth": "hunter2" },
        "TaskTemplate": { "ContainerSpec": { "Image": "db:2", "Env": ["PASSWORD=hunter2"], "Args": ["hunter2"] } },
        "Mode": { "Replicated": { "Replicas": 3 } },
        "EndpointSpec": { "Ports": [{ "TargetPort": 5432, "PublishedPort": 15432, "PublishMode": "host" }] },
    });
    assert_eq!(server.post("/services/create", &db).await.status, 201);
    let mut world = server.fake.world();
    let hosts: Vec<_> = world.members.iter().map(|member| member.id).collect();
    world.tasks.iter_mut().zip(hosts).for_each(|(task, host)| task.node = Some(host));
    drop(world);
    server
}

fn in_five_minutes() -> Wall {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    Wall(u64::try_from(now.as_millis()).unwrap() + 300_000)
}

fn set_state(server: &Server, host: usize, to: MemberState) {
    let mut world = server.fake.world();
    let member = &mut world.members[host];
    let from = Some(std::mem::replace(&mut member.state, to));
    let (id, name) = (member.id, member.name.clone());
    server.fake.notice(Notice::Member { id, name, from, to, reason: "drained".to_owned() });
}

/// Waits for an event that starts with `text`, and returns it.
async fn event(server: &Server, text: &str) -> Value {
    let mut timeline = Value::Null;
    for _ in 0..400 {
        timeline = server.get("/shoal/v1/timeline").await.json();
        let mut events = timeline["events"].as_array().unwrap().iter();
        if let Some(event) = events.find(|event| event["text"].as_str().unwrap().starts_with(text))
        {
            return event.clone();
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("no event '{text}' in {timeline}");
}

#[tokio::test]
async fn a_host_failure_and_its_failover_are_one_event() {
    let server = cluster().await;
    set_state(&server, 1, MemberState::Down);
    let failed = event(&server, "beta failed; 1 replica not replaced").await;
    assert_eq!((&failed["level"], &failed["subject"]), (&json!("error"), &json!("beta")));
    {
        let mut world = server.fake.world();
        let mut replacement = world.tasks[1].clone();
        world.tasks[1].desired = DesiredState::Shutdown;
        replacement.node = Some(world.members[2].id);
        replacement.status.since = in_five_minutes();
        world.tasks.push(replacement);
    }
    let text = "beta failed; shop_db.2 restarted on gamma after 5 min";
    assert_eq!(event(&server, text).await["text"], text);
    set_state(&server, 1, MemberState::Unstable);
    set_state(&server, 1, MemberState::Alive);
    assert_eq!(event(&server, "beta is back in service").await["level"], "ok");
    event(&server, text).await;
}

#[tokio::test]
async fn a_node_in_a_minority_does_not_claim_that_others_failed() {
    let server = cluster().await;
    server.fake.world().members[2].state = MemberState::Unstable;
    set_state(&server, 1, MemberState::Down);
    event(&server, "alpha lost contact with beta").await;
}

#[tokio::test]
async fn a_drained_host_that_goes_offline_has_not_failed() {
    let server = cluster().await;
    set_state(&server, 1, MemberState::Draining);
    set_state(&server, 1, MemberState::Down);
    assert_eq!(event(&server, "beta went offline after draining").await["level"], "warning");
}

#[tokio::test]
async fn an_update_that_starts_a_rollout_is_one_event() {
    let server = cluster().await;
    let (id, name) = {
        let mut world = server.fake.world();
        let service = world.services.values_mut().next().unwrap();
        let (state, message) = ("updating".to_owned(), String::new());
        service.update_status =
            Some(UpdateStatus { state, started: in_five_minutes(), completed: None, message });
        (service.id, service.name.clone())
    };
    let rollout = ServiceChange::Rollout { from: String::new(), to: "updating".to_owned() };
    for change in [ServiceChange::Updated, rollout, ServiceChange::Scaled { from: 3, to: 4 }] {
        server.fake.notice(Notice::Service { id, name: name.clone(), change });
    }
    event(&server, "shop_db was scaled from 3 to 4").await;
    let timeline = server.get("/shoal/v1/timeline").await.json().to_string();
    assert_eq!(timeline.matches("shop_db started a rollout").count(), 1, "{timeline}");
    assert!(!timeline.contains("was updated"), "{timeline}");
}

#[tokio::test]
async fn repeated_task_failures_are_one_event() {
    let server = cluster().await;
    for (task, at) in server.fake.world().tasks.iter_mut().zip([1, 3, 2]) {
        (task.status.state, task.status.since) = (TaskState::Failed, Wall(START + at));
        task.status.error = Some(format!("exit {at}"));
    }
    event(&server, "shop_db.2 failed on beta: exit 3 (3 failures").await;
    let timeline = server.get("/shoal/v1/timeline").await.json().to_string();
    assert_eq!(timeline.matches("failed on").count(), 1, "{timeline}");
}

#[tokio::test]
async fn the_overview_shows_stack_image_ports_and_rollout_but_no_settings_of_containers() {
    let server = cluster().await;
    let id = {
        let mut world = server.fake.world();
        world.tasks[0].up_to_date = false;
        let service = world.services.values_mut().next().unwrap();
        let (state, message) = ("updating".to_owned(), "update in progress".to_owned());
        service.update_status =
            Some(UpdateStatus { state, started: Wall(START), completed: None, message });
        service.id
    };
    let view = server.get(&format!("/shoal/v1/overview?details=true&service={id}")).await.json();
    let db = &view["services"][0];
    assert_eq!((&db["stack"], &db["image"]), (&json!("shop"), &json!("db:2")));
    let port = json!({ "published": 15432, "target": 5432, "protocol": "tcp", "mode": "host" });
    assert_eq!(db["ports"], json!([port]));
    assert_eq!(
        (&db["rollout"]["state"], &db["rollout"]["updated"]),
        (&json!("updating"), &json!(2))
    );
    let task = &view["service_tasks"][1];
    assert_eq!((&task["replica"], &task["host"]), (&json!("shop_db.2"), &json!("beta")));
    assert_eq!(view["details"]["members"][0]["platform"], "linux/x86_64");
    assert!(!view.to_string().contains("hunter2"), "{view}");
}

#[tokio::test]
async fn every_imported_module_is_served_and_none_writes_html() {
    let server = Server::start().await;
    let mut modules = vec!["loader.js".to_owned(), "app.js".to_owned()];
    let mut next = 0;
    while let Some(name) = modules.get(next).cloned() {
        let module = server.get(&format!("/shoal/v1/page/{name}")).await;
        assert_eq!(module.header("content-type"), Some("text/javascript; charset=utf-8"), "{name}");
        let source = String::from_utf8_lossy(&module.body).into_owned();
        for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"] {
            assert!(!source.contains(sink), "{name} uses {sink}");
        }
        for import in source.split("from \"./").skip(1).filter_map(|rest| rest.split('"').next()) {
            if !modules.iter().any(|known| known == import) {
                modules.push(import.to_owned());
            }
        }
        next += 1;
    }
    assert!(modules.len() > 2);
}
