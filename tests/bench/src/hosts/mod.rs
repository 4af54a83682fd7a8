//! `bench hosts`: a large cluster, and failure detection on hosts without idle CPU time.
//!
//! Both run on a [testbed](tests::Testbed), which needs root.

mod busy;
mod large;
mod mock_engine;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use tests::{Options, Testbed, secs};

use crate::support::Setup;

/// Measure large clusters and busy hosts
#[derive(Parser)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    benchmark: Benchmark,
    /// Timing profile [default: wan for large, lan for busy]
    #[arg(long, global = true)]
    profile: Option<String>,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Grow a cluster with a published port, and request the port on the last member
    Large {
        /// Number of members; two cores are enough for 300 with `--batch 5`
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(3..=969))]
        nodes: u16,
        /// Number of nodes that join at the same time
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
        batch: u16,
        /// Do not give joining nodes and their seed priority, so that they starve in a large cluster
        #[arg(long)]
        equal_shares: bool,
    },
    /// Keep every core busy with replicas, and count verdicts and failovers
    Busy {
        /// Number of hosts
        #[arg(long, default_value_t = 5)]
        hosts: usize,
        /// Busy loops per core of this machine, each in its own replica
        #[arg(long, default_value_t = 10)]
        loops: usize,
        /// Seconds to watch
        #[arg(long, default_value_t = 300)]
        seconds: u64,
    },
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let Arguments { benchmark, profile } = arguments;
    let shoal = setup.require_binary()?;
    let shoal = shoal.canonicalize().with_context(|| format!("{}", shoal.display()))?;
    println!("shoal is {}", shoal.display());
    let testbed = |hosts: usize, default: &str| {
        Testbed::with(Options {
            shoal: Some(shoal.clone()),
            profile: profile.clone().or_else(|| Some(default.to_owned())),
            flags: ["--rebalance", "false"].map(String::from).to_vec(),
            ..Options::hosts(hosts)
        })
    };
    match benchmark {
        Benchmark::Large { nodes, batch, equal_shares } => {
            large::measure(testbed(large::HOSTS, "wan")?, nodes.into(), batch.into(), equal_shares)
        }
        Benchmark::Busy { hosts, loops, seconds } => {
            busy::measure(testbed(hosts, "lan")?, loops, secs(seconds))
        }
    }
}

/// Counts how often the nodes with these logs declared a member down, and how often unstable.
fn count_verdicts(logs: impl Iterator<Item = impl AsRef<Path>>) -> Result<(usize, usize)> {
    let (mut down, mut unstable) = (0, 0);
    for log in logs {
        let text = fs::read_to_string(log)?;
        // Every node logs the arrival of its peers. This check notices a change of the format.
        anyhow::ensure!(text.contains(" to=Alive "), "a node's log has no member states");
        down += text.matches(" to=Down ").count();
        unstable += text.matches(" to=Unstable ").count();
    }
    Ok((down, unstable))
}
