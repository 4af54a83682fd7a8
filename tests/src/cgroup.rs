//! Tracks the processes of each host in a dedicated cgroup.
//!
//! A crash must kill everything on a host, including the engine's shims and containers, and nothing else. Each process
//! that the testbed starts joins its host's cgroup, which its children inherit, and the engine creates its containers'
//! cgroups below it. That subtree therefore defines the host. Cgroup names are unique per testbed, so leftovers can be
//! identified even if the state file is lost.
//!
//! With cgroup v2 this uses the unified hierarchy. With v1 it uses the `freezer` hierarchy, which runc always joins;
//! the engine's other v1 cgroups are only removed at the end.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use nix::sys::stat::{major, minor};
use serde::{Deserialize, Serialize};

use crate::process::Process;
use crate::wait::{require, wait_for};

const MOUNT: &str = "/sys/fs/cgroup";

/// A subtree of control groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cgroup {
    /// Where processes are tracked: the v2 mount, or v1's freezer.
    tracking: PathBuf,
    /// Path below any hierarchy, without a leading slash: `shoal-k3x/h0`.
    path: String,
}

impl Cgroup {
    /// Names a group; [`Cgroup::make`] creates it.
    pub fn named(path: &str) -> Result<Cgroup> {
        let v2 = Path::new(MOUNT).join("cgroup.controllers");
        let freezer = Path::new(MOUNT).join("freezer");
        let tracking = if v2.exists() {
            PathBuf::from(MOUNT)
        } else if freezer.join("cgroup.procs").exists() {
            freezer
        } else {
            bail!(
                "neither cgroup v2 nor the v1 freezer is mounted under {MOUNT}: no Docker engine can run here. \
                 In a container, start that with --privileged --cgroupns=host"
            );
        };
        Ok(Cgroup { tracking, path: path.to_string() })
    }

    /// Returns a child group.
    pub fn child(&self, name: &str) -> Cgroup {
        Cgroup { tracking: self.tracking.clone(), path: format!("{}/{name}", self.path) }
    }

    /// Returns the path in the format of Docker's `--cgroup-parent`.
    pub fn as_parent(&self) -> String {
        format!("/{}", self.path)
    }

    /// Creates the group if it does not exist.
    pub fn make(&self) -> Result<()> {
        fs::create_dir_all(self.directory())
            .with_context(|| format!("cannot create {}: not root?", self.directory().display()))
    }

    /// Writing a pid here moves that process into the group.
    pub fn procs_file(&self) -> PathBuf {
        self.directory().join("cgroup.procs")
    }

    /// The file that reads `1` while a freeze of this group is requested.
    pub(crate) fn freeze_flag(&self) -> PathBuf {
        let v1 = self.directory().join("freezer.self_freezing");
        if v1.exists() { v1 } else { self.directory().join("cgroup.freeze") }
    }

    /// Limits the writes per second of a process in this group to a block device.
    pub(crate) fn limit_writes(&self, pid: &str, device: u64, writes: u32) -> Result<()> {
        let device = format!("{}:{}", major(device), minor(device));
        if self.tracking == Path::new(MOUNT) {
            return Ok(fs::write(
                self.directory().join("io.max"),
                format!("{device} wiops={writes}"),
            )?);
        }
        // An engine that sees only cgroup v2 has made no such group.
        let group = Path::new(MOUNT).join("blkio").join(&self.path);
        fs::create_dir_all(&group)?;
        fs::write(group.join("blkio.throttle.write_iops_device"), format!("{device} {writes}"))?;
        Ok(fs::write(group.join("cgroup.procs"), pid)?)
    }

    /// Every process in the group and below it.
    pub fn processes(&self) -> Vec<Process> {
        let mut pids = BTreeSet::new();
        collect_pids(&self.directory(), &mut pids);
        pids.into_iter().filter_map(Process::with_pid).filter(Process::is_alive).collect()
    }

    /// Sends SIGKILL until the group is empty, so that processes forked in the meantime are killed too.
    ///
    /// The group is frozen first, as far as the kernel allows. As in a power failure, no process can then react to
    /// another's death; otherwise the engine would record that its containers exited.
    pub fn kill(&self, timeout: Duration) -> Result<()> {
        if self.directory().is_dir() {
            self.set_frozen(true);
            let _ = self.signal_pending(Signal::SIGKILL, |process| !process.is_alive());
            self.set_frozen(false);
            // Frozen processes cannot die, and shoal may have frozen a container.
            thaw_below(&self.directory());
        }
        let description = format!("all processes of {} to exit", self.path);
        wait_for(&description, timeout, || {
            self.signal_pending(Signal::SIGKILL, |process| !process.is_alive())
        })
    }

