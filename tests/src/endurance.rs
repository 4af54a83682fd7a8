//! Operations and failures that a database on a replicated volume must survive.
//!
//! A client in the database's container logs every acknowledged transaction to a file outside the volume. After each operation the
//! database is checked, and its history is compared with that log.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::database::{Database, Dbms};
use crate::image::BUSYBOX;
use crate::testbed::Testbed;
use crate::wait::{holds_for, require, secs, wait_for};
use crate::watch::now;

/// The database's main volume.
const VOLUME: &str = "db";
const TIMEOUT: Duration = secs(180);
/// The most that a crash may lose: the five seconds between rounds, one round, and the delays of a busy machine.
const CRASH_WINDOW: Duration = secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Operation {
    /// The writer's host is drained.
    Drain,
    /// The writer's host hands its volumes over and is power-cycled.
    Reboot,
    /// shoal is restarted on the writer's host. The container must keep running.
    Restart,
    /// `docker system prune --volumes` on every host, and then a drain.
    Prune,
    /// The standby copy's directory is deleted, directly before a drain.
    DeleteCopy,
    /// A large file of the standby copy is partly overwritten, directly before a drain.
    EditCopy,
    /// The service is removed, and created at once under another name.
    Rename,
    /// A second service mounts the volume during a drain, and has to move too.
    Sidecar,
    /// A backup is exported under load and imported. Promoting the resulting conflict copy then undoes the import.
    Restore,
    /// The writer's host loses power.
    Crash,
    /// The writer's host is isolated by a network partition.
    Partition,
    /// All hosts lose power, and the writer's host comes back last.
    Outage,
}

#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub operation: Operation,
    /// The number of acknowledged transactions that were lost.
    pub missing: usize,
    /// The time between the first and the last of them.
    pub lost: Duration,
    /// The longest time without an acknowledged transaction.
    pub downtime: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, missing, .. } = self;
        let (lost, downtime) = (self.lost.as_secs_f64(), self.downtime.as_secs_f64());
        write!(f, "{operation:?}: down for {downtime:.1} s, lost {missing} commits ({lost:.1} s)")
    }
}

/// A database under load on a test bed of three hosts.
#[derive(Debug)]
pub struct EnduranceTest<'a> {
    bed: &'a mut Testbed,
    dbms: &'static Dbms,
    service: String,
}

impl<'a> EnduranceTest<'a> {
    /// Starts the database with one standby copy, and fills it.
    pub fn start(bed: &'a mut Testbed, dbms: &'static Dbms, megabytes: u32) -> Result<Self> {
        (dbms.load_image)(bed)?;
        let test = Self { bed, dbms, service: "db".to_owned() };
        std::fs::create_dir_all(test.log_directory())?;
        test.create_service()?;
        test.bed.wait_running(&test.service, 1, TIMEOUT)?;
        test.database().fill(megabytes)?;
        // The tables must be older than anything that a crash may lose.
        test.database().wait_busy_since(now() + CRASH_WINDOW)?;
        Ok(test)
    }

