//! `shoal demo`: runs a cluster on this machine and shows it recovering from a host failure.
//!
//! The nodes are child processes of this binary, on loopback addresses and in a temporary directory. The demo spreads a
//! service over them, silently kills one node with all its tasks, and measures the recovery by polling a surviving
//! node. It cleans up on exit, including after Ctrl-C, SIGTERM or a panic. Only a SIGKILL of the demo itself leaves
//! anything behind.

use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::FutureExt;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::cluster::DemoCluster;
use self::runtime::DemoRuntime;
use crate::client::Filters;
use crate::exit::{Failure, Outcome};
use crate::output::{note, stream_line};

mod cluster;
mod crash;
mod image;
mod node;
mod runtime;
mod show;
mod watch;

const SERVICE: &str = "demo";
/// Timeout for the replicas to start initially.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the surviving nodes to run all replicas again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Clone, Debug)]
pub(crate) struct DemoFlags {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=9))]
    nodes: u8,
    /// Number of replicas
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u16).range(1..=200))]
    replicas: u16,
    /// Leave the cluster running at the end
    #[arg(long)]
    keep: bool,
    /// `docker` or `process` [default: docker, if available]
    #[arg(long, value_parser = ["docker", "process"])]
    runtime: Option<String>,
    /// The Docker engine's socket
    #[arg(long, value_name = "ADDRESS", default_value = "unix:///var/run/docker.sock")]
    docker: String,
}

/// How the demo ended.
enum DemoEnd {
    Completed,
    Interrupted(&'static str),
}

pub(crate) async fn run(flags: DemoFlags) -> Outcome {
    // From here on, termination signals are handled so that cleanup runs.
    let mut signals = Signals::listen()?;
    let mut cluster =
        DemoCluster::new(DemoRuntime::choose(&flags.docker, flags.runtime.as_deref()).await?)?;
    let ended = tokio::select! {
        result = AssertUnwindSafe(run_scenario(&flags, &mut cluster)).catch_unwind() => match result {
            Ok(result) => result.map(|()| DemoEnd::Completed),
            Err(_) => Err(Failure::failed("the demo panicked; this is a bug in shoal")),
        },
        signal = signals.next() => Ok(DemoEnd::Interrupted(signal)),
    };
    if flags.keep && matches!(ended, Ok(DemoEnd::Completed)) {
        return cluster.leave_running();
    }
    if let Ok(DemoEnd::Interrupted(signal)) = &ended {
        note(format!("\n{signal}: cleaning up"));
    }
    let cleaned = cluster.clean_up().await;
    match ended {
        Ok(DemoEnd::Completed) => cleaned,
        Ok(DemoEnd::Interrupted(_)) => cleaned
            .and(Err(Failure::not_converged("the demo was interrupted; nothing is left running"))),
        Err(failure) => Err(failure),
    }
}

/// The signals that interrupt the demo.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Signals {
    fn listen() -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|e| Failure::failed(format!("cannot listen for signals: {e}")))
        };
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.hangup.recv() => "SIGHUP",
        }
    }
}

async fn run_scenario(flags: &DemoFlags, cluster: &mut DemoCluster) -> Outcome {
    stream_line(cluster.runtime().introduction(flags.nodes))?;
    let started = Instant::now();
    cluster.start(flags.nodes).await?;
    stream_line(format!(
        "  {} nodes formed a cluster after {}\n",
        flags.nodes,
        seconds(started.elapsed())
    ))?;

    let replicas = flags.replicas;
    stream_line(format!("Creating a service of {replicas} replicas:"))?;
    let started = Instant::now();
    let spec = cluster.runtime().spec(SERVICE, replicas);
    cluster.client()?.post("/services/create", &spec).await?;
    let before = watch::wait_until_running(cluster, usize::from(replicas), START_TIMEOUT).await?;
    stream_line(format!("  all {replicas} running after {}\n", seconds(started.elapsed())))?;
    show::print_placement(&cluster.members(), &before)?;

    let victim = cluster.victim();
    let lost = before.iter().filter(|replica| replica.node == victim.id).count();
    stream_line(format!(
        "\nKilling host {}: its shoal process and {lost} replicas die without notifying the other nodes.",
        victim.name
    ))?;
    let died = cluster.crash(&victim).await?;
    let recovery =
        watch::measure_recovery(cluster, &victim, &before, died, RECOVERY_TIMEOUT).await?;
    show::print_recovery(&recovery, &victim.name, usize::from(replicas), lost)?;
    stream_line("")?;
    show::print_placement(&cluster.members(), &recovery.after)?;
    print_next_steps(flags.keep)
}

fn print_next_steps(keep: bool) -> Outcome {
    if keep {
        return Ok(());
    }
    stream_line("\nKeep the cluster running:  shoal demo --keep")?;
    stream_line("Start your own first node: shoal up")?;
    stream_line("Print its join token:      shoal token")?;
    stream_line("Then, on any node:         shoal service create --name web --replicas 3 IMAGE")?;
    stream_line("Or use the docker CLI:     docker -H unix:///run/shoal/docker.sock service ls")
}

fn seconds(time: Duration) -> String {
    format!("{}.{} s", time.as_secs(), time.subsec_millis() / 100)
}

/// A running replica, as reported by a node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Replica {
    slot: u64,
    task: String,
    node: String,
}

/// A demo node's identity and liveness.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    id: String,
    name: String,
    alive: bool,
}

/// Selects the tasks whose desired state is `running`.
fn desired_tasks() -> Filters {
    Filters::by("service", [SERVICE]).and("desired-state", ["running"])
}
