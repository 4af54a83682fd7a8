//! Self-healing: each lost replica is replaced exactly once, and no other container is affected.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::image::{BUSYBOX, HEALTHY};
use tests::{EventKind, Testbed, Watch, holds_for, require, secs, wait_for, words};

/// Covers a verdict (2 s), the takeover delays and the container starts on two busy cores.
const TIMEOUT: Duration = secs(60);

#[test]
fn only_the_failed_container_is_replaced() -> Result<()> {
    let bed = Testbed::cluster(3)?;
    let foreign = bed.host(0).docker(["run", "-d", "--name", "foreign", BUSYBOX, "sleep", "1d"])?;
    bed.create(0, "web", 6, &[])?;
    bed.host(1).shoal_with(&words(
        "service create --detach --name sick --replicas 3 --stop-signal SIGKILL {}",
        &[HEALTHY],
    ))?;
    bed.wait_running("web", 6, TIMEOUT)?;
    bed.wait_running("sick", 3, TIMEOUT)?;
    let watch = bed.watch();

    let killed = container_on(&bed, "web", 0)?;
    bed.host(0).docker(["kill", &killed])?;
    wait_replaced(&bed, &watch, "web", 6, &killed)?;
    let removed = container_on(&bed, "web", 1)?;
    bed.host(1).docker(["rm", "-f", &removed])?;
    wait_replaced(&bed, &watch, "web", 6, &removed)?;
    wait_for("the second start event", secs(5), || match watch.starts("web") {
        seen if seen.len() < 2 => bail!("{seen:?}"),
        _ => Ok(()),
    })?;
    ensure!(watch.starts("web").len() == 2, "two were lost: {:?}", watch.starts("web"));

    let unhealthy = container_on(&bed, "sick", 2)?;
    bed.host(2).exec(&unhealthy, "echo deadlock >/proc/1/fd/1; touch /sick")?;
    wait_replaced(&bed, &watch, "sick", 3, &unhealthy)?;
    ensure!(watch.starts("sick").len() == 1, "one was unhealthy: {:?}", watch.starts("sick"));
    let output = bed.host(0).shoal(["service", "ps", "--no-trunc", "sick"])?;
    ensure!(output.contains("unhealthy"), "the reason is not in `service ps`: {output}");
    let log = bed.host(0).shoal(["service", "logs", "sick"])?;
    ensure!(log.contains("deadlock"), "the unhealthy task's log is lost: {log}");

    crash_loop_backs_off(&bed)?;
    let now = bed.host(0).docker(["inspect", "-f", "{{.Id}} {{.State.Running}}", "foreign"])?;
    ensure!(now.trim() == format!("{} true", foreign.trim()), "the unmanaged container: {now}");
    bed.done()
}

/// A command that always fails is retried with increasing delays, and `service ps` shows the failure.
fn crash_loop_backs_off(bed: &Testbed) -> Result<()> {
    let watch = bed.watch();
    bed.host(0).shoal([
        "service", "create", "--detach", "--name", "loop", BUSYBOX, "sh", "-c", "exit 3",
    ])?;
    let pauses = || {
        let times: Vec<Duration> = watch.starts("loop").iter().map(|item| item.at).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).collect::<Vec<_>>()
    };
    wait_for("four pauses between five starts", TIMEOUT, || {
        let pauses = pauses();
        require(pauses.len() >= 4, format!("{pauses:?}"))
    })?;
    let pauses = pauses();
    // Half a second, doubling: 0.5, 1, 2, 4.
    ensure!(pauses[0] >= Duration::from_millis(450), "no back-off: {pauses:?}");
    ensure!(pauses[3] >= secs(3) && pauses[3] > pauses[1], "no growing back-off: {pauses:?}");
    let output = bed.host(1).shoal(["service", "ps", "--no-trunc", "loop"])?;
    ensure!(output.contains("non-zero exit (3)"), "the reason is not in `service ps`: {output}");
    bed.host(1).shoal(["service", "rm", "loop"])?;
    Ok(())
}

#[test]
fn lost_host_triggers_failover_but_slow_host_does_not() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    bed.create(0, "web", 30, &[])?;
    bed.wait_running("web", 30, TIMEOUT)?;
    transient_faults_move_nothing(&mut bed)?;
    let lost = crash_moves_only_lost_replicas(&mut bed)?;
    returning_host_is_rebalanced(&mut bed, &lost)?;
    long_freeze_triggers_failover(&mut bed)?;
    last_host_runs_everything(&mut bed)?;
    bed.done()
}

