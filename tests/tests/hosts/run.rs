//! Running services: the CLI commands, how a spec reaches the containers, rolling updates and logs.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use tests::image::BUSYBOX;
use tests::{HOST_NETWORK, Testbed, Watch, require, secs, wait_for, words};

use crate::heal::without_rebalancing;

const TIMEOUT: Duration = secs(60);

/// Waits until an update has ended and every node knows the result. The CLI only waits for the new tasks to run.
fn wait_updated(bed: &Testbed) -> Result<()> {
    bed.wait_synced()?;
    bed.wait_output(0, &["service", "inspect", "web"], "completed\"", TIMEOUT)?;
    bed.wait_running("web", 6, TIMEOUT)?;
    bed.wait_settled()
}

#[test]
fn services_are_created_shown_scaled_and_removed() -> Result<()> {
    let bed = Testbed::cluster_with(without_rebalancing(3))?;
    spec_reaches_the_containers(&bed)?;
    scaling_touches_nothing_else(&bed)?;
    the_docker_command_line_works(&bed)?;
    logs_come_from_all_hosts(&bed)?;
    exit_codes_distinguish_errors(&bed)?;
    bed.wait_synced()?;
    for host in 0..3 {
        let list = bed.host(host).shoal_json(["service", "ls"])?;
        ensure!(list.as_array().is_some_and(Vec::is_empty), "h{host} lists {list}");
        let left = bed.host(host).docker(["ps", "-aq"])?;
        ensure!(left.trim().is_empty(), "containers are left on h{host}: {left}");
    }
    bed.done()
}

fn spec_reaches_the_containers(bed: &Testbed) -> Result<()> {
    // Without --detach, the command returns once all replicas run. With no terminal, it prints progress as plain lines.
    let bind = format!("type=bind,source={},target=/given,readonly", bed.directory().display());
    let args = words(
        "service create --name web --replicas 3 --env COLOUR=blue --label team=a \
         --container-label part=front --mount {} --mount type=volume,source=data,target=/data,volume-label=shoal.copies=0 \
         --limit-memory 64m --limit-cpu 0.5 --reserve-memory 16m --workdir /tmp \
         --user 1000:1000 --hostname {{.Service.Name}}-{{.Task.Slot}} --stop-signal SIGKILL {} \
         sleep 1d",
        &[&bind, BUSYBOX],
    );
    let output = bed.host(0).shoal_try(&args, TIMEOUT)?;
    ensure!(output.status.success(), "{output:?}");
    ensure!(output.stderr.contains("3 of 3 running"), "no progress lines: {output:?}");
    ensure!(
        bed.running("web").is_exactly(3).is_ok(),
        "the command returned early: {}",
        bed.running("web")
    );

    for (host, container) in bed.running("web").containers() {
        let shown = bed.host(host).docker(["inspect", &container.id])?;
        let shown: Value = serde_json::from_str(&shown)?;
        let item = &shown[0];
        let slot = container.slot.context("no slot")?;
        ensure!(item["Config"]["Env"].to_string().contains("COLOUR=blue"), "{item}");
        ensure!(
            item["Config"]["Hostname"] == format!("web-{slot}"),
            "{}",
            item["Config"]["Hostname"]
        );
        ensure!(item["Config"]["WorkingDir"] == "/tmp" && item["Config"]["User"] == "1000:1000");
        ensure!(item["HostConfig"]["Memory"] == 64 << 20, "{}", item["HostConfig"]);
        ensure!(item["HostConfig"]["NanoCpus"] == 500_000_000, "{}", item["HostConfig"]);
        let mounts = item["Mounts"].to_string();
        ensure!(mounts.contains("/given") && mounts.contains("/data"), "{mounts}");
        for label in ["service.name", "service.id", "task.id", "task.name", "node.id"] {
            let label = format!("com.docker.swarm.{label}");
            ensure!(container.labels.contains_key(&label), "no {label}: {:?}", container.labels);
        }
        ensure!(container.labels.get("part").map(String::as_str) == Some("front"));
        ensure!(
            container.labels.keys().any(|key| key.starts_with("shoal.")),
            "{:?}",
            container.labels
        );
    }

    // Every node lists the service, as a table and as JSON.
    bed.wait_settled()?;
    let list = bed.host(1).shoal_json(["service", "ls"])?;
    ensure!((&list[0]["running"], &list[0]["desired"]) == (&3.into(), &3.into()), "{list}");
    ensure!(bed.host(2).shoal(["service", "ls"])?.contains("3/3"));
    let tasks = bed.host(2).shoal_json(["service", "ps", "web"])?;
    let tasks = tasks.as_array().context("expected a list")?;
    ensure!(tasks.len() == 3 && tasks.iter().all(|task| task["state"] == "running"), "{tasks:?}");
    let nodes: BTreeSet<&str> = tasks.iter().filter_map(|task| task["node"].as_str()).collect();
    let hosts: BTreeSet<String> =
        bed.running("web").containers().map(|(host, _)| bed.host(host).name()).collect();
    ensure!(hosts.iter().eq(nodes.iter().copied()), "{nodes:?} instead of {hosts:?}");
    let spec = bed.host(1).shoal_json(["service", "inspect", "web"])?;
    ensure!(spec[0]["Spec"]["Labels"]["team"] == "a", "{spec}");
    Ok(())
}

