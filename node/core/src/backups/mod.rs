//! Scheduled backups: decides which backups this host takes next, and records the result.
//!
//! Every member derives the same `series` from the records, and the same order of hosts for each. The first host records
//! that it has begun, and the others wait for as long as it is alive. After a failure it is the next host's turn. Two hosts
//! may take the same backup while their views differ, which is harmless because each attempt writes its own objects.
//!
//! Each host takes one backup at a time for each target. Two targets read the same volume or dump in turn, unless the
//! first accepts no data for 15 s. The cluster state is also backed up after the other series, so that it has the
//! services and secrets of the newest data.

mod lineage;
pub(crate) mod local_data;
pub(crate) mod selection;
pub(crate) mod series;
pub(crate) mod stored;
mod timing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::ServiceId;
use membership::record::{Key, Kind};
use membership::time::{ClockState, Instant, Millis, Now, Wall};
use rand::RngExt;
use shoal_model::io::Effect;
use shoal_model::io::backups::{BackupJob, BackupSource, StoredBackup};
use shoal_model::slot::truncate_middle;
use shoal_model::spec::files::RedactedBytes;

pub use self::lineage::Lineage;
pub use self::series::CLUSTER_SERIES;
use self::series::{Series, possible_series};
pub use self::stored::BackupTarget;
use self::stored::{Attempt, BackupFailure, Progress, Success};
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;

const POLL_INTERVAL: Millis = Millis::from_secs(5);
/// The changes within this time are handled in one pass.
const DEBOUNCE: Millis = Millis(250);
/// How long a host waits for each host before it that is alive but does not begin.
const TAKEOVER_DELAY: Millis = Millis::from_secs(900);
/// The age at which the progress of a series that cannot return is deleted.
const PROGRESS_EXPIRY: Millis = Millis::from_secs(3_600);
const MAX_ERROR_BYTES: usize = 600;
const INTERRUPTED: &str = "it was interrupted, because shoal restarted or the target was paused";

#[derive(Debug, Default)]
pub(crate) struct BackupScheduler {
    /// `None` until they are read, and after a change.
    targets: Option<Arc<[BackupTarget]>>,
    next_pass: Option<Instant>,
    /// By the id of the target. A host takes one backup at a time for each, so a stalled target delays no other.
    current: BTreeMap<u64, LocalAttempt>,
    /// Since when each series has been waiting for an attempt that this host could make.
    waiting_since: BTreeMap<Key, Instant>,
}

/// An attempt of this host. It lasts until its result is stored, so that a host whose disk fails does not repeat backups.
#[derive(Debug)]
struct LocalAttempt {
    key: Key,
    attempt: Attempt,
    /// `None` for an attempt of an earlier process.
    job: Option<Arc<BackupJob>>,
    /// `None` while the backup is running.
    result: Option<Result<StoredBackup, String>>,
}

