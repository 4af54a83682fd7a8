//! A stack with a start order and a scheduled job, through the loss of the host that coordinates the job.

use std::fs;

use anyhow::{Context, Result, ensure};
use membership::id::{NodeId, ServiceId};
use tests::image::BUSYBOX;
use tests::{Testbed, holds_for, secs, wait_for};

/// The tasks append to a file that all hosts share. The database is healthy once the test creates `go`.
const STACK: &str = r#"
version: "3.9"
x-task: &task { image: IMAGE, init: true, volumes: ["SHARED:/w"] }
services:
  web:
    <<: *task
    command: sh -c 'echo web >> /w/order; exec sleep 1d'
    deploy: { labels: { shoal.after: "db, migrate" } }
  migrate:
    <<: *task
    command: sh -c 'sleep 1; echo migrate >> /w/order'
    deploy: { mode: replicated-job, labels: { shoal.after: db } }
  db:
    <<: *task
    command: sleep 1d
    healthcheck: { test: test -e /w/go, interval: 1s, start_period: 10m }
  report:
    <<: *task
    command: sh -c 'echo $$(($$(date +%s) / 60)) >> /w/minutes'
    deploy:
      mode: replicated-job
      labels: { shoal.schedule: "* * * * *", shoal.schedule.zone: Asia/Kolkata }
"#;

#[test]
fn stack_starts_in_order_and_its_schedule_outlives_the_coordinator() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up_all()?;
    let shared = bed.directory().join("shared");
    fs::create_dir(&shared)?;
    let read = |name: &str| fs::read_to_string(shared.join(name)).unwrap_or_default();
    let file = shared.join("stack.yml").display().to_string();
    fs::write(
        &file,
        STACK.replace("IMAGE", BUSYBOX).replace("SHARED", &shared.display().to_string()),
    )?;
    bed.host(0).docker_by_shoal([
        "stack",
        "deploy",
        "--resolve-image",
        "never",
        "-c",
        &file,
        "shop",
    ])?;

    bed.wait_running("shop_db", 1, secs(60))?;
    wait_for("the reason for the wait", secs(30), || {
        let status = bed.host(1).shoal(["explain", "shop_web.1"]).map_err(|e| e.to_string())?;
        status
            .contains("waiting for service shop_db, which has no ready replica")
            .then_some(())
            .ok_or(status)
    })?;
    holds_for("no dependent starts", secs(3), || {
        read("order").is_empty().then_some(()).ok_or_else(|| read("order"))
    })?;
    fs::write(shared.join("go"), "")?;
    wait_for("the job, then the web service", secs(60), || {
        (read("order") == "migrate\nweb\n").then_some(()).ok_or_else(|| read("order"))
    })?;

    let lost = coordinator(&bed, "shop_report")?;
    bed.crash(lost)?;
    let crashed = tests::watch::now().as_secs() / 60;
    let later = || -> Vec<u64> {
        read("minutes")
            .lines()
            .filter_map(|line| line.parse().ok())
            .filter(|minute| *minute > crashed)
            .collect()
    };
    wait_for("the next tick", secs(150), || {
        later().first().copied().ok_or_else(|| read("minutes"))
    })?;
    let explanation = bed.host((lost + 1) % 3).shoal(["explain", "shop_report"])?;
    ensure!(explanation.contains("IST; last run at"), "{explanation}");
    holds_for("one run per tick", secs(5), || {
        later().is_sorted_by(|a, b| a < b).then_some(()).ok_or_else(|| read("minutes"))
    })?;
    bed.done()
}

fn coordinator(bed: &Testbed, service: &str) -> Result<usize> {
    let id = |kind: &str, name: &str| {
        let id = bed.host(0).docker_by_shoal([kind, "inspect", "--format", "{{.ID}}", name]);
        id.map(|id| id.trim().to_owned())
    };
    let service: ServiceId = id("service", service)?.parse()?;
    let nodes = bed.hosts().iter().map(|host| Ok(id("node", &host.name())?.parse()?));
    let nodes = nodes.collect::<Result<Vec<NodeId>>>()?;
    let chosen = placement::coordinator_for(service, nodes.iter().copied());
    nodes.iter().position(|node| Some(*node) == chosen).context("no coordinator")
}
