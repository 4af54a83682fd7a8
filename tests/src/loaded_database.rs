//! A database service on replicated volumes, and the transactions that its client has seen acknowledged.
//!
//! The client runs in the database's container, and logs the time of each acknowledged transaction to a directory outside the
//! volumes, which all hosts share. The file `acknowledged` has all of them, and each `writer-*` those of one start of a container.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::database::{Database, Dbms};
use crate::host::Host;
use crate::run::words;
use crate::testbed::Testbed;
use crate::wait::{require, secs, wait_for};

const TIMEOUT: Duration = secs(180);
/// The most that a crash may lose: up to five seconds between rounds, one round, and the delays of a busy machine.
pub(crate) const CRASH_WINDOW: Duration = secs(15);

#[derive(Debug)]
pub struct LoadedDatabase {
    pub dbms: &'static Dbms,
    pub service: String,
    /// Precedes the names of the service and the volumes, so that a cluster can have several databases.
    pub prefix: &'static str,
    log_directory: PathBuf,
}

impl LoadedDatabase {
    pub fn new(bed: &Testbed, dbms: &'static Dbms, prefix: &'static str) -> Result<Self> {
        let log_directory = bed.directory().join(format!("{prefix}clients"));
        fs::create_dir_all(&log_directory)?;
        Ok(Self { dbms, service: format!("{prefix}db"), prefix, log_directory })
    }

    /// Creates the service, with one standby copy and `rate` transactions per second.
    pub fn create_service(&self, bed: &Testbed, rate: u32, flags: &str) -> Result<()> {
        self.create_service_with(bed, &words(&format!("--env RATE={rate} {flags}"), &[]))
    }

    /// Creates the service, with one standby copy. Its container has no client, unless the flags set `RATE`.
    pub fn create_service_with(&self, bed: &Testbed, flags: &[&str]) -> Result<()> {
        let Self { service, prefix, .. } = self;
        let mut line =
            format!("service create --detach --name {service} --mount {}", self.log_mount());
        line += " --label shoal.backup.exclude=/log";
        for (volume, target) in self.dbms.volumes {
            line += &format!(
                " --mount source={prefix}{volume},target={target},volume-label=shoal.copies=1"
            );
        }
        let mut arguments = words(&line, &[]);
        arguments.extend_from_slice(flags);
        arguments.push(self.dbms.image);
        bed.host(0).docker_by_shoal_with(&arguments).map(drop)
    }

    pub(crate) fn log_directory(&self) -> &Path {
        &self.log_directory
    }

    /// The value of `--mount` that puts the logs at `/log`.
    pub fn log_mount(&self) -> String {
        format!("type=bind,source={},target=/log", self.log_directory.display())
    }

    pub fn main_volume(&self) -> String {
        format!("{}{}", self.prefix, self.dbms.volumes[0].0)
    }

    pub fn database<'a>(&'a self, bed: &'a Testbed) -> Database<'a> {
        Database::of(bed, &self.service, self.dbms)
    }

    /// The times of the acknowledged transactions.
    pub fn acknowledged_since(&self, since: Duration) -> Result<BTreeSet<Duration>> {
        let times = read_times(&self.log_directory.join("acknowledged"))?;
        Ok(times.into_iter().filter(|time| *time >= since).collect())
    }

    /// Returns the time of the first acknowledged transaction from `since` on.
    pub fn wait_acknowledged(&self, since: Duration) -> Result<Duration> {
        let first = || self.acknowledged_since(since)?.first().copied().context("there is none");
        wait_for(&format!("a new transaction of {}", self.service), TIMEOUT, first)
    }

    /// The acknowledged transactions that the database lacks.
    pub fn missing_since(&self, bed: &Testbed, since: Duration) -> Result<BTreeSet<Duration>> {
        let acknowledged = self.acknowledged_since(since)?;
        Ok(&acknowledged - &self.database(bed).history_since(since - secs(1))?)
    }

    /// Returns the times of the first and the last acknowledged transaction of each container.
    pub(crate) fn writers(&self) -> Result<Vec<(Duration, Duration)>> {
        let mut writers = Vec::new();
        for entry in fs::read_dir(&self.log_directory)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("writer-") {
                let times = read_times(&entry.path())?;
                writers.extend(times.first().copied().zip(times.last().copied()));
            }
        }
        Ok(writers)
    }

    /// A slow freeze postpones the next round by twenty times its length, so even a copy that is in sync can be old.
    pub fn wait_recent_copy(&self, observer: &Host) -> Result<()> {
        wait_for("a recent standby copy", TIMEOUT, || {
            let volumes = observer.shoal_json(["volume", "ls"])?;
            let mut listed = volumes.as_array().into_iter().flatten();
            let volume = listed.find(|volume| volume["name"] == self.main_volume().as_str());
            let copies = volume.and_then(|volume| volume["copies"].as_array());
            let age = copies.into_iter().flatten().filter_map(|copy| copy["behind_ms"].as_u64());
            let is_recent =
                age.max().is_some_and(|age| Duration::from_millis(age) < CRASH_WINDOW / 2);
            require(is_recent, &volumes)
        })
    }
}

/// Reads a file that has a time on each line, in seconds since 1970.
pub(crate) fn read_times(path: &Path) -> Result<Vec<Duration>> {
    let log = fs::read_to_string(path).with_context(|| path.display().to_string())?;
    Ok(log.lines().filter_map(|line| line.parse().ok()).map(Duration::from_secs_f64).collect())
}
