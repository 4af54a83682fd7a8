//! The problems of `shoal status` and of the dashboard: this node's view, merged with each host's own report.

use std::collections::BTreeMap;

use shoal_compose::writers::{contested_volumes, describe_contested};
use shoal_core::query::volumes::{LostWrites, VolumeCatalog};
use shoal_model::io::answers::{ConflictInfo, ServiceInfo};
use shoal_model::io::certificates::CertificateInfo;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};

use super::{shared_paths, unprotected, volumes};
use crate::backend::{HostReport, ReplicatedVolume, StatusInfo};
use crate::host_problems;
use crate::requests::no_effect;
use crate::state::Api;
use crate::v1;

/// The problems, in the groups for which the API has keys, and the state that they were found in.
pub(super) struct Diagnosis {
    pub(super) losses: Vec<Problem>,
    pub(super) outages: Vec<Problem>,
    conflicts: Vec<Problem>,
    pub(super) replication: Vec<Problem>,
    certificates: Vec<Problem>,
    /// All other warnings.
    pub(super) warnings: Vec<Problem>,
    pub(super) status: StatusInfo,
    pub(super) services: Vec<ServiceInfo>,
    pub(super) open_conflicts: Vec<ConflictInfo>,
    pub(super) replicated: Vec<ReplicatedVolume>,
    pub(super) catalog: VolumeCatalog,
    /// Paired with host names.
    pub(super) reports: Vec<(String, HostReport)>,
}

impl Diagnosis {
    /// Asks the other hosts, and can therefore be slow.
    pub(super) async fn gather(api: &Api) -> Self {
        let backend = &api.backend;
        let services = backend.services().await;
        let (status, mut warnings, open_conflicts, replicated, catalog, own_outages, reports) = tokio::join!(
            backend.status(),
            Box::pin(shared_paths::of_services(api, &services)),
            backend.conflicts(),
            backend.replicated_volumes(),
            backend.volume_catalog(),
            backend.outages(),
            backend.host_reports(),
        );
        let losses = backend.lost_writes().await;
        warnings.extend(merge_warnings(&status.warnings, &services, &reports));
        mark_repeated_losses(&mut warnings, &losses);
        Self {
            losses: losses.iter().map(LostWrites::problem).collect(),
            outages: merge_outages(own_outages, &replicated, &reports),
            conflicts: conflicts(&open_conflicts, &catalog),
            replication: volumes::problems(&replicated, &catalog),
            certificates: status.certificates.iter().filter_map(CertificateInfo::problem).collect(),
            warnings,
            status,
            services,
            open_conflicts,
            replicated,
            catalog,
            reports,
        }
    }

    /// The warnings of all groups but the conflicts.
    pub(super) fn all_warnings(&self) -> impl Iterator<Item = &Problem> {
        self.replication.iter().chain(&self.certificates).chain(&self.warnings)
    }

    pub(super) fn list(&self) -> Vec<v1::Problem> {
        let all = self.losses.iter().chain(&self.outages).chain(&self.conflicts);
        all.chain(self.all_warnings()).filter_map(v1::Problem::of).collect()
    }
}

/// The losing edits, and one problem for all conflict copies.
pub(super) fn conflicts(open: &[ConflictInfo], catalog: &VolumeCatalog) -> Vec<Problem> {
    let edits = open.iter().filter(|conflict| !catalog.is_conflict_copy(conflict.id));
    let copies = volumes::conflict_copy_totals(catalog).map(|total| total.text);
    ProblemKind::Conflict
        .of_cluster(edits.map(|conflict| conflict.text.clone()).chain(copies))
        .collect()
}

fn merge_outages(
    mut outages: Vec<Problem>,
    replicated: &[ReplicatedVolume],
    reports: &[(String, HostReport)],
) -> Vec<Problem> {
    outages.extend(unprotected::outages(replicated));
    outages.extend(unprotected::image_outages(replicated));
    for (host, report) in reports {
        outages.extend(host_problems::outages(host, report, reports.len() > 1));
    }
    outages.sort_by(Problem::compare);
    outages.dedup_by(|a, b| {
        a.kind == ProblemKind::Frozen && (a.kind, &a.subject) == (b.kind, &b.subject)
    });
    outages
}

/// This node's warnings, then those of specs, then those of other hosts. Hosts with the same warning share one line.
fn merge_warnings(
    own: &[Problem],
    services: &[ServiceInfo],
    reports: &[(String, HostReport)],
) -> Vec<Problem> {
    let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (host, report) in reports {
        report
            .warnings
            .iter()
            .for_each(|warning| hosts.entry(&warning.text).or_default().push(host));
    }
    let mut lines = Vec::new();
    for warning in own {
        let text = warning.to_string();
        let shared = hosts.remove(text.as_str()).filter(|hosts| hosts.len() > 1);
        lines.push(shared.map_or_else(|| warning.clone(), |hosts| reported_by(hosts, &text)));
    }
    for service in services {
        let found = no_effect::of_service(service.spec.fields()).into_iter();
        lines.extend(found.map(|text| Problem::of_service(ProblemKind::Spec, &service.name, text)));
    }
    let contested = contested_volumes(services.iter().map(|service| service.spec.fields()));
    let contested = contested.iter().map(|(volume, stacks)| describe_contested(volume, stacks));
    lines.extend(ProblemKind::Storage.of_cluster(contested));
    lines.extend(hosts.into_iter().map(|(text, hosts)| reported_by(hosts, text)));
    lines
}

fn reported_by(mut hosts: Vec<&str>, warning: &str) -> Problem {
    hosts.sort_unstable();
    let subject = match hosts[..] {
        [host] => Subject::Host(host.to_owned()),
        _ => Subject::Cluster,
    };
    Problem::new(ProblemKind::HostWarning, subject, warning)
        .with_heading(format!("on {}", hosts.join(", ")))
}

fn mark_repeated_losses(warnings: &mut [Problem], losses: &[LostWrites]) {
    for warning in warnings {
        if losses.iter().any(|loss| loss.summary == warning.instance) {
            warning.kind = ProblemKind::RepeatedLoss;
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::io::problem::texts;

    use super::*;

    #[test]
    fn hosts_with_the_same_warning_share_a_line() {
        let report = |host: &str, warnings: &[&str]| {
            let warnings =
                warnings.iter().map(|text| Problem::local_warning("", *text).into()).collect();
            (host.to_owned(), HostReport { warnings, ..HostReport::default() })
        };
        let reports =
            [report("me", &["a", "b"]), report("h3", &["b", "c"]), report("h2", &["c", "d"])];
        let lines =
            merge_warnings(&["a", "b"].map(|text| Problem::local_warning("", text)), &[], &reports);
        assert_eq!(texts(&lines), ["a", "on h3, me: b", "on h2, h3: c", "on h2: d"]);
        assert_eq!(lines[3].subject, Subject::Host("h2".into()));
    }
}