    /// Fails if the database is damaged afterwards, or has lost more than the operation allows. Leaves all hosts running.
    pub fn perform(&mut self, operation: Operation) -> Result<Outcome> {
        let standby = self.bed.wait_copied(VOLUME, 1, TIMEOUT)?[0];
        let writer = self.database().host()?;
        let others: Vec<usize> =
            (0..self.bed.hosts().len()).filter(|host| *host != writer).collect();
        let since = now() - CRASH_WINDOW;
        let earlier = self.missing_since(since)?;
        let started = self.wait_acknowledged(now())?;
        let may_lose = matches!(operation, Operation::Crash | Operation::Partition);
        if may_lose {
            self.wait_recent_copy(standby)?;
        }
        match operation {
            Operation::Drain => self.drain(writer, &others)?,
            Operation::Reboot | Operation::Crash => {
                if operation == Operation::Reboot {
                    self.bed.host(writer).shoal(["node", "handover"])?;
                }
                self.bed.crash(writer)?;
                self.database().on(&others).wait_busy_since(now())?;
                self.bed.restart(writer)?;
            }
            Operation::Restart => {
                let before = self.database().container()?;
                self.bed.host_mut(writer).stop_shoal()?;
                // Longer than an ordinary lease: the container must not be frozen.
                self.wait_acknowledged(now() + secs(8))?;
                self.bed.host_mut(writer).start_shoal()?;
                self.bed.wait_copied(VOLUME, 1, TIMEOUT)?;
                ensure!(self.database().container()? == before, "the container was replaced");
            }
            Operation::Prune => {
                for host in self.bed.hosts() {
                    host.docker(["system", "prune", "--force", "--volumes"])?;
                    // Newer engines prune named volumes only with --all, which older ones do not know.
                    let _ = host.docker(["volume", "prune", "--force", "--all"]);
                }
                self.drain(writer, &others)?;
            }
            Operation::DeleteCopy | Operation::EditCopy => {
                let script = match operation {
                    // A round may be adding files meanwhile.
                    Operation::DeleteCopy => "until rm -rf \"$0\"; do :; done",
                    _ => {
                        "find \"$0/_data\" -type f -size +1M -exec dd if=/dev/urandom of={} bs=8k seek=9 count=9 conv=notrunc \\;"
                    }
                };
                let copy = self.bed.host(standby).directory().join("docker/volumes").join(VOLUME);
                self.bed.host(standby).tool(&["sh", "-c", script, &copy.to_string_lossy()])?;
                self.drain(writer, &others)?;
            }
            Operation::Rename => {
                self.docker(&["service", "rm", &self.service])?;
                let old = std::mem::replace(&mut self.service, format!("db{}", now().as_secs()));
                self.create_service()?;
                self.bed.wait_running(&old, 0, TIMEOUT)?;
            }
            Operation::Sidecar => self.move_with_sidecar(writer, &others)?,
            Operation::Restore => self.restore_and_undo(others[0])?,
            Operation::Partition => {
                self.bed.partition(&[&others, &[writer]])?;
                self.database().on(&others).wait_busy_since(now())?;
                self.bed.heal()?;
            }
            Operation::Outage => self.power_cycle_all(writer, &others)?,
        }
        self.bed.wait_running(&self.service, 1, TIMEOUT)?;
        self.wait_acknowledged(now())?;
        self.database().check()?;

        let missing = &self.missing_since(since)? - &earlier;
        let lost = missing.first().zip(missing.last()).map(|(first, last)| *last - *first);
        let log = self.acknowledged_since(started)?;
        let downtime = log.iter().zip(log.iter().skip(1)).map(|(one, next)| *next - *one).max();
        let (lost, downtime) = (lost.unwrap_or_default(), downtime.unwrap_or_default());
        let outcome = Outcome { operation, missing: missing.len(), lost, downtime };
        ensure!(missing.is_empty() || may_lose && lost < CRASH_WINDOW, "h{writer}: {outcome}");
        Ok(outcome)
    }

    /// Restarts a host's shoal with another binary, which must cost no transaction.
    pub fn upgrade(&mut self, host: usize, binary: &Path) -> Result<()> {
        let since = self.wait_acknowledged(now())?;
        let host = self.bed.host_mut(host);
        host.stop_shoal()?;
        host.shoal_settings().binary = Some(binary.to_owned());
        host.start_shoal()?;
        self.bed.wait_copied(VOLUME, 1, TIMEOUT)?;
        self.wait_acknowledged(now())?;
        ensure!(self.missing_since(since)?.is_empty(), "the upgrade lost transactions");
        Ok(())
    }

