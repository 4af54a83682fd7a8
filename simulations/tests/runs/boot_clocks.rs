//! Hosts that boot with a clock that is years behind or ahead, until NTP steps it. Runs begin at midnight UTC.

use membership::id::ServiceId;
use membership::time::ClockState::{self, Settling, Synchronised, Unsynchronised};
use membership::time::Wall;
use serde_json::json;
use shoal_model::io::backups::{TargetChange, TargetSettings};
use shoal_model::io::command::Command;
use shoal_model::spec::files::RedactedBytes;
use simulations::kernel::time::{At, Span};
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};
use simulations::world::observation::Observation;

/// With the six hours, the wrong time is never near a tick.
const YEARS_MS: i64 = (2_000 * 24 + 6) * 3_600_000;
const HOSTS: u32 = 3;

/// A cluster whose daily job has run, and whose backups fill their retention, so that another tick would delete one.
struct Cluster {
    script: Script,
    job: ServiceId,
    database: ServiceId,
}

fn create_job(script: &mut Script, schedule: &str) -> ServiceId {
    let mut spec = service("report", "sim/job", 1);
    spec["Mode"] = json!({ "ReplicatedJob": {} });
    spec["Labels"] = json!({ "shoal.schedule": schedule });
    script.create(h(0), spec)
}

/// Returns how often the job was executed, according to each host.
fn executions(script: &Script, job: ServiceId) -> Vec<u64> {
    let on = |host| script.run.core(host).node().service(job).and_then(|view| view.job);
    script.run.world.hosts.iter().map(|host| on(host.ix).expect("a job").iteration).collect()
}

fn set_clock(script: &mut Script, host: u32, shift_ms: i64, state: ClockState) {
    script.run.world.shift_clock(h(host), shift_ms);
    script.run.world.set_clock_state(h(host), state);
    script.run.note(Observation::Disturbed);
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut script = Script::of(seed, HOSTS as usize);
        let mut spec = service("db", "sim/web", 1);
        mount(&mut spec, 1);
        let database = script.create(h(0), spec);
        let job = create_job(&mut script, "2 0 * * *");
        script.pass(40);
        let settings = TargetSettings {
            name: "store".into(),
            schedule: "2,4,6 0 * * *".into(),
            zone: "UTC".into(),
            keep: 3,
            opt_in: false,
        };
        let (location, credentials) = ("/backups".into(), RedactedBytes::default());
        let add = Command::BackupTarget(TargetChange::Add { settings, location, credentials });
        script.command(h(0), add).expect("the target is accepted");
        script.run.until(At::ZERO + Span::secs(9 * 60));
        let cluster = Self { script, job, database };
        assert_eq!(executions(&cluster.script, job), [1; 3]);
        assert_eq!(Vec::from_iter(cluster.kept_ticks().iter().map(Vec::len)), [3, 3]);
        cluster
    }

    /// The scheduled times for which each series has a backup.
    fn kept_ticks(&self) -> Vec<Vec<Wall>> {
        let mut all = Vec::new();
        for series in self.script.run.world.backups.series.values() {
            let mut ticks = Vec::from_iter(series.kept.iter().map(|backup| backup.tick));
            ticks.dedup();
            all.push(ticks);
        }
        all
    }

    fn backups_taken(&self) -> usize {
        self.script.run.world.backups.stored.len()
    }

    fn reboot(&mut self, shift_ms: i64) {
        (0..HOSTS).for_each(|host| self.script.crash(h(host)));
        (0..HOSTS).for_each(|host| set_clock(&mut self.script, host, shift_ms, Settling));
        (0..HOSTS).for_each(|host| self.script.boot(h(host)));
        self.run_database();
    }

    fn set_clocks(&mut self, shift_ms: i64, state: ClockState) {
        (0..HOSTS).for_each(|host| set_clock(&mut self.script, host, shift_ms, state));
        self.run_database();
    }

    fn run_database(&mut self) {
        self.script.pass(150);
        assert_eq!(self.script.ready(self.database), 1, "at {}", self.script.now());
    }

    /// Requires that the volume still fails over, and that no check has found lost data.
    fn finish(mut self) {
        let (writer, database) = (self.script.host_of(self.database), self.database);
        self.script.crash(writer);
        self.script.wait("a failover", 120, |script| script.ready(database) == 1);
        self.script.done();
    }
}

#[test]
fn a_clock_that_is_corrected_soon_after_the_boot_causes_no_run_and_no_backup() {
    for (seed, shift_ms) in [(10_101, -YEARS_MS), (10_102, YEARS_MS)] {
        let mut cluster = Cluster::new(seed);
        let taken = cluster.backups_taken();
        cluster.reboot(shift_ms);
        cluster.set_clocks(-shift_ms, Synchronised);
        assert_eq!(executions(&cluster.script, cluster.job), [1; 3], "{shift_ms}");
        assert_eq!(cluster.backups_taken(), taken, "{shift_ms}");
        cluster.finish();
    }
}

/// A clock that stays ahead cannot be told from a long outage, after which the latest missed tick runs.
#[test]
fn a_clock_that_is_corrected_late_displaces_no_backup() {
    for (seed, shift_ms, runs) in [(10_103, -YEARS_MS, 1), (10_104, YEARS_MS, 2)] {
        let mut cluster = Cluster::new(seed);
        let (kept, taken) = (cluster.kept_ticks(), cluster.backups_taken());
        cluster.reboot(shift_ms);
        cluster.set_clocks(0, Unsynchronised);
        assert!(cluster.backups_taken() > taken, "backups must not wait for NTP forever");
        cluster.set_clocks(-shift_ms, Synchronised);
        assert_eq!(executions(&cluster.script, cluster.job), [runs; 3], "{shift_ms}");
        assert_eq!(cluster.kept_ticks(), kept, "{shift_ms}");
        cluster.finish();
    }
}

#[test]
fn one_of_two_hosts_that_boots_in_the_past_does_not_set_the_schedule_back() {
    for (stale, state) in [(0, Synchronised), (1, Synchronised), (0, Unsynchronised)] {
        let mut script = Script::of(10_105, 2);
        let job = create_job(&mut script, "3 0 * * *");
        set_clock(&mut script, 1 - stale, 0, state);
        script.pass(10);
        script.crash(h(stale));
        set_clock(&mut script, stale, -YEARS_MS, Settling);
        script.boot(h(stale));
        script.run.until(At::ZERO + Span::secs(270));
        assert_eq!(executions(&script, job), [1; 2], "h{stale} beside {state:?}");
        set_clock(&mut script, stale, YEARS_MS, Synchronised);
        script.pass(60);
        assert_eq!(executions(&script, job), [1; 2], "h{stale} beside {state:?}");
        script.done();
    }
}