fn scaling_touches_nothing_else(bed: &Testbed) -> Result<()> {
    let watch = bed.watch();
    let three = bed.running("web").ids();
    bed.host(1).shoal(["service", "scale", "web=8"])?;
    let eight = bed.running("web");
    ensure!(eight.is_exactly(8).is_ok() && three.is_subset(&eight.ids()), "{eight}");
    bed.wait_synced()?;
    bed.host(2).shoal(["service", "scale", "--detach", "web=2"])?;
    bed.wait_running("web", 2, TIMEOUT)?;
    ensure!(bed.running("web").ids().is_subset(&eight.ids()), "scaling down replaced containers");
    watch.wait_starts("web", 5)?;
    bed.host(0).shoal(["service", "rm", "web"])?;
    bed.wait_running("web", 0, TIMEOUT)?;
    wait_removed(bed, "web")
}

/// Waits until the service's stopped containers have been removed too.
fn wait_removed(bed: &Testbed, service: &str) -> Result<()> {
    wait_for(&format!("all containers of {service} to be removed"), TIMEOUT, || {
        for host in 0..3 {
            let left = bed.containers(host, service)?;
            ensure!(left.is_empty(), "h{host}: {left:?}");
        }
        Ok(())
    })
}

/// The unmodified docker CLI works against a shoal socket.
fn the_docker_command_line_works(bed: &Testbed) -> Result<()> {
    bed.host(1).docker_by_shoal_with(&words(
        "service create --quiet --no-resolve-image --name dock --replicas 4 \
         --stop-signal SIGKILL {} sleep 1d",
        &[BUSYBOX],
    ))?;
    ensure!(bed.running("dock").is_exactly(4).is_ok(), "{}", bed.running("dock"));
    bed.wait_settled()?;
    let list = bed.host(2).docker_by_shoal(["service", "ls"])?;
    ensure!(list.contains("dock") && list.contains("4/4"), "{list}");
    let tasks = bed.host(0).docker_by_shoal(["service", "ps", "dock"])?;
    ensure!(
        tasks.matches("Running").count() >= 8,
        "expected four tasks with desired and current state Running: {tasks}"
    );
    let nodes = bed.host(0).docker_by_shoal(["node", "ls"])?;
    ensure!(nodes.matches("Ready").count() == 3, "{nodes}");
    let shown = bed.host(2).docker_by_shoal(["service", "inspect", "--pretty", "dock"])?;
    ensure!(shown.contains(BUSYBOX), "{shown}");
    bed.host(2).docker_by_shoal(["service", "scale", "-d", "dock=6"])?;
    bed.wait_running("dock", 6, TIMEOUT)?;
    // Non-Swarm requests go to the local engine.
    wait_for("only the local replicas to be listed", TIMEOUT, || {
        let local = bed.host(2).docker_by_shoal(["ps", "-q"])?;
        require(local.lines().count() == bed.running("dock").on(2), local)
    })?;
    bed.host(0).docker_by_shoal(["service", "rm", "dock"])?;
    bed.wait_running("dock", 0, TIMEOUT)?;
    wait_removed(bed, "dock")
}

