//! Adds a backup target, and checks that backups continue after healing without an operator's help, and that a lower
//! retention does not shorten their history.

use std::collections::BTreeSet;

use serde_json::json;
use shoal_model::io::backups::{BackupSource, SettingsUpdate, TargetChange, TargetSettings};
use shoal_model::io::command::Command;
use shoal_model::slot::Slot;
use shoal_model::spec::backup::PATHS;
use shoal_model::spec::files::RedactedBytes;

use super::Run;
use super::operators::service;
use crate::checks::Invariant;
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;

const TARGET: &str = "store";
/// A volume of a pinned service that no label names.
const UNLISTED_VOLUME: &str = "photos_index";
const KEEP: u32 = 2;
const FAILURES_PER_MILLE: u32 = 150;
/// Covers the backoff that the faults of a run can cause. It is shorter than the delay after which another host steps in
/// for one that does nothing.
const TIMEOUT: Span = Span::secs(600);

impl Run {
    /// Backs everything up once a minute, to a target that sometimes fails.
    pub fn add_backup_target(&mut self) {
        let settings = TargetSettings {
            name: TARGET.into(),
            schedule: "* * * * *".into(),
            zone: "UTC".into(),
            keep: KEEP,
            opt_in: false,
        };
        let (location, credentials) = ("/backups".into(), RedactedBytes::default());
        self.change_backup_target(TargetChange::Add { settings, location, credentials });
        self.world.backups.failure_rate = FAILURES_PER_MILLE;
    }

    /// Removes the target afterwards, so that the cluster can go quiet.
    pub fn require_backups(&mut self) {
        // The target may have been refused, or lost with all disks.
        if self.active_hosts().all(|host| self.core(host).node().backup_targets().is_empty()) {
            self.add_backup_target();
        }
        self.world.backups.failure_rate = 0;
        let since = self.world.now;
        let settings = SettingsUpdate { keep: Some(1), ..SettingsUpdate::default() };
        let name = TARGET.into();
        self.change_backup_target(TargetChange::Update { name, settings, credentials: None });
        self.run_until(TIMEOUT, |run| run.check_backed_up(since).is_ok());
        self.verify(Invariant::ScheduledBackups, self.check_backed_up(since));
        if self.world.backups.series.values().any(|series| series.deleted > 0) {
            self.verify(Invariant::BackupHistory, self.check_history(since));
        }
        self.require_pinned_backup();
        self.change_backup_target(TargetChange::Remove { name: TARGET.into() });
        self.pass(Span::secs(5));
    }

    /// Only the host of a pinned service has its directory. The service has no replicas, so it disturbs no other check.
    fn require_pinned_backup(&mut self) {
        let (Some(first), Some(owner)) = (self.first_active_host(), self.active_hosts().last())
        else {
            return;
        };
        let mut spec = service("photos", "sim/web", 0);
        let pin = format!("node.id=={}", self.world.hosts[owner.i()].id);
        spec["Labels"] = json!({ PATHS: "/photos" });
        spec["TaskTemplate"]["Placement"] = json!({ "Constraints": [pin] });
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([
            { "Type": "bind", "Source": "/srv/photos", "Target": "/photos" },
            { "Type": "volume", "Source": UNLISTED_VOLUME, "Target": "/index" },
        ]);
        let Some(id) = self.create_and_wait(first, spec) else { return };
        let hosts = |run: &Self| {
            let stored = run.world.backups.stored.iter();
            let pinned =
                stored.filter(|backup| matches!(backup.job.source, BackupSource::Pinned(_)));
            BTreeSet::from_iter(pinned.map(|backup| backup.host))
        };
        self.run_until(TIMEOUT, |run| !hosts(run).is_empty());
        let hosts = hosts(self);
        let result = if hosts == BTreeSet::from([owner]) {
            self.check_saved_or_reported(owner)
        } else {
            Err(format!("the directory of {owner} is backed up by {hosts:?}"))
        };
        self.verify(Invariant::PinnedBackups, result);
        let removal = self.operators.remove(&mut self.world, first, id);
        drop(self.wait_for_reply(removal));
    }

    /// An older host backs up only what the labels list, and the rest must then be an outage.
    fn check_saved_or_reported(&self, owner: HostIx) -> Result<(), String> {
        let is_saved = self.world.backups.stored.iter().any(|backup| {
            matches!(&backup.job.source, BackupSource::Pinned(data) if data.sources.contains(UNLISTED_VOLUME))
        });
        let uncovered = self.core(owner).node().uncovered_volumes();
        if is_saved || uncovered.iter().any(|volume| volume.name == UNLISTED_VOLUME) {
            return Ok(());
        }
        Err(format!("the pinned volume {UNLISTED_VOLUME} is neither backed up nor reported"))
    }

    fn change_backup_target(&mut self, change: TargetChange) {
        if let Some(host) = self.first_active_host() {
            self.operators.command(&mut self.world, host, Command::BackupTarget(change));
        }
    }

    /// Checks the series whose retention was applied before it was `lowered`.
    fn check_history(&self, lowered: At) -> Result<(), String> {
        for (name, series) in &self.world.backups.series {
            let all = self.world.backups.stored.iter().filter(|backup| backup.job.series == *name);
            let earlier = all.filter(|backup| backup.started < lowered);
            if earlier.clone().all(|backup| backup.job.rules.is_none()) {
                continue;
            }
            let taken = BTreeSet::from_iter(earlier.map(|backup| backup.job.tick)).len();
            let kept = BTreeSet::from_iter(series.kept.iter().map(|backup| backup.tick)).len();
            if kept < taken.min(KEEP as usize) {
                return Err(format!("{name} keeps only {kept} of {taken} scheduled backups"));
            }
        }
        Ok(())
    }

    fn check_backed_up(&self, since: At) -> Result<(), String> {
        let recent = self.world.backups.stored.iter().filter(|backup| backup.started >= since);
        let sources = Vec::from_iter(recent.map(|backup| &backup.job.source));
        if !sources.contains(&&BackupSource::ClusterState) {
            return Err("the cluster state is not backed up".to_owned());
        }
        let writers = self.active_hosts().flat_map(|host| self.world.writers(host).into_values());
        for (volumes, task, _) in writers {
            // A group is backed up through its first member.
            let task = self.checks.truth.tasks.get(&task);
            if task.is_some_and(|task| task.is_member && task.slot_id.slot != Slot::Index(1)) {
                continue;
            }
            let has_all = |source: &&BackupSource| match source {
                BackupSource::Volumes { names, .. } => {
                    volumes.iter().all(|name| names.contains(name))
                }
                _ => false,
            };
            if !sources.iter().any(has_all) {
                return Err(format!("the bundle {volumes:?} is not backed up"));
            }
        }
        Ok(())
    }
}
