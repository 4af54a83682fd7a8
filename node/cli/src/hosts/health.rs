//! The problems that make it unsafe to restart another node during an upgrade. This module does no IO.

use std::collections::BTreeMap;

use shoal_wire::v1::{AddressInfo, Member, StandbyCopy, Status, Volume};

use crate::previous;

/// Identifies a problem while its description changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Member {
        id: String,
    },
    Volume {
        name: String,
    },
    Workload {
        name: String,
        kind: String,
    },
    /// Any other outage that `shoal status` lists, so that a new kind needs no change here.
    Outage {
        name: String,
        kind: String,
    },
    /// With a host, that host is no candidate. Without, the address lacks a single holder.
    Address {
        address: String,
        host: Option<String>,
    },
}

impl Subject {
    /// Such a problem can be intended or long-lived, like a host that cannot hold an address, or a paused backup target.
    pub(super) fn counts_only_if_new(&self) -> bool {
        matches!(self, Self::Address { host: Some(_), .. } | Self::Outage { .. })
    }
}

pub(super) type Problems = BTreeMap<Subject, String>;

/// Whether a problem is among the `known` ones, or is an improvement on one of them.
pub(super) fn is_known(subject: &Subject, known: &Problems) -> bool {
    let was_down = |name: &String| {
        known.contains_key(&Subject::Workload { name: name.clone(), kind: "service-down".into() })
    };
    known.contains_key(subject)
        || matches!(subject, Subject::Workload { name, .. } if was_down(name))
}

/// Whether the entry is a member now, and not one that has left or awaits approval.
pub(crate) fn is_current(member: &Member) -> bool {
    !matches!(member.state.as_str(), "left" | "pending")
}

pub(crate) fn is_up(member: &Member) -> bool {
    matches!(member.state.as_str(), "alive" | "draining")
}

pub(super) fn problems(status: &Status, volumes: &[Volume]) -> Problems {
    let mut problems = Problems::new();
    for member in status.members.iter().filter(|member| is_current(member)) {
        let name = &member.name;
        let text = if !is_up(member) {
            format!("{name} is {}", member.state)
        } else if member.initial_sync {
            format!("{name} is in its initial sync")
        } else if member.engine.as_ref().is_none_or(|engine| engine.reason.is_some()) {
            format!("{name} has not reported a working engine")
        } else {
            continue;
        };
        problems.insert(Subject::Member { id: member.id.clone() }, text);
    }
    // A copy also counts as healthy during its first sync, when it has no lag yet.
    let is_behind = |copy: &&StandbyCopy| !copy.healthy || copy.behind_ms.is_none();
    for Volume { name, copies, .. } in volumes {
        if let Some(copy) = copies.iter().find(is_behind) {
            let text = format!("the copy of volume {name} on {} is not in sync", copy.host);
            problems.insert(Subject::Volume { name: name.clone() }, text);
        }
    }
    for outage in &status.outages {
        let (name, kind) = (outage.subject.clone(), outage.kind.clone());
        let subject = match kind.as_str() {
            "service-down" | "service-degraded" | "frozen" => Subject::Workload { name, kind },
            // See the members above.
            "host" => continue,
            _ if previous::is_unreported(outage) => continue,
            _ => Subject::Outage { name, kind },
        };
        problems.insert(subject, outage.text.clone());
    }
    problems
}

/// A restarted node must be a candidate again before the next one gives up its addresses.
pub(super) fn address_problems(status: &Status, addresses: &[AddressInfo]) -> Problems {
    let mut problems = Problems::new();
    for AddressInfo { address, holders, standbys, .. } in addresses {
        let subject = |host| Subject::Address { address: address.clone(), host };
        if holders.len() != 1 {
            let text = format!("floating address {address} has {} holders", holders.len());
            problems.insert(subject(None), text);
        }
        for Member { name, .. } in status.members.iter().filter(|member| is_up(member)) {
            if !holders.contains(name) && !standbys.contains(name) {
                let text = format!("{name} cannot hold floating address {address}");
                problems.insert(subject(Some(name.clone())), text);
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_failing_service_is_a_new_problem_only_if_it_gets_worse() {
        let [down, degraded] = ["service-down", "service-degraded"]
            .map(|kind| Subject::Workload { name: "web".into(), kind: kind.into() });
        assert!(is_known(&degraded, &[(down.clone(), String::new())].into()));
        assert!(!is_known(&down, &[(degraded, String::new())].into()));
    }

    #[test]
    fn an_address_needs_its_holder_and_its_candidates() {
        let members = ["h0", "h1"].map(|name| json!({ "name": name, "state": "alive" }));
        let status = from_value(json!({ "members": members })).unwrap();
        let addresses = json!([
            { "address": "a", "holders": ["h0"], "standbys": ["h1"] },
            { "address": "b", "standbys": ["h1"] },
        ]);
        let addresses: Vec<AddressInfo> = from_value(addresses).unwrap();
        assert_eq!(
            Vec::from_iter(address_problems(&status, &addresses).into_values()),
            ["floating address b has 0 holders", "h0 cannot hold floating address b"]
        );
    }

    #[test]
    fn members_copies_and_outages_can_hold_an_upgrade_back() {
        let status = json!({
            "members": [
                { "id": "0", "name": "h0", "state": "draining", "engine": {} },
                { "id": "1", "name": "h1", "state": "down", "engine": {} },
                { "id": "2", "name": "h2", "state": "alive", "engine": {}, "initial_sync": true },
                { "id": "3", "name": "h3", "state": "alive", "engine": { "reason": "hung" } },
                { "id": "4", "name": "h4", "state": "left" },
            ],
            "outages": [
                { "kind": "service-degraded", "subject": "web", "text": "service web: 1 of 2" },
                { "kind": "backup", "subject": "target s3", "text": "the backup has failed" },
                { "kind": "host", "subject": "h1", "text": "host h1: down" },
            ],
        });
        let volumes = json!([
            { "name": "good", "copies": [{ "host": "h0", "healthy": true, "behind_ms": 5 }] },
            { "name": "new", "copies": [{ "host": "h0", "healthy": true }] },
        ]);
        let volumes: Vec<Volume> = from_value(volumes).unwrap();
        let expected = [
            "h1 is down",
            "h2 is in its initial sync",
            "h3 has not reported a working engine",
            "the copy of volume new on h0 is not in sync",
            "service web: 1 of 2",
            "the backup has failed",
        ];
        let found = problems(&from_value(status).unwrap(), &volumes);
        assert_eq!(Vec::from_iter(found.into_values()), expected);
    }
}
