//! Runs a core's backup schedule and the retention through random changes, and compares the history with a simple model.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use shoal_core::Input;
use shoal_model::io::CommandId;
use shoal_model::io::backups::{BackupJob, SettingsUpdate, StoredBackup, TargetChange};
use shoal_model::io::command::Command;
use shoal_model::io::retention::{Backup, Position, RetentionState};
use shoal_model::spec::files::RedactedBytes;
use shoal_model::spec::registry_auth::AuthChange;

use crate::backups::{HOUR, add_target, database, problems};
use crate::harness::{id, now};
use crate::host::Host;

const DUMP: &str = "dump/app.1";
const VOLUME: &str = "volume/db_data,db_wal";
const LARGE: u64 = 1 << 20;

/// A backup every so many hours, and the number to keep.
#[derive(Clone, Copy, Debug)]
struct Policy {
    hours: u64,
    keep: u32,
}

/// That of [`add_target`].
const INITIAL: Policy = Policy { hours: 1, keep: 7 };

impl Policy {
    fn schedule(self) -> String {
        format!("0 */{} * * *", self.hours)
    }
}

/// One series on the target, and what has been promised about it.
#[derive(Default)]
struct History {
    backups: Vec<Backup>,
    state: RetentionState,
    /// For each interval in hours, the largest count since the last confirmation.
    counts: BTreeMap<u64, u32>,
    /// For each interval in hours, the number of intervals that must have a backup.
    promised: BTreeMap<u64, usize>,
    /// The last large backup, while the series is small.
    large: Option<Position>,
}

impl History {
    fn own(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.backups.iter().filter(|backup| backup.other_cluster.is_none())
    }

    fn count_intervals(&self, hours: u64) -> usize {
        BTreeSet::from_iter(self.own().map(|backup| backup.tick.0 / (hours * HOUR))).len()
    }

    fn promise(&mut self, policies: &[Policy]) {
        for Policy { hours, keep } in policies {
            let count = self.counts.entry(*hours).or_default();
            *count = (*keep).max(*count);
        }
        for (hours, keep) in &self.counts {
            let count = self.count_intervals(*hours).min(*keep as usize);
            let promised = self.promised.entry(*hours).or_default();
            *promised = count.max(*promised);
        }
    }

    fn delete_and_check(&mut self, deleted: &BTreeSet<Position>) {
        self.backups.retain(|backup| !deleted.contains(&backup.position));
        for (hours, promised) in &self.promised {
            let count = self.count_intervals(*hours);
            assert!(count >= *promised, "{count} of {promised} intervals of {hours} h are left");
        }
        assert!(self.large.is_none_or(|large| !deleted.contains(&large)), "the large one is gone");
    }
}

struct Scenario {
    host: Host,
    rng: ChaCha8Rng,
    restores: usize,
    target: Policy,
    /// The services, and the policies in their labels.
    labels: BTreeMap<&'static str, Option<Policy>>,
    histories: BTreeMap<String, History>,
    is_asleep: bool,
    is_failing: bool,
    is_wiped: bool,
    sequence: u64,
    deletions: usize,
}

impl Scenario {
    fn new(seed: u64) -> Self {
        let mut scenario = Self {
            host: Host::new(&database("db", &json!({}))),
            rng: ChaCha8Rng::seed_from_u64(seed),
            restores: 0,
            target: INITIAL,
            labels: [("db", None), ("app", None)].into(),
            histories: BTreeMap::new(),
            is_asleep: false,
            is_failing: false,
            is_wiped: false,
            sequence: 0,
            deletions: 0,
        };
        scenario.command(add_target());
        scenario.deploy("app");
        scenario
    }

    fn command(&mut self, command: Command) {
        self.host.feed(Input::Command { id: CommandId(1), command });
        for _ in 0..3 {
            self.host.at += 300;
            self.host.feed(Input::Tick);
        }
    }

    fn change_target(&mut self, change: TargetChange) {
        self.command(Command::BackupTarget(change));
    }