    /// Keeps all processes from running until [`Cgroup::kill`]. Unlike [`Cgroup::stop`], this works if some are frozen already.
    pub(crate) fn freeze(&self) {
        self.set_frozen(true);
    }

    /// SIGSTOPs everything until all are stopped.
    pub fn stop(&self, timeout: Duration) -> Result<()> {
        let description = format!("all processes of {} to be stopped", self.path);
        wait_for(&description, timeout, || {
            self.signal_pending(Signal::SIGSTOP, Process::is_stopped)
        })
    }

    /// SIGCONTs everything.
    pub fn thaw(&self, timeout: Duration) -> Result<()> {
        let description = format!("all processes of {} to resume", self.path);
        wait_for(&description, timeout, || {
            self.signal_pending(Signal::SIGCONT, |process| !process.is_stopped())
        })
    }

    /// Removes the group from all hierarchies. Its processes must have exited.
    pub fn remove(&self, timeout: Duration) -> Result<()> {
        let description = format!("the control groups {} to be removed", self.path);
        wait_for(&description, timeout, || {
            for directory in self.existing_dirs() {
                remove_tree(&directory);
            }
            match self.existing_dirs().first() {
                None => Ok(()),
                Some(left) => bail!("{} still exists", left.display()),
            }
        })
    }

    /// The directories of this group that exist, in all hierarchies.
    pub fn existing_dirs(&self) -> Vec<PathBuf> {
        let mut roots = vec![PathBuf::from(MOUNT)];
        roots.extend(fs::read_dir(MOUNT).into_iter().flatten().flatten().map(|entry| entry.path()));
        roots.into_iter().map(|root| root.join(&self.path)).filter(|path| path.is_dir()).collect()
    }

    /// Freezes or thaws the group, using `cgroup.freeze` on v2 and the freezer on v1.
    fn set_frozen(&self, freeze: bool) {
        let v1 = self.directory().join("freezer.state");
        let v2 = self.directory().join("cgroup.freeze");
        let _ = match freeze {
            true if v1.exists() => fs::write(&v1, "FROZEN"),
            false if v1.exists() => fs::write(&v1, "THAWED"),
            true => fs::write(&v2, "1"),
            false => fs::write(&v2, "0"),
        };
        if freeze && v1.exists() {
            let frozen = || match fs::read_to_string(&v1).unwrap_or_default().trim() {
                "FROZEN" => Ok(()),
                other => bail!(other.to_string()),
            };
            // A process in the middle of a disk write may take longer to freeze; it then dies slightly later.
            let _ = wait_for("the group to freeze", Duration::from_millis(300), frozen);
        }
    }

    fn signal_pending(&self, signal: Signal, done: impl Fn(&Process) -> bool) -> Result<()> {
        let waiting: Vec<Process> =
            self.processes().into_iter().filter(|process| !done(process)).collect();
        for process in &waiting {
            process.signal(signal)?;
        }
        // Signals almost always take effect immediately, so check again before the caller sleeps.
        let left: Vec<i32> =
            self.processes().iter().filter(|process| !done(process)).map(|p| p.pid).collect();
        require(left.is_empty(), format!("pids {left:?}"))
    }

    fn directory(&self) -> PathBuf {
        self.tracking.join(&self.path)
    }
}

fn thaw_below(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let below = entry.path();
        if below.join("freezer.state").exists() {
            let _ = fs::write(below.join("freezer.state"), "THAWED");
            thaw_below(&below);
        } else if below.join("cgroup.freeze").exists() {
            let _ = fs::write(below.join("cgroup.freeze"), "0");
            thaw_below(&below);
        }
    }
}

fn collect_pids(directory: &Path, into: &mut BTreeSet<i32>) {
    let text = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    into.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()));
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_pids(&entry.path(), into);
        }
    }
}

/// Removes directories depth-first. The kernel removes a cgroup's files with it.
fn remove_tree(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path());
        }
    }
    // Fails with EBUSY while the last process is being reaped; the caller retries.
    let _ = fs::remove_dir(directory);
}
