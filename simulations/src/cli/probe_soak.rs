//! `probe-soak`: tests the failure detector for false positives over hours of probing on lossy links.

use clap::Args;

use super::{CommandStatus, parse_percent, speed};
use crate::kernel::time::Span;
use crate::workloads::membership::{ProbeSoakSpec, run_probe_soak};

#[derive(Args, Clone, Debug)]
pub struct ProbeSoakFlags {
    /// Number of hosts.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(2..=10_000))]
    hosts: u32,
    /// Simulated duration in hours.
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    hours: u32,
    /// Message loss rate on every link.
    #[arg(long, default_value = "5%", value_parser = parse_percent)]
    loss: u32,
    /// Percentage of hosts with degraded links.
    #[arg(long = "degraded-hosts", default_value = "1%", value_parser = parse_percent)]
    degraded_hosts: u32,
    /// Message loss rate to and from hosts with degraded links.
    #[arg(long = "degraded-loss", default_value = "20%")]
    #[arg(value_parser = parse_percent)]
    degraded_loss: u32,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

pub(super) fn run(flags: &ProbeSoakFlags) -> CommandStatus {
    let spec = ProbeSoakSpec {
        seed: flags.seed,
        hosts: flags.hosts,
        duration: Span::secs(u64::from(flags.hours) * 3600),
        loss: flags.loss,
        degraded_hosts: flags.degraded_hosts,
        degraded_loss: flags.degraded_loss,
        crash: None,
    };
    let started = std::time::Instant::now();
    let report = run_probe_soak(&spec);
    let per_million = report.failed_probes * 1_000_000 / report.probes.max(1);
    outln!(
        "{} hosts, {} of them with degraded links, {} hours",
        report.hosts,
        report.degraded_hosts,
        flags.hours
    );
    outln!("  probes                    {}", report.probes);
    outln!("  messages simulated         {}", report.messages);
    outln!("  probes that failed        {} ({per_million} in a million)", report.failed_probes);
    outln!("  edges reported down       {}", report.edges_down);
    outln!("  unstable verdicts         {}", report.unstable);
    outln!("  false verdicts            {}", report.false_verdicts);
    outln!("  {}", speed(report.duration, started.elapsed()));
    outln!("seed {} violations {}", flags.seed, report.false_verdicts);
    CommandStatus::from_violations(report.false_verdicts)
}
