//! A client that keeps committing through the name of a PostgreSQL group's primary, and its log of acknowledged commits.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::host::Host;
use crate::recipe_image::IMAGE;
use crate::run::words;
use crate::testbed::Testbed;
use crate::wait::{require, secs, wait_for};

pub const SERVICE: &str = "client";
const TIMEOUT: Duration = secs(120);

/// Commits ten times a second. An open connection has no timeout, so only a reset gets the client away from a dead primary. The ids
/// are random, because a sequence would issue those of lost commits again.
const WRITE: &str = r#"
while :; do
    while echo "insert into commits default values returning id;"; do usleep 100000; done |
        psql -XAtq -v ON_ERROR_STOP=1 |
        while read -r id; do read -r now idle </proc/uptime; echo "$now $id"; done >>/tmp/acknowledged
    usleep 200000
done"#;

#[derive(Debug)]
struct Commit {
    /// When the client got the acknowledgement, in seconds since the machine's boot.
    time: f64,
    id: String,
}

/// The client's container, and the part of its log that has been read.
#[derive(Debug)]
pub struct CommitLog {
    host: Host,
    container: String,
    commits: Vec<Commit>,
}

impl CommitLog {
    /// Starts the client on the first host, which must stay up, and waits for its first commits.
    pub fn start(bed: &Testbed, network: &str, primary: &str, password: &str) -> Result<Self> {
        let host = bed.host(0).clone();
        let create = format!(
            "service create --detach --no-resolve-image --name {SERVICE} --network {network} --constraint node.hostname==h0 \
             --stop-signal SIGKILL -e PGHOST={primary} -e PGPASSWORD={password} -e PGCONNECT_TIMEOUT=2 {IMAGE} sh -c {{}}"
        );
        host.docker_by_shoal_with(&words(&create, &[WRITE]))?;
        bed.wait_running(SERVICE, 1, TIMEOUT)?;
        let container = bed.running(SERVICE).first()?.1.id.clone();
        let mut log = Self { host, container, commits: Vec::new() };
        let table =
            "create table if not exists commits (id uuid primary key default gen_random_uuid())";
        wait_for("the table", TIMEOUT, || log.query(table))?;
        log.wait_for_commit()?;
        Ok(log)
    }

    /// Runs a script in the client's container.
    pub fn exec(&self, script: &str) -> Result<String> {
        self.host.exec(&self.container, script)
    }

    /// Runs a statement on the primary. It must not contain double quotes.
    pub fn query(&self, sql: &str) -> Result<String> {
        self.exec(&format!("timeout 20 psql -XAtq -c \"{sql}\""))
    }

    /// The number of commits that have been read.
    pub fn count(&self) -> usize {
        self.commits.len()
    }

    /// Waits for a commit that began after this call. The first new one may have been under way.
    pub fn wait_for_commit(&mut self) -> Result<()> {
        self.read()?;
        let before = self.count();
        wait_for("a new commit", TIMEOUT, || {
            self.read()?;
            require(self.count() > before + 1, format!("{} commits", self.count()))
        })
    }

    /// The longest time in seconds that the client has waited for any commit after the first `count`.
    pub fn longest_pause_after(&self, count: usize) -> f64 {
        let pairs = self.commits[count.saturating_sub(1)..].windows(2);
        pairs.map(|pair| pair[1].time - pair[0].time).fold(0.0, f64::max)
    }

    /// The ids of the commits that have been read, and that are not among the lines of `stored`.
    pub fn missing_from(&self, stored: &str) -> Vec<&str> {
        let stored = BTreeSet::from_iter(stored.lines());
        let ids = self.commits.iter().map(|commit| commit.id.as_str());
        ids.filter(|id| !stored.contains(id)).collect()
    }

    fn read(&mut self) -> Result<()> {
        let file = "/tmp/acknowledged";
        let text = self.exec(&format!("touch {file}; tail -n +{} {file}", self.count() + 1))?;
        // The last line may be incomplete.
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let (time, id) =
                line.split_once(' ').with_context(|| format!("the log has {line:?}"))?;
            self.commits.push(Commit { time: time.parse()?, id: id.to_owned() });
        }
        Ok(())
    }
}
