//! A database with a priority fails over into a full cluster, with a service that follows it and one that avoids it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::run::words;
use tests::{Testbed, secs, wait_for};

const TIMEOUT: Duration = secs(60);

#[test]
fn a_database_preempts_the_planned_victims_and_keeps_its_neighbors() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    // Two replicas of this size fill a host.
    let members = bed.host(0).shoal_json(["node", "ls"])?;
    let half =
        (members[0]["capacity"]["memory_bytes"].as_u64().context("no capacity")? / 2).to_string();
    bed.create(0, "db", 1, &words("--reserve-memory {} --label shoal.priority=100", &[&half]))?;
    bed.wait_running("db", 1, TIMEOUT)?;
    bed.wait_settled()?;
    bed.create(1, "batch", 5, &words("--reserve-memory {} --label shoal.priority=-50", &[&half]))?;
    bed.create(1, "exporter", 1, &["--constraint", "service.name==db"])?;
    bed.create(2, "web", 2, &["--constraint", "service.name!=db"])?;
    bed.wait_running("batch", 5, TIMEOUT)?;
    let lost = wait_placed(&bed)?;
    bed.wait_settled()?;
    // A machine that is itself a container may not allow negative OOM scores.
    for (service, expected) in [("db", &["11264 -100", "11264 0"][..]), ("batch", &["170 50"])] {
        let running = bed.running(service);
        let (host, container) = running.first()?;
        let found = bed.host(host).docker([
            "inspect",
            "--format",
            "{{.HostConfig.CpuShares}} {{.HostConfig.OomScoreAdj}}",
            &container.id,
        ])?;
        ensure!(expected.contains(&found.trim()), "{service}: {found}");
    }

    let survivor = (lost + 1) % 3;
    let plan = bed
        .host(survivor)
        .shoal_try(&["plan", "--kill", &bed.host(lost).name(), "--format", "json"], TIMEOUT)?;
    ensure!(plan.status.code() == Some(3), "a victim stays pending: {}", plan.stdout);
    let plan: serde_json::Value = serde_json::from_str(&plan.stdout)?;
    let stops = plan["services"][0]["stops"].as_array().context("no stops")?;
    let planned = BTreeSet::from_iter(stops.iter().filter_map(|stop| stop["slot"].as_u64()));
    let slots = |bed: &Testbed| {
        BTreeSet::from_iter(
            bed.running_on(&[survivor, (lost + 2) % 3], "batch").per_slot().into_keys(),
        )
    };
    let before = slots(&bed);
    bed.crash(lost)?;
    wait_placed(&bed)?;
    let victims = &before - &slots(&bed);
    ensure!(victims == planned && victims.len() == 1, "{victims:?} stopped instead of {planned:?}");
    let victim = format!("batch.{}", victims.first().context("no victim")?);
    bed.wait_output(
        survivor,
        &["explain", &victim],
        "preempted by db.1 (priority 100 over -50)",
        TIMEOUT,
    )?;
    bed.wait_output(survivor, &["queue"], "insufficient resources", TIMEOUT)?;

    bed.restart(lost)?;
    bed.wait_running("batch", 5, TIMEOUT)?;
    bed.done()
}

/// Waits until the exporter runs beside the database, and the web replicas elsewhere. Returns the database's host.
fn wait_placed(bed: &Testbed) -> Result<usize> {
    wait_for("the services in their places", TIMEOUT, || {
        let [db, exporter, web] = ["db", "exporter", "web"]
            .map(|name| Vec::from_iter(bed.running(name).containers().map(|(host, _)| host)));
        match db[..] {
            [host] if exporter == db && web.len() == 2 && !web.contains(&host) => Ok(host),
            _ => bail!("db on {db:?}, exporter on {exporter:?}, web on {web:?}"),
        }
    })
}
