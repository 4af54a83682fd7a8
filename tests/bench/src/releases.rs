//! `cargo run --release -p tests --bin bench releases`: probes, releases and scaling to zero on three real hosts.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use tests::image::BUSYBOX;
use tests::load::{self, Load, get_from_here, in_netns, percentile};
use tests::run::words;
use tests::watch::{self, EventKind};
use tests::{Options, Testbed, secs, worker};

use crate::support::Setup;

const TIMEOUT: Duration = secs(180);
const PUBLISHED_PORT: u16 = 8_100;
const ROUNDS: usize = 7;
/// Listens after `DELAY` seconds, and answers with its version and slot, or with an error in version `broken`.
const SERVER: &str = r#"sleep ${DELAY:-0}; touch /www/ready; mkdir /www/cgi-bin
if [ "$V" != broken ]; then echo $V.$SLOT >/www/index.html; else
printf '#!/bin/sh\nprintf "HTTP/1.0 500 Broken\\r\\n\\r\\n"' >/www/cgi-bin/index.cgi; chmod +x /www/cgi-bin/index.cgi; fi
exec httpd -f -p 80 -h /www"#;
const PROBE: &str = "--container-label shoal.probe.ready=http://:80/ready";

/// Measure probes, releases and scaling to zero
#[derive(Parser)]
pub(crate) struct Arguments {
    /// The measurements to run: releases, readiness, rollback, wakeup, probes. All by default
    only: Vec<String>,
}

type Measurement = fn(&Testbed) -> Result<()>;

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let flags = vec![worker::INGRESS_FLAG.into()];
    let bed = Testbed::cluster_with(Options { flags, ..setup.options(3) })?;
    let all: [(&str, Measurement); 5] = [
        ("releases", releases),
        ("readiness", readiness),
        ("rollback", rollback),
        ("wakeup", wakeup),
        ("probes", probes),
    ];
    for (name, measure) in all {
        if arguments.only.is_empty() || arguments.only.iter().any(|selected| selected == name) {
            measure(&bed)?;
            shoal_command(&bed, "service rm web")?;
            bed.wait_running("web", 0, TIMEOUT)?;
        }
    }
    bed.done()
}

fn shoal_command(bed: &Testbed, line: &str) -> Result<()> {
    let output = bed.host(0).shoal_try(&words(line, &[]), TIMEOUT)?;
    ensure!(output.status.success(), "shoal {line}: {}", output.error_text());
    Ok(())
}

/// Creates the service `web` with a route, and waits until it is ready.
fn create(bed: &Testbed, flags: &str) -> Result<()> {
    let line = format!(
        "service create --quiet --name web --init --env V=1 --env SLOT={{{{.Task.Slot}}}} --update-order start-first {flags} \
         --label traefik.enable=true --label traefik.http.routers.web.rule=PathPrefix(`/`) \
         --label traefik.http.services.web.loadbalancer.server.port=80 {BUSYBOX} sh -c"
    );
    let arguments = Vec::from_iter(line.split_whitespace().chain([SERVER]));
    let output = bed.host(0).shoal_try(&arguments, TIMEOUT)?;
    ensure!(output.status.success(), "{}", output.error_text());
    Ok(())
}

/// A process in the first host's network namespace, and a port on all hosts.
fn targets(bed: &Testbed, port: u16) -> Result<(i32, Vec<SocketAddr>)> {
    let addresses =
        bed.hosts().iter().map(|host| Ok(SocketAddr::new(host.address().parse()?, port)));
    Ok((bed.host(0).engine_pid()?, addresses.collect::<Result<_>>()?))
}

/// Sends 200 requests a second to the ingresses during `action`. Returns the time and the status and body of each response.
fn record(bed: &Testbed, action: impl FnOnce() -> Result<()>) -> Result<Vec<(Instant, String)>> {
    let (pid, targets) = targets(bed, worker::PORT)?;
    let (keep_running, stop) = std::sync::mpsc::channel::<()>();
    let thread = in_netns(pid, move || {
        let (mut responses, mut due) = (Vec::new(), Instant::now());
        for target in targets.iter().cycle() {
            due += Duration::from_millis(5);
            if stop.recv_timeout(due.saturating_duration_since(Instant::now()))
                != Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                break;
            }
            let response = get_from_here(*target, "web", "/");
            responses.push((
                Instant::now(),
                response.map_or_else(
                    |error| error.to_string(),
                    |(status, body)| format!("{status} {}", body.trim()),
                ),
            ));
        }
        responses
    })?;
    action()?;
    drop(keep_running);
    thread.join().ok().context("the load generator failed")
}

fn summarize(times: &[Duration]) -> String {
    format!("median {:.0?}, maximum {:.0?}", percentile(times, 50), percentile(times, 100))
}

/// Failed requests to the ingresses and to a published port, while replicas that take 2 s to listen are replaced.
fn releases(bed: &Testbed) -> Result<()> {
    create(bed, &format!("--replicas 4 --env DELAY=2 --publish {PUBLISHED_PORT}:80 {PROBE}"))?;
    let (pid, ingresses) = targets(bed, worker::PORT)?;
    let all = [ingresses, targets(bed, PUBLISHED_PORT)?.1].concat();
    for (version, name, labels) in [
        (2, "rolling update", ""),
        (3, "canary", "--label-add shoal.canary=25%"),
        (4, "blue-green", "--label-add shoal.canary=100% --label-add shoal.canary.traffic=none"),
    ] {
        let load = Load::start(pid, &all, 2)?;
        shoal_command(bed, &format!("service update --quiet --env-add V={version} {labels} web"))?;
        if !labels.is_empty() {
            sleep(secs(2));
            shoal_command(bed, "service promote --quiet web")?;
            bed.wait_running("web.canary", 0, TIMEOUT)?;
        }
        bed.wait_running("web", 4, TIMEOUT)?;
        let report = load.stop()?;
        println!(
            "{name}: {} of {} requests failed {:?}",
            report.errors.len(),
            report.requests(),
            &report.errors[..report.errors.len().min(3)]
        );
    }
    Ok(())
}

