//! Backup targets, the state of their series, and the outages that follow from it.

use membership::time::Wall;
use shoal_model::io::backups::SeriesInfo;
use shoal_model::spec::backup::BackupPolicy;

use super::outages::{Outage, OutageKind};
use crate::backups::series::Series;
use crate::backups::{BackupTarget, Lineage};
use crate::commands::backups::check_targets_exist;
use crate::node::Node;

impl Node {
    /// Sorted by name.
    pub fn backup_targets(&self) -> Vec<BackupTarget> {
        BackupTarget::all(self.env.view.registers())
    }

    pub fn lineage(&self) -> Lineage {
        Lineage::read(self.env.view.registers().get(&Lineage::KEY))
    }

    pub fn backup_series(&self, now: Wall) -> Vec<SeriesInfo> {
        let (view, targets) = (&self.env.view, self.backup_targets());
        let all = targets.iter().flat_map(|target| Series::all(view, target, now));
        all.map(|series| series.info(view, now)).collect()
    }

    /// Paused targets, backups that have failed or were missed, and services whose labels name no existing target.
    pub fn backup_outages(&self, now: Wall) -> Vec<Outage> {
        let (targets, mut outages) = (self.backup_targets(), Vec::new());
        let mut report = |subject: &str, text| {
            outages.push(Outage { kind: OutageKind::Backup, subject: subject.to_owned(), text });
        };
        for target in targets.iter().filter(|target| target.is_paused) {
            let name = &target.settings.name;
            let text = format!(
                "backup target {name}: paused by a restore or an operator. Once this cluster has its data and no other cluster uses the target, run `shoal backup target resume {name}`"
            );
            report("", text);
        }
        for SeriesInfo { target, series, subject, problem, .. } in self.backup_series(now) {
            if let Some(problem) = problem {
                report(&subject, format!("backup of {series} to {target}: {problem}"));
            }
        }
        for service in self.env.view.services().iter().filter(|service| service.origin.is_none()) {
            let policy = BackupPolicy::parse(&service.submitted).map_err(|error| error.to_string());
            if let Err(reason) = policy.and_then(|policy| check_targets_exist(&policy, &targets)) {
                report(service.name(), format!("backup of service {}: {reason}", service.name()));
            }
        }
        outages
    }
}
