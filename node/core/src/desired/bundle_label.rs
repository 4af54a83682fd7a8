//! How the label `shoal.copies.with` joins [bundles](super::bundles) that share no volume.
//!
//! Volumes that have never been written join at once. Those that have data join in two steps, so that no service waits for a
//! transfer, and a crash at any point finds each volume with its own usable copies:
//!
//! 1. They remain a bundle of their own, which makes an ordinary planned move to the host of the *anchor*, the bundle of the oldest
//!    service. It also puts a standby copy beside the anchor's.
//! 2. Once the records show one writer and a common standby, both are one bundle. The records then list each other's volumes, which
//!    keeps them together from there on.
//!
//! No volume joins while an unfenced bundle may be written on both sides of a network partition, because the other side may win.
//!
//! Each step follows from the records alone, so all nodes agree on it.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId};
use shoal_model::slot::SlotId;
use shoal_model::spec::bundle::{self, Exclusion};

use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;

/// The bundle that the labels ask for, seen from one of its parts. It has several parts, each a [`Bundle`], only while volumes are joining.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LabelledBundle {
    /// The services of all its parts.
    pub services: BTreeSet<ServiceId>,
    /// The part that this one has yet to join. `None` for the anchor itself.
    pub anchor: Option<Anchor>,
}

/// The part of a labelled bundle to whose hosts the others move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Anchor {
    pub name: String,
    pub owner: Option<SlotId>,
    pub writer: Option<NodeId>,
    pub in_sync: BTreeSet<NodeId>,
    /// See [`WriterTerm::absent`].
    pub absent: BTreeSet<NodeId>,
}

impl Anchor {
    pub(super) fn of(bundle: &Bundle) -> Self {
        let in_sync = WriterTerm::in_sync_for_all(&bundle.terms);
        let absent = bundle.absent_hosts().collect();
        Self { name: bundle.name(), owner: bundle.owner, writer: bundle.writer(), in_sync, absent }
    }
}

impl Service {
    /// The name under which the service joins a bundle, unless it stays out. It differs between namespaces, and from the name of
    /// every volume. The replica count has no part in this, so that scaling never splits a bundle.
    pub(super) fn bundle_name(&self) -> Option<String> {
        let key = bundle::parse(&self.submitted).ok()??;
        let exclusion = self.declared.as_deref()?.bundle_exclusion();
        let namespace = self.namespace.as_ref().map_or("", |namespace| namespace.name.as_str());
        matches!(exclusion, None | Some(Exclusion::SpreadReplicas))
            .then(|| format!("{namespace}/{key}"))
    }

    /// The other services of the bundles that it has joined, or is joining, by the label.
    pub(crate) fn bundle_partners(&self) -> BTreeSet<ServiceId> {
        let labelled = self.bundles.values().filter_map(|bundle| bundle.labelled.as_ref());
        labelled
            .flat_map(|labelled| &labelled.services)
            .copied()
            .filter(|id| *id != self.id)
            .collect()
    }
}

impl Bundle {
    /// The bundle that this one has yet to join.
    pub(crate) fn anchor(&self) -> Option<&Anchor> {
        self.labelled.as_ref()?.anchor.as_ref()
    }

    /// The services that the bundle's host has to suit: its own, and those that are about to join it.
    pub(crate) fn hosted_services(&self) -> &BTreeSet<ServiceId> {
        match &self.labelled {
            Some(LabelledBundle { services, anchor: None }) => services,
            _ => &self.services,
        }
    }

    /// Whether other slots have a say in where the owner runs.
    pub(crate) fn has_partners(&self) -> bool {
        self.is_shared || self.labelled.as_ref().is_some_and(|labelled| labelled.services.len() > 1)
    }

    /// See [`WriterTerm::absent`].
    pub(crate) fn absent_hosts(&self) -> impl Iterator<Item = NodeId> {
        self.terms.iter().flat_map(|term| &term.absent).copied()
    }

    fn may_grow(&self) -> bool {
        self.absent_hosts().next().is_none()
    }

