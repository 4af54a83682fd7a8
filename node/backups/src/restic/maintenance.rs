//! Waits for restic's locks, removes those of dead hosts, and frees the space of deleted backups.
//!
//! Backups share the repository. `forget` and `prune` need it for themselves, so the lock of an interrupted one blocks all
//! backups. restic regards a lock as stale after 30 minutes, or if it has this host's name and its process is gone. Two
//! hosts can have the same name, so each exclusive command runs under a random host name, which is recorded in the cache
//! directory. That identifies the lock as this host's, also after a reboot. Other hosts must wait for the 30 minutes.
//!
//! A lock's age compares the clocks of two hosts, so a live lock can look old. A running restic replaces its lock every five
//! minutes, so an old one is removed only after it has stayed for longer than that.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use membership::time::{Millis, Wall};
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::{Pid, gethostname};
use serde::Deserialize;
use shoal_files::write_atomic;
use shoal_model::rfc3339;
use shoal_system::clock::wall_now;
use shoal_system::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::process::Input;
use super::{READ_TIMEOUT, Restic, WRITE_TIMEOUT};
use crate::cipher::random_bytes;
use crate::manifest::hash_series;
use crate::storage::Storage;
use crate::{Error, Repository, Target};

/// restic refreshes a lock every five minutes, and regards it as stale at this age.
const STALE_AGE: Millis = Millis::from_secs(1_800);
/// How long an old lock is watched for a refresh.
const REFRESH_WAIT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 360 });
const MAX_LOCK_WAIT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 300 });
const MAX_LOCK_PAUSE: Duration = Duration::from_secs(30);
/// A lock that has not been read after this time is looked up again.
const FIRST_RELEASE_CHECK: Duration = Duration::from_millis(1_500);
/// The object that holds the time of the last prune.
const PRUNED: &str = "pruned";
/// Less than a day, so that each daily backup prunes. A prune reads all directories of all snapshots.
const PRUNE_INTERVAL: Millis = Millis::from_secs(20 * 3_600);
/// Locks that have prevented pruning for this long are reported. A weekly schedule stays below it.
const PRUNE_OVERDUE: Millis = Millis::from_secs(8 * 24 * 3_600);
const IDS_PER_COMMAND: usize = 1_000;

#[derive(Deserialize)]
struct Lock {
    time: String,
    hostname: String,
    pid: i32,
    #[serde(default)]
    exclusive: bool,
}

impl Lock {
    fn is_old(&self) -> bool {
        rfc3339::to_wall(&self.time).is_some_and(|time| wall_now().since(time) > STALE_AGE)
    }

    /// If another process has the pid by now, `restic unlock` would send it SIGHUP, and would keep the lock.
    fn is_orphaned(&self, own_name: Option<&str>) -> bool {
        own_name == Some(&self.hostname) && kill(Pid::from_raw(self.pid), None) == Err(Errno::ESRCH)
    }
}

/// The retries of a command that another process has locked out.
pub(super) struct LockWait<'a> {
    restic: &'a Restic,
    deadline: Option<Instant>,
    pause: Duration,
}

impl LockWait<'_> {
    /// Returns when the command should be repeated.
    pub(super) async fn pause_or_fail(&mut self, error: Error) -> Result<(), Error> {
        let is_late = self.deadline.is_some_and(|deadline| Instant::now() > deadline);
        if is_late || !matches!(error, Error::Locked { .. }) {
            return Err(error);
        }
        self.restic.remove_stale_locks().await?;
        sleep(self.pause).await;
        self.deadline.get_or_insert_with(|| Instant::now() + MAX_LOCK_WAIT);
        self.pause = (self.pause * 2).min(MAX_LOCK_PAUSE);
        Ok(())
    }
}

