//! `shoal simulate`: replaces this process with the program `shoal-simulate`.
//!
//! The simulator is a separate program because it takes long to compile and needs tokio's `test-util`. It parses all
//! arguments itself. It has no API client, so for `--from-cluster` it runs `shoal simulate --query PATH`. The other side
//! of this interface is `simulations/src/cli/launcher.rs`.

use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use membership::wire::PROTOCOL_VERSION;

use crate::SHOAL_VERSION;
use crate::exit::{Failure, Outcome};
use crate::host::{Failover, Selection};

pub(crate) const SIMULATOR: &str = "shoal-simulate";
/// For shell completion only.
const SUBCOMMANDS: &str = "run random scenario scenarios compare soak replay fidelity probe-soak fleet scaling membership";
const NOT_INSTALLED: &str = "\
the simulator is a separate program, shoal-simulate, which is neither beside shoal nor on the PATH. Install it in one of these ways:
  on the hosts of a cluster:  shoal node upgrade --from RELEASE
  on another Linux machine:   sh RELEASE/install.sh --client DIRECTORY RELEASE
  from a source checkout:     cargo install --locked --path simulations";

#[derive(Args, Clone, Debug)]
pub(crate) struct SimulateFlags {
    /// Print the node's response to a GET request
    #[arg(long, hide = true, value_name = "PATH", conflicts_with = "arguments")]
    query: Option<String>,
    /// A command of the program shoal-simulate, and its options; `shoal simulate --help` describes them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    arguments: Vec<OsString>,
}

/// Does not return if the simulator starts. It inherits the terminal and the process id, and so receives all signals.
pub(crate) async fn run(selection: &Selection, flags: SimulateFlags) -> Outcome {
    if let Some(path) = flags.query {
        let response = selection.connect(Failover::AtStart).await?.get(&path).await?;
        // `print_line` would escape characters for a terminal.
        return writeln!(std::io::stdout(), "{response}")
            .map_err(|error| Failure::from_output_error(&error));
    }
    let shoal = std::env::current_exe()
        .map_err(|error| Failure::usage(format!("cannot find the shoal binary: {error}")))?;
    let simulator = find_beside(&shoal).or_else(find_beside_link).unwrap_or(SIMULATOR.into());
    let error = Command::new(&simulator)
        .args(flags.arguments)
        .env("SHOAL_LAUNCHER", shoal)
        .env("SHOAL_LAUNCHER_VERSION", format!("{SHOAL_VERSION} (protocol {PROTOCOL_VERSION})"))
        .envs(selection.host().map(|address| ("SHOAL_HOST", address)))
        .envs(selection.context().map(|context| ("SHOAL_CONTEXT", context)))
        .exec();
    // Exit code 1 would mean that a simulation found a violation.
    Err(Failure::usage(match error.kind() {
        ErrorKind::NotFound => NOT_INSTALLED.to_owned(),
        _ => format!("cannot run {}: {error}", simulator.display()),
    }))
}

/// Returns the simulator in the directory of a shoal binary, after following symlinks to that binary.
pub(crate) fn find_beside(binary: &Path) -> Option<PathBuf> {
    let simulator = binary.canonicalize().ok()?.with_file_name(SIMULATOR);
    simulator.is_file().then_some(simulator)
}

/// Returns the simulator beside the symlink through which shoal was started. A link on the PATH needs no search.
fn find_beside_link() -> Option<PathBuf> {
    let link = PathBuf::from(std::env::args_os().next()?);
    let simulator = link.with_file_name(SIMULATOR);
    (link.components().count() > 1 && simulator.is_file()).then_some(simulator)
}

/// Replaces the definition of `shoal simulate` with one that lists the simulator's subcommands.
pub(crate) fn for_completion(command: clap::Command) -> clap::Command {
    clap::Command::new("simulate")
        .about(command.get_about().cloned().unwrap_or_default())
        .subcommands(SUBCOMMANDS.split(' ').map(clap::Command::new))
}
