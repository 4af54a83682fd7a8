//! The endurance test of a whole cluster: all kinds of workloads at once, through an hour of faults and routine operations.
//!
//! Three members run the `workloads`, and a fourth host has the HTTP client and receives the notifications. Each step of the
//! `schedule` is performed by `operations`, and then judged by what the clients, the engines and the kernel have seen. A failed
//! step or check is a finding: it is printed with the cluster's status, the cluster is repaired, and the run goes on.

mod alerts;
mod group;
mod judges;
mod levels;
mod library;
mod operations;
mod schedule;
mod workloads;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use self::judges::{ConflictCopies, Tolerance};
use self::levels::Levels;
use self::schedule::{DATABASES, LIBRARY, Step};
use self::workloads::Cluster;
use crate::load::Load;
use crate::wait::{require, secs, wait_for};
use crate::watch::now;
use crate::{logs, shoal};

const MEMBERS: usize = 3;
const ALL_MEMBERS: [usize; MEMBERS] = [0, 1, 2];
/// The host that is not a member, and never fails.
const CLIENT: usize = MEMBERS;
/// After the power cycle of all hosts, this one's shoal is never restarted, because that would hide its leaks.
const LONG_LIVED: usize = 0;
const TIMEOUT: Duration = secs(180);
/// The least time between a recovery and the next step.
const PAUSE: Duration = secs(20);
/// The slowest resource to return is an unused image, after five minutes and a check every minute.
const LEVEL_TIMEOUT: Duration = secs(400);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The older shoal binary with which the cluster starts. It is upgraded to SHOAL_BIN, or to the newest build.
    #[arg(long, value_name = "BINARY")]
    upgrade_from: PathBuf,
    /// How long to begin new steps. The first 25 minutes or so only establish the level of the resources.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Determines the order and the targets of the steps.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Runs the test, and fails if it had a finding. The hosts' logs are then kept.
pub fn run(arguments: &Arguments) -> Result<()> {
    let Arguments { upgrade_from, minutes, seed } = arguments;
    let binary = std::path::absolute(shoal::find_binary().context("shoal is not built")?)?;
    let started = now();
    print(&format!("seed {seed}, for {minutes} minutes"));
    let cluster = Cluster::start(upgrade_from).context("setting up the workloads")?;
    print(&format!("the workloads run in {}", cluster.bed.directory().display()));
    let mut run = Run::new(cluster, binary);
    for step in schedule::draw(*seed).take_while(|_| now() < started + secs(minutes * 60)) {
        run.take(step);
    }
    if run.baseline.is_none() {
        print("the run was shorter than a round, so the resource levels are not judged");
    }
    run.take(Step::Audit);
    run.finish()
}

