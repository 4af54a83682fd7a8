//! `cargo run --release -p tests --bin bench api`: API latency of a node in a cluster with many tasks.
//!
//! Starts a few nodes on loopback with the built-in process runtime and creates services (by default 300, with ten
//! sleeping processes each). It then repeatedly sends one node the requests that the docker CLI makes for `service ls`,
//! `service ps` and `node ls`, and those of the dashboard. The last rounds run while other clients hold connections
//! open, send garbage and flood the node with requests. Needs about 2 GB of memory, but neither root nor Docker.

mod page;
mod swarm;
mod tls;

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use serde_json::{Value, json};
use tests::load::percentile;
use tests::loopback::{Node, body, grow, request};
use tests::secs;

use crate::support::{Setup, create};

/// Target for the 99th percentile latency.
const TARGET_P99: Duration = Duration::from_millis(100);
/// Number of nodes running when the services are created. The others join later, because every node writes each new
/// service to the same physical disk.
const INITIAL_NODES: usize = 8;
/// Timeout for all replicas to start.
const FILL_TIMEOUT: Duration = secs(600);

/// Measure API latency in a cluster with many tasks
#[derive(Parser, Debug)]
pub(crate) struct Arguments {
    /// Number of services
    #[arg(long, default_value_t = 300)]
    services: usize,
    /// Replicas per service
    #[arg(long, default_value_t = 10)]
    replicas: usize,
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Timing profile of the nodes; `wan` lets many nodes share few CPUs
    #[arg(long, default_value = "lan")]
    profile: String,
    /// Also open the dashboard in Debian's chromium
    #[arg(long)]
    browser: bool,
    /// Measure the dashboard of a running cluster through a node's socket. The cluster must match --nodes, --services
    /// and --replicas
    #[arg(long, value_name = "SOCKET")]
    page_of: Option<PathBuf>,
    /// Compare one node with a Swarm manager instead, with tasks that stay pending; needs root
    #[arg(long, conflicts_with_all = ["nodes", "profile", "browser", "page_of"])]
    swarm: bool,
    /// Number of times each request is sent
    #[arg(long, default_value_t = 500)]
    requests: usize,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    if arguments.swarm {
        swarm::compare(&arguments, setup)
    } else {
        run_on_loopback(arguments, setup)
    }
}

#[tokio::main]
async fn run_on_loopback(arguments: Arguments, setup: &Setup) -> Result<()> {
    let shoal = setup.require_binary()?;
    let dir = tempfile::tempdir()?;
    if let Some(socket) = &arguments.page_of {
        return page::measure(&arguments, &shoal, socket, dir.path());
    }
    let flags = &["--profile", &arguments.profile];
    let tls = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let with_tls = [flags[0], flags[1], "--api-tls", &tls.to_string()].map(str::to_owned);
    let with_tls = with_tls.each_ref().map(String::as_str);
    let mut nodes = vec![Node::start(&shoal, dir.path(), &with_tls, 0, None)?];
    let (first, all) = (arguments.nodes.min(INITIAL_NODES), arguments.nodes);
    grow(&mut nodes, first, &shoal, dir.path(), flags).await?;
    let measured = async {
        fill(&arguments, &nodes[0]).await?;
        grow(&mut nodes, all, &shoal, dir.path(), flags).await?;
        measure(&arguments, &shoal, &nodes[0], dir.path()).await?;
        tls::measure(&arguments, &shoal, &nodes[0], tls)
    }
    .await;
    // Have the nodes stop their tasks before they are killed.
    let emptied = remove_services(&arguments, &nodes[0]).await;
    measured.and(emptied)
}