fn transient_faults_move_nothing(bed: &mut Testbed) -> Result<()> {
    let before = bed.running("web").ids();
    let watch = bed.watch();
    // The kernel of a frozen host still responds.
    bed.freeze_for(1, secs(10))?;
    bed.wait_members(&[0, 1, 2], secs(30))?;
    bed.assert_stable("web", &before, secs(3)).context("after a freeze of 10 s")?;
    bed.set_loss(5)?;
    bed.assert_stable("web", &before, secs(15)).context("under 5% loss")?;
    bed.heal()?;
    // Only shoal is killed, and it returns well within the grace period.
    bed.host_mut(2).kill_shoal()?;
    bed.wait_state(0, 2, "unstable", secs(15))
        .context("shoal is down but its host is reachable")?;
    bed.assert_stable("web", &before, secs(6)).context("while shoal is down")?;
    bed.host_mut(2).start_shoal()?;
    bed.wait_members(&[0, 1, 2], secs(30))?;
    // The engine hangs for less than its grace period.
    bed.host(1).hang_engine()?;
    let reason = bed.wait_state(0, 1, "unstable", secs(40)).context("its engine hangs")?;
    ensure!(reason.contains("engine"), "the reason does not name the engine: {reason}");
    bed.host(1).unhang_engine()?;
    bed.wait_state(0, 1, "alive", secs(40)).context("its engine has resumed")?;
    bed.assert_stable("web", &before, secs(6)).context("after the engine hung")?;
    ensure!(watch.of("web", EventKind::Started).is_empty(), "{:?}", watch.events());
    ensure!(watch.of("web", EventKind::Died).is_empty(), "{:?}", watch.events());
    Ok(())
}

/// Returns the slots that were lost with h2.
fn crash_moves_only_lost_replicas(bed: &mut Testbed) -> Result<BTreeSet<u64>> {
    let survivors = bed.running_on(&[0, 1], "web").ids();
    let lost: BTreeSet<u64> = bed.running_on(&[2], "web").per_slot().into_keys().collect();
    ensure!(lost.len() == 10, "expected an even spread over three hosts: {}", bed.running("web"));
    let watch = bed.watch();
    bed.crash(2)?;
    bed.wait_running("web", 30, TIMEOUT)?;
    ensure!(survivors.is_subset(&bed.running("web").ids()), "a surviving replica moved");
    bed.assert_stable("web", &bed.running("web").ids(), secs(5))?;
    let started = watch.starts_per_slot("web");
    ensure!(started.keys().copied().collect::<BTreeSet<_>>() == lost, "{started:?}, lost {lost:?}");
    ensure!(started.values().all(|&times| times == 1), "expected one start per slot: {started:?}");
    let reason = bed.wait_state(0, 2, "down", secs(5))?;
    ensure!(!reason.trim().is_empty(), "no reason");
    Ok(lost)
}

fn returning_host_is_rebalanced(bed: &mut Testbed, lost: &BTreeSet<u64>) -> Result<()> {
    let before = bed.running("web").ids();
    bed.restart(2)?;
    let watch = bed.watch();
    bed.wait_members(&[0, 1, 2], secs(30))?;
    // Its containers died in the crash and other nodes now own the slots, so it starts none of them.
    bed.assert_stable("web", &before, secs(10))
        .context("the host must start nothing after its initial sync")?;
    wait_for("the replicas to be rebalanced", secs(120), || {
        let count = bed.running("web");
        require(count.is_exactly(30).is_ok() && count.imbalance() <= 1, count)
    })?;
    let (min, max) = watch.min_max_running("web", &before);
    ensure!(min >= 30, "fewer replicas than desired ran during rebalancing: {min}");
    ensure!(max <= 36, "rebalancing must be gradual, but {max} ran at once");
    let moved = watch.starts("web").len();
    ensure!((9..=11).contains(&moved), "{moved} starts to move 10; lost slots: {lost:?}");
    Ok(())
}

fn long_freeze_triggers_failover(bed: &mut Testbed) -> Result<()> {
    let survivors = bed.running_on(&[0, 2], "web").ids();
    let watch = bed.watch();
    bed.freeze(1)?;
    bed.wait_running_on(&[0, 2], "web", 30, TIMEOUT)?;
    ensure!(
        survivors.is_subset(&bed.running_on(&[0, 2], "web").ids()),
        "a surviving replica moved"
    );
    let started = watch.starts_per_slot("web");
    ensure!(started.len() == 30 - survivors.len(), "{started:?}");
    ensure!(started.values().all(|&times| times == 1), "expected one start per slot: {started:?}");
    bed.thaw(1)?;
    bed.wait_running("web", 30, TIMEOUT).context("each slot runs once after the thaw")?;
    bed.wait_members(&[0, 1, 2], secs(30))
}

