//! The driver of scheduled backups, and their target. A job takes its snapshot, uploads for a random time, and may fail.
//! The target deletes backups by the product's retention.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::io::backups::{BackupJob, BackupSource, StoredBackup};
use shoal_model::io::command::Command;
use shoal_model::io::retention::{Backup, Position, RetentionState};
use shoal_model::io::{CommandId, Input};

use super::{Event, World};
use crate::kernel::rng::SimRng;
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::HostIx;

/// The ID of the command that reports a job's result to the node.
pub(super) const BACKUP_RESULT: CommandId = CommandId(u64::MAX - 3);
const POLL: Span = Span::ms(500);
const UPLOAD_TIME: (Span, Span) = (Span::secs(1), Span::secs(10));

#[derive(Clone, Debug)]
pub struct BackupAttempt {
    pub host: HostIx,
    pub job: Arc<BackupJob>,
    pub started: At,
    is_uploading: bool,
}

/// What the target holds of one series.
#[derive(Debug, Default)]
pub struct StoredSeries {
    pub kept: Vec<Backup>,
    pub deleted: usize,
    state: RetentionState,
}

impl StoredSeries {
    fn store(&mut self, job: &BackupJob) -> StoredBackup {
        let position = Position((self.kept.len() + self.deleted + 1) as u64, 0);
        self.kept.push(Backup { position, tick: job.tick, ..Backup::default() });
        let Some(rules) = &job.rules else { return StoredBackup::default() };
        let (deleted, findings) = self.state.advance(&self.kept, rules);
        self.kept.retain(|backup| !deleted.contains(&backup.position));
        self.deleted += deleted.len();
        StoredBackup { findings: Some(findings), ..StoredBackup::default() }
    }
}

#[derive(Debug)]
pub struct Backups {
    /// Failed uploads per thousand.
    pub failure_rate: u32,
    /// The hosts whose uploads all fail.
    pub unreachable_from: BTreeSet<HostIx>,
    /// The latest jobs of each host by their IDs. They may have ended with its process.
    pub running: BTreeMap<(HostIx, u64), BackupAttempt>,
    /// In order of completion, including the deleted ones.
    pub stored: Vec<BackupAttempt>,
    pub series: BTreeMap<String, StoredSeries>,
    rng: SimRng,
}

impl Backups {
    pub(super) fn new(rng: SimRng) -> Self {
        Self {
            failure_rate: 0,
            unreachable_from: BTreeSet::new(),
            running: BTreeMap::new(),
            stored: Vec::new(),
            series: BTreeMap::new(),
            rng,
        }
    }
}

impl World {
    pub(super) fn set_backup_jobs(&mut self, host: HostIx, boot: Boot, jobs: Vec<Arc<BackupJob>>) {
        let is_wanted = |id: u64| jobs.iter().any(|job| job.id == id);
        self.backups.running.retain(|(owner, id), _| *owner != host || is_wanted(*id));
        for job in jobs {
            let id = job.id;
            if !self.backups.running.contains_key(&(host, id)) {
                self.later(POLL, Event::Backup { host, boot, id });
                let attempt = BackupAttempt { host, job, started: self.now, is_uploading: false };
                self.backups.running.insert((host, id), attempt);
            }
        }
    }

    pub(super) fn advance_backup(&mut self, host: HostIx, boot: Boot, id: u64) {
        let Some(attempt) = self.backups.running.get(&(host, id)).cloned() else { return };
        if !self.hosts[host.i()].runs(boot) {
            return;
        }
        let (age, next) = (self.now.since(attempt.started), Event::Backup { host, boot, id });
        if !self.hosts[host.i()].is_awake() {
            self.later(POLL, next);
        } else if attempt.is_uploading {
            let fails = self.backups.unreachable_from.contains(&host)
                || self.backups.rng.per_mille(self.backups.failure_rate);
            self.finish_backup(attempt, fails.then_some("the target is unavailable"));
        } else if let BackupSource::Volumes { names, is_standby: true } = &attempt.job.source
            && self.snapshot_standby(host, names, age).is_none()
        {
            if let Some(first) = names.first()
                && age <= POLL
            {
                self.replicate(host, |replicator, now| replicator.request_comparison(now, first));
            }
            if age.as_ms() > self.catch_up_timeout(host, names).0 {
                self.finish_backup(attempt, Some("the standby copy did not catch up"));
            } else {
                self.later(POLL, next);
            }
        } else {
            self.backups
                .running
                .insert((host, id), BackupAttempt { is_uploading: true, ..attempt });
            let after = self.backups.rng.span(UPLOAD_TIME.0, UPLOAD_TIME.1);
            self.later(after, next);
        }
    }

    fn finish_backup(&mut self, attempt: BackupAttempt, error: Option<&str>) {
        let (host, id) = (attempt.host, attempt.job.id);
        self.log(format_args!(
            "{host} backup of {}: {}",
            attempt.job.series,
            error.unwrap_or("done")
        ));
        let result = match error {
            Some(error) => Err(error.to_owned()),
            None => {
                let series = self.backups.series.entry(attempt.job.series.clone()).or_default();
                let stored = series.store(&attempt.job);
                self.backups.stored.push(attempt);
                Ok(stored)
            }
        };
        let command = Command::BackupResult { id, result };
        self.feed(host, Input::Command { id: BACKUP_RESULT, command });
    }
}
