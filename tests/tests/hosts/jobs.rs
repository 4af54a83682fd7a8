//! Jobs on real hosts, through the docker CLI. Each slot completes once even if a host is lost midway, and nothing
//! reruns when hosts or processes return. The tasks log their progress to a file that all hosts share.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, wait_for};

const JOB_TIMEOUT: Duration = secs(120);
const SLOTS: usize = 12;
/// Runs long enough that a newly started task is still running when its host crashes.
const WORK: &str = "echo begun $SLOT $ON >> /w/log; sleep 4; echo done $SLOT $ON >> /w/log";

#[test]
fn job_slots_complete_once_despite_a_host_crash() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    let log = Log::in_directory(bed.directory())?;
    let job = ["service", "create", "--detach", "--name", "job", "--mode", "replicated-job"];
    let amounts = ["--replicas", "12", "--max-concurrent", "3"];
    create(&bed, &[job.as_slice(), &amounts].concat(), &log, WORK)?;

    // Wait until a task has just started on the host that will crash.
    wait_for("a task to start on h2 after others have completed", JOB_TIMEOUT, || {
        let (started, done) = (log.count("begun", Some("h2")), log.count("done", Some("h2")));
        let all = log.count("done", None);
        require(all >= 3 && started == done + 1, log.text())
    })?;
    let before = log.done();
    bed.crash(2)?;
    wait_completed(&bed, "job", "(12/12 completed)")?;
    let after = log.done();
    ensure!(after.len() == SLOTS, "{}", log.text());
    ensure!(after.values().all(|times| *times == 1), "a slot completed twice: {}", log.text());
    ensure!(before.keys().all(|slot| after.contains_key(slot)), "{}", log.text());
    let lost = log.count("begun", None) - SLOTS;
    ensure!(lost == 1, "expected only h2's task to be restarted: {}", log.text());

    bed.restart(2)?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    assert_no_starts(&bed, &log)?;
    bed.kill_and_restart_all()?;
    assert_no_starts(&bed, &log)?;
    for host in 0..3 {
        let ls = bed.host(host).docker_by_shoal(["service", "ls"])?;
        ensure!(ls.contains("0/3 (12/12 completed)"), "h{host}: {ls}");
        let ps = bed.host(host).docker_by_shoal(["service", "ps", "job"])?;
        let complete = ps.lines().filter(|line| line.contains("Complete "));
        ensure!(complete.count() == SLOTS, "h{host}: {ps}");
    }
    let output = bed.host(1).docker_by_shoal(["service", "update", "--force", "job"])?;
    ensure!(output.contains("job complete"), "{output}");
    let again = log.done();
    ensure!(again.len() == SLOTS && again.values().all(|times| *times == 2), "{}", log.text());
    bed.host(0).docker_by_shoal(["service", "rm", "job"])?;
    bed.wait_running("job", 0, secs(30))?;
    bed.done()
}

#[test]
fn global_job_runs_once_per_host_and_failing_job_honours_max_attempts() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    let log = Log::in_directory(bed.directory())?;
    // A global job covers the hosts that are members at its creation. Each host records its own admission shortly after
    // it is first seen.
    wait_for("all hosts to have been admitted", secs(30), || {
        let years = ["node", "inspect", "-f", "{{.CreatedAt.Year}}", "h0", "h1", "h2"];
        let years = bed.host(0).docker_by_shoal(years)?;
        let admitted = years.lines().filter(|year| year.starts_with("20")).count();
        require(admitted == 3, years)
    })?;
    let job = ["service", "create", "--name", "all", "--mode", "global-job"];
    let output = create(&bed, &job, &log, WORK)?;
    ensure!(output.contains("job complete"), "{output}");
    for host in ["h0", "h1", "h2"] {
        ensure!(log.count("done", Some(host)) == 1, "{}", log.text());
    }
    bed.crash(1)?;
    bed.restart(1)?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    assert_no_starts(&bed, &log)?;

    let before = log.count("begun", None);
    let job = ["service", "create", "--detach", "--name", "fails", "--mode", "replicated-job"];
    let policy = ["--restart-condition", "on-failure", "--restart-max-attempts", "2"];
    let fails = "echo begun $SLOT $ON >> /w/log; echo bucket is full; exit 5";
    create(&bed, &[job.as_slice(), &policy, &["--restart-delay", "1s"]].concat(), &log, fails)?;
    wait_for("three attempts", JOB_TIMEOUT, || match log.count("begun", None) - before {
        3 => Ok(()),
        attempts => bail!("{attempts} attempts"),
    })?;
    assert_no_starts(&bed, &log)?;
    let ps = bed.host(2).docker_by_shoal(["service", "ps", "--no-trunc", "fails"])?;
    ensure!(ps.contains("task: non-zero exit (5)"), "{ps}");
    for host in 0..3 {
        bed.host(host).docker_by_shoal(["container", "prune", "--force"])?;
    }
    let output = bed.host(2).docker_by_shoal(["service", "logs", "fails"])?;
    ensure!(output.matches("bucket is full").count() == 3, "every attempt keeps its log: {output}");
    bed.done()
}

/// The log file that the tasks append to.
struct Log {
    directory: PathBuf,
}

impl Log {
    fn in_directory(bed: &Path) -> Result<Self> {
        let directory = bed.join("work");
        fs::create_dir(&directory)?;
        Ok(Self { directory })
    }

    fn text(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    fn count(&self, event: &str, on: Option<&str>) -> usize {
        let matches = |line: &&str| {
            let mut words = line.split(' ');
            words.next() == Some(event) && on.is_none_or(|on| words.next_back() == Some(on))
        };
        self.text().lines().filter(matches).count()
    }

    /// Returns the number of completions per slot.
    fn done(&self) -> BTreeMap<String, usize> {
        let mut done = BTreeMap::new();
        for line in self.text().lines().filter_map(|line| line.strip_prefix("done ")) {
            let slot = line.split(' ').next().unwrap_or_default().to_owned();
            *done.entry(slot).or_default() += 1;
        }
        done
    }
}

fn create(bed: &Testbed, flags: &[&str], log: &Log, work: &str) -> Result<String> {
    let mount = format!("type=bind,source={},target=/w", log.directory.display());
    let rest =
        ["--env", "SLOT={{.Task.Slot}}", "--env", "ON={{.Node.Hostname}}", "--mount", &mount];
    let run = [BUSYBOX, "sh", "-c", work];
    let api = bed.host(0).shoal_api().url();
    let argv = [["docker", "-H", &api].as_slice(), flags, &rest, &run].concat();
    tests::run::tool_with_input(&argv, b"").context("creating the job")
}

fn wait_completed(bed: &Testbed, name: &str, expected: &str) -> Result<()> {
    wait_for(&format!("{name}: {expected}"), JOB_TIMEOUT, || {
        let ls = bed.host(0).docker_by_shoal(["service", "ls"])?;
        require(ls.lines().any(|line| line.contains(name) && line.contains(expected)), ls)
    })
}

/// Checks that no task starts for longer than any takeover delay for a job's slot.
fn assert_no_starts(bed: &Testbed, log: &Log) -> Result<()> {
    let before = log.count("begun", None);
    let until = std::time::Instant::now() + secs(20);
    while std::time::Instant::now() < until {
        std::thread::sleep(Duration::from_millis(500));
        let now = log.count("begun", None);
        ensure!(now == before, "{} tasks started: {}", now - before, log.text());
    }
    ensure!(!bed.running_hosts().is_empty());
    Ok(())
}
