//! Prometheus discovers targets through a shoal socket with an unmodified `dockerswarm_sd_configs`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::image::BUSYBOX;
use tests::{Host, Options, Testbed, prerequisites, require, run, secs, wait_for};

const PORT: u16 = 9646;

#[test]
fn prometheus_finds_nodes_services_and_tasks() -> Result<()> {
    prerequisites::find("promtool")
        .context("promtool is not on PATH: apt-get install prometheus (tests/run does it)")?;
    let flags = ["--metrics".to_owned(), format!(":{PORT}")].to_vec();
    let bed = Testbed::cluster_with(Options { flags, ..Options::hosts(3) })?;
    // Tasks are scraped at their published ports.
    let publish = ["--publish", "mode=host,target=80,published=8080", "--label", "team=a"];
    bed.create(0, "web", 3, &publish)?;
    bed.wait_running("web", 3, secs(60))?;
    bed.wait_settled()?;
    ensure!(bed.host(0).docker_by_shoal(["service", "ls"])?.contains(BUSYBOX));

    let nodes = discover(&bed, "nodes")?;
    let hosts = labels(&nodes, "__meta_dockerswarm_node_hostname");
    ensure!(hosts == ["h0", "h1", "h2"], "{hosts:?}");
    let addresses = labels(&nodes, "__address__");
    let expected = bed.hosts().iter().map(|host| format!("{}:80", host.address()));
    ensure!(addresses == expected.collect::<Vec<_>>(), "{addresses:?}");

    let tasks = discover(&bed, "tasks")?;
    let addresses = labels(&tasks, "__address__");
    let expected = bed.hosts().iter().map(|host| format!("{}:8080", host.address()));
    ensure!(addresses == expected.collect::<Vec<_>>(), "{addresses:?}");
    ensure!(labels(&tasks, "__meta_dockerswarm_service_name").iter().all(|name| name == "web"));
    ensure!(labels(&tasks, "__meta_dockerswarm_service_label_team").iter().all(|team| team == "a"));
    ensure!(labels(&tasks, "__meta_dockerswarm_task_state").iter().all(|state| state == "running"));

    // Services are discovered by their virtual IPs, which they have only on overlay networks.
    bed.host(0).docker_by_shoal(["network", "create", "-d", "overlay", "back"])?;
    wait_for("the network to be known", secs(30), || {
        bed.host(1).docker_by_shoal(["network", "inspect", "back"])
    })?;
    let create = ["service", "create", "--detach", "--name", "db", "--network", "back", "--label"];
    let rest = ["team=b", "--no-resolve-image", "--stop-signal", "SIGKILL", BUSYBOX];
    let serves = ["httpd", "-f", "-p", "80"];
    bed.host(1).docker_by_shoal_with(&[&create[..], &rest[..], &serves[..]].concat())?;
    bed.wait_running("db", 1, secs(60))?;
    let services = discover(&bed, "services")?;
    ensure!(labels(&services, "__meta_dockerswarm_service_name") == ["db"], "{services:?}");
    ensure!(labels(&services, "__meta_dockerswarm_network_name") == ["back"], "{services:?}");
    ensure!(labels(&services, "__meta_dockerswarm_service_label_team") == ["b"], "{services:?}");
    metrics_are_valid_and_complete(&bed)?;
    connections_are_counted(&bed)?;
    bed.done()
}

/// Connections to a service by its name are counted on the client's host.
fn connections_are_counted(bed: &Testbed) -> Result<()> {
    let client_script = "while :; do wget -qO- http://db/ 2>/dev/null; sleep 1; done";
    let create = ["service", "create", "--detach", "--name", "asks", "--network", "back"];
    let rest =
        ["--no-resolve-image", "--stop-signal", "SIGKILL", BUSYBOX, "sh", "-c", client_script];
    bed.host(1).docker_by_shoal_with(&[&create[..], &rest[..]].concat())?;
    wait_for("connections to the virtual IP", secs(60), || {
        let mut all = String::new();
        for host in bed.hosts() {
            all += &metrics(host)?;
        }
        let mut lines = all.lines().filter(|line| line.contains("_connections_total{service=\"db"));
        let counted = lines.any(|line| !line.ends_with(" 0"));
        require(counted, all)
    })
}

fn metrics(host: &Host) -> Result<String> {
    host.tool(&["busybox", "wget", "-qO-", &format!("http://127.0.0.1:{PORT}/metrics")])
}

/// A node's metrics are valid Prometheus text and include everything that the alerts and the dashboard use.
fn metrics_are_valid_and_complete(bed: &Testbed) -> Result<()> {
    let page = wait_for("both services in the metrics", secs(30), || {
        let output = metrics(bed.host(2))?;
        let ready = output.contains("shoal_service_replicas_ready{service=\"web\"} 3");
        ensure!(ready && output.contains("shoal_task_memory_bytes{service=\"web\""), output);
        Ok(output)
    })?;
    let mut check = Command::new("promtool");
    run::succeed(check.args(["check", "metrics"]), page.as_bytes(), secs(30))?;
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/prometheus");
    let mut alerts = Command::new("promtool");
    alerts.args(["test", "rules"]).arg(dir.join("alerts_test.yml"));
    run::succeed(&mut alerts, b"", secs(30))?;
    for file in ["alerts.yml", "dashboard.json"] {
        let text = std::fs::read_to_string(dir.join(file))?;
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        for name in words.filter(|word| word.starts_with("shoal_") || word.starts_with("process_"))
        {
            let name = name.trim_end_matches("_bucket");
            ensure!(
                page.contains(&format!("# TYPE {name} ")),
                "{file} uses {name}, which the node does not export"
            );
        }
    }
    Ok(())
}

/// Returns the targets that `promtool` discovers for a role.
fn discover(bed: &Testbed, role: &str) -> Result<Vec<Value>> {
    let api = bed.host(1).shoal_api().url();
    let config = bed.directory().join("prometheus.yml");
    std::fs::write(
        &config,
        format!(
            "scrape_configs:\n- job_name: shoal\n  dockerswarm_sd_configs:\n  - host: {api}\n    role: {role}\n    refresh_interval: 1s\n"
        ),
    )?;
    let poll = || {
        let mut command = Command::new("promtool");
        command.args(["check", "service-discovery", "--timeout", "2s"]).arg(&config).arg("shoal");
        let output = run::succeed(&mut command, b"", secs(30))?;
        let list = output.find('[').map_or("[]", |at| &output[at..]);
        let targets = serde_json::from_str::<Vec<Value>>(list).context(output)?;
        // promtool also succeeds if its timeout ends before the first response.
        ensure!(!targets.is_empty(), "no targets");
        Ok(targets)
    };
    wait_for(&format!("promtool to discover {role}"), secs(60), poll)
}

/// Returns the sorted values of one label across all targets.
fn labels(targets: &[Value], label: &str) -> Vec<String> {
    let text =
        |target: &Value| target["discoveredLabels"][label].as_str().unwrap_or_default().to_owned();
    let mut all: Vec<String> = targets.iter().map(text).collect();
    all.sort();
    all
}