impl BackupScheduler {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.next_pass
    }

    /// Notes that a target, a request or the progress of a series may have changed.
    pub(crate) fn note_change(&mut self, at: Instant) {
        self.targets = None;
        self.next_pass = self.next_pass.map(|next| next.min(at + DEBOUNCE));
    }

    pub(crate) fn on_result(&mut self, id: u64, result: Result<StoredBackup, String>, at: Instant) {
        if let Some(current) = self.current.values_mut().find(|current| current.attempt.id == id) {
            current.result = Some(result);
            self.next_pass = Some(at);
        }
    }

    pub(crate) fn advance(&mut self, env: &mut Env, peers: &Peers, store: &mut Records, now: Now) {
        if self.next_pass.is_some_and(|next| now.at < next) {
            return;
        }
        let targets =
            self.targets.get_or_insert_with(|| BackupTarget::all(env.view.registers()).into());
        if targets.is_empty() && self.current.is_empty() {
            self.next_pass = None;
            return;
        }
        let targets = Arc::clone(targets);
        self.next_pass = Some(now.at + POLL_INTERVAL);
        // The records of progress may be outdated while this node syncs or stores one. A clone, which runs with the key
        // of another host, takes no backups.
        if peers.in_initial_sync()
            || peers.is_clone(env, now.at)
            || store.has_pending(Kind::Hosts, &(1..=u128::MAX))
        {
            return;
        }
        let (wall, clock) = (peers.schedule_time(env, now), peers.schedule_clock(env, now));
        let mut pass = Pass { env, peers, store, now, wall, clock };
        let mut all = BTreeMap::new();
        for target in targets.iter().filter(|target| !target.is_paused) {
            let series = Series::all(&pass.env.view, target, wall).into_iter();
            all.extend(series.map(|series| (target.progress_key(&series.name).untyped(), series)));
            pass.delete_unused_progress(target, &all);
        }
        let before = self.jobs();
        self.cancel_for_restores(&all);
        self.conclude_attempts(&mut pass, &all);
        self.begin_next_attempts(&mut pass, &all);
        if self.jobs() != before {
            pass.env.out.push(Effect::Backup(self.jobs()));
        }
    }

    fn jobs(&self) -> Vec<Arc<BackupJob>> {
        self.current.values().filter_map(|current| current.job.clone()).collect()
    }

    /// Cancels the backups of data that is being restored, because they could contain half of the restore.
    fn cancel_for_restores(&mut self, all: &BTreeMap<Key, Series<'_>>) {
        for current in self.current.values_mut().filter(|current| current.result.is_none()) {
            if all.get(&current.key).is_some_and(|series| series.is_being_restored) {
                current.job = None;
                current.result = Some(Err("it was cancelled by a restore".to_owned()));
            }
        }
    }

    /// Stores the results of this host's attempts, and cancels those whose series is gone.
    fn conclude_attempts(&mut self, pass: &mut Pass<'_>, all: &BTreeMap<Key, Series<'_>>) {
        for (key, series) in all {
            // If the record names this host but this process has no such attempt, an interruption has ended it.
            let own = series.progress.running.filter(|attempt| attempt.host == pass.env.me);
            if let Some(attempt) = own {
                self.current.entry(series.target.id).or_insert_with(|| LocalAttempt {
                    key: *key,
                    attempt,
                    job: None,
                    result: Some(Err(INTERRUPTED.to_owned())),
                });
            }
        }
        // An attempt is kept, and its result written again, until the record shows that result or the series is gone.
        self.current.retain(|_, LocalAttempt { key, attempt, result, .. }| {
            let progress = all.get(key).map(|series| &series.progress);
            let unfinished = progress.filter(|progress| !progress.has_result_of(attempt));
            if let (Some(progress), Some(result)) = (unfinished, result) {
                pass.write(*key, &progress.with_result(*attempt, result, pass.wall));
            }
            unfinished.is_some()
        });
    }

    /// Begins for each target the backup that has waited longest, among those for which it is this host's turn.
    fn begin_next_attempts(&mut self, pass: &mut Pass<'_>, all: &BTreeMap<Key, Series<'_>>) {
        let (before, at) = (std::mem::take(&mut self.waiting_since), pass.now.at);
        let mut ready = Vec::new();
        for (key, series) in all {
            let Some((rank, source)) = series.turn(&pass.env.view, pass.env.me, pass.wall) else {
                continue;
            };
            let since = before.get(key).copied().unwrap_or(at);
            self.waiting_since.insert(*key, since);
            // `rank` hosts come before this one, and each gets `TAKEOVER_DELAY` to begin.
            if at.since(since) >= TAKEOVER_DELAY * rank
                && !series.awaits_clock(pass.wall, pass.clock)
            {
                ready.push((since, series, source));
            }
        }
        ready.sort_by_key(|(since, ..)| *since);
        for (_, series, source) in ready {
            if !self.current.contains_key(&series.target.id)
                && pass.store.ensure_caught_up(pass.env, pass.peers, pass.now)
            {
                self.current.insert(series.target.id, pass.begin(series, source.clone()));
            }
        }
    }
}

/// The context of one pass over all series.
struct Pass<'a> {
    env: &'a mut Env,
    peers: &'a Peers,
    store: &'a mut Records,
    now: Now,
    /// The time that schedules follow.
    wall: Wall,
    clock: ClockState,
}