/// The time from a change in a container until all ingresses follow. It includes up to one probe period of 100 ms.
fn readiness(bed: &Testbed) -> Result<()> {
    create(
        bed,
        &format!(
            "--replicas 2 {PROBE} --container-label shoal.probe.ready.period=100ms --container-label shoal.probe.ready.failures=1"
        ),
    )?;
    let running = bed.running("web");
    let (host, first) = running
        .containers()
        .find(|(_, container)| container.slot == Some(1))
        .context("no replica")?;
    let (mut removals, mut returns) = (Vec::new(), Vec::new());
    for round in 0..2 * ROUNDS {
        let (is_removal, mut changed) = (round % 2 == 0, Instant::now());
        let responses = record(bed, || {
            // The command runs between these two instants, so the earlier one gives an upper bound.
            changed = Instant::now();
            bed.host(host).docker([
                "exec",
                &first.id,
                if is_removal { "rm" } else { "touch" },
                "/www/ready",
            ])?;
            sleep(secs(2));
            Ok(())
        })?;
        let served = || responses.iter().enumerate().filter(|(_, (_, text))| text.ends_with("1.1"));
        let (times, at) = if is_removal {
            (&mut removals, served().next_back().map(|(_, (at, _))| *at))
        } else {
            let first_on =
                |ingress| served().find(|(index, _)| index % 3 == ingress).map(|(_, (at, _))| *at);
            (
                &mut returns,
                (0..3)
                    .map(first_on)
                    .collect::<Option<Vec<_>>>()
                    .and_then(|all| all.into_iter().max()),
            )
        };
        times.push(
            at.context("an ingress never used the replica")?.saturating_duration_since(changed),
        );
    }
    println!("unready until no ingress uses it: {}", summarize(&removals));
    println!("ready until all ingresses use it: {}", summarize(&returns));
    Ok(())
}

/// The time from the first to the last error of a canary that gets a tenth of the requests.
fn rollback(bed: &Testbed) -> Result<()> {
    create(
        bed,
        &format!("--replicas 3 {PROBE} --label shoal.canary=10% --label shoal.canary.watch=5m"),
    )?;
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let responses = record(bed, || {
            shoal_command(bed, "service update --detach --env-add V=broken web")?;
            bed.wait_output(0, &["service", "inspect", "web"], "rollback_completed", TIMEOUT)?;
            bed.wait_running("web.canary", 0, TIMEOUT)
        })?;
        let errors = Vec::from_iter(
            responses.iter().filter(|(_, text)| text.contains("500")).map(|(at, _)| *at),
        );
        let (first, last) =
            errors.first().zip(errors.last()).context("the canary got no request")?;
        times.push(*last - *first);
    }
    println!("first to last error of a broken canary: {}", summarize(&times));
    Ok(())
}

/// The latency of the first request, and its part outside the engine's creation and start of the container.
fn wakeup(bed: &Testbed) -> Result<()> {
    create(bed, "--replicas 0")?;
    let (pid, targets) = targets(bed, worker::PORT)?;
    let (mut totals, mut overheads) = (Vec::new(), Vec::new());
    for target in targets.iter().cycle().take(ROUNDS) {
        shoal_command(bed, "service rm web")?;
        bed.wait_running("web", 0, TIMEOUT)?;
        create(bed, "--detach --replicas 0 --label shoal.scale=0..1")?;
        let events = bed.watch();
        sleep(secs(3));
        let sent = watch::now();
        let (status, body) = load::get(pid, *target, "web", "/")?;
        let total = watch::now() - sent;
        ensure!(status.contains("200"), "{status}: {body}");
        sleep(secs(1));
        let at = |kind| events.of("web", kind).first().map(|event| event.at).context("no event");
        totals.push(total);
        overheads.push(total.saturating_sub(at(EventKind::Started)? - at(EventKind::Created)?));
    }
    println!("first request to a sleeping service: {}", summarize(&totals));
    println!(
        "without the time from the container's creation to its start: {}",
        summarize(&overheads)
    );
    Ok(())
}

/// The CPU time of a node with 100 tasks, without probes and with a probe per task and second.
fn probes(bed: &Testbed) -> Result<()> {
    const WINDOW: Duration = secs(30);
    let process = bed.host(0).shoal_process().context("shoal does not run")?;
    let usage = || -> Result<f64> {
        sleep(secs(10));
        let before = process.cpu_time()?;
        sleep(WINDOW);
        Ok(100.0 * (process.cpu_time()? - before).as_secs_f64() / WINDOW.as_secs_f64())
    };
    let flags = format!("--replicas 100 --constraint node.hostname=={}", bed.host(0).name());
    create(bed, &flags)?;
    let without = usage()?;
    shoal_command(bed, "service rm web")?;
    bed.wait_running("web", 0, TIMEOUT)?;
    create(bed, &format!("{flags} {PROBE} --container-label shoal.probe.ready.period=1s"))?;
    println!(
        "1,000 HTTP probes per 10 s: {:.2}% of a core, and {without:.2}% without them",
        usage()?
    );
    Ok(())
}
