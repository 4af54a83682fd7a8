//! The outages and warnings of `shoal status`: this node's view, merged with each host's own report.

use std::collections::BTreeMap;

use shoal_compose::writers::{contested_volumes, describe_contested};
use shoal_core::query::outages::{Outage, OutageKind};
use shoal_model::collections::IndirectSort;
use shoal_model::io::answers::ServiceInfo;

use crate::backend::HostReport;
use crate::requests::no_effect;
use crate::v1;

/// Merges this node's outages with those in `reports`, which are paired with host names.
pub(super) fn outages(
    mut outages: Vec<Outage>,
    reports: &[(String, HostReport)],
) -> Vec<v1::Outage> {
    for (host, report) in reports {
        outages.extend(report.frozen.iter().map(|(task, reason)| Outage {
            kind: OutageKind::Frozen,
            subject: task.clone(),
            text: format!("task {task}: frozen on {host}: {reason}"),
        }));
        outages.extend(report.images.iter().map(|image| Outage {
            kind: OutageKind::Unprotected,
            subject: image.service.clone(),
            text: format!(
                "service {}: cannot fail over from {host}: {}",
                image.service, image.reason
            ),
        }));
        let remedy = if reports.len() > 1 {
            format!(". To move its services away, run `shoal node drain {host}` on another host")
        } else {
            String::new()
        };
        outages.extend(report.disks.iter().map(|disk| Outage {
            kind: OutageKind::Disk,
            subject: host.clone(),
            text: format!("host {host}: {disk}{remedy}"),
        }));
    }
    outages.sort_indirect();
    outages.dedup_by(|a, b| {
        a.kind == OutageKind::Frozen && (a.kind, &a.subject) == (b.kind, &b.subject)
    });
    let show =
        |Outage { kind, subject, text }| v1::Outage { kind: kind.name().into(), subject, text };
    outages.into_iter().map(show).collect()
}

/// This node's warnings, then those of specs, then those of other hosts. Hosts with the same warning share one line.
pub(super) fn warnings(
    own: &[String],
    services: &[ServiceInfo],
    reports: &[(String, HostReport)],
) -> Vec<String> {
    let mut hosts: BTreeMap<&String, Vec<&str>> = BTreeMap::new();
    for (host, report) in reports {
        report.warnings.iter().for_each(|text| hosts.entry(text).or_default().push(host));
    }
    let with_hosts = |text: &String, mut hosts: Vec<&str>| {
        hosts.sort_unstable();
        format!("on {}: {text}", hosts.join(", "))
    };
    let mut lines: Vec<String> = Vec::new();
    for text in own {
        let shared = hosts.remove(text).filter(|hosts| hosts.len() > 1);
        lines.push(shared.map_or_else(|| text.clone(), |hosts| with_hosts(text, hosts)));
    }
    for service in services {
        let found = no_effect::of_service(service.spec.fields()).into_iter();
        lines.extend(found.map(|text| format!("service {}: {text}", service.name)));
    }
    let contested = contested_volumes(services.iter().map(|service| service.spec.fields()));
    lines.extend(contested.iter().map(|(volume, stacks)| describe_contested(volume, stacks)));
    lines.extend(hosts.into_iter().map(|(text, hosts)| with_hosts(text, hosts)));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_with_the_same_warning_share_a_line() {
        let texts =
            |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let report = |host: &str, warnings| {
            (host.to_owned(), HostReport { warnings: texts(warnings), ..HostReport::default() })
        };
        let reports = [report("me", &["a", "b"]), report("h3", &["b", "c"]), report("h2", &["c"])];
        let lines = warnings(&texts(&["a", "b"]), &[], &reports);
        assert_eq!(lines, ["a", "on h3, me: b", "on h2, h3: c"]);
    }
}
