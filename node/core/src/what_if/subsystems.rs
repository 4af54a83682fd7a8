//! The notes that each subsystem adds to a plan.

use shoal_model::slot::Slot;

use crate::subsystem::Subsystem;
use crate::what_if::{PlanChange, Snapshot};

impl Snapshot {
    pub(super) fn subsystem_notes(&self, changes: &[PlanChange]) -> Vec<String> {
        Subsystem::ALL.iter().flat_map(|subsystem| subsystem.plan_notes(self, changes)).collect()
    }

    fn member_notes(&self, changes: &[PlanChange]) -> Vec<String> {
        let mut notes = Vec::new();
        for service in self.services.values() {
            let Some(desired) = service.desired.as_ref().filter(|desired| desired.is_member_group)
            else {
                continue;
            };
            let members = desired
                .numbered()
                .into_iter()
                .filter_map(|index| service.holder(Slot::Index(index)));
            let (lost, left): (Vec<_>, Vec<_>) =
                members.partition(|claim| changes.contains(&PlanChange::Kill(claim.node)));
            let name = &service.name;
            if !lost.is_empty() {
                let ready = left.iter().filter(|claim| claim.is_serving()).count();
                notes.push(format!(
                    "the group {name} would have {ready} of {} members ready",
                    desired.replicas
                ));
            } else if left.iter().any(|claim| changes.contains(&PlanChange::Drain(claim.node))) {
                notes.push(format!(
                    "the members of the group {name} move one at a time, and only while the others are ready. One that cannot move keeps running"
                ));
            }
        }
        notes
    }

    fn backup_notes(&self, changes: &[PlanChange]) -> Vec<String> {
        let mut notes = Vec::new();
        for (host, backup) in &self.running_backups {
            if changes.contains(&PlanChange::Kill(*host)) {
                notes.push(format!("{backup}, which would be interrupted"));
            } else if changes.contains(&PlanChange::Drain(*host)) {
                notes.push(format!("{backup}, and would not be safe to reboot until that ends"));
            }
        }
        notes
    }
}

impl Subsystem {
    #[allow(clippy::match_same_arms, reason = "the arms have different reasons")]
    fn plan_notes(self, snapshot: &Snapshot, changes: &[PlanChange]) -> Vec<String> {
        match self {
            Self::Relays => snapshot.relay_notes(changes),
            Self::Addresses => snapshot.address_notes(changes),
            Self::Backups => snapshot.backup_notes(changes),
            Self::MemberGroups => snapshot.member_notes(changes),
            // They are the body of the plan, including jobs. The API adds lost volumes and images, for which it asks the hosts.
            Self::Services | Self::Volumes => Vec::new(),
            // They depend on no particular host.
            Self::Routes
            | Self::Networks
            | Self::ClientLeases
            | Self::Operations
            | Self::Releases
            | Self::Notifications
            | Self::Certificates => Vec::new(),
        }
    }
}
