//! The command line of `shoal-simulate`.

#![allow(clippy::print_stderr, reason = "command-line output")]

/// Prints a line to stdout.
macro_rules! outln {
    ($($text:tt)*) => { $crate::cli::print_line(format_args!($($text)*)) };
}

mod compare;
mod fidelity;
mod fleet;
pub mod launcher;
mod membership_only;
mod outage;
mod output;
mod probe_soak;
mod random;
mod replay;
mod run_flags;
mod scenario;
mod soak;
mod watch;
mod watch_flags;

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::time::Duration;

use clap::{Parser, Subcommand};

use crate::kernel::time::Span;
use crate::metrics;
use crate::metrics::Outcome;
use crate::models::gossip::GossipTiming;
use crate::workloads::membership;
use crate::workloads::scenario::from_cluster::ClusterResponses;
use crate::world::Fidelity;

/// Simulate clusters in virtual time, running shoal's own code under injected faults, reproducibly from a seed.
#[derive(Parser, Clone, Debug)]
#[command(name = "shoal-simulate", version = launcher::VERSION.as_str())]
pub struct Cli {
    #[command(flatten)]
    pub node: launcher::NodeFlags,
    #[command(subcommand)]
    pub command: Simulate,
}

/// The command with which the user starts the simulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// `cargo run`, in a source checkout.
    Cargo,
    /// `shoal simulate`.
    Shoal,
}

impl Program {
    /// Returns [`Self::Cargo`] if this binary was started directly from cargo's target directory.
    pub fn detect() -> Self {
        let is_in_target_directory = std::env::current_exe()
            .is_ok_and(|binary| binary.with_file_name(".cargo-lock").exists());
        if is_in_target_directory && !launcher::is_launched_by_shoal() {
            Self::Cargo
        } else {
            Self::Shoal
        }
    }

    /// Returns the prefix of a replay command line.
    pub fn replay_prefix(self) -> &'static str {
        match self {
            Self::Cargo => "cargo run --release -p simulations --",
            Self::Shoal => "shoal simulate",
        }
    }
}

/// The exit status of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommandStatus {
    /// The command succeeded and found no problems.
    Success,
    /// Checks found violations, or a comparison found a regression. The details have been printed.
    Failure,
    /// The command could not be carried out. The reason has been printed.
    Error,
}

impl From<CommandStatus> for std::process::ExitCode {
    fn from(status: CommandStatus) -> Self {
        Self::from(match status {
            CommandStatus::Success => 0,
            CommandStatus::Failure => 1,
            CommandStatus::Error => 2,
        })
    }
}

impl CommandStatus {
    fn from_violations(violations: u64) -> Self {
        if violations == 0 { Self::Success } else { Self::Failure }
    }
}

#[derive(Subcommand, Clone, Debug)]
pub enum Simulate {
    /// Run replicas on a cluster, then crash a fraction of its hosts at once.
    Run(outage::RunFlags),
    /// Run a random cluster, workload and fault schedule for each seed, with all checks enabled.
    Random(random::RandomFlags),
    /// Run a scenario: a cluster, a timeline of faults and commands, and expectations.
    Scenario(scenario::ScenarioFlags),
    /// List the built-in scenarios.
    Scenarios {
        /// Include each scenario's description and what to look for.
        #[arg(long)]
        full: bool,
        /// Print the scenario file reference instead: all keys and actions.
        #[arg(long, conflicts_with = "full")]
        keys: bool,
    },
    /// Compare the metrics of two runs; exit with 1 if the later run regressed.
    Compare(compare::CompareFlags),
    /// Run random seeds on all CPUs until interrupted; shrink each failure and write it to a directory.
    Soak(soak::SoakFlags),
    /// Replay a schedule file written by `soak` or `random --schedules`.
    Replay(replay::ReplayFlags),
    /// Check that the gossip model agrees with real chitchat.
    Fidelity(fidelity::FidelityFlags),
    /// Test the failure detector for false positives over hours of probing on lossy links.
    ProbeSoak(probe_soak::ProbeSoakFlags),
    /// Crash a fraction of a very large cluster, simulated with real nodes that share their cluster state.
    Fleet(fleet::FleetFlags),
    /// Compare autoscaling with Kubernetes' default autoscaler.
    Scaling,
    /// Measure membership without services: propagation delay, failure detection time and traffic.
    Membership(membership::Args),
}

impl Simulate {
    /// Returns the seed for chitchat's randomness, used with real gossip.
    pub fn seed(&self) -> u64 {
        match self {
            Self::Run(flags) => flags.seed,
            Self::Membership(args) => args.seed,
            Self::Fidelity(flags) => flags.seed,
            Self::Scenario(flags) => flags.seed(),
            Self::Fleet(flags) => flags.seed,
            _ => 0,
        }
    }

    /// Returns whether a running cluster must be queried first.
    pub fn needs_cluster(&self) -> bool {
        matches!(self, Self::Scenario(flags) if flags.from_cluster)
    }
}

