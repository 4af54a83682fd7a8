//! The `shoal` binary: both the node and its command-line client.
//!
//! `up` and `demo` run nodes, and `doctor` also works without one. Every other command is a client of a node, and uses
//! only its HTTP API. Exit codes are documented in [`exit`] and in `shoal --help`.
//!
//! Without the feature `node`, this is the client-only build, which cannot run a node and also builds for macOS.

use std::process::ExitCode;
use std::time::Duration;

use shoal_client::{self as client, children, relay, tunnel};

mod access;
mod addresses;
mod age;
#[cfg(all(feature = "node", target_env = "gnu"))]
mod allocator;
mod assets;
mod backup;
#[cfg(test)]
mod cli_reference;
#[cfg(not(feature = "node"))]
mod client_only;
mod clusters;
mod command_line;
mod conflicts;
mod contexts;
mod copy;
mod dashboard;
#[cfg(feature = "node")]
mod demo;
mod deploy;
mod doctor;
mod escape;
mod events;
mod exec;
mod exit;
mod explain;
mod help;
mod host;
mod hosts;
mod import;
mod interrupt;
mod jobs;
mod join;
mod json;
mod layout;
mod lease;
mod leave;
#[cfg(feature = "node")]
mod logging;
mod maintenance;
#[cfg(target_env = "gnu")]
mod name_service;
mod networks;
mod nodes;
mod notify;
mod one_off;
mod operation;
mod other_copies;
mod output;
mod plan;
mod plan_table;
mod port_forward;
mod previous;
mod project_ports;
mod prompt;
mod remote;
mod rosters;
mod secret_input;
mod service;
mod session;
mod sharing;
mod simulate;
mod stacks;
mod status;
mod token;
mod top;
mod trust;
#[cfg(feature = "node")]
mod up;
mod volumes;

/// All crates of the workspace have one version, so this is also that of the node.
const SHOAL_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Maximum number of worker threads, regardless of CPU count. Their work (the API, engine calls) is IO-bound, and the
/// CPUs are meant for containers.
const MAX_THREADS: usize = 4;
/// Each volume transfer holds a thread while it waits for its peer. If transfers took all of tokio's default 512, leases would
/// expire, and two hosts could wait for each other forever. Threads are started on demand.
const MAX_BLOCKING_THREADS: usize = 8_192;
/// How long an interrupted command waits for its threads, which may be writing to a pipe that nobody reads.
const THREAD_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs one of the internal helper processes that only a node starts, if the arguments name one.
#[cfg(feature = "node")]
fn run_helper() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    match arguments.next() {
        Some(first) if first == shoal_volumes::GUARD => Some(shoal_volume_sync::guard_main()),
        Some(first) if first == shoal_volumes::KEEPER => {
            let dir = arguments.next().unwrap_or_default();
            Some(shoal_volume_sync::keeper_main(std::path::Path::new(&dir)))
        }
        Some(first) if first == shoal_daemon::NAME_KEEPER => Some(shoal_daemon::name_keeper_main()),
        _ => None,
    }
}

/// Runs the remote end of a client's ssh relay, if the arguments name it.
fn run_relay() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != relay::COMMAND {
        return None;
    }
    match relay::serve(std::path::Path::new(&arguments.next()?)) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            output::note(format!("shoal: the relay has failed: {error}"));
            Some(ExitCode::from(exit::Code::Failed))
        }
    }
}

fn main() -> ExitCode {
    #[cfg(target_env = "gnu")]
    name_service::restrict_if_static();
    #[cfg(all(feature = "node", target_env = "gnu"))]
    allocator::limit_arenas();
    #[cfg(feature = "node")]
    if let Some(code) = run_helper() {
        return code;
    }
    if let Some(code) = run_relay() {
        return code;
    }
    let cli = help::parse_arguments();
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(threads).max_blocking_threads(MAX_BLOCKING_THREADS);
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::note(format!("shoal cannot start its threads: {error}"));
            return ExitCode::from(exit::Code::Failed);
        }
    };
    if cli.is_client()
        && let Err(error) = interrupt::install()
    {
        output::note(format!("shoal cannot handle signals: {error}"));
        return ExitCode::from(exit::Code::Failed);
    }
    let outcome = runtime.block_on(interrupt::run_command(Box::pin(command_line::run(cli))));
    if let Err(failure) = &outcome
        && !matches!(failure.code, exit::Code::BrokenPipe | exit::Code::Command(_))
    {
        output::note(format!("shoal: {failure}"));
    }
    if interrupt::signal().is_some() {
        children::stop_all();
        runtime.shutdown_timeout(THREAD_TIMEOUT);
    }
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) if failure.code == exit::Code::Interrupted => interrupt::exit_by_signal(),
        Err(failure) => ExitCode::from(failure.code),
    }
}