    fn database(&self) -> Database<'_> {
        Database::of(self.bed, &self.service, self.dbms)
    }

    fn docker(&self, arguments: &[&str]) -> Result<()> {
        self.bed.host(0).docker_by_shoal_with(arguments).map(drop)
    }

    fn create_service(&self) -> Result<()> {
        let mut line = format!(
            "service create --detach --name {} --env RATE={} --mount type=bind,source={},target=/log",
            self.service,
            self.dbms.rate,
            self.log_directory().display()
        );
        for (volume, target) in self.dbms.volumes {
            line +=
                &format!(" --mount source={volume},target={target},volume-label=shoal.copies=1");
        }
        self.docker(&line.split(' ').chain([self.dbms.image]).collect::<Vec<_>>())
    }

    fn scale(&self, replicas: usize) -> Result<()> {
        self.docker(&["service", "scale", "--detach", &format!("{}={replicas}", self.service)])?;
        self.bed.wait_running(&self.service, replicas, TIMEOUT)
    }

    /// Returns the directory of the client log, which all testbed hosts share.
    fn log_directory(&self) -> PathBuf {
        self.bed.directory().join("clients")
    }

    /// The times of the acknowledged transactions.
    fn acknowledged_since(&self, since: Duration) -> Result<BTreeSet<Duration>> {
        let log = std::fs::read_to_string(self.log_directory().join("acknowledged"))?;
        let times = log.lines().filter_map(|line| line.parse().ok()).map(Duration::from_secs_f64);
        Ok(times.filter(|time| *time >= since).collect())
    }

    /// Returns the time of the first acknowledged transaction from `since` on.
    fn wait_acknowledged(&self, since: Duration) -> Result<Duration> {
        let first = || self.acknowledged_since(since)?.first().copied().context("there is none");
        wait_for("a new transaction", TIMEOUT, first)
    }

    /// A slow freeze postpones the next round by twenty times its length, so even a copy that is in sync can be old.
    fn wait_recent_copy(&self, standby: usize) -> Result<()> {
        wait_for("a recent standby copy", TIMEOUT, || {
            let volumes = self.bed.host(standby).shoal_json(["volume", "ls"])?;
            let copies = volumes[0]["copies"].as_array().into_iter().flatten();
            let age = copies.filter_map(|copy| copy["behind_ms"].as_u64()).max();
            require(age.is_some_and(|age| Duration::from_millis(age) < CRASH_WINDOW / 2), &volumes)
        })
    }

    fn missing_since(&self, since: Duration) -> Result<BTreeSet<Duration>> {
        let acknowledged = self.acknowledged_since(since)?;
        Ok(&acknowledged - &self.database().history_since(since - secs(1))?)
    }

    fn drain(&self, writer: usize, others: &[usize]) -> Result<()> {
        let name = self.bed.host(writer).name();
        self.docker(&["node", "update", "--availability", "drain", &name])?;
        self.database().on(others).wait_busy_since(now())?;
        self.docker(&["node", "update", "--availability", "active", &name])
    }

    fn move_with_sidecar(&self, writer: usize, others: &[usize]) -> Result<()> {
        let create = "service create --detach --name sidecar --stop-signal SIGKILL --mount";
        let mount = format!("source={VOLUME},target=/data,volume-label=shoal.copies=1");
        let command = [&mount, BUSYBOX, "sleep", "1d"];
        self.docker(&create.split(' ').chain(command).collect::<Vec<_>>())?;
        self.bed.wait_running_on(&[writer], "sidecar", 1, TIMEOUT)?;
        self.drain(writer, others)?;
        self.bed.wait_running_on(&[self.database().host()?], "sidecar", 1, TIMEOUT)?;
        self.docker(&["service", "rm", "sidecar"])?;
        self.bed.wait_running("sidecar", 0, TIMEOUT)
    }

    fn restore_and_undo(&self, from: usize) -> Result<()> {
        let host = self.bed.host(from);
        host.shoal(["volume", "prune", "--force"])?;
        // The archives of several volumes match only while the service is stopped.
        if self.dbms.volumes.len() > 1 {
            self.scale(0)?;
        }
        let archive = |volume| format!("{}/{volume}.tar", self.bed.directory().display());
        let exported_at = now();
        for (volume, _) in self.dbms.volumes {
            host.shoal(["volume", "export", volume, "-o", &archive(volume)])?;
        }
        self.scale(0)?;
        for (volume, _) in self.dbms.volumes {
            host.shoal(["volume", "import", volume, &archive(volume)])?;
        }
        // Without clients, because promoting the conflict copy would discard their transactions.
        self.docker(&["service", "update", "--detach", "--env-add", "RATE=", &self.service])?;
        self.scale(1)?;
        self.database().wait_query("select 1", |output| output == "1")?;
        self.database().check()?;
        let recent = self.acknowledged_since(exported_at - secs(60))?;
        let last = recent.range(..exported_at - secs(1)).next_back().context("no transaction")?;
        ensure!(!self.missing_since(*last)?.contains(last), "the backup lacks earlier commits");
        self.scale(0)?;
        let listed = host.shoal_json(["volume", "ls", "--conflicts"])?;
        let names =
            listed.as_array().into_iter().flatten().filter_map(|entry| entry["name"].as_str());
        let names: BTreeSet<&str> = names.collect();
        for (volume, _) in self.dbms.volumes {
            let prefix = format!("{volume}.kept-");
            let newest = names.iter().rfind(|name| name.starts_with(&prefix));
            host.shoal(["volume", "promote", newest.with_context(|| listed.to_string())?])?;
        }
        let rate = format!("RATE={}", self.dbms.rate);
        self.docker(&["service", "update", "--detach", "--env-add", &rate, &self.service])?;
        self.scale(1)
    }

    /// The other hosts have to wait for the writer, which has the newest data.
    fn power_cycle_all(&mut self, writer: usize, others: &[usize]) -> Result<()> {
        self.bed.crash_together(&[others, &[writer]].concat())?;
        self.bed.restart_together(others)?;
        let waited = holds_for("no database", secs(10), || {
            let running = self.bed.running_on(others, &self.service);
            require(running.total() == 0, running)
        });
        self.bed.restart(writer)?;
        waited
    }
}
