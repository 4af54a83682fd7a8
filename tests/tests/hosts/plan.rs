//! What-if plans: `shoal plan` predicts exactly what a crash, a drain or a new replica count then does on real hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tests::image::BUSYBOX;
use tests::{HOST_NETWORK, Options, Testbed, require, secs, wait_for};

use crate::heal::without_rebalancing;

/// Covers a verdict (2 s), the takeover delays and the container starts on two busy cores.
const TIMEOUT: Duration = secs(60);
const HOSTS: usize = 4;

/// The host of each slot.
type SlotHosts = BTreeMap<(String, u64), usize>;

#[test]
fn crash_drain_and_scale_match_the_plan() -> Result<()> {
    // A plan predicts only the immediate moves.
    let mut bed = Testbed::cluster_with(Options {
        zones: ["a", "a", "b", "b"].map(String::from).to_vec(),
        ..without_rebalancing(HOSTS)
    })?;
    bed.create(0, "web", 18, &[HOST_NETWORK])?;
    // Use several services: placement must not depend on the order in which nodes learn of each other's claims.
    bed.create(1, "db", 5, &["--reserve-memory", "16m"])?;
    bed.create(2, "cache", 7, &[HOST_NETWORK])?;
    bed.create(3, "mail", 4, &["--reserve-cpu", "0.01"])?;
    bed.wait_running("web", 18, TIMEOUT)?;
    bed.wait_running("db", 5, TIMEOUT)?;
    bed.wait_running("cache", 7, TIMEOUT)?;
    bed.wait_running("mail", 4, TIMEOUT)?;
    bed.wait_settled()?;
    check_explain(&bed)?;
    check_scale(&bed)?;
    check_drain(&bed)?;
    check_crash(&mut bed)?;
    bed.done()
}

/// For a job, the plan covers the slots that are due. They restart from the beginning on other hosts.
#[test]
fn due_job_slots_restart_where_planned() -> Result<()> {
    let mut bed = Testbed::cluster_with(without_rebalancing(3))?;
    let job = ["--mode", "replicated-job", "--replicas", "9", "--max-concurrent", "6"];
    let create = ["service", "create", "--detach", "--name", "work", "--stop-signal", "SIGKILL"];
    let command = [BUSYBOX, "sleep", "1d"];
    bed.host(0).shoal_with(&[&create[..], &job, &command].concat())?;
    bed.wait_running("work", 6, TIMEOUT)?;
    bed.wait_settled()?;
    let name = bed.host(1).name();

    let plan = bed.host(2).shoal_json(["plan", "--drain", &name])?;
    let there = bed.running("work").on(1) as u64;
    ensure!(there > 0 && plan["counts"]["restarted"] == there, "{there} run there: {plan}");
    let expected = predicted(&bed, &plan)?;
    bed.host(0).shoal(["node", "update", "--availability", "drain", &name])?;
    wait_placement(&bed, &expected).context("drained")?;

    let later = bed.host(1).shoal_json(["explain", "work.8"])?;
    ensure!(later["outcome"] == "later", "{later}");
    let runs = bed.host(1).shoal_json(["explain", "work.0"])?;
    ensure!(runs["holder"]["phase"] == "ready", "{runs}");

    // A new count starts a new iteration. Placement depends on which tasks have stopped by then, so only counts are
    // checked.
    let plan = bed.host(1).shoal_json(["plan", "--scale", "work=4"])?;
    ensure!(plan["counts"]["stopped"] == 6 && plan["counts"]["started"] == 4, "{plan}");
    let before = bed.running("work").ids();
    bed.host(2).shoal(["service", "scale", "--detach", "work=4"])?;
    wait_for("a new iteration of 4 slots", TIMEOUT, || {
        let now = bed.running("work").ids();
        let replaced = now.len() == 4 && now.is_disjoint(&before);
        require(replaced, format!("{now:?} run"))
    })?;

    bed.wait_settled()?;
    let plan = bed.host(0).shoal_json(["plan", "--kill", &bed.host(2).name()])?;
    let expected = predicted(&bed, &plan)?;
    bed.crash(2)?;
    wait_placement(&bed, &expected).context("crashed")?;
    bed.done()
}

const SERVICES: [&str; 5] = ["web", "db", "cache", "mail", "work"];

fn running(bed: &Testbed) -> SlotHosts {
    let mut running = SlotHosts::new();
    for service in SERVICES {
        for (host, container) in bed.running(service).containers() {
            if let Some(slot) = container.slot {
                running.insert((service.to_owned(), slot), host);
            }
        }
    }
    running
}

