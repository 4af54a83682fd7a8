//! Backup targets, the state of their series, and the outages that follow from it.

use membership::time::Wall;
use shoal_model::io::backups::{SeriesInfo, SeriesProblem};
use shoal_model::io::notifications::Urgency;
use shoal_model::io::problem::{Detail, Problem, ProblemKind, Subject, stored};
use shoal_model::spec::backup::BackupPolicy;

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
    pub fn backup_outages(&self, now: Wall) -> Vec<Problem> {
        let (targets, mut outages) = (self.backup_targets(), Vec::new());
        for target in targets.iter().filter(|target| target.is_paused) {
            let name = &target.settings.name;
            let summary = "paused by a restore or an operator".to_owned();
            let paused = SeriesProblem { summary, error: None };
            let remedy = format!(
                "Once this cluster has its data and no other cluster uses the target, run `shoal backup target resume {name}`"
            );
            outages.push(outage("", format!("backup target {name}"), paused).with_remedy(remedy));
        }
        for SeriesInfo { target, series, subject, problem, .. } in self.backup_series(now) {
            if let Some(problem) = problem {
                outages.push(outage(&subject, format!("backup of {series} to {target}"), problem));
            }
        }
        for service in self.env.view.services().iter().filter(|service| service.origin.is_none()) {
            let policy = BackupPolicy::parse(&service.submitted).map_err(|error| error.to_string());
            if let Err(reason) = policy.and_then(|policy| check_targets_exist(&policy, &targets)) {
                let (name, (summary, error)) = (service.name(), stored::spec_error(&reason));
                let problem =
                    SeriesProblem { summary: summary.to_owned(), error: error.map(str::to_owned) };
                outages.push(outage(name, format!("backup of service {name}"), problem));
            }
        }
        outages
    }
}

/// `source` is the volume or the service, or empty. The heading also identifies the alert.
fn outage(
    source: &str,
    heading: String,
    SeriesProblem { summary, error }: SeriesProblem,
) -> Problem {
    let subject =
        if source.is_empty() { Subject::Cluster } else { Subject::Other(source.to_owned()) };
    let problem = Problem::new(ProblemKind::Backup, subject, summary);
    Problem { detail: Some(Detail::Backup { error }), ..problem }
        .with_instance(&heading)
        .with_heading(heading)
        .with_urgency(Urgency::Transient)
}
