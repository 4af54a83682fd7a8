//! Notification targets and silences, and the snapshot from which the notifier works.

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Now, Wall};
use shoal_model::io::notifications::{
    AlertSnapshot, DeliveryFailure, DeliveryLog, NotificationTarget, Silence, Urgency,
};
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::rfc3339::with_seconds;

use crate::desired::notifications::{read_log, read_silences, read_targets};
use crate::node::Node;

impl Node {
    /// Sorted by name.
    pub fn notification_targets(&self) -> Vec<(NotificationTarget, DeliveryLog)> {
        let registers = self.env.view.registers();
        let mut targets = read_targets(registers);
        targets.sort_by(|a, b| a.settings.name.cmp(&b.settings.name));
        let logs = Vec::from_iter(targets.iter().map(|target| read_log(registers, target.id)));
        targets.into_iter().zip(logs).collect()
    }

    /// The silences in effect, sorted by subject.
    pub fn silences(&self, now: Wall) -> Vec<Silence> {
        let mut silences = read_silences(self.env.view.registers());
        silences.retain(|silence| silence.until > now);
        silences.sort_by(|a, b| a.subject.cmp(&b.subject));
        silences
    }

    /// Describes the targets that receive nothing.
    pub fn notification_warnings(&self) -> Vec<Problem> {
        let describe = |(target, log): (NotificationTarget, DeliveryLog)| {
            let name = &target.settings.name;
            let unused = |summary| of_target(ProblemKind::NotificationUnused, name, summary);
            if target.is_paused {
                let remedy =
                    format!("Unless this cluster is a drill, run `shoal notify resume {name}`");
                return Some(
                    unused("paused by a restore or an operator".to_owned()).with_remedy(remedy),
                );
            }
            if let Some(namespace) = &target.settings.namespace
                && self.env.view.access().namespaces.get(namespace).is_none()
            {
                let remedy = format!("Run `shoal notify rm {name}`");
                return Some(
                    unused(format!("its namespace {namespace} was removed")).with_remedy(remedy),
                );
            }
            Some(describe_failure(name, &log.failure?))
        };
        self.notification_targets().into_iter().filter_map(describe).collect()
    }

    /// Returns `None` if no target is active, or if this node no longer belongs to the cluster.
    pub fn alert_snapshot(&self, now: Now) -> Option<AlertSnapshot> {
        let (view, mut targets) = (&self.env.view, self.notification_targets());
        targets.retain(|(target, _)| !target.is_paused);
        if targets.is_empty() || view.members().is_owner_removed() {
            return None;
        }
        let wall = self.peers.schedule_time(&self.env, now);
        let (mut alerts, undecided) = self.alerts(Now { wall, ..now });
        for (target, log) in &targets {
            let Some(failure) = &log.failure else { continue };
            alerts.extend(describe_failure(&target.settings.name, failure).alert());
        }
        let has_deploy_target = targets.iter().any(|(target, _)| target.deploys_since.is_some());
        let deploys = if has_deploy_target { self.deploy_alerts(wall) } else { Vec::new() };
        Some(AlertSnapshot {
            cluster: self.env.cluster_id,
            me: self.env.me,
            host_name: self.peers.profile().name.clone(),
            wall,
            targets,
            senders: self.notification_senders(),
            quorum: self.quorum(),
            is_syncing: self.is_syncing(),
            undecided,
            alerts,
            deploys,
            silences: self.silences(wall),
            namespaces: view.access().namespaces.clone(),
        })
    }

    /// The order is the same for all targets, so that only its first members need the reports of all hosts.
    fn notification_senders(&self) -> Vec<NodeId> {
        let mut senders = Vec::from_iter(self.env.view.members().iter().filter(|(_, member)| {
            member.is_member() && member.state.holds_claims() && member.profile.is_some()
        }));
        senders.sort_by_key(|(id, member)| (member.state == MemberState::Unstable, *id));
        senders.into_iter().map(|(id, _)| id).collect()
    }
}

fn describe_failure(
    name: &str,
    DeliveryFailure { at, host, error, .. }: &DeliveryFailure,
) -> Problem {
    let summary = format!("failing since {}; on {host}: {error}", with_seconds(*at));
    of_target(ProblemKind::NotificationFailing, name, summary)
        .with_remedy(format!("Check it with `shoal notify test {name}`"))
        .with_urgency(Urgency::Transient)
}

fn of_target(kind: ProblemKind, name: &str, summary: String) -> Problem {
    Problem::new(kind, Subject::Other(name.to_owned()), summary)
        .with_heading(format!("notification target {name}"))
}
