//! Commands that begin, renew, end and dismiss the records of clients' operations, and that dismiss the hint.

use membership::time::{Now, Wall};
use shoal_model::io::command::{CommandError, Outcome, conflict, done, invalid, not_found};
use shoal_model::io::operations::{Ending, Operation, OperationChange, OperationRecord};

use crate::commands::drafter::Drafter;
use crate::commands::takeover;
use crate::desired::operations::{DismissedHint, hint_key, operation_key, read_operations};
use crate::desired::releases::read_all_releases;
use crate::view::View;
use crate::view::operations::RestoreScope;

const MAX_OPERATIONS: usize = 256;
const MAX_RUN_BYTES: usize = 64;

impl Drafter<'_> {
    pub(super) fn change_operation(&mut self, change: OperationChange, now: Now) -> Outcome {
        let (view, wall) = (&self.env.view, self.peers.schedule_time(self.env, now));
        let key = operation_key(change.name());
        let stored = key.read(view.registers());
        let mut writes = Vec::new();
        let next = match change {
            OperationChange::Begin { run, operation } => {
                let record = begin(view, stored, run, operation, wall)?;
                writes = takeover::by_operation(view, &record.operation, wall)?;
                Some(record)
            }
            OperationChange::Renew { run, .. } => {
                Some(OperationRecord { last_seen: wall, ..held_by(stored, &run)? })
            }
            OperationChange::End { run, ending, .. } => {
                let record = held_by(stored, &run)?;
                // The record stays while work is left, including work that an earlier, interrupted run began.
                let remains = match ending {
                    Ending::Finished => false,
                    Ending::Unchanged => record.is_repeat,
                    Ending::Unfinished => true,
                };
                remains.then_some(OperationRecord { run: None, last_seen: wall, ..record })
            }
            OperationChange::Dismiss { name } => {
                let record = stored.ok_or_else(|| {
                    not_found(format!(
                        "no unfinished operation is named {name:?}: `shoal status` lists them"
                    ))
                })?;
                check_not_running(&record, wall)?;
                None
            }
        };
        writes.push(match next {
            Some(record) => key.write(&record)?,
            None => key.delete(),
        });
        Ok((self.draft_all(writes, now)?, done()))
    }

    pub(super) fn dismiss_hint(&mut self, now: Now) -> Outcome {
        Ok((self.draft_all(vec![hint_key().write(&DismissedHint { v: 1 })?], now)?, done()))
    }
}

/// Takes over the services that an interrupted run has left stopped, whose replica counts only the record still knows.
fn begin(
    view: &View,
    earlier: Option<OperationRecord>,
    run: String,
    mut operation: Operation,
    wall: Wall,
) -> Result<OperationRecord, CommandError> {
    operation.check().map_err(invalid)?;
    if run.len() > MAX_RUN_BYTES {
        return Err(invalid(format!("the id of a run has at most {MAX_RUN_BYTES} bytes")));
    }
    let all = read_operations(view.registers());
    for other in &all {
        if !operation.subject.is_empty() && other.operation.subject == operation.subject {
            check_not_running(other, wall)?;
        }
        if other.operation.name != operation.name {
            check_no_overlap(view, &operation, other, wall)?;
        }
    }
    if RestoreScope::of(&operation).is_some() {
        check_no_release(view, &operation, wall)?;
    }
    if let Some(earlier) = &earlier {
        check_not_running(earlier, wall)?;
        operation.stopped.extend(view.still_stopped(&earlier.operation));
        operation.earlier_copies.clone_from(&earlier.operation.earlier_copies);
    } else if all.len() >= MAX_OPERATIONS {
        return Err(invalid(format!(
            "the cluster has {MAX_OPERATIONS} unfinished operations: finish or dismiss those that `shoal status` lists"
        )));
    }
    let is_repeat = earlier.is_some();
    Ok(OperationRecord { v: 1, operation, run: Some(run), last_seen: wall, is_repeat })
}

/// A restore runs beside no other operation on its services. The restore of a stack and that of one of its volumes also exclude
/// each other while one is unfinished, because neither would finish the other, or start the services that it has stopped.
fn check_no_overlap(
    view: &View,
    operation: &Operation,
    other: &OperationRecord,
    wall: Wall,
) -> Result<(), CommandError> {
    use RestoreScope::{Stack, Volume};
    match (RestoreScope::of(operation), RestoreScope::of(&other.operation)) {
        (None, None) => Ok(()),
        // Compose would start on data that is only partly restored, also if the stack has no services any more.
        (None, Some(_))
            if operation.is_return_to_compose()
                && view.concerns_stack(&other.operation, &operation.subject)
                && view.is_suspending(other, wall) =>
        {
            check_not_running(other, wall)?;
            Err(refuse_unfinished(&other.operation))
        }
        _ if !takeover::overlap(view, operation, &other.operation) => Ok(()),
        (Some(Stack(_)), Some(Volume(_))) | (Some(Volume(_)), Some(Stack(_))) => {
            check_not_running(other, wall)?;
            Err(refuse_unfinished(&other.operation))
        }
        _ => check_not_running(other, wall),
    }
}

/// A release would start the services that the restore has stopped.
fn check_no_release(view: &View, restore: &Operation, wall: Wall) -> Result<(), CommandError> {
    for release in read_all_releases(view.registers()) {
        if release.is_running(wall) && view.concerns_stack(restore, &release.stack) {
            return Err(conflict(format!("{} is in progress", release.describe())));
        }
    }
    Ok(())
}

/// The error is not a conflict, because clients retry after those, and only an operator can end this state.
pub(super) fn refuse_unfinished(operation: &Operation) -> CommandError {
    let Operation { name, description, remedy, .. } = operation;
    invalid(format!(
        "{description} is unfinished. {remedy}. To go on with the data as it is, first run `shoal status --dismiss {name}`"
    ))
}

fn check_not_running(record: &OperationRecord, wall: Wall) -> Result<(), CommandError> {
    if record.is_running(wall) {
        return Err(conflict(format!("{} is in progress", record.operation.description)));
    }
    Ok(())
}

/// Returns the record if this run of the client's command still owns it. A run keeps an expired lease unless other
/// work has [taken over](takeover), or the operation was dismissed.
fn held_by(stored: Option<OperationRecord>, run: &str) -> Result<OperationRecord, CommandError> {
    let held = stored.filter(|record| record.run.as_deref() == Some(run));
    held.ok_or_else(|| conflict("the operation was dismissed, or taken over by another command"))
}
