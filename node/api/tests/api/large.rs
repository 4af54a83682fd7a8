//! Many services of ten replicas. A waiting client polls fifteen times a second, so the cost of a query
//! about one service must not grow with the cluster.
//!
//! `SHOAL_MEASURE=1 cargo test --release -p shoal-api --test api large -- --nocapture` prints the response times with
//! 300 services.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use membership::time::Millis;
use serde_json::json;

use crate::server::{Server, encoded};

const SERVICES: usize = 20;
const REPLICAS: usize = 10;

async fn large(services: usize) -> Server {
    let server = Server::start().await;
    server.cluster().quiet_period = Millis(100);
    for number in 0..services {
        let spec = json!({
            "Name": format!("service-{number}"),
            "Labels": {"com.docker.stack.namespace": format!("stack-{}", number % 10)},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "registry.example:5000/team/service:1.2.3",
                    "Args": ["--listen", "0.0.0.0:8080"],
                    "Env": ["A=1", "B=2", "C=3", "D=4", "E=5"],
                    "Labels": {"com.docker.stack.namespace": "stack"},
                },
                "Resources": {"Limits": {"MemoryBytes": 268_435_456}},
                "RestartPolicy": {"Condition": "any"},
            },
            "Mode": {"Replicated": {"Replicas": REPLICAS}},
        });
        assert_eq!(server.post("/services/create", &spec).await.status, 201);
    }
    server
}

/// Counts the tasks that leave the core. Each holds a reference to its service's template.
pub(crate) fn count_copied_tasks(server: &Server) -> Arc<AtomicUsize> {
    let tasks = server.cluster().core().tasks();
    let mut templates: Vec<_> = tasks.into_iter().map(|task| task.template).collect();
    templates.sort_by_key(Arc::as_ptr);
    templates.dedup_by_key(|template| Arc::as_ptr(template));
    let references = move || templates.iter().map(Arc::strong_count).sum::<usize>();
    let in_core = references();
    let peak = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&peak);
    *server.node.after_read.lock().unwrap() = Box::new(move || {
        counter.fetch_max(references() - in_core, Ordering::Relaxed);
    });
    peak
}

fn of_service(name: &str) -> String {
    format!("/tasks?filters={}", encoded(&json!({"service": [name]}).to_string()))
}

#[tokio::test]
async fn query_for_one_service_copies_only_its_tasks() {
    let server = large(SERVICES).await;
    assert_eq!(server.cluster().core().tasks().len(), SERVICES * REPLICAS);
    let peak = count_copied_tasks(&server);
    let copied = || peak.swap(0, Ordering::Relaxed);
    let tasks = server.get(&of_service("service-7")).await.json();
    assert_eq!(tasks.as_array().unwrap().len(), REPLICAS);
    assert_eq!(copied(), REPLICAS, "service ps");
    let id = tasks[0]["ID"].as_str().unwrap();
    assert_eq!(server.get(&format!("/tasks/{id}")).await.status, 200);
    assert_eq!(copied(), 1, "inspect of a task");
    server.get("/services?status=true").await;
    server.get("/services/service-7").await;
    server.get("/nodes").await;
    assert_eq!(copied(), 0, "service ls, inspect and node ls need no task");
    let services = server.get("/services?status=true").await.json();
    assert_eq!(services.as_array().unwrap().len(), SERVICES);
}

/// Times the requests of `docker service ls`, `service ps` and `node ls`.
#[tokio::test]
async fn list_latency() {
    // Without the variable, only check that each request succeeds.
    let is_measuring = std::env::var_os("SHOAL_MEASURE").is_some();
    let rounds = if is_measuring { 200 } else { 1 };
    let server = large(if is_measuring { 300 } else { SERVICES }).await;
    let by_stack = json!({"label": ["com.docker.stack.namespace=stack-3"]}).to_string();
    for (command, path) in [
        ("service ls", "/services?status=true".to_owned()),
        ("service ps", of_service("service-7")),
        ("node ls", "/nodes".to_owned()),
        ("stack ps", format!("/tasks?filters={}", encoded(&by_stack))),
        ("all tasks", "/tasks".to_owned()),
    ] {
        let mut took = Vec::new();
        for _ in 0..rounds {
            let begun = Instant::now();
            assert_eq!(server.get(&path).await.status, 200);
            took.push(begun.elapsed());
        }
        took.sort();
        if is_measuring {
            show(command, &took);
        }
    }
}

#[expect(clippy::print_stderr, reason = "requested by SHOAL_MEASURE")]
fn show(command: &str, took: &[Duration]) {
    let millis = |at: usize| took[at].as_secs_f64() * 1000.0;
    eprintln!(
        "{command}: median {:.1} ms, p99 {:.1} ms",
        millis(took.len() / 2),
        millis(took.len() * 99 / 100)
    );
}