impl Pass<'_> {
    fn write(&mut self, key: Key, progress: &Progress) {
        self.store.write_own(self.env, self.peers, key.kind, key.id, progress, self.now);
    }

    fn begin(&mut self, series: &Series<'_>, source: BackupSource) -> LocalAttempt {
        let attempt = Attempt {
            id: self.env.rng.random(),
            host: self.env.me,
            started: self.wall,
            tick: series.tick(self.wall, self.clock, self.now.at.since(self.env.started.at)),
            request: series.request,
            follows: series.follows.map_or(0, |(checksum, _)| checksum),
        };
        let key = series.target.progress_key(&series.name).untyped();
        self.write(key, &Progress { v: 1, running: Some(attempt), ..series.progress.clone() });
        let job = BackupJob {
            id: attempt.id,
            target: series.target.settings.name.clone(),
            credentials: RedactedBytes::new(series.target.credentials.clone()),
            series: series.name.clone(),
            subject: series.subject.clone(),
            tick: attempt.tick,
            // Without a majority no old backups are deleted, because other members may be writing the same series.
            rules: self.env.view.members().has_majority().then(|| series.rules.clone()),
            source,
            volume_series: series.volume_series.clone(),
        };
        LocalAttempt { key, attempt, job: Some(Arc::new(job)), result: None }
    }

    /// Deletes the old progress records of series that cannot return. Only one member, chosen by hash, does so.
    fn delete_unused_progress(&mut self, target: &BackupTarget, used: &BTreeMap<Key, Series<'_>>) {
        let view = &self.env.view;
        let seed = ServiceId(target.id.into());
        if view.members().coordinator(seed) != Some(self.env.me) {
            return;
        }
        let records = target.state_records(view.registers()).into_iter();
        let mut unused: BTreeSet<Key> = records
            .filter(|record| self.wall.since(Wall(record.stamp.ms)) > PROGRESS_EXPIRY)
            .map(|record| record.key)
            .filter(|key| *key != target.request_key().untyped() && !used.contains_key(key))
            .collect();
        if !unused.is_empty() {
            for name in possible_series(view, target) {
                unused.remove(&target.progress_key(&name).untyped());
            }
            for series in used.values() {
                unused.remove(&target.series_request_key(&series.name).untyped());
            }
        }
        for Key { kind, id } in unused {
            // The next pass tries again after an error.
            if let Ok(Some(record)) =
                self.store.draft(self.env, self.peers, kind, id, None, self.now)
            {
                self.store.push_own(vec![record]);
            }
        }
    }
}

impl Progress {
    fn has_result_of(&self, attempt: &Attempt) -> bool {
        self.success.as_ref().is_some_and(|success| success.attempt == *attempt)
            || self.failure.as_ref().is_some_and(|failure| failure.attempt == *attempt)
    }

    /// The progress after `attempt` has ended. Another host's running attempt is kept.
    fn with_result(
        &self,
        attempt: Attempt,
        result: &Result<StoredBackup, String>,
        ended: Wall,
    ) -> Self {
        let shorten = |text: &str| truncate_middle(text, MAX_ERROR_BYTES);
        let (success, failure) = match result {
            Ok(stored) => {
                let retention_error = stored.retention_error.as_deref().map(shorten);
                let earlier = || self.success.as_ref().map(|success| success.findings.clone());
                let findings = stored.findings.clone().or_else(earlier).unwrap_or_default();
                let bytes = stored.bytes;
                (Some(Success { attempt, ended, bytes, retention_error, findings }), None)
            }
            Err(error) => {
                let earlier = self.failure.as_ref();
                let earlier = earlier.filter(|failure| failure.attempt.request == attempt.request);
                let count = earlier.map_or(1, |failure| failure.count.saturating_add(1));
                (
                    self.success.clone(),
                    Some(BackupFailure { attempt, ended, count, error: shorten(error) }),
                )
            }
        };
        let running = self.running.filter(|other| other.host != attempt.host);
        Self { v: 1, running, success, failure }
    }
}
