//! Databases that run as a service under load, and what their data must say whatever happened to their host.
//!
//! Each transaction adds one amount to an account, and to what else there is, and writes it down in a history. So all sums are equal
//! in every state that a database may be in, and the history says when it answered.

use std::collections::BTreeSet;
use std::fmt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::bed::Testbed;
use crate::run;
use crate::wait::{secs, wait_for};

/// Bound for loading an image of some 100 MB, and for what looks at a whole database.
pub(crate) const LONG: Duration = secs(180);

/// A database program: how it is asked, and what its data must be like.
pub struct Program {
    pub image: &'static str,
    /// Makes the image on the first host and loads it into all engines.
    pub load_image: fn(&Testbed) -> Result<()>,
    /// The names and mount points of its volumes.
    pub(crate) volumes: &'static [(&'static str, &'static str)],
    /// So many transactions a second leave who asks it something a turn.
    pub(crate) rate: u32,
    /// Whose programs are run in the container.
    pub(crate) user: &'static str,
    /// The command line before a query.
    pub(crate) client: &'static [&'static str],
    pub(crate) history: &'static str,
    /// When a transaction of the history was, in seconds since 1970.
    pub(crate) seconds: &'static str,
    /// Makes the tables with so many megabytes.
    pub(crate) fill: fn(&Database<'_>, u32) -> Result<()>,
    /// Whether it is in a state that a database may be in, by its own check and by the sums.
    pub(crate) check: fn(&Database<'_>) -> Result<()>,
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.image)
    }
}

/// A database that runs as a service.
#[derive(Debug)]
pub struct Database<'a> {
    bed: &'a Testbed,
    service: &'a str,
    program: &'static Program,
    hosts: Vec<usize>,
}

impl<'a> Database<'a> {
    /// Wherever it runs.
    pub fn of(bed: &'a Testbed, service: &'a str, program: &'static Program) -> Database<'a> {
        Database { bed, service, program, hosts: bed.running_hosts() }
    }

    /// On some hosts: the others are not looked at.
    #[must_use]
    pub fn on(self, hosts: &[usize]) -> Database<'a> {
        Database { hosts: hosts.to_vec(), ..self }
    }

    /// The host where it runs now.
    pub fn host(&self) -> Result<usize> {
        Ok(self.container()?.0)
    }

    /// Its host and the id of its container.
    pub(crate) fn container(&self) -> Result<(usize, String)> {
        let count = self.bed.running_on(&self.hosts, self.service);
        count.is_exactly(1).map_err(anyhow::Error::msg)?;
        let (host, container) = count.containers().next().context("nowhere")?;
        Ok((host, container.id.clone()))
    }

    /// Runs a program in its container, as the database's own user.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        let (host, container) = self.container()?;
        let engine = self.bed.host(host).engine().url();
        loop {
            let mut command = Command::new("docker");
            command
                .args(["-H", &engine, "exec", "--user", self.program.user, &container])
                .args(words);
            let output = run::run(&mut command, b"", LONG)?;
            if output.status.success() {
                return Ok(output.stdout);
            }
            // It stands still for a moment while a copy is brought up to date: engines refuse this then.
            let said = output.complaint();
            ensure!(said.contains("cannot exec in a paused container"), "{words:?} failed: {said}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// What a query says.
    pub fn ask(&self, query: &str) -> Result<String> {
        let said = self.run(&[self.program.client, &[query]].concat())?;
        Ok(said.trim().to_owned())
    }

    /// Waits until a query says something that is wanted.
    pub(crate) fn wait_said(&self, query: &str, wanted: impl Fn(&str) -> bool) -> Result<()> {
        wait_for(query, LONG, || match self.ask(query) {
            Ok(said) if wanted(&said) => Ok(()),
            Ok(said) => Err(said),
            Err(error) => Err(format!("{error:#}")),
        })?;
        Ok(())
    }

    /// Makes the tables, once it answers.
    pub fn fill(&self, megabytes: u32) -> Result<()> {
        (self.program.fill)(self, megabytes)
    }

    /// Waits until its clients have done something since a moment.
    pub fn wait_busy_since(&self, moment: Duration) -> Result<()> {
        let Program { history, seconds, .. } = self.program;
        let moment = moment.as_secs_f64();
        let query = format!("select count(*) from {history} where {seconds} > {moment}");
        self.wait_said(&query, |said| said.parse::<u64>().is_ok_and(|count| count > 0))
    }

    /// The times of the transactions in its history.
    pub(crate) fn history_since(&self, since: Duration) -> Result<BTreeSet<Duration>> {
        let Program { history, seconds, .. } = self.program;
        let since = since.as_secs_f64();
        let all =
            self.ask(&format!("select {seconds} from {history} where {seconds} >= {since}"))?;
        all.lines().map(|line| Ok(Duration::from_secs_f64(line.parse()?))).collect()
    }

    /// Whether it is in a state that a database may be in.
    pub fn check(&self) -> Result<()> {
        (self.program.check)(self)
    }
}