    fn spec(&self, name: &str) -> Value {
        let labels = self.labels[name].map_or(json!({}), |policy| {
            json!({ "shoal.backup.schedule": policy.schedule(), "shoal.backup.keep": policy.keep.to_string() })
        });
        let mut spec = database("db", &labels);
        spec["Name"] = name.into();
        if name == "app" {
            spec["Labels"]["shoal.backup.dump"] = "dump".into();
            spec["TaskTemplate"] = json!({ "ContainerSpec": { "Image": "app" } });
            spec["Mode"] = json!({ "Replicated": { "Replicas": u32::from(!self.is_asleep) } });
        }
        spec
    }

    fn deploy(&mut self, name: &str) {
        let spec = self.spec(name);
        self.command(match self.host.node.find_service(name) {
            Some(old) => {
                let (id, version) = (old.id, old.version);
                Command::UpdateService { id, version, spec, auth: AuthChange::Keep }
            }
            None => Command::CreateService { spec, auth: None },
        });
        let deployed =
            self.host.node.find_service(name).map(|service| service.spec["Labels"].clone());
        assert_eq!(deployed, Some(self.spec(name)["Labels"].clone()), "{:?}", self.host.replies);
    }

    fn policies(&self, series: &str) -> Vec<Policy> {
        let users = self.labels.iter().filter(|(name, _)| (**name == "app") == (series == DUMP));
        users.map(|(_, policy)| policy.unwrap_or(self.target)).collect()
    }

    fn random_policy(&mut self) -> Policy {
        let hours = [1, 1, 3, 12][self.rng.random_range(0..4)];
        Policy { hours, keep: self.rng.random_range(1..=6) }
    }

    fn change_something(&mut self) {
        let name = "s3".to_owned();
        match self.rng.random_range(0..40) {
            0..=1 => {
                self.target = self.random_policy();
                let (schedule, keep) = (Some(self.target.schedule()), Some(self.target.keep));
                let settings = SettingsUpdate { schedule, keep, ..SettingsUpdate::default() };
                self.change_target(TargetChange::Update { name, settings, credentials: None });
            }
            2..=6 => {
                let service = ["db", "app", "companion"][self.rng.random_range(0..3)];
                let policy = self.random_policy();
                self.labels.insert(service, (self.rng.random_range(0..3) > 0).then_some(policy));
                self.deploy(service);
            }
            7 => {
                if let Some(companion) = self.host.node.find_service("companion") {
                    self.labels.remove("companion");
                    self.command(Command::RemoveService { id: companion.id });
                }
            }
            8..=11 => {
                self.is_asleep = !self.is_asleep;
                self.deploy("app");
            }
            12 => {
                self.change_target(TargetChange::Remove { name });
                self.target = INITIAL;
                self.command(add_target());
            }
            13..=14 => self.change_target(TargetChange::Run { name }),
            15..=16 => self.is_wiped = !self.is_wiped,
            17 => self.confirm(),
            18 => self.host.at += 30 * HOUR,
            _ => {}
        }
    }

    /// The volume is not imported, so only the dump continues.
    fn restore(&mut self) {
        self.restores += 1;
        let (records, at) = (self.host.node.live_records(), self.host.at);
        let (me, secret) = (id(self.restores), RedactedBytes::default());
        let records = shoal_core::restored_records(records, me, &secret, now(at).wall)
            .expect("the records can be restored");
        let disk = records.into_iter().map(|record| (record.key, record)).collect();
        self.host = Host::boot(self.restores, disk, BTreeMap::new(), at, 1);
        assert_eq!(self.host.node.lineage().restores.len(), self.restores);
        for history in self.histories.values_mut() {
            let mut backups = std::mem::take(&mut history.backups);
            backups.iter_mut().for_each(|backup| backup.other_cluster = Some("old".into()));
            *history = History { backups, ..History::default() };
        }
        self.change_target(TargetChange::SetPaused { name: "s3".into(), is_paused: false });
    }

    /// Does what `shoal backup prune --accept-size` does.
    fn confirm(&mut self) {
        for info in self.host.node.backup_series(now(self.host.at).wall) {
            let policies = self.policies(&info.series);
            let Some(history) = self.histories.get_mut(&info.series) else { continue };
            (history.promised, history.large) = (BTreeMap::new(), None);
            history.counts.clear();
            history.promise(&policies);
            let deleted = history.state.confirm(&history.backups, &info.rules, true);
            history.delete_and_check(&deleted);
            let allowed = 1 + policies.iter().map(|policy| policy.keep as usize).sum::<usize>();
            assert!(history.count_intervals(1) <= allowed, "the surplus is still there");
            let (name, series) = ("s3".to_owned(), vec![info.series]);
            self.change_target(TargetChange::Pruned { name, series, accepts_size: true });
        }
        assert!(!problems(&self.host).contains("much smaller"));
    }