    /// Whether the records show that the two are replicated together, or can be so without a transfer.
    fn can_merge_with(&self, other: &Self) -> bool {
        // A volume that was left behind still lists its former bundle, which may have moved since.
        let lists = |one: &Self, other: &Self| {
            one.terms.iter().any(|term| {
                let mut listed = other.terms.iter().filter(|its| term.bundle.contains(&its.volume));
                listed.any(|its| its.epoch <= term.epoch || its.writer == term.writer)
            })
        };
        let [own, theirs] = [self, other].map(|bundle| WriterTerm::in_sync_for_all(&bundle.terms));
        let has_no_standby = |bundle: &Self| bundle.terms.iter().all(|term| term.copies.is_empty());
        let has_same_hosts = self.writer().is_some_and(|writer| other.is_written_by(writer))
            && (!own.is_disjoint(&theirs) || has_no_standby(self) || has_no_standby(other));
        lists(self, other)
            || lists(other, self)
            || has_same_hosts && self.may_grow() && other.may_grow()
    }
}

/// Decides which parts of a labelled bundle have merged by now. `bundles` begins with that of the oldest service. Returns sets of
/// indexes, of which the first is the anchor.
pub(super) fn merge(bundles: &[&Bundle]) -> Vec<Vec<usize>> {
    let (unwritten, mut remaining): (Vec<usize>, Vec<usize>) =
        (0..bundles.len()).partition(|index| bundles[*index].terms.is_empty());
    let mut sets: Vec<Vec<usize>> = Vec::new();
    while !remaining.is_empty() {
        let mut set = vec![remaining.remove(0)];
        while let Some(next) = remaining.iter().position(|other| {
            set.iter().any(|member| bundles[*member].can_merge_with(bundles[*other]))
        }) {
            set.push(remaining.remove(next));
        }
        sets.push(set);
    }
    match sets.first_mut() {
        Some(anchor) if anchor.iter().all(|member| bundles[*member].may_grow()) => {
            anchor.extend(unwritten);
        }
        _ if unwritten.is_empty() => {}
        _ => sets.push(unwritten),
    }
    sets
}

#[cfg(test)]
mod tests {
    use membership::time::Wall;

    use super::*;

    fn unwritten(volume: &str) -> Bundle {
        Bundle { volumes: vec![volume.to_owned()], ..Bundle::default() }
    }

    fn written(volume: &str, writer: u128, standby: u128) -> Bundle {
        let mut term = WriterTerm::begin(None, volume, NodeId(writer), 1, Wall(0));
        (term.copies, term.in_sync) = ([NodeId(standby)].into(), [NodeId(standby)].into());
        Bundle { terms: vec![term], ..unwritten(volume) }
    }

    #[test]
    fn volumes_with_data_merge_only_with_one_writer_and_a_common_standby() {
        let db = written("db", 1, 2);
        assert_eq!(merge(&[&db, &written("files", 3, 2)]), [[0], [1]]);
        assert_eq!(merge(&[&db, &written("files", 1, 3)]), [[0], [1]]);
        let mut files = written("files", 1, 2);
        assert_eq!(merge(&[&db, &files]), [[0, 1]]);
        files.terms[0].in_sync.clear();
        assert_eq!(merge(&[&db, &files]), [[0], [1]]);
    }

    #[test]
    fn a_volume_that_was_left_behind_moves_before_it_joins_again() {
        let (mut db, mut files) = (written("db", 2, 3), written("files", 1, 2));
        db.terms[0].epoch = files.terms[0].epoch + 1;
        files.terms[0].bundle = vec!["db".to_owned(), "files".to_owned()];
        assert_eq!(merge(&[&db, &files]), [[0], [1]]);
    }

    #[test]
    fn new_volumes_join_the_oldest_that_has_data() {
        let (new, db, files) = (unwritten("new"), written("db", 1, 2), written("files", 3, 2));
        assert_eq!(merge(&[&new, &db, &files]), [vec![1, 0], vec![2]]);
        assert_eq!(merge(&[&new, &unwritten("other")]), [[0, 1]]);
    }

    #[test]
    fn a_bundle_stays_together_while_its_records_differ_and_while_it_joins_another() {
        let (mut db, files) = (written("db", 2, 3), written("files", 1, 2));
        db.terms[0].bundle = vec!["db".to_owned(), "files".to_owned()];
        assert_eq!(merge(&[&written("older", 3, 1), &files, &db]), [vec![0], vec![1, 2]]);
    }
}