fn spec(index: usize, replicas: usize) -> Value {
    json!({
        "Name": format!("service-{index}"),
        "Labels": { "com.docker.stack.namespace": format!("service-stack-{}", index % 20) },
        "TaskTemplate": { "ContainerSpec": { "Image": "sleep", "Command": ["sleep"], "Args": ["1000000"] } },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}

async fn fill(arguments: &Arguments, node: &Node) -> Result<()> {
    let started_at = Instant::now();
    for index in 0..arguments.services {
        create(&node.socket, "services", &spec(index, arguments.replicas)).await?;
    }
    println!(
        "{} services created in {:.1} s",
        arguments.services,
        started_at.elapsed().as_secs_f64()
    );
    let expected = arguments.services * arguments.replicas;
    loop {
        let running = running(node).await?;
        if running == expected {
            break;
        }
        ensure!(
            started_at.elapsed() < FILL_TIMEOUT,
            "{running} of {expected} run after {} s",
            FILL_TIMEOUT.as_secs()
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    println!("{expected} tasks running after {:.1} s", started_at.elapsed().as_secs_f64());
    Ok(())
}

async fn running(node: &Node) -> Result<usize> {
    let services = body(&request(&node.socket, "GET", "/services?status=true", "").await?)?;
    let of = |item: &Value| item["ServiceStatus"]["RunningTasks"].as_u64().unwrap_or(0);
    let count: u64 = services.as_array().into_iter().flatten().map(of).sum();
    Ok(usize::try_from(count)?)
}

async fn remove_services(arguments: &Arguments, node: &Node) -> Result<()> {
    for index in 0..arguments.services {
        request(&node.socket, "DELETE", &format!("/services/service-{index}"), "").await?;
    }
    let started_at = Instant::now();
    loop {
        let tasks = body(&request(&node.socket, "GET", "/tasks", "").await?)?;
        let left = tasks.as_array().map_or(0, Vec::len);
        if left == 0 {
            return Ok(());
        }
        ensure!(
            started_at.elapsed() < FILL_TIMEOUT,
            "{left} tasks are left after {} s",
            FILL_TIMEOUT.as_secs()
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Returns the requests that the docker CLI and the dashboard make, per command.
fn request_sets() -> Vec<(&'static str, Vec<String>)> {
    let encoded = |filter: &str| {
        percent_encoding::utf8_percent_encode(filter, percent_encoding::NON_ALPHANUMERIC)
            .to_string()
    };
    let name = encoded(r#"{"name":{"service-17":true}}"#);
    let tasks = encoded(r#"{"service":{"service-17":true}}"#);
    vec![
        ("service ls", vec!["/services?status=true".to_owned()]),
        (
            "service ps",
            vec![
                format!("/services?filters={name}"),
                format!("/tasks?filters={tasks}"),
                "/services/service-17".to_owned(),
                "/nodes".to_owned(),
            ],
        ),
        ("node ls", vec!["/nodes".to_owned(), "/info".to_owned()]),
        ("all tasks", vec!["/tasks".to_owned()]),
        ("dashboard", vec!["/shoal/v1/overview".to_owned(), "/shoal/v1/load?hour=true".to_owned()]),
    ]
}

async fn measure(arguments: &Arguments, shoal: &Path, node: &Node, dir: &Path) -> Result<()> {
    println!(
        "\n| request | p50, ms | p99, ms | max, ms | target |\n| --- | --- | --- | --- | --- |"
    );
    let mut missed = measure_requests(arguments, node, "").await?;
    for args in [&["service", "ls"][..], &["service", "ps", "service-17"], &["node", "ls"]] {
        let mut times = Vec::new();
        for _ in 0..arguments.requests.div_ceil(5) {
            let started_at = Instant::now();
            node.cli(shoal, args)?;
            times.push(started_at.elapsed());
        }
        row(&format!("`shoal {}`, the whole process", args.join(" ")), &times, false);
    }
    if arguments.browser {
        page::measure(arguments, shoal, &node.socket, dir)?;
    }
    let hostile = start_hostile_clients(node)?;
    missed += measure_requests(arguments, node, ", with hostile clients").await?;
    drop(hostile);
    ensure!(missed == 0, "{missed} requests missed the latency target");
    Ok(())
}

async fn measure_requests(arguments: &Arguments, node: &Node, note: &str) -> Result<usize> {
    let mut missed = 0;
    for (name, paths) in request_sets() {
        let mut times = Vec::new();
        for _ in 0..arguments.requests {
            let started_at = Instant::now();
            for path in &paths {
                let response = request(&node.socket, "GET", path, "").await?;
                ensure!(
                    response.starts_with("HTTP/1.1 200"),
                    "{path}: {}",
                    response.lines().next().unwrap_or_default()
                );
            }
            times.push(started_at.elapsed());
        }
        // These have no target: none of the three commands lists all tasks, and the dashboard queries every node.
        let has_target = !matches!(name, "all tasks" | "dashboard");
        missed += usize::from(!row(&format!("{name}{note}"), &times, has_target));
    }
    Ok(missed)
}

/// Prints a table row and returns whether it meets the target.
fn row(name: &str, times: &[Duration], has_target: bool) -> bool {
    let at = |percent| percentile(times, percent);
    let ms = |time: Duration| time.as_secs_f64() * 1000.0;
    let met = at(99) <= TARGET_P99;
    let expected = match (has_target, met) {
        (false, _) => "",
        (true, true) => "100: met",
        (true, false) => "100: missed",
    };
    println!(
        "| {name} | {:.1} | {:.1} | {:.1} | {expected} |",
        ms(at(50)),
        ms(at(99)),
        ms(at(100))
    );
    met || !has_target
}

/// Opens 50 idle connections and 50 with a partial request header, and sends repeated bursts of 1,000 requests.
fn start_hostile_clients(node: &Node) -> Result<(Vec<UnixStream>, Flood)> {
    let mut held = Vec::new();
    for index in 0..100 {
        let mut stream = UnixStream::connect(&node.socket)?;
        if index % 2 == 0 {
            stream.write_all(b"GET /services HTTP/1.1\r\nHost: \xff\xfe garb")?;
        }
        held.push(stream);
    }
    let socket = node.socket.clone();
    let flood = tokio::spawn(async move {
        loop {
            let all = (0..1000).map(|_| request(&socket, "GET", "/nodes", ""));
            // Some may be refused; only the concurrent load matters.
            futures_util::future::join_all(all).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    Ok((held, Flood(flood)))
}

struct Flood(tokio::task::JoinHandle<()>);

impl Drop for Flood {
    fn drop(&mut self) {
        self.0.abort();
    }
}
