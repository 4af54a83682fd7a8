//! The retention's promises as a seeded property, which runs on a repository of either format.
//!
//! The core's test `backup_history` checks the same promises together with the schedule, but stores nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Mutex;

use shoal_model::io::retention::Findings;

use super::*;
use crate::BackupId;
use crate::cipher::random_bytes;

/// The volume has this many files, and each step replaces one. So backups share data, and restic's prune must repack it.
const FILES: u64 = 4;
const STEPS_PER_PRUNE: u64 = 4;

pub(super) fn first_seed() -> u64 {
    std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().unwrap())
}

/// A backup that must be in the repository.
struct Kept {
    step: u64,
    id: BackupId,
    tick: u64,
    is_own: bool,
    is_wiped: bool,
    archive: Vec<u8>,
}

/// The steps whose backups are left after a step, and the number that wait for a confirmation.
pub(super) type Outcome = (Vec<u64>, usize);

struct History {
    random: u64,
    volumes: TempDir,
    identity: Identity,
    kept: Vec<Kept>,
    /// For each interval in minutes, the largest count since the last confirmation.
    counts: BTreeMap<u64, usize>,
    /// The last large backup, while the series is small.
    large: Option<BackupId>,
}

impl History {
    /// A linear congruential generator with Knuth's constants.
    fn random(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }

    /// Changes a volume, and returns its directory.
    fn change_volume(&self, step: u64, is_wiped: bool) -> PathBuf {
        let data = self.volumes.path().join(if is_wiped { "wiped/_data" } else { "full/_data" });
        fs::create_dir_all(&data).unwrap();
        fs::write(data.join("step"), step.to_string()).unwrap();
        for file in 0..FILES {
            let path = data.join(file.to_string());
            if !is_wiped && (file == step % FILES || !path.exists()) {
                fs::write(path, random_bytes::<16_384>().unwrap()).unwrap();
            }
        }
        data
    }

    async fn back_up(
        &mut self,
        repository: &Repository,
        step: u64,
        tick: u64,
        is_wiped: bool,
    ) -> Manifest {
        let (data, mut archive) = (self.change_volume(step, is_wiped), Vec::new());
        shoal_volume_sync::export(&data, &mut archive, &mut |_| {}).unwrap();
        let upload = loop {
            let mut upload =
                repository.begin(&self.identity, "db", Wall(tick * MINUTE)).await.unwrap();
            if repository.is_restic() {
                upload.write_directory("db", &data, false).await.unwrap();
            } else {
                upload.start_stream(StreamKind::Volume, "db").await.unwrap();
                upload.write(&archive).await.unwrap();
            }
            if self.random(8) > 0 {
                break upload;
            }
            // The host dies, after this has flushed the volume.
            upload.start_stream(StreamKind::Dump, "db.1").await.unwrap();
        };
        let backup = upload.finish().await.unwrap();
        let previous = self.kept.last().filter(|last| !last.is_wiped).map(|last| last.id);
        self.large = if is_wiped { previous.or(self.large) } else { None };
        self.kept.push(Kept { step, id: backup.id, tick, is_own: true, is_wiped, archive });
        backup
    }

    fn count_intervals(&self, minutes: u64) -> usize {
        let own = self.kept.iter().filter(|backup| backup.is_own);
        BTreeSet::from_iter(own.map(|backup| backup.tick / minutes)).len()
    }

    /// Checks the promises that hold for every deletion.
    fn delete(&mut self, deleted: &[BackupId]) {
        let promise =
            |(&minutes, &keep): (&u64, &usize)| (minutes, self.count_intervals(minutes).min(keep));
        let promised = Vec::from_iter(self.counts.iter().map(promise));
        assert!(!deleted.contains(&self.kept.last().unwrap().id), "the latest one is gone");
        assert!(self.large.is_none_or(|large| !deleted.contains(&large)), "the large one is gone");
        self.kept.retain(|backup| !deleted.contains(&backup.id));
        for (minutes, promised) in promised {
            let count = self.count_intervals(minutes);
            assert!(count >= promised, "{count} of {promised} intervals of {minutes} min are left");
        }
    }

    async fn apply_retention(
        &mut self,
        repository: &Repository,
        backup: &Manifest,
        policy: Policy,
    ) -> Findings {
        let count = self.counts.entry(policy.minutes).or_default();
        *count = policy.keep.max(*count);
        let deleted = Mutex::new(Vec::new());
        let record = |backup: &Manifest| deleted.lock().unwrap().push(backup.id);
        let (findings, result) =
            repository.apply_retention(&self.identity, backup, &policy.rules(), &record).await;
        result.unwrap();
        let (findings, deleted) = (findings.unwrap(), deleted.into_inner().unwrap());

        let gone = || self.kept.iter().filter(|kept| deleted.contains(&kept.id));
        assert!(gone().all(|kept| kept.is_own), "a backup of another cluster is deleted");
        let mut ticks = BTreeSet::from_iter(gone().map(|kept| kept.tick));
        ticks.remove(&(backup.tick.0 / MINUTE));
        assert!(ticks.len() <= 1, "several are deleted at once: {ticks:?}");
        assert_eq!(findings.shrinkage.is_some(), self.large.is_some());
        self.delete(&deleted);
        findings
    }

