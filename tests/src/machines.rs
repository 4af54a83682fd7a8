//! Virtual machines with their own kernels, and a laptop that reaches them over ssh.
//!
//! The script `tests/machine` builds and boots the machines. They share a bridge with the laptop, in a network namespace that has no way
//! out. Their addresses count as public, so shoal encrypts its networks. All processes and files belong to a [`Testbed`] without hosts,
//! which removes them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;

use crate::cgroup::Cgroup;
use crate::namespace::Namespaces;
use crate::process::Process;
use crate::testbed::Testbed;
use crate::wait::{require, secs, wait_for};
use crate::{logs, run};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/machine");
/// The limit for each command and each wait. An emulated processor is some twenty times slower than a real one.
const TIMEOUT: Duration = secs(1200);
/// A login keeps a machine busy for a second or more, so polls are rare.
const POLL_INTERVAL: Duration = secs(5);
/// How often a wait prints what it has last seen.
const REPORT_INTERVAL: Duration = secs(60);
const SSH_OPTIONS: &str = "Host *
  User admin
  IdentitiesOnly yes
  KexAlgorithms curve25519-sha256
  StrictHostKeyChecking no
  UserKnownHostsFile /dev/null
  LogLevel ERROR
  ConnectTimeout 120
  ServerAliveInterval 60
";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    /// Builds the disk image unless it is cached, and returns its directory.
    fn provide_image(self) -> Result<String> {
        let name = match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        };
        let image = run::succeed(Command::new(SCRIPT).args(["image", name]), b"", TIMEOUT)?;
        Ok(image.trim().to_owned())
    }
}

#[derive(Debug)]
struct Machine {
    image: String,
    emulator: Option<Process>,
}

/// The machines `h0`, `h1` and so on, and their laptop.
#[derive(Debug)]
pub struct Machines {
    bed: Testbed,
    group: Cgroup,
    laptop: Namespaces,
    machines: Vec<Machine>,
    started: Instant,
}

impl Machines {
    /// Powers the machines on, without waiting for them. With a `name`, they can [outlive this process](Self::keep).
    pub fn start(architectures: &[Architecture], name: Option<&str>) -> Result<Self> {
        let started = Instant::now();
        let mut machines = Vec::new();
        let mut setup = "mount -t tmpfs tmpfs /run; ip link set lo up; ip link add br0 type bridge
            ip address add 198.51.100.1/24 dev br0; ip link set br0 up"
            .to_owned();
        for (index, architecture) in architectures.iter().enumerate() {
            logs::print(&format!("preparing the image for h{index}, which is {architecture:?}"));
            machines.push(Machine { image: architecture.provide_image()?, emulator: None });
            setup += &format!(
                "\nip tuntap add tap{index} mode tap; ip link set tap{index} master br0 up"
            );
        }
        let bed = Testbed::without_hosts(name)?;
        let group = bed.state.group.child("laptop");
        group.make()?;
        let laptop = Namespaces::make(&group, None, "namespaces", bed.directory(), &setup)?;
        let mut all = Self { bed, group, laptop, machines, started };
        all.set_up_laptop()?;
        for index in 0..architectures.len() {
            all.power_on(index)?;
        }
        Ok(all)
    }

