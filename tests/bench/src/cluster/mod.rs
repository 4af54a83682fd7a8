//! `bench cluster`: shoal, Docker Swarm and the bare engine on the same three hosts, in one run.
//!
//! Absolute times depend on the machine, so only ratios within a run are meaningful. The systems take turns (bare,
//! swarm, shoal, bare, …) on fresh, identical hosts, and medians are compared. All times come from engine events, never
//! from an orchestrator's own reports.

mod bare;
mod measure;
mod report;
mod shoal;
mod swarm;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use tests::{Options, Testbed};

use self::measure::{Plan, System};
use crate::support::{Setup, write_json};

/// Compare shoal with Swarm and the bare engine on real hosts of this machine.
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Measurements per system; use an odd number for medians.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Replicas of the service.
    #[arg(long, default_value_t = 100)]
    replicas: usize,
    /// Number of hosts.
    #[arg(long, default_value_t = 3)]
    hosts: usize,
    /// Systems to measure, in order [default: all; shoal only if its binary is found].
    #[arg(long, value_enum, value_delimiter = ',')]
    systems: Vec<SystemName>,
    /// Concurrent calls per engine, for `bare`. Four to eight saturate the machine.
    #[arg(long, default_value_t = 6)]
    concurrency: usize,
    /// Only measure creation; skip the crashes.
    #[arg(long)]
    no_crash: bool,
    /// `--profile` of shoal.
    #[arg(long, default_value = "lan")]
    profile: String,
    /// Write all results to this file as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SystemName {
    Bare,
    Swarm,
    Shoal,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let binary = setup.binary();
    let mut names = arguments.systems.clone();
    if names.is_empty() {
        names = vec![SystemName::Bare, SystemName::Swarm];
        match &binary {
            Some(path) => {
                println!("shoal is {}", path.display());
                names.push(SystemName::Shoal);
            }
            None => println!("no shoal binary found: only bare and swarm are measured"),
        }
    }
    let systems: Vec<Box<dyn System>> = names
        .iter()
        .map(|name| -> Box<dyn System> {
            match name {
                SystemName::Bare => {
                    Box::new(bare::Bare { concurrency: arguments.concurrency.max(1) })
                }
                SystemName::Swarm => Box::new(swarm::Swarm),
                SystemName::Shoal => Box::new(shoal::Shoal),
            }
        })
        .collect();
    let plan = Plan { replicas: arguments.replicas, crash: !arguments.no_crash };
    let mut report = report::Report::new(arguments.replicas, arguments.hosts);
    for round in 1..=arguments.rounds {
        for system in &systems {
            let options = Options {
                shoal: binary.clone(),
                profile: Some(arguments.profile.clone()),
                ..Options::hosts(arguments.hosts)
            };
            let mut bed = Testbed::with(options)?;
            let metrics = measure::measure(&mut bed, system.as_ref(), &plan)
                .with_context(|| format!("round {round}, {}", system.name()))?;
            println!("round {round}, {}: {metrics}", system.name());
            report.add(system.name(), metrics);
            bed.done()?;
        }
    }
    println!("\n{report}");
    write_json(arguments.json, &report)?;
    Ok(())
}