    /// Does what `shoal backup prune` does.
    async fn confirm(&mut self, repository: &Repository, policy: Policy, accepts_size: bool) {
        self.counts = [(policy.minutes, policy.keep)].into();
        if accepts_size {
            self.large = None;
        }
        let plan = repository
            .plan_pruning(&self.identity, "db", &policy.rules(), accepts_size)
            .await
            .unwrap();
        plan.execute(&|_| {}).await.unwrap();
        self.delete(&Vec::from_iter(plan.released().map(|backup| backup.id)));
        let allowed = policy.keep + 1 + usize::from(self.large.is_some());
        assert!(self.count_intervals(1) <= allowed, "the surplus is still there");
    }

    /// Checks that the repository has the kept backups, each with its exact content, and no parts of others.
    async fn check_restores(&self, repository: &Repository) {
        let listed = repository.list().await.unwrap().backups;
        let expected = Vec::from_iter(self.kept.iter().map(|kept| kept.id));
        assert_eq!(Vec::from_iter(listed.iter().map(|backup| backup.id)), expected);
        let (attempts, _) = repository.list_attempts(expected[0].series).await.unwrap();
        assert_eq!(Vec::from_iter(attempts), expected);
        for (backup, kept) in listed.iter().zip(&self.kept) {
            let archive = read(repository, backup, 0).await.unwrap();
            assert!(archive == kept.archive, "the backup of step {} has changed", kept.step);
        }
    }
}

/// A backup every so many minutes, and the number to keep.
#[derive(Clone, Copy)]
struct Policy {
    minutes: u64,
    keep: usize,
}

impl Policy {
    fn rules(self) -> [Rule; 1] {
        let schedule = format!("*/{} * * * *", self.minutes);
        [Rule { schedule, zone: "UTC".into(), keep: self.keep as u32 }]
    }
}

/// Takes backups through random changes of the policy, the size and the cluster. The last step reduces the history to one tick.
#[expect(clippy::print_stdout, reason = "names the step of a failure")]
pub(super) async fn check_history(target: &Target, seed: u64, steps: u64) -> Vec<Outcome> {
    let mut history = History {
        random: seed,
        volumes: tempfile::tempdir().unwrap(),
        identity: owner(),
        kept: Vec::new(),
        counts: BTreeMap::new(),
        large: None,
    };
    let (mut policy, mut tick, mut is_wiped) = (Policy { minutes: 1, keep: 2 }, 0, false);
    let mut outcomes = Vec::new();
    for step in 1..=steps {
        println!("seed {seed}, step {step} on {}", target.location);
        let is_last = step == steps;
        if history.random(3) == 0 {
            let minutes = [1, 1, 3][history.random(3) as usize];
            policy = Policy { minutes, keep: 1 + history.random(3) as usize };
        }
        is_wiped ^= history.random(5) == 0;
        if is_last || history.random(4) > 0 {
            tick += policy.minutes - tick % policy.minutes;
        }
        if step == steps * 2 / 3 {
            history.identity.restores.push("restored".into());
            history.kept.iter_mut().for_each(|backup| backup.is_own = false);
            history.counts.clear();
            history.large = None;
        }
        let repository = Repository::open(target).await.unwrap();
        let backup = history.back_up(&repository, step, tick, is_wiped).await;
        let findings = history.apply_retention(&repository, &backup, policy).await;
        if is_last {
            history.confirm(&repository, Policy { minutes: 1, keep: 1 }, true).await;
        } else if history.random(6) == 0 {
            let accepts_size = history.random(2) == 0;
            history.confirm(&repository, policy, accepts_size).await;
        }
        if is_last || step % STEPS_PER_PRUNE == 0 {
            repository.free_space(Wall(step * DAY)).await.unwrap();
            history.check_restores(&Repository::open(target).await.unwrap()).await;
        }
        outcomes.push((history.kept.iter().map(|kept| kept.step).collect(), findings.surplus));
    }
    assert_eq!(history.kept.len(), 1);
    outcomes
}

pub(super) async fn check_built_in_history(seed: u64, steps: u64) -> Vec<Outcome> {
    let (root, _) = create_in_directory().await;
    check_history(&target(Location::Directory(root.path().into())), seed, steps).await
}

#[tokio::test]
async fn a_history_in_the_built_in_format_keeps_its_promises() {
    for seed in first_seed()..first_seed() + 4 {
        check_built_in_history(seed, 24).await;
    }
}