    fn set_up_laptop(&self) -> Result<()> {
        let home = self.home();
        let (bin, config) = (home.join(".local/bin"), home.join("ssh_config"));
        fs::create_dir_all(&bin)?;
        let mut hosts = String::new();
        for (index, machine) in self.machines.iter().enumerate() {
            let (address, image) = (Self::address(index), &machine.image);
            hosts +=
                &format!("Host h{index}\n  HostName {address}\n  IdentityFile \"{image}/key\"\n");
        }
        fs::write(&config, hosts + SSH_OPTIONS)?;
        // ssh looks for its configuration in root's real home directory.
        let ssh = ["/usr/bin/ssh", "-F", &config.to_string_lossy()];
        write_script(&bin.join("ssh"), &shell_words::join(ssh))?;
        let variables = [
            format!("HOME={}", home.display()),
            format!("PATH={}:{}", bin.display(), std::env::var("PATH")?),
        ];
        let enter = shell_words::join(self.laptop.command_line(&["env", "-i"])?);
        let variables = shell_words::join(variables);
        write_script(
            &self.laptop_script(),
            &format!(r#"{enter} -C "$PWD" TERM="$TERM" {variables}"#),
        )
    }

    /// The laptop's home directory. `.local/bin` is on its `PATH`.
    pub fn home(&self) -> PathBuf {
        self.bed.directory().join("home")
    }

    /// A program that runs its arguments on the laptop, where `ssh h0` logs in.
    pub fn laptop_script(&self) -> PathBuf {
        self.bed.directory().join("laptop")
    }

    pub fn address(index: usize) -> String {
        format!("198.51.100.{}", 10 + index)
    }

    /// Prints a line of progress, with the time since the start.
    pub fn report(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs();
        logs::print(&format!("[{:3}:{:02}] {text}", seconds / 60, seconds % 60));
    }

    /// Runs a shell script in the laptop's home directory, and returns its output. It must succeed.
    pub fn on_laptop(&self, script: &str) -> Result<String> {
        let mut command = Command::new("sh");
        command.arg(self.laptop_script()).args(["sh", "-ec", script]).current_dir(self.home());
        run::succeed(&mut command, b"", TIMEOUT)
    }

    /// Like [`Self::on_laptop`], as root on a machine.
    pub fn on(&self, index: usize, script: &str) -> Result<String> {
        let remote = shell_words::join(["sudo", "sh", "-ec", script]);
        self.on_laptop(&format!("exec ssh h{index} {}", shell_words::quote(&remote)))
    }

    /// Like [`wait_for`], with a limit and a rate that suit these machines.
    pub fn wait_for<T>(
        &self,
        description: &str,
        mut check: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        self.report(&format!("waiting for {description}"));
        let mut reported = Instant::now();
        wait_for(description, TIMEOUT, || {
            check().inspect_err(|state| {
                if reported.elapsed() >= REPORT_INTERVAL {
                    self.report(&format!("still waiting: {state:#}"));
                    reported = Instant::now();
                }
                std::thread::sleep(POLL_INTERVAL);
            })
        })
    }

    /// Starts a machine that is off, with the disk that it had. Its console is appended to `hINDEX.log`.
    pub fn power_on(&mut self, index: usize) -> Result<()> {
        let name = format!("h{index}");
        let disk = self.bed.directory().join(format!("{name}.qcow2"));
        let mut argv = self.laptop.enter();
        argv.extend([SCRIPT, "boot", &self.machines[index].image].map(String::from));
        argv.extend([index.to_string(), disk.to_string_lossy().into_owned()]);
        let emulator = run::detach(&self.group, &name, &argv, &[], &self.console(index))?;
        self.machines[index].emulator = Some(emulator);
        Ok(())
    }

    /// Waits until a machine accepts a login and its engine responds.
    pub fn wait_booted(&self, index: usize) -> Result<()> {
        self.wait_for(&format!("h{index} to boot"), || {
            // An emulator that has exited ends the wait.
            if self.is_on(index) { self.on(index, "docker version").map(drop) } else { Ok(()) }
        })?;
        require(
            self.is_on(index),
            format!("h{index} is off: {}", run::tail(&self.console(index), 20)),
        )
    }

    /// Lets systemd shut a machine down for a reboot. It stays off until [`Self::power_on`].
    pub fn shut_down(&self, index: usize) -> Result<()> {
        // The connection may end before the command does.
        let requested = self.on(index, "systemctl reboot");
        let is_off = || require(!self.is_on(index), format!("it runs after {requested:?}"));
        self.wait_for(&format!("h{index} to shut down"), is_off)
    }

    /// Kills all machines at once. They lose their page caches.
    pub fn cut_power(&self) -> Result<()> {
        for emulator in self.machines.iter().filter_map(|machine| machine.emulator) {
            emulator.signal(Signal::SIGKILL)?;
        }
        wait_for("the emulators to exit", TIMEOUT, || {
            require(!(0..self.machines.len()).any(|index| self.is_on(index)), "one runs")
        })
    }

    /// Saves the console and the journal of each machine, and prints the end of shoal's log.
    pub fn save_logs(&self) -> Result<()> {
        let directory = logs::log_dir(self.bed.name());
        fs::create_dir_all(&directory)?;
        for index in 0..self.machines.len() {
            fs::copy(self.console(index), directory.join(format!("h{index}-console.log")))?;
            let journal = self.on(index, "journalctl --no-pager --output short-precise");
            let journal = journal.unwrap_or_else(|error| format!("no journal: {error:#}"));
            let own = Vec::from_iter(journal.lines().filter(|line| line.contains(" shoal[")));
            logs::print(&format!(
                "--- h{index}\n{}",
                own[own.len().saturating_sub(40)..].join("\n")
            ));
            fs::write(directory.join(format!("h{index}-journal.log")), &journal)?;
        }
        logs::print(&format!("the logs are saved in {}", directory.display()));
        Ok(())
    }

    /// Leaves the machines running, and says how to reach and remove them. They must have a name.
    pub fn keep(self) -> Result<()> {
        let (laptop, name) = (self.laptop_script(), self.bed.name().to_owned());
        self.bed.keep().context("the machines cannot be kept")?;
        logs::print(&format!(
            "log in with `{} ssh h0`, and remove the machines with `testbed --bed {name} down`",
            laptop.display()
        ));
        Ok(())
    }

    /// Removes the machines, and checks for leftovers.
    pub fn done(self) -> Result<()> {
        self.bed.done()
    }

    fn is_on(&self, index: usize) -> bool {
        self.machines[index].emulator.is_some_and(|emulator| emulator.is_alive())
    }

    fn console(&self, index: usize) -> PathBuf {
        self.bed.directory().join(format!("h{index}.log"))
    }
}

/// Writes a program that appends its arguments to `command`.
fn write_script(path: &Path, command: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\nexec {command} \"$@\"\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}
