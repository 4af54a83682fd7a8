//! Descriptions of the checks for the report, with their violation counts.

use super::fidelity::GossipMode;
use crate::checks::Violation;

/// Each check's name, as it appears in violations, and its description.
pub(super) const CHECKS: [(&str, &str); 49] = [
    ("twins", "no slot runs twice for long within one network partition"),
    ("make before break", "a ready replica is not stopped before its replacement is ready"),
    ("durable", "an acknowledged change is on two disks, and does not disappear"),
    ("rising", "epochs and incarnations only increase"),
    ("capacity", "reservations on a host never exceed its capacity"),
    ("minority", "a minority partition starts no replica that must not run twice"),
    ("removed", "removed objects never reappear"),
    ("verdicts", "no running, reachable node is declared down"),
    ("moves", "no replica moves because of an unrelated failure"),
    ("limits", "constraints and limits of a service hold on each host"),
    ("adopted", "a node does not duplicate a replica that it already runs"),
    ("answers", "every command gets a reply, and a stable cluster does not reject it"),
    ("conflicts", "the losing one of two concurrent edits is kept and reported"),
    ("revoked", "nothing on a revoked host's disk readmits it"),
    (
        "users",
        "a revoked token and its descendants stay invalid, and a namespace's policy holds on every node",
    ),
    ("pool secrets", "a restricted host stores no secret from outside its pool"),
    ("pool records", "no record of a restricted host is stored"),
    ("pool tasks", "a pool's services run exactly once, on its hosts alone, and its jobs complete"),
    ("expelled", "a removed node receives no further cluster state"),
    (
        "outsiders",
        "a host without the join token can neither read nor change state; malformed input is harmless",
    ),
    ("jobs", "a finished job slot is not run again"),
    ("order", "no task starts before its dependencies and its predecessors have been available"),
    ("readiness", "no task is ready before its init containers and its probes have passed"),
    ("predeploy", "no version starts before its predeploy job has succeeded"),
    ("canary", "no replica runs a version that was not promoted, and every release ends"),
    ("sleep", "an unused service scales to zero, and a request wakes it"),
    ("outranked", "a task is preempted only for a higher rank"),
    (
        "affinity",
        "services that avoid each other never share a host; after healing followers and dedicated hosts are respected",
    ),
    (
        "shares",
        "after healing the highest priority runs, quotas hold, and namespaces have their fair shares",
    ),
    ("turns", "queued hosts drain one at a time"),
    ("ticks", "a tick of a schedule begins one execution"),
    ("files", "no task runs without its secrets and configs, and their contents are never exposed"),
    (
        "networks",
        "no task runs without its addresses, addresses are unique, and every host learns of running endpoints",
    ),
    (
        "writer term",
        "no container writes to a replicated volume before its writer term is stored on two disks",
    ),
    ("newest data", "a replica resumes from the newest reachable data"),
    ("lost data", "a crash loses only the last seconds of writes, and no more than reported"),
    ("history", "a volume holds the writes of successive replicas, never a mixture"),
    ("fenced data", "fenced data is not written in two network partitions"),
    ("kept data", "superseded writes are kept as a conflict copy and listed"),
    ("verified data", "a planned move starts from content that was verified against the source"),
    ("copies", "after healing each volume has one writer, and identical copies"),
    ("plans", "nodes with equal views make equal plans"),
    ("exactly once", "after healing every slot runs exactly once"),
    ("rest", "after healing starts and stops eventually cease"),
    ("even", "after healing replicas are balanced"),
    ("silence", "after convergence no replica is started or stopped"),
    ("expected", "the metrics meet the scenario's expectations"),
    ("fill", "the initial deployment completes"),
    ("recovery", "lost replicas are replaced"),
];

/// The smaller set of checks for very large clusters, where no commands are issued.
const FLEET_CHECKS: [(&str, &str); 6] = [
    ("make before break", "a ready replica is not stopped before its replacement is ready"),
    ("moved", "a slot served elsewhere is not started unless it was lost"),
    ("capacity", "reservations on a host never exceed its capacity"),
    ("verdicts", "no running node is declared down"),
    ("exactly once", "in the end every slot runs exactly once"),
    ("zones", "replacements are spread over the zones almost as evenly as by a central scheduler"),
];

/// Returns each check with its violation count, including violated checks that are not listed above.
pub(super) fn tally(
    gossip_mode: GossipMode,
    violations: &[Violation],
) -> Vec<(String, &'static str, usize)> {
    let count = |name: &str| violations.iter().filter(|violation| violation.check == name).count();
    let checks = if gossip_mode == GossipMode::Cohorts { &FLEET_CHECKS[..] } else { &CHECKS };
    let mut rows: Vec<(String, &'static str, usize)> = checks
        .iter()
        .map(|(name, description)| ((*name).to_owned(), *description, count(name)))
        .collect();
    rows.retain(|(name, _, count)| *count > 0 || !["fill", "recovery"].contains(&name.as_str()));
    for violation in violations {
        if !rows.iter().any(|(name, ..)| name == violation.check) {
            rows.push((violation.check.to_owned(), "", count(violation.check)));
        }
    }
    rows
}
