//! The simulator as a standalone binary. Its subcommands are in [`simulations::cli`] and match those of `shoal
//! simulate`.

mod randomness;

use clap::Parser;
use simulations::cli::{self, Simulate};

/// Simulate clusters in virtual time, running shoal's own code under injected faults, reproducibly from a seed.
#[derive(Parser)]
#[command(name = "simulations")]
struct Cli {
    #[command(subcommand)]
    command: Simulate,
}

fn main() -> std::process::ExitCode {
    let command = Cli::parse().command;
    randomness::reseed(command.seed());
    cli::run(command, cli::Program::Simulations, None).into()
}
