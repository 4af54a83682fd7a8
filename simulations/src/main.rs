//! The simulator as a standalone binary. Its subcommands are in [`simulations::command`] and match those of `shoal
//! simulate`.

mod randomness;

use clap::Parser;
use simulations::command::{self, Simulate};

/// Simulate clusters in virtual time, running shoal's own code under injected faults, reproducibly from a seed.
#[derive(Parser)]
#[command(name = "simulations")]
struct Cli {
    #[command(subcommand)]
    what: Simulate,
}

fn main() -> std::process::ExitCode {
    let what = Cli::parse().what;
    randomness::reseed(what.seed());
    command::run(what, command::Program::Simulations, None).into()
}
