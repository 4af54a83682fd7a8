//! `fidelity`: compares the gossip model with real chitchat.

use clap::Args;

use super::CommandStatus;
use crate::workloads::fidelity::{MARGIN_MS, MARGIN_PERCENT, compare};

#[derive(Args, Clone, Debug)]
pub struct FidelityFlags {
    /// Number of hosts.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(3..=300))]
    hosts: u16,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Output format.
    #[arg(long, value_parser = ["table", "json"])]
    format: Option<String>,
}

pub(super) fn run(flags: &FidelityFlags) -> CommandStatus {
    let comparison = compare(flags.hosts.into(), flags.seed);
    if flags.format.as_deref() == Some("json") {
        match serde_json::to_string_pretty(&comparison) {
            Ok(text) => outln!("{text}"),
            Err(error) => {
                outln!("cannot serialize the metrics as JSON: {error}");
                return CommandStatus::Error;
            }
        }
    } else {
        outln!("{} hosts, seed {}: real chitchat vs. the model", comparison.hosts, comparison.seed);
        for pair in &comparison.pairs {
            let show = |value: Option<u64>| value.map_or("never".to_owned(), |v| v.to_string());
            let marker = if pair.agree { "" } else { "  DIFFERS" };
            let (real, modelled) = (show(pair.real), show(pair.modelled));
            outln!("  {:<44} {real:>9} {modelled:>9} {}{marker}", pair.metric, pair.unit);
        }
        outln!(
            "values agree if they differ by at most {MARGIN_PERCENT}%, or by {MARGIN_MS} ms for times"
        );
    }
    if comparison.agrees() { CommandStatus::Success } else { CommandStatus::Failure }
}
