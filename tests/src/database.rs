//! Databases that run as a service under load, and the consistency checks on their data.
//!
//! Each transaction adds the same amount to an account and to the other tables, and appends it to a history table. The
//! sums are therefore equal in every consistent state, and the history shows when the database was available.

use std::collections::BTreeSet;
use std::fmt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::run;
use crate::testbed::Testbed;
use crate::wait::{require, secs, wait_for};

/// Timeout for commands that scan a whole database.
const LONG_TIMEOUT: Duration = secs(180);

/// A database system: how to run, query and check it.
pub struct Dbms {
    pub image: &'static str,
    /// Builds the image and loads it into all engines.
    pub load_image: fn(&Testbed) -> Result<()>,
    /// The names and mount points of its volumes.
    pub(crate) volumes: &'static [(&'static str, &'static str)],
    /// Transactions per second, low enough that other queries are not starved.
    pub(crate) rate: u32,
    /// The user that runs commands in the container.
    pub(crate) user: &'static str,
    /// The client command line, to which a query is appended.
    pub(crate) client: &'static [&'static str],
    pub(crate) history: &'static str,
    /// SQL expression for the time of a history row, in seconds since 1970.
    pub(crate) seconds: &'static str,
    /// Creates the tables, with the given size in megabytes.
    pub(crate) fill: fn(&Database<'_>, u32) -> Result<()>,
    /// Runs the database's own integrity check and compares the sums.
    pub(crate) check: fn(&Database<'_>) -> Result<()>,
}

impl fmt::Debug for Dbms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.image)
    }
}

/// A database that runs as a service.
#[derive(Debug)]
pub struct Database<'a> {
    bed: &'a Testbed,
    service: &'a str,
    dbms: &'static Dbms,
    hosts: Vec<usize>,
}

impl<'a> Database<'a> {
    /// Addresses the service on whichever running host it is on.
    pub fn of(bed: &'a Testbed, service: &'a str, dbms: &'static Dbms) -> Database<'a> {
        Database { bed, service, dbms, hosts: bed.running_hosts() }
    }

    /// Restricts the search for the container to `hosts`.
    #[must_use]
    pub fn on(self, hosts: &[usize]) -> Database<'a> {
        Database { hosts: hosts.to_vec(), ..self }
    }

    /// Returns the host that currently runs the database.
    pub fn host(&self) -> Result<usize> {
        Ok(self.container()?.0)
    }

    /// Returns the database's host and container id.
    pub(crate) fn container(&self) -> Result<(usize, String)> {
        let count = self.bed.running_on(&self.hosts, self.service);
        count.is_exactly(1)?;
        let (host, container) = count.first()?;
        Ok((host, container.id.clone()))
    }

    /// Runs a command in the container as the database user.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        let (host, container) = self.container()?;
        let engine = self.bed.host(host).engine().url();
        loop {
            let mut command = Command::new("docker");
            command.args(["-H", &engine, "exec", "--user", self.dbms.user, &container]).args(args);
            let output = run::run(&mut command, b"", LONG_TIMEOUT)?;
            if output.status.success() {
                return Ok(output.stdout);
            }
            // The container is briefly frozen during a replication round, and the engine then refuses to exec.
            let text = output.error_text();
            ensure!(text.contains("cannot exec in a paused container"), "{args:?} failed: {text}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Runs a query and returns its output.
    pub fn query(&self, query: &str) -> Result<String> {
        let text = self.run(&[self.dbms.client, &[query]].concat())?;
        Ok(text.trim().to_owned())
    }

    /// Waits until a query's output satisfies `accept`.
    pub(crate) fn wait_query(&self, query: &str, accept: impl Fn(&str) -> bool) -> Result<()> {
        wait_for(query, LONG_TIMEOUT, || {
            let text = self.query(query)?;
            require(accept(&text), text)
        })
    }

    /// Creates the tables once the database is up.
    pub fn fill(&self, megabytes: u32) -> Result<()> {
        (self.dbms.fill)(self, megabytes)
    }

    /// Waits until the history has a transaction later than `moment`.
    pub fn wait_busy_since(&self, moment: Duration) -> Result<()> {
        let Dbms { history, seconds, .. } = self.dbms;
        let moment = moment.as_secs_f64();
        let query = format!("select count(*) from {history} where {seconds} > {moment}");
        self.wait_query(&query, |text| text.parse::<u64>().is_ok_and(|count| count > 0))
    }

    /// Returns the times of the transactions in the history from `since` on.
    pub(crate) fn history_since(&self, since: Duration) -> Result<BTreeSet<Duration>> {
        let Dbms { history, seconds, .. } = self.dbms;
        let since = since.as_secs_f64();
        let all =
            self.query(&format!("select {seconds} from {history} where {seconds} >= {since}"))?;
        all.lines().map(|line| Ok(Duration::from_secs_f64(line.parse()?))).collect()
    }

    /// Checks that the database is consistent.
    pub fn check(&self) -> Result<()> {
        (self.dbms.check)(self)
    }
}
