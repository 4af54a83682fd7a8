//! Predicts which members lose contact with each other when relays fail.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use membership::id::NodeId;

use crate::what_if::{PlanChange, Snapshot};

/// The number of pairs that get a note each.
const MAX_PAIR_NOTES: usize = 10;

impl Snapshot {
    /// Splits the live, unrestricted members into those that the changes kill and the survivors.
    fn killed_and_surviving(&self, changes: &[PlanChange]) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        let live = self
            .members
            .iter()
            .filter(|(_, member)| member.belongs && member.counted && !member.is_restricted);
        live.map(|(id, _)| *id).partition(|id| changes.contains(&PlanChange::Kill(*id)))
    }

    /// The survivors that would be partitioned from the largest remaining group.
    pub(super) fn cut_off_by(&self, changes: &[PlanChange]) -> Vec<NodeId> {
        if self.relays.indirect.is_empty() {
            return Vec::new();
        }
        let (killed, survivors) = self.killed_and_surviving(changes);
        if killed.is_empty() {
            return Vec::new();
        }
        let mut groups = self.relays.components(survivors);
        groups.sort_by_cached_key(|group| (group.len(), Reverse(self.sorted_names(group))));
        // The largest group is last, and is taken to be the cluster.
        groups.pop();
        groups.concat()
    }

    pub(super) fn relay_notes(&self, changes: &[PlanChange]) -> Vec<String> {
        let (killed, survivors) = self.killed_and_surviving(changes);
        let mut notes = Vec::new();
        for &(one, other) in &self.relays.indirect {
            let can_relay = |relay: &NodeId| self.relays.can_relay(*relay, one, other);
            let lost = Vec::from_iter(killed.iter().copied().filter(can_relay));
            let both_survive = survivors.contains(&one) && survivors.contains(&other);
            if both_survive && !lost.is_empty() && !survivors.iter().any(can_relay) {
                notes.push(format!(
                    "{} {} between {}: they would lose their connection. Add another member that both can reach",
                    self.sorted_names(&lost).join(", "),
                    if lost.len() == 1 { "is the only relay" } else { "are the only relays" },
                    self.sorted_names(&[one, other]).join(" and ")
                ));
            }
        }
        notes.sort();
        if notes.len() > MAX_PAIR_NOTES {
            let more = notes.split_off(MAX_PAIR_NOTES).len();
            notes.push(format!("{more} more pairs of members would lose their connection"));
        }
        let cut_off = self.cut_off_by(changes);
        if !cut_off.is_empty() {
            notes.push(format!(
                "{} would be cut off by a network partition, which this plan counts as a failure. Services with the partition policy `available` would run on every side",
                self.sorted_names(&cut_off).join(", ")
            ));
        }
        notes
    }

    fn sorted_names(&self, members: &[NodeId]) -> Vec<String> {
        let mut names = Vec::from_iter(members.iter().map(|id| self.name(*id)));
        names.sort();
        names
    }
}