fn logs_come_from_all_hosts(bed: &Testbed) -> Result<()> {
    let talk = "i=0; while :; do i=$((i+1)); echo line $i of $NAME; sleep 1; done";
    bed.host(0).shoal_with(&words(
        "service create --name talk --replicas 3 --env NAME={{.Task.Slot}} \
         --stop-signal SIGKILL {} sh -c {}",
        &[BUSYBOX, talk],
    ))?;
    // Every node tags each line with its slot and host.
    let tags: Vec<String> = bed
        .running("talk")
        .containers()
        .map(|(host, item)| format!("talk.{}@h{host}", item.slot.unwrap_or_default()))
        .collect();
    ensure!(tags.len() == 3, "{tags:?}");
    for host in 0..3 {
        for tag in &tags {
            bed.wait_output(host, &["service", "logs", "talk"], tag, secs(20))?;
        }
    }
    // With --follow, new lines arrive from all replicas.
    let api = bed.host(1).shoal_api().url();
    let binary = bed.host(1).shoal_up_argv()?.remove(0);
    let args = [&binary, "--host", &api, "service", "logs", "-f", "--tail", "1", "talk"];
    let follower = bed.host(1).spawn("follow", &args.map(String::from), &[])?;
    let log = bed.host(1).log("follow");
    wait_for("three more lines of each replica", secs(30), || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let enough = |tag: &String| text.lines().filter(|line| line.contains(tag)).count() >= 4;
        require(tags.iter().all(enough), text)
    })?;
    ensure!(follower.is_alive(), "`logs -f` exited unexpectedly");
    follower.signal(Signal::SIGKILL)?;
    bed.host(0).shoal(["service", "rm", "talk"])?;
    bed.wait_running("talk", 0, TIMEOUT)?;
    wait_removed(bed, "talk")
}

fn exit_codes_distinguish_errors(bed: &Testbed) -> Result<()> {
    let code = |args: &[&str]| -> Result<(Option<i32>, String)> {
        let output = bed.host(0).shoal_try(args, TIMEOUT)?;
        Ok((output.status.code(), output.error_text().to_string()))
    };
    let (refused, text) = code(&["service", "ps", "nobody"])?;
    ensure!(refused == Some(1) && text.contains("nobody"), "{refused:?} {text}");
    let (wrong, text) = code(&["service", "create", "--replicas", "many", BUSYBOX])?;
    ensure!(wrong == Some(2) && text.contains("many"), "{wrong:?} {text}");
    let nowhere = ["--constraint", "node.hostname==nowhere", "--timeout", "2s", "--name", "stuck"];
    let mut args = vec!["service", "create"];
    args.extend(nowhere);
    args.extend([BUSYBOX, "sleep", "1d"]);
    let (waiting, text) = code(&args)?;
    ensure!(waiting == Some(3) && text.contains("stuck"), "{waiting:?} {text}");
    ensure!(text.contains("constraints not satisfied"), "progress gives no reason: {text}");
    bed.host(0).shoal(["service", "rm", "stuck"])?;
    let (lost, text) = code(&["--host", "unix:///nowhere.sock", "service", "ls"])?;
    ensure!(lost == Some(4) || lost == Some(2), "{lost:?} {text}");
    Ok(())
}

#[test]
fn rolling_updates_proceed_in_order_and_pause_on_failure() -> Result<()> {
    let mut bed = Testbed::cluster_with(without_rebalancing(3))?;
    bed.create(0, "web", 6, &["--update-monitor", "1s", HOST_NETWORK])?;
    bed.wait_running("web", 6, TIMEOUT)?;
    bed.wait_settled()?;

    // Stop-first, one at a time: never more than one slot down.
    let (watch, first) = (bed.watch(), bed.running("web").ids());
    bed.host(1).shoal(["service", "update", "--env-add", "V=2", "web"])?;
    let second = bed.running("web");
    ensure!(second.is_exactly(6).is_ok() && second.ids().is_disjoint(&first), "{second}");
    let (min, max) = watch.min_max_running("web", &first);
    ensure!(
        (min, max) == (5, 6),
        "{min} to {max} ran during a stop-first update: {:#?}",
        watch.events()
    );
    watch.wait_starts("web", 6)?;
    wait_updated(&bed)?;

    // Start-first: never fewer replicas than desired.
    let (watch, second) = (bed.watch(), second.ids());
    let order = ["--update-order", "start-first", "--env-add", "V=3"];
    let mut args = vec!["service", "update"];
    args.extend(order);
    args.push("web");
    bed.host(2).shoal_with(&args)?;
    wait_updated(&bed)?;
    let third = bed.running("web");
    ensure!(third.is_exactly(6).is_ok() && third.ids().is_disjoint(&second), "{third}");
    let (min, max) = watch.min_max_running("web", &second);
    ensure!(min == 6 && max <= 8, "{min} to {max} ran during a start-first update");

    failing_updates_pause(&bed)?;
    parallel_update(&bed)?;
    update_survives_coordinator_crashes(&mut bed)?;
    bed.done()
}