/// Applies a plan to the current placement.
fn predicted(bed: &Testbed, plan: &Value) -> Result<SlotHosts> {
    let host = |value: &Value| -> Result<usize> {
        let name = value["name"].as_str().context("a node without a name")?;
        (0..HOSTS)
            .find(|n| bed.host(*n).name() == name)
            .with_context(|| format!("unknown host {name}"))
    };
    let mut running = running(bed);
    for service in plan["services"].as_array().context("no services")? {
        let name = service["name"].as_str().unwrap_or_default().to_owned();
        for stop in service["stops"].as_array().into_iter().flatten() {
            running.remove(&(name.clone(), stop["slot"].as_u64().context("no slot")?));
        }
        for item in service["moves"].as_array().into_iter().flatten() {
            let slot = item["slot"].as_u64().context("no slot")?;
            running.insert((name.clone(), slot), host(&item["to"])?);
        }
    }
    Ok(running)
}

/// Waits until the placement equals `expected`, and checks that it stays that way.
fn wait_placement(bed: &Testbed, expected: &SlotHosts) -> Result<()> {
    let check = || {
        let found = running(bed);
        if found == *expected {
            return Ok(());
        }
        let differs = |slot: &&(String, u64)| expected.get(*slot) != found.get(*slot);
        let slots = expected.keys().chain(found.keys()).filter(differs);
        let lines: Vec<String> = slots
            .map(|slot| {
                format!(
                    "{slot:?}: predicted on {:?}, is on {:?}",
                    expected.get(slot),
                    found.get(slot)
                )
            })
            .collect();
        bail!(lines.join("; "))
    };
    wait_for("the predicted placement", TIMEOUT, check)?;
    tests::holds_for("the predicted placement", secs(5), check)?;
    bed.wait_settled()
}

fn check_explain(bed: &Testbed) -> Result<()> {
    let on = running(bed);
    let host = on.get(&("web".to_owned(), 3)).context("web.3 is not running")?;
    for via in 0..HOSTS {
        let explanation = bed.host(via).shoal_json(["explain", "web.3"])?;
        ensure!(
            explanation["holder"]["node"]["name"] == bed.host(*host).name(),
            "on {host}: {explanation}"
        );
        ensure!(
            explanation["hosts"].as_array().is_some_and(|hosts| hosts.len() == HOSTS),
            "{explanation}"
        );
    }
    Ok(())
}

fn check_scale(bed: &Testbed) -> Result<()> {
    let plan = bed.host(2).shoal_json(["plan", "--scale", "web=23", "--scale", "db=3"])?;
    ensure!(plan["counts"]["started"] == 5 && plan["counts"]["stopped"] == 2, "{plan}");
    let web = bed.host(2).shoal_json(["plan", "--scale", "web=23"])?;
    let expected = predicted(bed, &web)?;
    bed.host(1).shoal(["service", "scale", "--detach", "web=23"])?;
    wait_placement(bed, &expected).context("scaled up")?;
    let db = bed.host(0).shoal_json(["plan", "--scale", "db=3"])?;
    let expected = predicted(bed, &db)?;
    bed.host(3).shoal(["service", "scale", "--detach", "db=3"])?;
    wait_placement(bed, &expected).context("scaled down")
}

fn check_drain(bed: &Testbed) -> Result<()> {
    let name = bed.host(1).name();
    let plan = bed.host(3).shoal_json(["plan", "--drain", &name])?;
    ensure!(plan["counts"]["handed_over"] != 0 && plan["fully_placed"] == true, "{plan}");
    let expected = predicted(bed, &plan)?;
    bed.host(0).shoal(["node", "update", "--availability", "drain", &name])?;
    // Leave the host drained: reactivating it would trigger rebalancing.
    wait_placement(bed, &expected).context("drained")
}

/// Every node predicts the same result, including the one that will crash.
fn check_crash(bed: &mut Testbed) -> Result<()> {
    let lost = 2;
    let name = bed.host(lost).name();
    let plan = bed.host(lost).shoal_json(["plan", "--kill", &name])?;
    let other = bed.host(0).shoal_json(["plan", "--kill", &name])?;
    ensure!(plan["services"] == other["services"], "two nodes predict {plan} and {other}");
    let moves = plan["counts"]["failed_over"].as_u64().unwrap_or_default();
    let expected = predicted(bed, &plan)?;
    let was = running(bed).values().filter(|host| **host == lost).count() as u64;
    ensure!(moves == was, "{was} run there, {moves} moves predicted: {plan}");
    let affected = |service: &&Value| service["moves"].as_array().is_some_and(|m| !m.is_empty());
    let affected = plan["services"].as_array().into_iter().flatten().filter(affected).count();
    ensure!(affected > 1, "expected several affected services: {plan}");
    let watch = bed.watch();
    bed.crash(lost)?;
    wait_placement(bed, &expected).context("crashed")?;
    let started: usize = SERVICES.iter().map(|service| watch.starts(service).len()).sum();
    ensure!(started as u64 == moves, "{started} were started, but {moves} were predicted");
    Ok(())
}
