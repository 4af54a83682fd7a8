//! Keeps a frozen task from resuming on files that another program has changed.
//!
//! A task that is frozen for lack of a lease is an outage, which an operator may end with `docker compose up`. If the task were
//! thawed afterwards, it would write its outdated buffers over the other program's data. A lease that has returned therefore reaches the
//! keeper only after the volume's timestamps have been checked. If they have changed, the task is killed, and its successor starts as after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use membership::time::Instant;
use shoal_replication::WriterKind;
use shoal_replication::fencing::WriteLease;
use shoal_system::task::spawn_task;
use shoal_volume_sync::Survey;
use tokio::task::JoinHandle;
use tracing::warn;

use crate::blocking;
use crate::engine::Engine;

/// The task's own last writes may end this long after its freeze was recorded.
const LAST_WRITES: Duration = Duration::from_secs(1);
/// The name of the lease that has the keeper kill containers. No volume can have it.
const OUTDATED: &str = "/outdated";

#[derive(Debug)]
enum Check {
    /// The result is whether the volume has changed.
    Running(JoinHandle<bool>),
    Unchanged,
}

#[derive(Debug)]
pub(super) struct ThawGuard {
    engine: Engine,
    /// When each frozen container was frozen.
    frozen: BTreeMap<String, SystemTime>,
    /// By volume.
    checks: BTreeMap<String, Check>,
    /// The containers that must never run again.
    outdated: BTreeSet<String>,
}

impl ThawGuard {
    pub(super) fn new(engine: Engine) -> Self {
        Self { engine, frozen: BTreeMap::new(), checks: BTreeMap::new(), outdated: BTreeSet::new() }
    }

    /// Takes the keeper's own list, which also has what it froze while this process was not running, or hung.
    pub(super) fn note_listed(&mut self, listed: BTreeMap<String, SystemTime>) {
        for (container, since) in listed {
            self.frozen
                .entry(container)
                .and_modify(|known| *known = since.min(*known))
                .or_insert(since);
        }
    }

    /// Takes the keeper's response.
    pub(super) fn note_frozen(&mut self, containers: &BTreeSet<String>) {
        self.frozen.retain(|container, _| containers.contains(container));
        for container in containers {
            self.frozen.entry(container.clone()).or_insert_with(SystemTime::now);
        }
    }

    pub(super) fn is_checking(&self) -> bool {
        self.checks.values().any(|check| matches!(check, Check::Running(_)))
    }

    /// Withholds the expiries that would thaw a container whose volume has not been checked, and adds a lease that kills the
    /// outdated containers.
    pub(super) fn restrict(&mut self, leases: &mut Vec<WriteLease>, now: Instant) {
        let mut checks = std::mem::take(&mut self.checks);
        for lease in leases.iter_mut().filter(|lease| lease.until > Some(now)) {
            let frozen = self.frozen.iter().filter(|(container, _)| {
                lease.containers.contains(*container) && !self.outdated.contains(*container)
            });
            let (containers, times): (Vec<_>, Vec<SystemTime>) =
                frozen.map(|(container, since)| (container.clone(), *since)).unzip();
            let Some(since) = times.into_iter().max() else { continue };
            let mut check = checks.remove(&lease.name).unwrap_or_else(|| {
                let (engine, volume) = (self.engine.clone(), lease.name.clone());
                Check::Running(spawn_task(check_volume(engine, volume, since + LAST_WRITES)))
            });
            if let Check::Running(task) = &mut check {
                match task.now_or_never() {
                    None => lease.until = None,
                    Some(Ok(false)) => check = Check::Unchanged,
                    Some(Ok(true) | Err(_)) => {
                        self.outdated.extend(containers);
                        continue;
                    }
                }
            }
            self.checks.insert(lease.name.clone(), check);
        }
        self.outdated
            .retain(|container| leases.iter().any(|lease| lease.containers.contains(container)));
        if !self.outdated.is_empty() {
            leases.push(WriteLease {
                name: OUTDATED.to_owned(),
                until: Some(Instant(0)),
                is_stopping: true,
                containers: self.outdated.clone(),
            });
        }
    }
}

/// Returns whether the frozen task has to be killed. An error must not prolong the outage, and is no sign of another writer.
async fn check_volume(engine: Engine, volume: String, since: SystemTime) -> bool {
    match was_changed_by_second_writer(&engine, &volume, since).await {
        Ok(false) => false,
        Ok(true) => {
            warn!(
                volume,
                "killing a frozen task, because another program has used its volume meanwhile"
            );
            true
        }
        Err(error) => {
            warn!(volume, %error, "thawing a task without checking whether its volume has changed");
            false
        }
    }
}

async fn was_changed_by_second_writer(
    engine: &Engine,
    volume: &str,
    since: SystemTime,
) -> Result<bool, String> {
    let Some(dirs) = engine.find(volume).await? else { return Ok(false) };
    let writers = engine.classify_writers(volume).await?;
    let has_declared_writer = writers.iter().any(|writer| writer.kind == WriterKind::Declared);
    // The task expects a declared writer's changes, so only a second writer that still runs counts then.
    if has_declared_writer && writers.iter().all(|writer| writer.kind != WriterKind::Undeclared) {
        return Ok(false);
    }
    let survey = blocking(move || Survey::take(&dirs.data).map_err(|error| error.to_string()));
    Ok(survey.await?.has_changes_after(since))
}