fn failing_updates_pause(bed: &Testbed) -> Result<()> {
    let before = bed.running("web").ids();
    let args = ["service", "update", "--image", "shoal/nonesuch:1", "web"];
    let output = bed.host(0).shoal_try(&args, TIMEOUT)?;
    let text = output.error_text();
    ensure!(output.status.code() == Some(3), "{:?} {text}", output.status);
    ensure!(text.contains("update paused") && text.contains("nonesuch"), "{text}");
    let left = bed.running("web").ids();
    ensure!(left.len() >= 5 && left.is_subset(&before), "{}", bed.running("web"));
    bed.wait_synced()?;
    let shown = bed.host(1).shoal_json(["service", "inspect", "web"])?;
    ensure!(shown[0]["UpdateStatus"]["State"] == "paused", "{}", shown[0]["UpdateStatus"]);
    bed.wait_output(2, &["service", "ps", "--no-trunc", "web"], "nonesuch", TIMEOUT)?;

    // Roll back. The remaining replicas already have the old spec and are not replaced.
    bed.host(1).shoal(["service", "rollback", "web"])?;
    wait_updated(bed)?;
    let count = bed.running("web");
    ensure!(count.is_exactly(6).is_ok() && left.is_subset(&count.ids()), "{count}");

    // An update to a command that exits immediately, with automatic rollback. A busy engine may report the exit seconds later.
    let before = bed.running("web").ids();
    let args = words(
        "service update --update-failure-action rollback --update-monitor 30s --args {} --restart-delay 1s web",
        &["sh -c 'exit 7'"],
    );
    let output = bed.host(2).shoal_try(&args, TIMEOUT)?;
    let text = output.error_text();
    ensure!(output.status.code() == Some(3) && text.contains("rolled back"), "{output:?}");
    wait_updated(bed)?;
    let same = bed.running("web").ids().intersection(&before).count();
    ensure!(same >= 4, "rolling back a barely started update replaced {} of 6", 6 - same);
    Ok(())
}

fn parallel_update(bed: &Testbed) -> Result<()> {
    let (watch, before) = (bed.watch(), bed.running("web").ids());
    let args =
        words("service update --update-parallelism 3 --update-order stop-first --force web", &[]);
    bed.host(0).shoal_with(&args)?;
    let count = bed.running("web");
    ensure!(count.is_exactly(6).is_ok() && count.ids().is_disjoint(&before), "{count}");
    let (min, max) = watch.min_max_running("web", &before);
    ensure!((3..6).contains(&min) && max == 6, "{min} to {max} ran, three at once");
    watch.wait_starts("web", 6)?;
    wait_updated(bed)
}

/// The update's coordinator crashes halfway, and the next coordinator resumes from there. This is done twice.
fn update_survives_coordinator_crashes(bed: &mut Testbed) -> Result<()> {
    for round in ["first", "second"] {
        bed.wait_synced()?;
        let coordinator = bed.coordinator_of("web")?;
        let others: Vec<usize> =
            bed.running_hosts().into_iter().filter(|host| *host != coordinator).collect();
        let via = *others.first().context("no surviving host")?;
        let watch = Watch::start(bed.engines(&others));
        let before = bed.running_on(&others, "web").ids();
        let all = bed.watch();
        let value = format!("ROUND={round}");
        let args = ["service", "update", "--detach", "--update-parallelism", "1", "--env-add"];
        let args: Vec<&str> = args.into_iter().chain([value.as_str(), "web"]).collect();
        bed.host(via).shoal_with(&args)?;
        wait_for("the update to be halfway", TIMEOUT, || match all.starts("web").len() {
            few @ 0..2 => bail!("{few} starts"),
            _ => Ok(()),
        })?;
        ensure!(
            bed.coordinator_of("web")? == coordinator,
            "another host became the coordinator meanwhile"
        );
        bed.crash(coordinator)?;
        let updated = |bed: &Testbed| -> Result<usize> {
            let mut updated = 0;
            for (on, item) in bed.running("web").containers() {
                let env = ["inspect", "-f", "{{.Config.Env}}", &item.id];
                updated += usize::from(bed.host(on).docker(env)?.contains(&value));
            }
            Ok(updated)
        };
        wait_for("all six replicas to have the new spec", TIMEOUT, || {
            let count = bed.running("web");
            count.is_exactly(6)?;
            match updated(bed) {
                Ok(6) => Ok(()),
                other => bail!("{count}, {other:?} updated"),
            }
        })?;
        bed.wait_output(via, &["service", "inspect", "web"], "\"State\": \"completed\"", secs(30))?;
        // Stop-first, one at a time: apart from the lost host's replicas, at most one is down at once.
        let (min, _) = watch.min_max_running("web", &before);
        let most_down = before.len() - min;
        ensure!(most_down <= 1, "{most_down} were down at once: {:#?}", watch.events());
    }
    Ok(())
}