impl Restic {
    pub(super) fn lock_wait(&self) -> LockWait<'_> {
        LockWait { restic: self, deadline: None, pause: Duration::from_secs(1) }
    }

    /// The file with the host name of the last exclusive command, which exists while that may have a lock.
    fn lock_record(&self) -> Option<PathBuf> {
        let name = format!("lock-{:016x}", hash_series(&self.launcher.location()));
        Some(self.launcher.cache.as_ref()?.join(name))
    }

    async fn read_lock_name(&self) -> Option<String> {
        tokio::fs::read_to_string(self.lock_record()?).await.ok()
    }

    /// Returns `None` if the name cannot be recorded. The command then runs under the machine's name.
    async fn record_lock_name(&self) -> Option<String> {
        let (path, host) = (self.lock_record()?, gethostname().ok()?);
        let random = u64::from_be_bytes(random_bytes().ok()?);
        // A host name has at most 64 bytes.
        let name = format!("{:.40}-{random:016x}", host.to_string_lossy());
        let writing = spawn_blocking(move || write_atomic(&path, name.as_bytes()).map(|()| name));
        writing.await.ok()?.ok()
    }

    async fn run_as(
        &self,
        host_name: Option<String>,
        action: &'static str,
        arguments: &[&str],
    ) -> Result<(), Error> {
        let mut launcher = self.launcher.clone();
        launcher.host_name = host_name;
        launcher.start(action, arguments, Input::None).await?.finish().await.map(drop)
    }

    /// A lock that has just been released or refreshed cannot be read, and restic would retry that for most of a minute.
    async fn read_lock(&self, id: &str) -> Option<Lock> {
        let (arguments, released) = (["cat", "lock", id], self.wait_for_release(id));
        tokio::select! {
            json = Box::pin(self.query(&arguments)) => serde_json::from_slice(&json.ok()?).ok(),
            () = Box::pin(released) => None,
        }
    }

    async fn wait_for_release(&self, id: &str) {
        let mut pause = FIRST_RELEASE_CHECK;
        loop {
            sleep(pause).await;
            if self.list_ids("locks").await.is_ok_and(|ids| !ids.contains(id)) {
                return;
            }
            pause = (pause * 2).min(MAX_LOCK_PAUSE);
        }
    }

    /// Removes the locks if all of them are stale, and returns whether it did. `restic unlock` alone would also remove the
    /// live lock of another host with the same name, and a prune could then delete what that host is uploading.
    async fn remove_stale_locks(&self) -> Result<bool, Error> {
        let (ids, own_name) = (self.list_ids("locks").await?, self.read_lock_name().await);
        let mut may_be_live = false;
        for id in &ids {
            match self.read_lock(id).await {
                Some(lock) if lock.is_orphaned(own_name.as_deref()) => {}
                Some(lock) if lock.is_old() => may_be_live = true,
                _ => return Ok(false),
            }
        }
        if may_be_live {
            let repository = self.launcher.location();
            tracing::info!(repository, "waiting to see whether an old restic lock is refreshed");
            sleep(REFRESH_WAIT).await;
            if !self.list_ids("locks").await?.is_subset(&ids) {
                return Ok(false);
            }
        }
        if !ids.is_empty() {
            self.limit(READ_TIMEOUT, self.run_as(own_name, "unlock", &["unlock"])).await?;
            tracing::warn!(repository = self.launcher.location(), "removed stale restic locks");
        }
        Ok(!ids.is_empty())
    }

    /// Names the process whose exclusive lock keeps backups waiting, if there is one.
    async fn find_exclusive_lock(&self) -> Result<Option<String>, Error> {
        for id in self.list_ids("locks").await? {
            if let Some(Lock { exclusive: true, pid, hostname, .. }) = self.read_lock(&id).await {
                return Ok(Some(format!("PID {pid} on {hostname}")));
            }
        }
        Ok(None)
    }

    /// Runs restic only if an exclusive command of this host has failed or was interrupted.
    async fn remove_own_lock(&self) -> Result<(), Error> {
        if self.read_lock_name().await.is_some() {
            self.remove_stale_locks().await?;
        }
        Ok(())
    }

    async fn run_with_record(&self, arguments: &[&str]) -> Result<(), Error> {
        let result = self.run_as(self.record_lock_name().await, "delete from", arguments).await;
        match (&result, self.lock_record()) {
            (Ok(()) | Err(Error::Locked { .. }), Some(path)) => {
                let _ = tokio::fs::remove_file(path).await;
            }
            // restic may have been killed for lack of memory. Its error is the one to report.
            _ => drop(self.remove_own_lock().await),
        }
        result
    }

    async fn run_exclusively(&self, arguments: &[&str]) -> Result<(), Error> {
        self.remove_own_lock().await?;
        match self.run_with_record(arguments).await {
            Err(Error::Locked { .. }) if self.remove_stale_locks().await? => {
                self.run_with_record(arguments).await
            }
            result => result,
        }
    }

    async fn forget(&self, ids: &[String]) -> Result<(), Error> {
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let arguments = ["forget", "--quiet"].into_iter().chain(ids.iter().map(String::as_str));
            self.limit(WRITE_TIMEOUT, self.run_exclusively(&Vec::from_iter(arguments))).await?;
        }
        // Some versions report success although the server has refused a deletion.
        let remaining = self.list_ids("snapshots").await?;
        if remaining.iter().any(|id| ids.iter().any(|gone| id.starts_with(gone))) {
            return Err(self.launcher.error("delete from", "the snapshots are still there"));
        }
        Ok(())
    }

    /// Tests that the snapshot of an object can be removed, unless another process is using the repository.
    pub(crate) async fn probe_deletion(&self, name: &str) -> Result<(), Error> {
        let id = self.catalog().await?.objects.get(name).map(|snapshot| snapshot.id.clone());
        let id = id.ok_or_else(|| Error::Missing(name.to_owned()))?;
        // The object has just been written, so a target that refuses to delete locks has one.
        let locks = self.list_ids("locks").await?;
        if !locks.is_empty() {
            self.delete(&[name.to_owned()]).await?;
            return self.require_no_abandoned_lock(&locks).await;
        }
        let forgotten = if self.is_append_only { None } else { Some(self.forget(&[id]).await) };
        self.invalidate_catalog().await;
        match forgotten {
            None | Some(Err(Error::Locked { .. })) => self.delete(&[name.to_owned()]).await,
            Some(Err(Error::Storage { action, path, reason })) => {
                let reason = format!("{reason}. If deletions are forbidden, add --append-only");
                Err(Error::Storage { action, path, reason })
            }
            Some(result) => result,
        }
    }

    /// Fails if a restic of this host has left a lock that is not among the `earlier` ones.
    async fn require_no_abandoned_lock(&self, earlier: &BTreeSet<String>) -> Result<(), Error> {
        let host = gethostname().map_err(Error::internal)?;
        for id in &self.list_ids("locks").await? - earlier {
            if self.read_lock(&id).await.is_some_and(|lock| lock.is_orphaned(host.to_str())) {
                let reason = "restic cannot delete its own locks, so every backup of more than five minutes would fail. \
                    Allow deletions below locks/, and run `restic unlock`. If other deletions are forbidden, add --append-only";
                return Err(self.launcher.error("use", reason));
            }
        }
        Ok(())
    }

    /// Removes the snapshots of deleted objects, and then the data that no snapshot needs.
    pub(crate) async fn prune(&self) -> Result<(), Error> {
        self.invalidate_catalog().await;
        self.require_complete_listing().await?;
        let garbage = Vec::from_iter(self.catalog().await?.garbage.iter().cloned());
        self.forget(&garbage).await?;
        self.run_exclusively(&["prune", "--quiet", "--cleanup-cache"]).await
    }
}

