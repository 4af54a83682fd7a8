//! `cargo run --release -p tests --bin bench kubernetes`: the costs of the Kubernetes API on three real hosts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use serde_json::{Value, json};
use tests::image::BUSYBOX;
use tests::kubernetes::Workstation;
use tests::load::percentile;
use tests::{Testbed, secs, wait_for, watch};

use crate::support::Setup;

const TIMEOUT: Duration = secs(60);
const DEPLOYMENTS: &str = "/kubernetes/apis/apps/v1/namespaces/default/deployments";

/// Compare pods with Swarm services, and time kubectl. SHOAL_BIN names the binary, and kubectl must be on the PATH
#[derive(Parser)]
pub(crate) struct Arguments {
    /// The number of starts, failovers and requests
    #[arg(long, default_value_t = 6)]
    rounds: usize,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let Arguments { rounds } = arguments;
    let mut bed = Testbed::with(setup.options(3))?;
    let workstation = Workstation::set_up(&mut bed)?;
    post(&bed, DEPLOYMENTS, &deployment("first", 3, &Value::Null))?;
    bed.wait_running("default_first", 3, TIMEOUT)?;
    let (mut starts, mut failovers) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    for round in 0..2 * rounds {
        let [start, failover] =
            start_and_fail_over(&mut bed, &format!("round{round}"), round % 2 == 0)?;
        starts[round % 2].push(start);
        failovers[round % 2].push(failover);
    }
    for (name, times) in [("start", starts), ("failover", failovers)] {
        let [pod, service] = times.map(|times| percentile(&times, 50));
        println!(
            "{name}: pod {pod:.2?}, service {service:.2?}, ratio {:.2}",
            pod.div_duration_f64(service)
        );
    }

    // kubectl's own start is included in both times.
    let time = |command: &str| {
        let started = Instant::now();
        workstation.play(&bed, command).map(|()| started.elapsed())
    };
    let watched = (0..rounds).map(|round| {
        let script = format!(
            "exec 3< <(exec kubectl --kubeconfig h1.kubeconfig get configmaps --watch-only -o name); trap \"kill $!\" EXIT; sleep 1
            from=$(date +%s%N); kubectl create configmap round{round} >/dev/null; read -u 3; echo $(($(date +%s%N) - from))"
        );
        Ok(Duration::from_nanos(workstation.run(&bed, &script)?.1.trim().parse()?))
    });
    println!(
        "a write until a watcher on another node prints it: {:.0?}",
        percentile(&watched.collect::<Result<Vec<_>>>()?, 50)
    );
    for index in 0..100 {
        post(
            &bed,
            DEPLOYMENTS,
            &deployment(&format!("pending{index}"), 10, &json!({ "absent": "label" })),
        )?;
    }
    let lists = (0..rounds).map(|_| time("$ test $(kubectl get pods | grep -c pending) = 1000"));
    println!(
        "kubectl get pods with 1,000 pending pods: {:.0?}",
        percentile(&lists.collect::<Result<Vec<_>>>()?, 50)
    );
    bed.done()
}

fn post(bed: &Testbed, path: &str, body: &Value) -> Result<()> {
    let (socket, url) =
        (bed.host(0).shoal_api().url().replace("unix://", ""), format!("http://localhost{path}"));
    tests::run::tool(["curl", "-sf", "--unix-socket", &socket, "--json", &body.to_string(), &url])
        .map(drop)
}

fn deployment(name: &str, replicas: usize, node_selector: &Value) -> Value {
    let container = json!({ "name": "main", "image": BUSYBOX, "command": ["sleep", "1d"] });
    let pod = json!({ "containers": [container], "terminationGracePeriodSeconds": 0, "nodeSelector": node_selector });
    let template = json!({ "metadata": { "labels": { "app": name } }, "spec": pod });
    json!({ "metadata": { "name": name }, "spec": { "replicas": replicas, "selector": { "matchLabels": { "app": name } }, "template": template } })
}

/// Starts three replicas on the pods' network, and crashes a host. Returns the time until all run, for both.
fn start_and_fail_over(bed: &mut Testbed, name: &str, is_pod: bool) -> Result<[Duration; 2]> {
    let (service, events, from) = (format!("default_{name}"), bed.watch(), watch::now());
    if is_pod {
        post(bed, DEPLOYMENTS, &deployment(name, 3, &Value::Null))?;
    } else {
        let container =
            json!({ "Image": BUSYBOX, "Command": ["sleep", "1d"], "StopSignal": "SIGKILL" });
        let task = json!({ "ContainerSpec": container, "Networks": [{ "Target": "kubernetes" }] });
        post(
            bed,
            "/services/create",
            &json!({ "Name": service, "TaskTemplate": task, "Mode": { "Replicated": { "Replicas": 3 } } }),
        )?;
    }
    let when_running = |hosts: &[usize]| {
        wait_for("three replicas", TIMEOUT, || {
            events.when_running(&service, hosts, &BTreeSet::new(), 3).context("fewer are running")
        })
    };
    let started = when_running(&[0, 1, 2])?.saturating_sub(from);
    bed.wait_running(&service, 3, TIMEOUT)?;
    let lost = bed
        .running(&service)
        .containers()
        .map(|placed| placed.0)
        .max()
        .context("no replica runs")?;
    let from = watch::now();
    bed.crash(lost)?;
    let replaced = when_running(&bed.running_hosts())?.saturating_sub(from);
    bed.host(0).shoal(["service", "rm", &service])?;
    bed.restart(lost)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    Ok([started, replaced])
}