/// Formats the time of day in UTC, as in the hosts' logs.
fn clock(time: Duration) -> String {
    let seconds = time.as_secs();
    format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

fn print(text: &str) {
    logs::print(&format!("{} {text}", clock(now())));
}

struct Run {
    cluster: Cluster,
    binary: PathBuf,
    /// The time at which the workloads were ready.
    started: Duration,
    /// The time at which the cluster had recovered from the latest step.
    recovered: Duration,
    steps: usize,
    /// The number and the name of the current step.
    title: String,
    findings: Vec<String>,
    requests: usize,
    failed_requests: usize,
    /// The lost commits of each database that have been judged.
    lost: [BTreeSet<Duration>; DATABASES],
    /// The number of notices that have been judged.
    notices: usize,
    /// The levels at the first audit, when every kind of step has filled its caches.
    baseline: Option<Levels>,
}

impl Run {
    fn new(cluster: Cluster, binary: PathBuf) -> Self {
        Self {
            cluster,
            binary,
            started: now(),
            recovered: now(),
            steps: 0,
            title: String::new(),
            findings: Vec::new(),
            requests: 0,
            failed_requests: 0,
            lost: Default::default(),
            notices: 0,
            baseline: None,
        }
    }

    fn take(&mut self, step: Step) {
        self.steps += 1;
        self.title = format!("step {} {step:?}", self.steps);
        let host = self.cluster.select_host(step);
        let Some(host) = self.record("selecting a host", host) else { return self.repair() };
        self.title.extend(host.map(|host| format!(" on h{host}")));
        let (began, mut tolerance) = (now(), Tolerance::default());
        let load = self.cluster.start_load();
        let performed = self.cluster.perform(step, host, &self.binary, &mut tolerance);
        let recovered = performed.and_then(|()| self.cluster.wait_healthy());
        if self.record("operation", recovered).is_none() {
            self.repair();
        }

        // The cluster has recovered, so no request may fail during the remaining checks.
        let (recovered, later_load) = (now(), self.cluster.start_load());
        let since = std::mem::replace(&mut self.recovered, recovered);
        let mut results = vec![format!("{} s", (recovered - began).as_secs())];
        let result = self.check_requests(load, began, &tolerance);
        results.extend(self.record("requests", result));
        for index in 0..self.cluster.databases.len() {
            let result = self.check_database(index, since, &tolerance);
            results.extend(self.record(&self.cluster.databases[index].service.clone(), result));
        }
        if self.cluster.databases.get(LIBRARY).is_some() {
            let result = library::check_files(&self.cluster.bed);
            self.record("library", result);
        }
        if let Some(group) = &mut self.cluster.group {
            let result = group.check_losses(&self.cluster.bed);
            self.record("group", result);
        }
        let result = self.check_alerts(host, &tolerance);
        results.extend(self.record("alerts", result));
        let result = self.check_conflict_copies();
        results.extend(self.record("conflict copies", result));
        print(&format!("{}: {}", self.title, results.join("; ")));
        let result = self.check_levels(step);
        self.record("levels", result);
        std::thread::sleep((recovered + PAUSE).saturating_sub(now()));
        let result = self.check_requests(later_load, recovered, &Tolerance::default());
        self.record("requests after the recovery", result);
        let runs = self.cluster.job_runs();
        let result =
            runs.and_then(|runs| judges::judge_job(&runs, began..now(), tolerance.is_fault));
        self.record("job", result);
    }

    /// Turns an error into a finding.
    fn record<T>(&mut self, check: &str, result: Result<T>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let finding = format!("{} FINDING in {}: {check}: {error:#}", clock(now()), self.title);
        let observer = self.cluster.bed.host(0);
        let status = observer.shoal(["status"]).unwrap_or_else(|error| format!("{error:#}"));
        let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let evidence = format!("load average {load}{status}").replace('\n', "\n    ");
        logs::print(&format!("{finding}\n    {}", evidence.trim_end()));
        self.findings.push(finding);
        None
    }

    fn repair(&mut self) {
        let repaired = self.cluster.repair();
        self.record("repair", repaired);
    }

    fn check_requests(
        &mut self,
        load: Result<Load>,
        began: Duration,
        tolerance: &Tolerance,
    ) -> Result<String> {
        let mut report = load?.stop()?;
        let (requests, failed) = (report.requests(), report.errors.len());
        self.requests += requests;
        self.failed_requests += failed;
        report.errors.iter_mut().for_each(|(time, _)| *time += began);
        judges::judge_requests(&report.errors, tolerance)?;
        Ok(format!("{failed} of {requests} requests failed, slowest {:.1?}", report.slowest))
    }

    /// Compares the whole history each time, because old commits could be lost too.
    fn check_database(
        &mut self,
        index: usize,
        since: Duration,
        tolerance: &Tolerance,
    ) -> Result<String> {
        let (cluster, loaded) = (&self.cluster, &self.cluster.databases[index]);
        let missing = &loaded.missing_since(&cluster.bed, self.started)? - &self.lost[index];
        self.lost[index].extend(&missing);
        judges::judge_writers(loaded.writers()?, since, tolerance.may_restart[index])?;
        judges::judge_losses(&missing, &tolerance.losing[index])?;
        if tolerance.may_restart[index] {
            loaded.database(&cluster.bed).check()?;
        }
        if tolerance.is_fault && !missing.is_empty() {
            wait_for(&format!("an alert for {} lost commits", missing.len()), TIMEOUT, || {
                let notices = &cluster.notices()?[self.notices..];
                require(notices.iter().any(|notice| notice.is_loss_of(loaded.prefix)), "none")
            })?;
        }
        let log = loaded.acknowledged_since(since)?;
        let pause = log.iter().zip(log.iter().skip(1)).map(|(one, next)| *next - *one).max();
        let pause = pause.unwrap_or_default();
        Ok(format!("{} paused {pause:.1?}, lost {}", loaded.service, missing.len()))
    }

    fn check_alerts(&mut self, host: Option<usize>, tolerance: &Tolerance) -> Result<String> {
        let resolved = wait_for("all alerts to be resolved", TIMEOUT, || {
            alerts::require_resolved(&self.cluster.notices()?)
        });
        let notices = self.cluster.notices()?;
        let first = std::mem::replace(&mut self.notices, notices.len());
        alerts::judge(&notices, first, tolerance.is_fault)?;
        if let Some(host) = host {
            alerts::judge_hosts(&notices[first..], &self.cluster.bed.host(host).name())?;
        }
        resolved?;
        let new = Vec::from_iter(notices[first..].iter().map(ToString::to_string));
        Ok(format!("alerts [{}]", new.join(", ")))
    }

    fn check_conflict_copies(&self) -> Result<String> {
        wait_for("the status to announce them", TIMEOUT, || {
            let on_disk = levels::find_conflict_copies(&self.cluster.bed)?;
            let totals = &self.cluster.status()?["conflict_copies"];
            let [count, bytes] = ["count", "bytes"].map(|key| totals[key].as_u64().unwrap_or(0));
            judges::judge_conflict_copies(on_disk, ConflictCopies { count, bytes })?;
            Ok(format!("{count} conflict copies, {} MiB", on_disk.bytes >> 20))
        })
    }

    fn check_levels(&mut self, step: Step) -> Result<()> {
        let bed = &self.cluster.bed;
        if step == Step::Audit {
            wait_for("the conflict copies to be deleted", TIMEOUT, || {
                let copies = levels::find_conflict_copies(bed)?;
                require(copies.count == 0, format!("{copies:?}"))
            })?;
        }
        let levels = Levels::measure(bed)?;
        print(&format!("    levels: {levels}"));
        if step != Step::Audit {
            return Ok(());
        }
        let baseline = self.baseline.get_or_insert(levels);
        wait_for("the resources to return to their level", LEVEL_TIMEOUT, || {
            // Measuring is expensive.
            Levels::measure(bed)?.judge(baseline).inspect_err(|_| std::thread::sleep(secs(10)))
        })
    }

    fn finish(mut self) -> Result<()> {
        for host in ALL_MEMBERS {
            let log = std::fs::read_to_string(self.cluster.bed.host(host).log("shoal"))?;
            let panic = log.lines().find(|line| line.contains("panicked"));
            self.record(&format!("log of h{host}"), require(panic.is_none(), panic.unwrap_or("")));
        }
        let Self { cluster, steps, requests, failed_requests, findings, .. } = self;
        print(&format!("summary: {steps} steps; {failed_requests} of {requests} requests failed"));
        for (loaded, lost) in cluster.databases.iter().zip(&self.lost) {
            let (commits, lost) = (loaded.acknowledged_since(self.started)?.len(), lost.len());
            let (service, writers) = (&loaded.service, loaded.writers()?.len());
            print(&format!(
                "{service}: {writers} writers, {commits} commits, {lost} lost or restored away"
            ));
        }
        ensure!(findings.is_empty(), "{} findings:\n{}", findings.len(), findings.join("\n"));
        print("no findings");
        cluster.bed.done()
    }
}
