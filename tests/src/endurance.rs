//! Operations and failures that a database on a replicated volume must survive.
//!
//! After each operation the database is checked, and its history is compared with the transactions that its client has logged.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::database::{Database, Dbms};
use crate::image::BUSYBOX;
use crate::loaded_database::{CRASH_WINDOW, LoadedDatabase};
use crate::testbed::Testbed;
use crate::wait::{holds_for, require, secs};
use crate::watch::now;

/// The database's main volume.
const VOLUME: &str = "db";
const TIMEOUT: Duration = secs(180);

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
    /// The writer's host crashes.
    Crash,
    /// The writer's host is isolated by a network partition.
    Partition,
    /// All hosts crash, and the writer's host comes back last.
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
    loaded: LoadedDatabase,
    flags: &'static str,
}

impl<'a> EnduranceTest<'a> {
    /// Starts the database with one standby copy, and fills it.
    pub fn start(bed: &'a mut Testbed, dbms: &'static Dbms, megabytes: u32) -> Result<Self> {
        Self::start_with(bed, dbms, megabytes, "")
    }

    /// Like [`Self::start`], with more `flags` for `docker service create`.
    pub fn start_with(
        bed: &'a mut Testbed,
        dbms: &'static Dbms,
        megabytes: u32,
        flags: &'static str,
    ) -> Result<Self> {
        (dbms.load_image)(bed)?;
        let loaded = LoadedDatabase::new(bed, dbms, "")?;
        loaded.create_service(bed, dbms.rate, flags)?;
        let test = Self { bed, loaded, flags };
        test.bed.wait_running(&test.loaded.service, 1, TIMEOUT)?;
        test.database().fill(megabytes)?;
        // To save time, PostgreSQL's directory is initialised without a sync.
        if test.bed.host(0).has_power_cuts() {
            test.database().run(&["sync", "-f", dbms.volumes[0].1])?;
        }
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
        let earlier = self.loaded.missing_since(self.bed, since)?;
        let started = self.loaded.wait_acknowledged(now())?;
        let may_lose = matches!(operation, Operation::Crash | Operation::Partition);
        if may_lose {
            self.loaded.wait_recent_copy(self.bed.host(standby))?;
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
                self.loaded.wait_acknowledged(now() + secs(8))?;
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
                self.docker(&["service", "rm", &self.loaded.service])?;
                let old =
                    std::mem::replace(&mut self.loaded.service, format!("db{}", now().as_secs()));
                self.loaded.create_service(self.bed, self.loaded.dbms.rate, self.flags)?;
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
        self.bed.wait_running(&self.loaded.service, 1, TIMEOUT)?;
        self.loaded.wait_acknowledged(now())?;
        self.database().check()?;

        let missing = &self.loaded.missing_since(self.bed, since)? - &earlier;
        let lost = missing.first().zip(missing.last()).map(|(first, last)| *last - *first);
        let log = self.loaded.acknowledged_since(started)?;
        let downtime = log.iter().zip(log.iter().skip(1)).map(|(one, next)| *next - *one).max();
        let (lost, downtime) = (lost.unwrap_or_default(), downtime.unwrap_or_default());
        let outcome = Outcome { operation, missing: missing.len(), lost, downtime };
        ensure!(missing.is_empty() || may_lose && lost < CRASH_WINDOW, "h{writer}: {outcome}");
        Ok(outcome)
    }

    /// Restarts a host's shoal with another binary, which must cost no transaction.
    pub fn upgrade(&mut self, host: usize, binary: &Path) -> Result<()> {
        let since = self.loaded.wait_acknowledged(now())?;
        let host = self.bed.host_mut(host);
        host.stop_shoal()?;
        host.shoal_settings().binary = Some(binary.to_owned());
        host.start_shoal()?;
        self.bed.wait_copied(VOLUME, 1, TIMEOUT)?;
        self.loaded.wait_acknowledged(now())?;
        ensure!(
            self.loaded.missing_since(self.bed, since)?.is_empty(),
            "the upgrade lost transactions"
        );
        Ok(())
    }

    fn database(&self) -> Database<'_> {
        self.loaded.database(self.bed)
    }

    fn docker(&self, arguments: &[&str]) -> Result<()> {
        self.bed.host(0).docker_by_shoal_with(arguments).map(drop)
    }

    fn scale(&self, replicas: usize) -> Result<()> {
        self.docker(&[
            "service",
            "scale",
            "--detach",
            &format!("{}={replicas}", self.loaded.service),
        ])?;
        self.bed.wait_running(&self.loaded.service, replicas, TIMEOUT)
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
        host.shoal(["volume", "prune", "--yes"])?;
        // The archives of several volumes match only while the service is stopped.
        if self.loaded.dbms.volumes.len() > 1 {
            self.scale(0)?;
        }
        let archive = |volume| format!("{}/{volume}.tar", self.bed.directory().display());
        let exported_at = now();
        for (volume, _) in self.loaded.dbms.volumes {
            host.shoal(["volume", "export", volume, "-o", &archive(volume)])?;
        }
        self.scale(0)?;
        for (volume, _) in self.loaded.dbms.volumes {
            host.shoal(["volume", "import", volume, &archive(volume)])?;
        }
        // Without clients, because promoting the conflict copy would discard their transactions.
        self.docker(&[
            "service",
            "update",
            "--detach",
            "--env-add",
            "RATE=",
            &self.loaded.service,
        ])?;
        self.scale(1)?;
        self.database().wait_query("select 1", |output| output == "1")?;
        self.database().check()?;
        let recent = self.loaded.acknowledged_since(exported_at - secs(60))?;
        let last = recent.range(..exported_at - secs(1)).next_back().context("no transaction")?;
        ensure!(
            !self.loaded.missing_since(self.bed, *last)?.contains(last),
            "the backup lacks earlier commits"
        );
        self.scale(0)?;
        let listed = host.shoal_json(["volume", "ls", "--conflicts"])?;
        let names =
            listed.as_array().into_iter().flatten().filter_map(|entry| entry["name"].as_str());
        let names: BTreeSet<&str> = names.collect();
        for (volume, _) in self.loaded.dbms.volumes {
            let prefix = format!("{volume}.kept-");
            let newest = names.iter().rfind(|name| name.starts_with(&prefix));
            host.shoal(["volume", "promote", newest.with_context(|| listed.to_string())?])?;
        }
        let rate = format!("RATE={}", self.loaded.dbms.rate);
        self.docker(&["service", "update", "--detach", "--env-add", &rate, &self.loaded.service])?;
        self.scale(1)
    }

    /// The other hosts have to wait for the writer, which has the newest data.
    fn power_cycle_all(&mut self, writer: usize, others: &[usize]) -> Result<()> {
        self.bed.crash_together(&[others, &[writer]].concat())?;
        self.bed.restart_together(others)?;
        let waited = holds_for("no database", secs(10), || {
            let running = self.bed.running_on(others, &self.loaded.service);
            require(running.total() == 0, running)
        });
        self.bed.restart(writer)?;
        waited
    }
}
