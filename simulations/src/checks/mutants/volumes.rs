//! Mutations that affect replicated volumes.

use std::sync::Arc;

use node::Effect;
use node::io::command::{Command, Reply};
use node::io::volumes::{VolumeAssignments, VolumeReport, VolumeRole};
use node::io::{CommandId, Input};

use super::Mutation;

/// Returns the mutated assignments for the driver.
pub(super) fn mutate_assignments(
    mutation: Mutation,
    assignments: &VolumeAssignments,
) -> Arc<VolumeAssignments> {
    let mut assignments = assignments.clone();
    for assignment in assignments.values_mut() {
        match (&mut assignment.role, mutation) {
            (VolumeRole::Promoting(begins), Mutation::PromotesStaleCopy) => {
                begins.writer_alive = false;
                begins.peers.clear();
                begins.suspects.clear();
            }
            (VolumeRole::Secondary { .. }, Mutation::KeepsNoStandbyCopies) => {
                assignment.role = VolumeRole::Idle { redundant: true };
            }
            (VolumeRole::Promoting(begins), Mutation::AbandonsIdleVolumes)
                if begins.task.is_none() =>
            {
                assignment.role = VolumeRole::Idle { redundant: false };
            }
            (_, Mutation::OverwritesUnrecordedTerms) => {
                assignment.volumes.iter_mut().for_each(|volume| volume.history.epochs.clear());
            }
            _ => {}
        }
    }
    Arc::new(assignments)
}

/// Returns a fake reply if the mutant drops this report of a conflict copy.
pub(super) fn swallow_report(mutation: Mutation, input: &Input) -> Option<Effect> {
    match input {
        Input::Command { id, command: Command::Volume(VolumeReport::ConflictCopy { .. }) }
            if mutation == Mutation::DropsConflictCopyReports =>
        {
            Some(answer(*id))
        }
        _ => None,
    }
}

fn answer(id: CommandId) -> Effect {
    Effect::Reply { id, result: Ok(Reply::Done { warnings: Vec::new() }) }
}
