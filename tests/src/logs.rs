//! Diagnostics for a failed test: saves all logs and the engines' container lists, and prints the end of each log.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::host::{Host, Power};
use crate::run;
use crate::state::TestbedState;
use crate::wait::secs;

const SHOAL_LINES: usize = 25;
const OTHER_LINES: usize = 5;

/// Copies the logs out of the testbed and prints the end of each. Never fails, because it runs during failure handling.
pub(crate) fn save_and_print(record: &TestbedState) {
    let kept = log_dir(&record.name);
    match save(record, &kept) {
        Ok(()) => {
            print(&format!("the logs of testbed {} are saved in {}", record.name, kept.display()))
        }
        Err(error) => {
            print(&format!("the logs of testbed {} could not be saved: {error:#}", record.name))
        }
    }
    for host in &record.hosts {
        print(&format!("--- {} ({:?}) {}", host.name(), host.power(), host.address()));
        print_tail("shoal", &host.log("shoal"), SHOAL_LINES);
        print_tail("journal", &host.log("journal"), SHOAL_LINES);
        print_tail("dockerd", &host.log("dockerd"), OTHER_LINES);
    }
}

/// Prints a message to stderr.
#[expect(clippy::print_stderr, reason = "diagnostics for a failed test")]
pub(crate) fn print(message: &str) {
    eprintln!("{message}");
}

pub(crate) fn log_dir(bed: &str) -> PathBuf {
    let base = std::env::var_os("SHOAL_TEST_LOGS").map(PathBuf::from);
    base.unwrap_or_else(|| std::env::temp_dir().join("shoal-test-logs")).join(bed)
}

fn save(record: &TestbedState, into: &Path) -> Result<()> {
    for host in &record.hosts {
        let host_dir = into.join(host.name());
        fs::create_dir_all(&host_dir)?;
        for entry in fs::read_dir(host.directory())?.flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                fs::copy(&path, host_dir.join(entry.file_name()))?;
            }
        }
        if host.power() == Power::On {
            fs::write(host_dir.join("containers.txt"), containers(host))?;
        }
    }
    Ok(())
}

fn containers(host: &Host) -> String {
    let mut command = Command::new("docker");
    command.args(["-H", &host.engine().url(), "ps", "--all", "--no-trunc"]);
    match run::run(&mut command, b"", secs(5)) {
        Ok(output) => output.stdout + &output.stderr,
        Err(error) => format!("{error:#}\n"),
    }
}

fn print_tail(name: &str, log: &Path, lines: usize) {
    let end = run::tail(log, lines);
    if !end.is_empty() {
        print(&format!("--- end of its {name} log:\n{end}"));
    }
}
