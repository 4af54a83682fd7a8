//! `soak`: runs seeds on all CPUs until stopped.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clap::Args;

use super::{CommandStatus, Program, RunTotals};
use crate::checks::{Coverage, Floor};
use crate::models::node_factory;
use crate::workloads::soak::{SoakEvent, SoakSpec, soak, summary};

#[derive(Args, Clone, Debug)]
pub struct SoakFlags {
    /// The first seed; by default it is derived from the clock and printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Stop after this many seeds.
    #[arg(long)]
    count: Option<u64>,
    /// Stop after this many seconds (Ctrl-C stops at any time).
    #[arg(long = "for", value_name = "SECONDS")]
    duration_secs: Option<u64>,
    /// Number of parallel runs; defaults to the number of CPUs.
    #[arg(long)]
    threads: Option<usize>,
    /// Minutes of fault injection per run, e.g. for hours of churn; by default derived from the seed.
    #[arg(long)]
    minutes: Option<u64>,
    /// Add this many random mixes of faults to each seed's own, so that more faults coincide.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=16))]
    extra_mixes: u32,
    /// Skip seeds with more hosts than this. Small clusters run faster.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..))]
    max_hosts: Option<u32>,
    /// Skip seeds without hosts behind NAT. Skipped seeds count towards --count.
    #[arg(long)]
    only_nat: bool,
    /// Run every seed (or one in EVERY) twice and compare the traces.
    #[arg(long, value_name = "EVERY", num_args = 0..=1, default_missing_value = "1")]
    twice: Option<u64>,
    /// Maximum number of runs spent on shrinking a failure; 0 disables shrinking.
    #[arg(long, default_value_t = 300)]
    shrink: u32,
    /// Directory for failures: one schedule file each, plus a line in findings.txt.
    #[arg(long = "output-dir", value_name = "DIR", default_value = "findings")]
    output_dir: PathBuf,
    /// Fail if a check judged too few cases. Needs at least 160 seeds.
    #[arg(long)]
    require_coverage: bool,
    /// Print only failures and the totals.
    #[arg(long)]
    quiet: bool,
}

/// Returns a previously unused first seed: milliseconds since the Unix epoch.
fn seed_from_clock() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or_default()
}

pub(super) fn run(flags: &SoakFlags, program: Program) -> CommandStatus {
    let first = flags.seed.unwrap_or_else(seed_from_clock);
    let threads = flags
        .threads
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, std::num::NonZero::get));
    let spec = SoakSpec {
        first,
        count: flags.count,
        duration: flags.duration_secs.map(Duration::from_secs),
        threads,
        fault_secs: flags.minutes.map(|minutes| minutes.saturating_mul(60)),
        extra_mixes: flags.extra_mixes,
        max_hosts: flags.max_hosts,
        only_nat: flags.only_nat,
        shrink_runs: flags.shrink,
        twice: flags.twice,
        dir: Some(flags.output_dir.clone()),
    };
    outln!(
        "starting at seed {first}, {threads} in parallel; to repeat: {} soak --seed {first}",
        program.replay_prefix()
    );
    let started = Instant::now();
    static STOP: AtomicBool = AtomicBool::new(false);
    stop_on_interrupt(&STOP);
    let (mut totals, mut seeds, mut findings) = (RunTotals::default(), 0u64, 0u64);
    let mut coverage = Coverage::default();
    let factory = || node_factory::real(node_factory::settings());
    soak(&spec, &factory, &STOP, |event| match event {
        SoakEvent::Ran(outcome) => {
            totals.add(&outcome);
            coverage.merge(&outcome.coverage);
            seeds += 1;
            if !flags.quiet {
                outln!("{}", outcome.line());
            }
        }
        SoakEvent::Differs { seed, first, second } => {
            findings += 1;
            outln!("seed {seed} is not deterministic: {first} and {second}");
            outln!("  replay: {} random --seed {seed} --twice", program.replay_prefix());
        }
        SoakEvent::Found { seed, check, shrunk, path } => {
            findings += 1;
            outln!("{}", summary(seed, check, &shrunk));
            if flags.minutes.is_none() && flags.extra_mixes == 0 {
                outln!("  replay: {} random --seed {seed} --verbose", program.replay_prefix());
            }
            if let Some(path) = path {
                outln!("  shrunk: {} replay {} --verbose", program.replay_prefix(), path.display());
            }
        }
        SoakEvent::WriteFailed { seed, error } => outln!("seed {seed}: {error}"),
    });
    outln!("{coverage}");
    if flags.require_coverage {
        for shortfall in coverage.shortfalls() {
            findings += 1;
            outln!("{shortfall} in {} seeds", Floor::SEEDS);
        }
    }
    let twice = match flags.twice {
        None => String::new(),
        Some(0 | 1) => ", each run twice".to_owned(),
        Some(every) => format!(", one in {every} run twice"),
    };
    outln!("{seeds} seeds from {first} on{twice}, {findings} findings, {totals}");
    outln!("{}", totals.speed(started.elapsed()));
    CommandStatus::from_violations(findings)
}

/// Sets `stop` on the first interrupt, so that no new seed starts. A second interrupt exits immediately.
fn stop_on_interrupt(stop: &'static AtomicBool) {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        let Ok(runtime) = runtime else { return };
        let interrupted = runtime.block_on(tokio::signal::ctrl_c());
        if interrupted.is_ok() {
            stop.store(true, Ordering::Relaxed);
            outln!("stopping after the runs in progress (press Ctrl-C again to exit now)");
            let _ = runtime.block_on(tokio::signal::ctrl_c());
            std::process::exit(130);
        }
    });
}
