//! The mark that a writer puts on the volume of a running task.

use super::*;

/// Whether the writer of term 5 marks a volume that it has last written in the term `marked`.
fn marks_again(marked: u64) -> bool {
    let (copies, in_sync) = ([].into(), [].into());
    let role = VolumeRole::Primary { copies, in_sync, running: true, moving: false, recheck: None };
    let mut assignments = assign(role);
    assignments.get_mut("db").unwrap().epoch = 5;
    let mut replicator = Replicator::new(NodeId(1), Incarnation(1), now(0));
    replicator.set_assignments(now(0), &assignments);
    let disk = disk_with(VolumeMark::Written { epoch: marked });
    loop {
        let actions = replicator.take_actions();
        if actions.is_empty() {
            return false;
        }
        for action in actions {
            match action {
                Action::Start { job: Job::MarkWritten { .. }, .. } => return true,
                Action::Start { id, job: Job::Inspect, .. } => {
                    replicator.finish(now(0), id, Ok(Outcome::Inspected(disk.clone())));
                }
                _ => {}
            }
        }
    }
}

/// A node knows only earlier terms if its data directory was restored from a copy.
#[test]
fn a_mark_never_goes_back_to_an_earlier_term() {
    assert_eq!([4, 5, 6].map(marks_again), [true, false, false]);
}