    fn store(&mut self, job: &BackupJob) -> StoredBackup {
        let (policies, wall) = (self.policies(&job.series), now(self.host.at).wall.0);
        let history = self.histories.entry(job.series.clone()).or_default();
        let is_scheduled = |policy: &Policy| job.tick.0 == wall - wall % (policy.hours * HOUR);
        let is_repeated = history.own().any(|backup| backup.tick == job.tick);
        assert!(is_repeated || policies.iter().any(is_scheduled), "{job:?} at {wall}");

        let bytes = if self.is_wiped { 100 } else { LARGE };
        let previous = history.backups.last().filter(|last| last.sizes["data"] > bytes);
        let kept = if self.is_wiped { history.large } else { None };
        history.large = previous.map(|last| last.position).or(kept);
        self.sequence += 1;
        history.backups.push(Backup {
            position: Position(self.sequence, 0),
            tick: job.tick,
            sizes: [("data".to_owned(), bytes)].into(),
            ..Backup::default()
        });
        history.promise(&policies);

        let rules = job.rules.as_ref().expect("a single node is a majority");
        let (deleted, findings) = history.state.advance(&history.backups, rules);
        let own = Vec::from_iter(history.own().filter(|backup| deleted.contains(&backup.position)));
        assert_eq!(own.len(), deleted.len(), "a backup of another cluster is deleted");
        let ticks = own.iter().map(|backup| backup.tick).filter(|tick| *tick != job.tick);
        assert!(BTreeSet::from_iter(ticks).len() <= 1, "several are deleted at once: {own:?}");
        history.delete_and_check(&deleted);
        assert_eq!(findings.shrinkage.is_some(), history.large.is_some());
        self.deletions += deleted.len();
        StoredBackup { bytes, retention_error: None, findings: Some(findings) }
    }

    /// Lets time pass, and ends the backups that begin.
    fn take_backups(&mut self) {
        // The steps of a few seconds must not cross a scheduled time.
        self.host.at += HOUR / 2 * self.rng.random_range(1..=3) - self.host.at % (HOUR / 2);
        for _ in 0..20 {
            self.host.feed(Input::Tick);
            self.host.at += 1_000;
        }
        self.finish_jobs();
    }

    fn finish_jobs(&mut self) {
        while let Some(job) = self.host.backups.first().cloned() {
            let result = match job.series.as_str() {
                _ if self.is_failing => Err("the target is down".to_owned()),
                DUMP | VOLUME => Ok(self.store(&job)),
                _ => Ok(StoredBackup::default()),
            };
            let has_shrunk =
                self.histories.get(&job.series).is_some_and(|history| history.large.is_some());
            self.command(Command::BackupResult { id: job.id, result });
            if self.is_failing {
                // Each retry would fail too.
                self.is_failing = self.rng.random_range(0..4) > 0;
            } else if has_shrunk {
                let alert = format!("{} to s3: is much smaller", job.series);
                assert!(problems(&self.host).contains(&alert), "{}", problems(&self.host));
            }
        }
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "names the seed of a failure")]
fn a_history_shrinks_only_as_was_promised() {
    for seed in 0..10 {
        println!("seed {seed}");
        let mut scenario = Scenario::new(seed);
        for step in 0..120 {
            scenario.finish_jobs();
            if step % 40 == 39 && scenario.rng.random_range(0..4) == 0 {
                scenario.restore();
                scenario.finish_jobs();
            }
            scenario.is_failing |= scenario.rng.random_range(0..20) == 0;
            scenario.take_backups();
            scenario.change_something();
        }
        assert_eq!(
            Vec::from_iter(scenario.histories.keys()),
            [DUMP, VOLUME],
            "{}",
            problems(&scenario.host)
        );
        assert!(scenario.deletions > 0);
    }
}