/// Runs a subcommand and prints its results. `cluster` holds the responses of a running cluster, if one was queried.
pub fn run(
    command: Simulate,
    program: Program,
    cluster: Option<&ClusterResponses>,
) -> CommandStatus {
    match command {
        Simulate::Run(flags) => outage::run(&flags, program),
        Simulate::Random(flags) => random::run(&flags, program),
        Simulate::Scenario(flags) => scenario::run(&flags, program, cluster),
        Simulate::Scenarios { keys: true, .. } => {
            outln!("{}", crate::workloads::scenario::library::keys());
            CommandStatus::Success
        }
        Simulate::Scenarios { full, .. } => scenario::list(full),
        Simulate::Compare(flags) => compare::run(&flags),
        Simulate::Soak(flags) => soak::run(&flags, program),
        Simulate::Replay(flags) => replay::run(&flags, program),
        Simulate::Fidelity(flags) => fidelity::run(&flags),
        Simulate::ProbeSoak(flags) => probe_soak::run(&flags),
        Simulate::Fleet(flags) => fleet::run(&flags, program),
        Simulate::Scaling => {
            outln!("{}", crate::workloads::scaling::table());
            CommandStatus::Success
        }
        Simulate::Membership(args) => membership_only::run(&args),
    }
}

/// Prints a line, exiting immediately on a broken pipe (as with `| head`) to avoid computing unread output.
fn print_line(line: std::fmt::Arguments<'_>) {
    let Err(error) = writeln!(std::io::stdout(), "{line}") else { return };
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(0);
    }
    eprintln!("cannot write the output: {error}");
    std::process::exit(2);
}

/// Parses the value of `--gossip`.
fn parse_fidelity(word: &str) -> Fidelity {
    if word == "real" { Fidelity::Real } else { Fidelity::Modelled(GossipTiming::default()) }
}

/// Runs the same command in two consecutive processes and compares their last lines. tokio numbers its runtimes per
/// process, so a second run in this process would get different random numbers.
fn run_twice() -> CommandStatus {
    let (first, second) = match (rerun(), rerun()) {
        (Ok(first), Ok(second)) => (first, second),
        (Err(error), _) | (_, Err(error)) => {
            outln!("the simulator could not re-execute itself: {error}; nothing was compared");
            return CommandStatus::Error;
        }
    };
    outln!("{}", first.0.trim_end());
    let last = |text: &str| text.lines().last().unwrap_or_default().to_owned();
    let (one, other) = (last(&first.0), last(&second.0));
    if one != other {
        outln!("not deterministic: the second run ended with\n{other}");
        return CommandStatus::Failure;
    }
    if first.1 && second.1 { CommandStatus::Success } else { CommandStatus::Failure }
}

/// Reruns the current command without `--twice`. Returns its stdout and whether it succeeded.
fn rerun() -> std::io::Result<(String, bool)> {
    let args = std::env::args_os().skip(1).filter(|arg| arg != "--twice");
    let output = std::process::Command::new(std::env::current_exe()?)
        .args(args)
        .stderr(std::process::Stdio::inherit())
        .output()?;
    Ok((String::from_utf8_lossy(&output.stdout).into_owned(), output.status.success()))
}

/// Totals over runs: simulated host time, and injected faults by kind.
#[derive(Clone, Debug, Default)]
struct RunTotals {
    host_us: u64,
    run_us: u64,
    faults: BTreeMap<String, u64>,
}

impl RunTotals {
    fn add(&mut self, outcome: &Outcome) {
        self.host_us += outcome.hosts as u64 * outcome.lasted.0;
        self.run_us += outcome.lasted.0;
        for (kind, count) in &outcome.metrics.faults_by_kind {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
    }

    /// Formats the simulation speed.
    fn speed(&self, real: Duration) -> String {
        speed(Span(self.run_us), real)
    }
}

/// Formats simulated time relative to wall-clock time.
fn speed(simulated: Span, real: Duration) -> String {
    let hours = simulated.as_ms() as f64 / 3_600_000.0;
    let speed = metrics::SimSpeed::of(simulated, real).hours_per_second;
    let seconds = real.as_secs_f64();
    format!("{hours:.3} simulated hours in {seconds:.1} s: {speed} hours per second")
}

impl std::fmt::Display for RunTotals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tenths = self.host_us / 360_000_000;
        let all: u64 = self.faults.values().sum();
        writeln!(f, "{}.{} simulated node-hours, {all} faults:", tenths / 10, tenths % 10)?;
        let kinds: Vec<String> =
            self.faults.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        write!(f, "  {}", kinds.join(", "))
    }
}

/// Parses a percentage into per mille.
fn parse_percent(text: &str) -> Result<u32, String> {
    let number = text.strip_suffix('%').unwrap_or(text);
    let share: u32 = number
        .parse()
        .map_err(|_| format!("'{text}' is not a percentage: expected something like 30%"))?;
    if share > 100 { Err(format!("{share}% exceeds 100%")) } else { Ok(share * 10) }
}

fn print_violations(outcome: &Outcome, program: Program, command_line: &str) {
    for violation in &outcome.violations {
        outln!("  {violation}");
    }
    if outcome.count > 0 {
        outln!(
            "  replay: {} {command_line} --seed {} --verbose",
            program.replay_prefix(),
            outcome.seed
        );
    }
}

fn format_span(span: Option<Span>) -> String {
    span.map_or_else(|| "never".to_owned(), |span| span.to_string())
}

/// Reports an error that ends the command.
fn fail(error: impl std::fmt::Display) -> CommandStatus {
    eprintln!("{error}");
    CommandStatus::Error
}