fn last_host_runs_everything(bed: &mut Testbed) -> Result<()> {
    bed.crash(0)?;
    bed.wait_running("web", 30, TIMEOUT)?;
    let survivors = bed.running_on(&[2], "web").ids();
    bed.crash(1)?;
    bed.wait_running("web", 30, TIMEOUT).context("the last host runs all replicas")?;
    ensure!(survivors.is_subset(&bed.running("web").ids()), "a surviving replica moved");
    // A single survivor still accepts commands.
    bed.host(2).shoal(["service", "scale", "--detach", "web=33"])?;
    bed.wait_running("web", 33, TIMEOUT)?;
    bed.create(2, "late", 2, &[])?;
    bed.wait_running("late", 2, TIMEOUT)?;
    bed.restart_together(&[0, 1])?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    bed.wait_running("web", 33, TIMEOUT).context("each slot runs once after all hosts return")?;
    for host in 0..3 {
        let output = bed.host(host).shoal(["service", "ls"])?;
        ensure!(
            output.contains("late") && output.contains("/33"),
            "h{host} missed a change: {output}"
        );
    }
    Ok(())
}

#[test]
fn engine_hang_or_restart_is_distinguished_from_host_loss() -> Result<()> {
    let mut bed = Testbed::cluster_with(tests::Options {
        live_restore: true,
        profile: Some("local".into()),
        ..tests::Options::current(2)
    })?;
    bed.create(0, "web", 8, &[])?;
    bed.wait_running("web", 8, TIMEOUT)?;

    // An engine upgrade with live-restore: the containers keep running and are adopted.
    let before = bed.running("web").ids();
    let watch = bed.watch();
    bed.host_mut(1).stop_engine()?;
    let reason = bed.wait_state(0, 1, "unstable", secs(15))?;
    ensure!(reason.contains("engine"), "the reason does not name the engine: {reason}");
    bed.host_mut(1).start_engine()?;
    bed.wait_state(0, 1, "alive", secs(30))?;
    bed.assert_stable("web", &before, secs(10))?;
    ensure!(watch.starts("web").is_empty(), "{:?}", watch.starts("web"));

    // The engine hangs for longer than its grace period (20 s). Its replicas start elsewhere, but not earlier.
    let here = bed.running_on(&[0], "web").ids();
    bed.host(1).hang_engine()?;
    holds_for("the replicas of the other host", secs(15), || {
        let count = bed.running_on(&[0], "web");
        require(count.ids() == here, count)
    })?;
    let output = bed.host(1).shoal(["status"])?;
    ensure!(output.contains("engine stopped responding"), "its own status: {output}");
    bed.wait_running_on(&[0], "web", 8, TIMEOUT)?;
    bed.wait_state(0, 1, "draining", secs(15))?;
    bed.host(1).unhang_engine()?;
    bed.wait_running("web", 8, TIMEOUT).context("each slot runs once after the engine resumes")?;
    bed.wait_members(&[0, 1], secs(30))?;
    dead_shoal_fails_over_after_grace_period(&mut bed)?;
    bed.done()
}

/// Containers keep running while shoal is down. They are replaced only after the grace period (10 s), and each slot
/// runs exactly once after shoal returns.
fn dead_shoal_fails_over_after_grace_period(bed: &mut Testbed) -> Result<()> {
    wait_for("h1 to have its share again", secs(60), || {
        let count = bed.running("web");
        require(count.on(1) == 4 && count.is_exactly(8).is_ok(), count)
    })?;
    let (here, there) = (bed.running_on(&[0], "web").ids(), bed.running_on(&[1], "web").ids());
    bed.host_mut(1).kill_shoal()?;
    holds_for("the replicas of the other host", secs(8), || {
        let count = bed.running_on(&[0], "web");
        require(count.ids() == here, count)
    })?;
    bed.wait_running_on(&[0], "web", 8, TIMEOUT)?;
    ensure!(
        bed.running_on(&[1], "web").ids() == there,
        "containers changed while their node was down"
    );
    bed.host_mut(1).start_shoal()?;
    bed.wait_running("web", 8, TIMEOUT).context("each slot runs once after shoal returns late")
}

/// Returns the id of one of the service's running containers on a host.
fn container_on(bed: &Testbed, service: &str, host: usize) -> Result<String> {
    Ok(bed.running_on(&[host], service).first()?.1.id.clone())
}

/// Waits until container `gone` has been replaced and the service is back at `expected` replicas.
fn wait_replaced(
    bed: &Testbed,
    watch: &Watch,
    service: &str,
    expected: usize,
    gone: &str,
) -> Result<()> {
    let starts = watch.starts(service).len();
    wait_for(&format!("{gone} of {service} to be replaced"), TIMEOUT, || {
        let count = bed.running(service);
        match count.is_exactly(expected) {
            Ok(()) if !count.ids().contains(gone) => Ok(()),
            _ => bail!("{count}, {starts} starts before"),
        }
    })?;
    // The start event may arrive slightly after the container is listed.
    wait_for("the start event", secs(5), || {
        let seen = watch.starts(service);
        require(!seen.is_empty(), format!("{seen:?}"))
    })
}
