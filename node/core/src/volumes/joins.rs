//! Lets a new volume join a replicated bundle without taking its standbys out of sync.
//!
//! A standby needs a while to make its first copy of the larger bundle. If the new volume was empty, its earlier copies of the other
//! volumes still describe a state of the whole bundle, and can take over. So the bundle waits for the new volume's first term, which
//! says whether it was empty, and both are recorded together.

use crate::desired::writer_terms::WriterTerm;
use crate::view::View;

/// Makes `volumes` the term's bundle. While the term has a standby in sync, the volumes that have no term yet stay out.
pub(super) fn rebundle(view: &View, term: &mut WriterTerm, volumes: &[String]) {
    if term.in_sync.is_empty() {
        return term.set_bundle(volumes);
    }
    let mut bundle = Vec::new();
    for volume in volumes {
        let other = view.writer_terms().get(volume);
        if other.is_some() || *volume == term.volume || term.bundle.contains(volume) {
            bundle.push(volume.clone());
        }
        // Its first term has begun before this one, as when a service restarts with another mount.
        if !term.bundle.contains(volume) && other.is_some_and(|other| is_unused_joiner(other, term))
        {
            term.joined_empty.insert(volume.clone());
        }
    }
    term.set_bundle(&bundle);
}

/// Whether `other` is the term of an empty volume that waits for `term` to begin on the same host.
fn is_unused_joiner(other: &WriterTerm, term: &WriterTerm) -> bool {
    other.joined_empty.contains(&other.volume)
        && (other.writer, other.epoch) == (term.writer, term.epoch)
}

/// Adds the first term of a volume to the bundle `volumes`, if that has a standby in sync. Returns the changed terms of the other volumes.
pub(super) fn admit(
    view: &View,
    new: &mut WriterTerm,
    volumes: &[String],
    is_empty: bool,
) -> Vec<WriterTerm> {
    let recorded =
        Vec::from_iter(volumes.iter().filter_map(|volume| view.writer_terms().get(volume)));
    let in_sync = WriterTerm::in_sync_for_all(recorded.iter().copied());
    let Some(first) = recorded.first() else { return Vec::new() };
    if in_sync.is_empty() || recorded.iter().any(|term| term.writer != new.writer) {
        return Vec::new();
    }
    let mut bundle =
        Vec::from_iter(recorded.iter().map(|term| term.volume.clone()).chain([new.volume.clone()]));
    bundle.sort();
    new.set_bundle(&bundle);
    if is_empty {
        new.joined_empty = recorded.iter().flat_map(|term| &term.joined_empty).cloned().collect();
        new.joined_empty.insert(new.volume.clone());
        (new.copies, new.in_sync) = (first.copies.clone(), in_sync);
    }
    let partners = recorded.into_iter().filter(|term| term.epoch == new.epoch);
    let join = |term: &WriterTerm| {
        let mut term = WriterTerm { joined_empty: new.joined_empty.clone(), ..term.clone() };
        term.set_bundle(&bundle);
        term
    };
    partners.map(join).collect()
}
