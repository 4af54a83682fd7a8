//! `shoal-simulate`, the program that `shoal simulate` runs. Its subcommands are in [`simulations::cli`].

mod randomness;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use simulations::cli::{self, Cli, CommandStatus, Program, launcher};

fn main() -> ExitCode {
    let program = Program::detect();
    let matches = Cli::command().bin_name(program.replay_prefix()).get_matches();
    let Cli { node, command } =
        Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    randomness::reseed(command.seed());
    launcher::warn_if_other_version();
    let cluster = match command.needs_cluster().then(|| node.fetch_cluster()).transpose() {
        Ok(cluster) => cluster,
        Err(code) => return code,
    };
    // A panic is a failed assertion of the simulated code. Its message has been printed.
    let status = catch_unwind(AssertUnwindSafe(|| cli::run(command, program, cluster.as_ref())));
    status.unwrap_or(CommandStatus::Failure).into()
}
