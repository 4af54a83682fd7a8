//! Hosts that run Debian's systemd as PID 1, for tests of the package, its units, and shutdowns.
//!
//! Such a host also has PID, IPC and cgroup namespaces, and a root disk that survives reboots. `/usr` is an overlay over the
//! machine's. systemd starts the engine from Debian's units, and shoal once the package is installed. The host sees only its own
//! cgroups, and cannot change the machine's sysctls, devices or clock; `systemd.sh` has the details.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::cgroup::Cgroup;
use crate::disk::Disk;
use crate::host::Host;
use crate::process::Process;
use crate::run;
use crate::shoal::find_binary;
use crate::testbed::{Testbed, on_all};
use crate::wait::{secs, wait_for};

/// The image is a sparse file.
const ROOT_MIB: u32 = 4096;
const BOOT_TIMEOUT: Duration = secs(90);
/// Shorter than the five minutes after which shoal abandons a handover.
const SHUTDOWN_TIMEOUT: Duration = secs(120);

/// Creates the root disk of the host in `directory`.
pub(crate) fn make_root(directory: &Path) -> Result<Disk> {
    fs::create_dir_all(directory.join("root"))?;
    Disk::make(&directory.join("root.ext4"), &directory.join("root"), ROOT_MIB)
}

impl Host {
    /// Starts systemd in `group` on the mounted root disk, and returns its process.
    pub(crate) fn launch_systemd(&self, group: &Cgroup) -> Result<Process> {
        let path = |name: &str| self.directory().join(name);
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let (script, pid_file) = (path("systemd.sh"), path("init.pid"));
        fs::write(&script, include_str!("systemd.sh"))?;
        fs::write(&pid_file, "")?;
        let shared = self.directory().parent().context("a host outside a testbed")?;
        let (root, cgroup) = (text(&path("root")), group.as_parent());
        let argv = ["sh".into(), text(&script), root, cgroup, text(shared), text(&pid_file)];
        let launcher = self.spawn("systemd", &argv, &[])?;
        let read = || fs::read_to_string(&pid_file).ok()?.trim().parse::<i32>().ok();
        let started = || read().map(drop).context("no PID yet");
        run::wait_until_ready("systemd", BOOT_TIMEOUT, launcher, &self.log("systemd"), started)?;
        let init = read().and_then(Process::with_pid).context("systemd exited during startup")?;
        for (link, socket) in [("docker.sock", "docker.sock"), ("shoal.sock", "shoal/docker.sock")]
        {
            let _ = fs::remove_file(path(link));
            std::os::unix::fs::symlink(
                format!("/proc/{}/root/run/{socket}", init.pid),
                path(link),
            )?;
        }
        Ok(init)
    }

    /// Waits until the boot is complete, and copies the journal to the log `journal` from then on.
    pub(crate) fn wait_for_boot(&self) -> Result<()> {
        let wait_for_unit = |unit: &str| {
            wait_for(&format!("{unit} on {}", self.name()), BOOT_TIMEOUT, || {
                self.tool(&["systemctl", "is-active", unit])
            })
        };
        wait_for_unit("networking.service")?;
        let follow = ["journalctl", "--follow", "--no-tail", "--output", "short-precise"];
        self.spawn("journal", &follow.map(String::from), &[])?;
        wait_for_unit("multi-user.target")?;
        wait_for_unit("docker.service").map(drop)
    }

    /// Installs a package with dpkg and returns the output. The dependencies are present, but not in the host's package database.
    pub fn install(&self, package: &Path) -> Result<String> {
        let package = package.to_string_lossy();
        let output = self.run(&["dpkg", "--force-depends", "--install", &package], secs(120))?;
        ensure!(output.status.success(), "dpkg on {}: {}", self.name(), output.error_text());
        Ok(output.stdout)
    }
}

impl Testbed {
    /// Builds the Debian package of the binary under test. The hosts can read it, and its binary as `shoal-stripped` in the
    /// testbed's directory. A script stands in for the simulator, which takes minutes to compile.
    pub fn build_package(&self) -> Result<PathBuf> {
        let dir = self.directory().join("package");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/cli/packaging/build-deb");
        // Symbols are much of a test binary, and the tests compress, send and unpack it many times.
        let binary = find_binary().context("no shoal binary")?;
        let stripped = self.directory().join("shoal-stripped");
        run::succeed(Command::new("strip").arg("-o").arg(&stripped).arg(binary), b"", secs(180))?;
        fs::write(self.directory().join("shoal-simulate"), "#!/bin/sh\necho packaged simulator")?;
        let mut build = Command::new(script);
        build.arg(&stripped).arg(&dir);
        run::succeed(build.args(["--fast", "--compress-type=gz"]), b"", secs(180))?;
        let mut made = fs::read_dir(&dir)?.flatten().map(|entry| entry.path());
        made.find(|path| path.extension().is_some_and(|end| end == "deb")).context("no package")
    }

    /// Installs the package on all hosts, and waits until each node runs as a cluster of its own.
    pub fn install_on_all(&mut self) -> Result<()> {
        let package = self.build_package()?;
        on_all(&mut self.state.hosts, |host| host.install(&package).map(drop))?;
        (0..self.hosts().len()).try_for_each(|host| self.wait_members(&[host], BOOT_TIMEOUT))
    }

    /// Runs `systemctl VERB` (`poweroff` or `reboot`) on these hosts, and waits until they are off. [`Testbed::boot`] starts one again.
    pub fn shut_down(&mut self, indices: &[usize], verb: &str) -> Result<()> {
        let mut inits = Vec::new();
        for &index in indices {
            let host = self.host(index);
            inits.push(host.namespaces()?.init().context("the host has no systemd")?);
            // The shutdown may kill systemctl before it exits, so its status means nothing.
            host.run(&["systemctl", verb], run::TOOL_TIMEOUT)?;
        }
        wait_for("systemd to shut down", SHUTDOWN_TIMEOUT, || {
            // systemd stops all processes for a moment. An nsenter outside then stops itself too, and would never reap its child.
            for process in indices.iter().flat_map(|index| self.host(*index).processes()) {
                if process.is_stopped() {
                    process.signal(Signal::SIGCONT)?;
                }
            }
            let alive = inits.iter().find(|init| init.is_alive());
            alive.map_or(Ok(()), |init| Err(anyhow!("pid {} is alive", init.pid)))
        })?;
        // Only the empty namespaces are left.
        self.crash_together(indices)
    }
}
