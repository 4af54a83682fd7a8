//! Jobs on real hosts, through the docker CLI. Each slot completes once even if a host is lost midway, and nothing
//! reruns when hosts or processes return. The tasks log their progress to a file that all hosts share.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, holds_for, require, secs, wait_for};

const JOB_TIMEOUT: Duration = secs(120);
const SLOTS: usize = 9;
/// Slots count from 0. Those after the third wait for the file `go`, so that they are running when a host crashes.
const WORK: &str = "echo begun $SLOT $ON >> /w/log; \
    until [ $SLOT -lt 3 ] || [ -e /w/go ]; do sleep 0.2; done; echo done $SLOT $ON >> /w/log";

#[test]
fn job_slots_complete_once_despite_a_host_crash() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    let log = Log::in_directory(bed.directory())?;
    let job = ["service", "create", "--detach", "--name", "job", "--mode", "replicated-job"];
    let amounts = ["--replicas", "9", "--max-concurrent", "3"];
    create(&bed, &[job.as_slice(), &amounts].concat(), &log, WORK)?;

    wait_completed(&bed, "job", "(3/9 completed)")?;
    wait_for("the next three tasks", JOB_TIMEOUT, || {
        require(log.count("begun", None) >= 6, log.text())
    })?;
    bed.wait_running("job", 3, JOB_TIMEOUT)?;
    let (before, running) = (log.done(), bed.running("job"));
    let victim = running.first()?.0;
    bed.crash(victim)?;
    fs::write(log.directory.join("go"), "")?;
    wait_completed(&bed, "job", "(9/9 completed)")?;
    let after = log.done();
    ensure!(after.len() == SLOTS, "{}", log.text());
    ensure!(after.values().all(|times| *times == 1), "a slot completed twice: {}", log.text());
    ensure!(before.keys().all(|slot| after.contains_key(slot)), "{}", log.text());
    let lost = log.count("begun", None) - SLOTS;
    ensure!(
        lost == running.on(victim),
        "expected only h{victim}'s tasks to be restarted: {}",
        log.text()
    );

    bed.restart(victim)?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    assert_no_starts(&log, SLOTS + lost)?;
    bed.kill_and_restart_all()?;
    assert_no_starts(&log, SLOTS + lost)?;
    for host in 0..3 {
        let ls = bed.host(host).docker_by_shoal(["service", "ls"])?;
        ensure!(ls.contains("0/3 (9/9 completed)"), "h{host}: {ls}");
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
    let output = create(&bed, &job, &log, "echo begun $ON >> /w/log; echo done $ON >> /w/log")?;
    ensure!(output.contains("job complete"), "{output}");
    for host in ["h0", "h1", "h2"] {
        ensure!(log.count("done", Some(host)) == 1, "{}", log.text());
    }

    let before = log.count("begun", None);
    let job = ["service", "create", "--detach", "--name", "fails", "--mode", "replicated-job"];
    let policy = ["--restart-condition", "on-failure", "--restart-max-attempts", "2"];
    let fails = "echo begun $SLOT $ON >> /w/log; echo bucket is full; exit 5";
    create(&bed, &[job.as_slice(), &policy, &["--restart-delay", "1s"]].concat(), &log, fails)?;
    wait_for("three attempts", JOB_TIMEOUT, || match log.count("begun", None) - before {
        3 => Ok(()),
        attempts => bail!("{attempts} attempts"),
    })?;

    // Neither job runs again, although a host that ran only the global one reboots.
    let idle = (0..3).find(|host| log.count("begun", Some(&format!("h{host}"))) == 1);
    let idle = idle.with_context(|| log.text())?;
    bed.crash(idle)?;
    bed.restart(idle)?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    assert_no_starts(&log, before + 3)?;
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
    bed.host(0).docker_by_shoal_with(&[flags, &rest, &run].concat())
}

/// Waits until every running node reports this progress.
fn wait_completed(bed: &Testbed, name: &str, expected: &str) -> Result<()> {
    bed.running_hosts().into_iter().try_for_each(|host| {
        wait_for(&format!("{name} on h{host}: {expected}"), JOB_TIMEOUT, || {
            let ls = bed.host(host).docker_by_shoal(["service", "ls"])?;
            require(ls.lines().any(|line| line.contains(name) && line.contains(expected)), ls)
        })
    })
}

/// Checks that the number of started tasks stays at `begun` for longer than any takeover delay for a job's slot.
fn assert_no_starts(log: &Log, begun: usize) -> Result<()> {
    holds_for("the number of started tasks", secs(20), || {
        require(log.count("begun", None) == begun, log.text())
    })
}
