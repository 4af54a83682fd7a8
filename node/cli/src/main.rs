//! The `shoal` binary: both the node and its command-line client.
//!
//! `up` and `demo` run nodes, and `doctor` also works without one. Every other command is a client of a node, and uses
//! only its HTTP API. Exit codes are documented in [`exit`] and in `shoal --help`.

use std::path::Path;
use std::process::ExitCode;

use clap::Parser;

mod access;
mod age;
#[cfg(test)]
mod cli_reference;
mod client;
mod command_line;
mod configs;
mod conflicts;
mod dashboard;
mod demo;
mod doctor;
mod escape;
mod exec;
mod exit;
mod explain;
mod host;
mod hosts;
mod import;
mod join;
mod json;
mod leave;
mod logging;
mod maintenance;
mod networks;
mod nodes;
mod output;
mod plan;
mod plan_table;
mod remote;
mod secret_input;
mod service;
mod sharing;
mod simulate;
mod status;
mod token;
mod top;
mod trust;
mod up;
mod volumes;

/// Maximum number of worker threads, regardless of CPU count. Their work (the API, engine calls) is IO-bound, and the
/// CPUs are meant for containers.
const MAX_THREADS: usize = 4;

fn main() -> ExitCode {
    // Internal helper processes, started only by a node.
    let mut arguments = std::env::args_os().skip(1);
    match arguments.next() {
        Some(first) if first == shoal_volumes::GUARD => return shoal_volume_sync::guard_main(),
        Some(first) if first == shoal_volumes::KEEPER => {
            let dir = arguments.next().unwrap_or_default();
            return shoal_volume_sync::keeper_main(Path::new(&dir));
        }
        _ => {}
    }
    // On invalid usage, clap prints its message and exits with code 2.
    let cli = command_line::Cli::parse();
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = match builder.worker_threads(threads).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::note(format!("shoal cannot start its threads: {error}"));
            return ExitCode::from(exit::Code::Failed);
        }
    };
    match runtime.block_on(command_line::run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !matches!(failure.code, exit::Code::BrokenPipe | exit::Code::Command(_)) {
                output::note(format!("shoal: {failure}"));
            }
            ExitCode::from(failure.code)
        }
    }
}
