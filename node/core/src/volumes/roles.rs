//! Derives this host's role for each bundle.
//!
//! This visits every volume of the cluster. Lease renewals and most task events change none of its inputs, so those are
//! collected in a value that can be compared with the previous one.
//!
//! The cost of a change is still linear in the number of volumes, and that of a task event or a lease renewal in
//! the host's own volumes. `cargo bench -p simulations --bench databases` measures it.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use shoal_model::io::volumes::{
    BundleVolume, History, PromotionRequest, VolumeAssignment, VolumeAssignments, VolumeRole,
};
use shoal_model::spec::volume_policy::VolumePolicy;

use crate::desired::services::Services;
use crate::desired::writer_terms::{WriterTerm, WriterTerms};

/// Everything that the assignments depend on.
#[derive(Debug, PartialEq)]
pub(super) struct RoleInputs {
    /// See [`WriterTerms::version`].
    pub terms_version: u64,
    /// See [`Services::bundles_version`].
    pub bundles_version: u64,
    pub me: NodeId,
    pub is_clone: bool,
    pub live_members: BTreeSet<NodeId>,
    /// The volumes whose data must not be replaced.
    pub written: BTreeSet<String>,
    /// The first volumes of the bundles that prepare a move.
    pub moving: BTreeSet<String>,
    /// By the bundle's first volume: the number of the recheck that it has yet to complete.
    pub rechecks: BTreeMap<String, u64>,
    /// By the bundle's first volume.
    pub promotions: BTreeMap<String, PromotionRequest>,
    /// By the bundle's first volume. See [`VolumeAssignment::suspects`].
    pub suspects: BTreeMap<String, BTreeSet<NodeId>>,
}

impl RoleInputs {
    pub(super) fn assignments(
        &self,
        terms: &WriterTerms,
        services: &Services,
    ) -> VolumeAssignments {
        let mut assignments = VolumeAssignments::new();
        for term in terms.with_removed() {
            if term.removed {
                assignments.insert(term.volume.clone(), self.removed_assignment(term));
                continue;
            }
            let bundle = terms.bundle_of(term);
            if bundle.first().is_some_and(|first| first.volume == term.volume) {
                assignments.insert(term.volume.clone(), self.recorded_assignment(&bundle));
            }
        }
        for (volume, promotion) in &self.promotions {
            let role = VolumeRole::Promoting(promotion.clone());
            let assignment = match assignments.remove(volume) {
                Some(recorded) => VolumeAssignment { role, ..recorded },
                None => new_assignment(volume, role),
            };
            assignments.insert(volume.clone(), assignment);
        }
        for (volume, suspects) in &self.suspects {
            if let Some(assignment) = assignments.get_mut(volume) {
                assignment.suspects.clone_from(suspects);
            }
        }
        assignments.values_mut().for_each(|assignment| self.add_settings(services, assignment));
        assignments
    }

    fn removed_assignment(&self, term: &WriterTerm) -> VolumeAssignment {
        // A container that is still starting would create the volume again, and leave data in it.
        let is_used = self.written.contains(&term.volume);
        let role = if is_used { VolumeRole::InUse } else { VolumeRole::Removed };
        let mut assignment = new_assignment(&term.volume, role);
        assignment.removed = Some(term.epoch);
        assignment.volumes[0].history.epochs.clone_from(&term.known_epochs);
        // Copies of the data that the first term adopted are removed too.
        let adopted = term.gaps.get(&0).map(|gap| (0, gap.after));
        assignment.volumes[0].history.last_rounds.extend(adopted);
        assignment.keeps_unique_writes = term.moved && term.writer != self.me;
        if assignment.keeps_unique_writes {
            assignment.volumes[0].history = term.history();
        }
        assignment
    }

    /// `bundle` is not empty, and its records agree on the writer and the term.
    fn recorded_assignment(&self, bundle: &[&WriterTerm]) -> VolumeAssignment {
        let (first, in_sync) = (bundle[0], WriterTerm::in_sync_for_all(bundle.iter().copied()));
        let running = bundle.iter().any(|term| self.written.contains(&term.volume));
        let copied =
            first.joined_empty.is_empty() && in_sync.iter().any(|member| *member != first.writer);
        let role = if first.writer == self.me && self.is_clone && !running {
            // A handover would roll the standbys and the successor back to the time of cloning.
            VolumeRole::InUse
        } else if first.writer == self.me {
            let moving = self.moving.contains(&first.volume);
            let recheck = self.rechecks.get(&first.volume).copied();
            VolumeRole::Primary { copies: first.copies.clone(), in_sync, running, moving, recheck }
        } else if running {
            // Another host is the writer, but a local container may still have the volume mounted.
            VolumeRole::InUse
        } else if first.copies.contains(&self.me) {
            VolumeRole::Secondary { writer: first.writer }
        } else {
            // A leftover copy is redundant only if live hosts have the data. The record may name only hosts that are
            // gone, such as this one before its data directory was wiped.
            let is_live = |id: &NodeId| self.live_members.contains(id);
            let has_standby = first.copies.is_empty() || in_sync.iter().any(is_live);
            VolumeRole::Idle { redundant: is_live(&first.writer) && !first.missing && has_standby }
        };
        let member = |term: &&WriterTerm| BundleVolume {
            name: term.volume.clone(),
            history: term.history(),
            size: None,
        };
        let volumes = bundle.iter().map(member).collect();
        VolumeAssignment {
            volumes,
            epoch: first.epoch,
            copied,
            has_several_standbys: first.copies.len() > 1,
            ..new_assignment(&first.volume, role)
        }
    }

    /// Adds the settings that do not depend on this host's role.
    fn add_settings(&self, services: &Services, assignment: &mut VolumeAssignment) {
        let mut policy = None;
        for volume in &mut assignment.volumes {
            if let Some(bundle) = services.mounted_bundle(&volume.name) {
                policy.get_or_insert(bundle.policy);
                volume.size = bundle.sizes.get(&volume.name).copied();
            }
        }
        assignment.policy = policy.unwrap_or_default();
    }
}

fn new_assignment(volume: &str, role: VolumeRole) -> VolumeAssignment {
    let volumes =
        vec![BundleVolume { name: volume.to_owned(), history: History::default(), size: None }];
    VolumeAssignment {
        volumes,
        epoch: 0,
        role,
        copied: false,
        has_several_standbys: false,
        removed: None,
        keeps_unique_writes: false,
        policy: VolumePolicy::default(),
        suspects: BTreeSet::new(),
    }
}