impl Repository {
    /// Describes the lock that a backup to a restic repository has to wait for, if there is one.
    ///
    /// # Errors
    /// The target cannot be read.
    pub async fn describe_lock(target: &Target) -> Result<Option<String>, Error> {
        let storage = Storage::of_target(target, None)?;
        let Some(restic) = storage.restic() else { return Ok(None) };
        let (holder, location) = (restic.find_exclusive_lock().await?, restic.launcher.location());
        Ok(holder.map(|holder| Error::Locked { location, holder }.to_string()))
    }

    /// Frees the space of a restic repository's deleted backups, about once a day. A running backup postpones that. The
    /// built-in format frees space as it deletes.
    ///
    /// # Errors
    /// The target fails, or has been locked at every attempt for days.
    pub async fn free_space(&self, now: Wall) -> Result<(), Error> {
        let Some(restic) = self.storage.restic() else { return Ok(()) };
        let last = match self.get_json::<Wall>(PRUNED).await {
            Err(Error::Damaged(_)) => None,
            last => last?,
        };
        let age = last.map(|last| Millis(now.0.abs_diff(last.0)));
        if restic.is_append_only || age.is_some_and(|age| age < PRUNE_INTERVAL) {
            // The lock of an interrupted backup blocks no other, but it does block the operator's `restic check`.
            if let Err(error) = restic.remove_stale_locks().await {
                tracing::warn!(%error, "cannot remove stale restic locks");
            }
            return Ok(());
        }
        match (restic.prune().await, age) {
            (Ok(()), _) => self.put_json(PRUNED, &now).await,
            (Err(Error::Locked { .. }), None) => {
                self.put_json(PRUNED, &Wall(now.0.saturating_sub(PRUNE_INTERVAL.0))).await
            }
            (Err(Error::Locked { .. }), Some(age)) if age < PRUNE_OVERDUE => Ok(()),
            (failed, _) => failed,
        }
    }
}
