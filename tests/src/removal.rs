//! Removes a testbed and checks for leftovers.
//!
//! A testbed is removed when its test passes or fails, or by its guard if the test was interrupted or killed. Anything
//! that still remains (for example because the guard was OOM-killed too) is removed by the next testbed or by `testbed
//! sweep`. Only resources that carry a testbed's name are touched, and only if the owning process is gone.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::process::Process;
use crate::state::{DIRECTORY_PREFIX, TestbedState};
use crate::wait::{require, secs, wait_for};

/// Timeout for killing all of a testbed's processes: up to hundreds of containers on two busy cores.
const KILL_TIMEOUT: Duration = secs(60);

/// Kills all of the testbed's processes and removes its cgroups and files. Namespaces, interfaces, mounts and loop
/// devices disappear with the processes. Idempotent.
pub(crate) fn remove(record: &TestbedState) -> Result<()> {
    let mut processes: Vec<Process> =
        record.hosts.iter().flat_map(|host| host.namespace_processes()).collect();
    processes.extend(record.switch.iter().flat_map(|switch| switch.namespaces.processes()));
    record.group.kill(KILL_TIMEOUT).with_context(|| format!("removing testbed {}", record.name))?;
    record.group.remove(KILL_TIMEOUT)?;
    wait_exited(&processes)?;
    remove_files(&record.directory)
}

/// Waits for the last processes in a set of namespaces to exit. A survivor must have escaped its host's cgroup, which
/// is an error because it would survive every crash.
pub(crate) fn wait_exited(processes: &[Process]) -> Result<()> {
    wait_for("the last processes to exit", secs(10), || {
        let alive = processes.iter().filter(|process| process.is_alive());
        let pids: Vec<i32> = alive.map(|process| process.pid).collect();
        require(pids.is_empty(), format!("outside their cgroup: pids {pids:?}"))
    })
}

/// Lists the leftovers of a removed testbed. Waits a few seconds first if necessary, because namespaces are freed
/// asynchronously after their last process exits.
pub(crate) fn leftovers(record: &TestbedState) -> Vec<String> {
    let result = wait_for("nothing to be left", secs(10), || match find_leftovers(record) {
        left if left.is_empty() => Ok(()),
        left => bail!(left.join("; ")),
    });
    match result {
        Ok(_) => Vec::new(),
        Err(_) => find_leftovers(record),
    }
}

/// Removes the testbeds whose owners are gone and returns their names.
pub fn sweep() -> Result<Vec<String>> {
    let mut swept = Vec::new();
    for record in testbeds() {
        let abandoned = match (&record.owner, &record.switch) {
            (Some(owner), _) => !owner.is_alive(),
            // A persistent testbed from before a reboot of the machine: only its files remain.
            (None, Some(switch)) => !switch.namespaces.exist(),
            // A persistent testbed that is still being created.
            (None, None) => false,
        };
        if abandoned {
            remove(&record)?;
            swept.push(record.name);
        }
    }
    Ok(swept)
}

/// Returns all testbeds on this machine.
pub(crate) fn testbeds() -> Vec<TestbedState> {
    let entries = fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten();
    let named =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(DIRECTORY_PREFIX));
    named.filter_map(|entry| TestbedState::load(&entry.path()).ok()).collect()
}

fn remove_files(directory: &Path) -> Result<()> {
    let description = format!("{} to be removed", directory.display());
    wait_for(&description, secs(30), || match fs::remove_dir_all(directory) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error.into()),
    })
}

fn find_leftovers(record: &TestbedState) -> Vec<String> {
    let mut left = Vec::new();
    if record.directory.exists() {
        left.push(format!("directory {}", record.directory.display()));
    }
    left.extend(
        record.group.existing_dirs().iter().map(|path| format!("group {}", path.display())),
    );
    let name = record.directory.to_string_lossy().into_owned();
    for mounts in ["/proc/self/mountinfo", "/proc/1/mountinfo"] {
        let text = fs::read_to_string(mounts).unwrap_or_default();
        left.extend(text.lines().filter(|line| line.contains(&name)).map(|l| format!("mount {l}")));
    }
    left.extend(loop_devices(&name));
    left
}

fn loop_devices(directory: &str) -> Vec<String> {
    let entries = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let backing = entries.filter_map(|entry| {
        let file = fs::read_to_string(entry.path().join("loop/backing_file")).ok()?;
        file.contains(directory).then(|| format!("loop device {}", entry.file_name().display()))
    });
    backing.collect()
}
