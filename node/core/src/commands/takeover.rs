//! Ends the expired leases of the commands that a new one could not have run beside.
//!
//! A client may renew an expired lease, so that it outlasts a loss of its network. Once other work on the same data has begun, its
//! plan is outdated, even if that work takes another kind of lock.

use membership::time::Wall;
use shoal_model::io::command::CommandError;
use shoal_model::io::operations::{Operation, OperationRecord};
use shoal_model::io::releases::{Release, ReleaseOutcome};

use crate::desired::operations::{operation_key, read_operations};
use crate::desired::releases::{read_all_releases, release_key};
use crate::desired::typed_keys::Write;
use crate::view::View;
use crate::view::operations::{RestoreScope, concerns};

/// Whether both operations work on one service, or on its data.
pub(super) fn overlap(view: &View, one: &Operation, other: &Operation) -> bool {
    view.services().iter().any(|service| concerns(one, service) && concerns(other, service))
}

/// The writes for an operation that has been allowed to begin.
pub(super) fn by_operation(
    view: &View,
    new: &Operation,
    wall: Wall,
) -> Result<Vec<Write>, CommandError> {
    let is_restore = |operation: &Operation| RestoreScope::of(operation).is_some();
    let mut writes = revoke_operations(view, |old| {
        let has_same_subject = !new.subject.is_empty() && old.subject == new.subject;
        let is_excluded = (is_restore(new) || is_restore(old)) && overlap(view, new, old);
        old.name != new.name && (has_same_subject || is_excluded)
    })?;
    for release in read_all_releases(view.registers()) {
        let is_restored = is_restore(new) && view.concerns_stack(new, &release.stack);
        // A removal that resumes would delete the volume, with what has been imported meanwhile.
        let is_on_its_volume = new.subject.starts_with(&format!("{}_", release.stack));
        let is_superseded = is_restored || is_on_its_volume && !release.is_running(wall);
        if release.outcome.is_none() && is_superseded {
            let abandoned = Release { outcome: Some(ReleaseOutcome::Abandoned), ..release };
            writes.push(release_key(&abandoned.stack, abandoned.id).write(&abandoned)?);
        }
    }
    Ok(writes)
}

/// The writes for a release of the stack that has been allowed to begin.
pub(super) fn by_release(view: &View, stack: &str) -> Result<Vec<Write>, CommandError> {
    revoke_operations(view, |old| {
        RestoreScope::of(old).is_some() && view.concerns_stack(old, stack)
    })
}

/// The operations stay unfinished.
fn revoke_operations(
    view: &View,
    is_superseded: impl Fn(&Operation) -> bool,
) -> Result<Vec<Write>, CommandError> {
    let mut writes = Vec::new();
    for record in read_operations(view.registers()) {
        if record.run.is_some() && is_superseded(&record.operation) {
            let key = operation_key(&record.operation.name);
            writes.push(key.write(&OperationRecord { run: None, ..record })?);
        }
    }
    Ok(writes)
}
