//! A stack with a start order and a scheduled job, through the loss of the host that coordinates the job.

use std::fs;

use anyhow::{Context, Result};
use tests::image::BUSYBOX;
use tests::{Testbed, holds_for, require, secs, wait_for, wait_for_text};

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
    let mut bed = Testbed::cluster(3)?;
    let shared = bed.directory().join("shared");
    fs::create_dir(&shared)?;
    let read = |name: &str| fs::read_to_string(shared.join(name)).unwrap_or_default();
    let file = shared.join("stack.yml").display().to_string();
    fs::write(
        &file,
        STACK.replace("IMAGE", BUSYBOX).replace("SHARED", &shared.display().to_string()),
    )?;
    bed.host(0).deploy_stack(&file, "shop")?;

    bed.wait_running("shop_db", 1, secs(60))?;
    wait_for_text("waiting for service shop_db, which has no ready replica", secs(30), || {
        bed.host(1).shoal(["explain", "shop_web.1"])
    })?;
    holds_for("no dependent starts", secs(3), || require(read("order").is_empty(), read("order")))?;
    fs::write(shared.join("go"), "")?;
    wait_for("the job, then the web service", secs(60), || {
        require(read("order") == "migrate\nweb\n", read("order"))
    })?;

    let lost = bed.coordinator_of("shop_report")?;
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
        later().first().copied().with_context(|| read("minutes"))
    })?;
    bed.wait_output((lost + 1) % 3, &["explain", "shop_report"], "IST; last run at", secs(60))?;
    holds_for("one run per tick", secs(5), || {
        require(later().is_sorted_by(|a, b| a < b), read("minutes"))
    })?;
    bed.done()
}
