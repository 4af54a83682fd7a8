//! Which silence before the lease spares a failover the wait for the writer.

use super::*;

const WRITER: NodeId = NodeId(2);
const STANDBY: NodeId = NodeId(3);

/// A standby whose task waits for the lease, and its open request to the writer.
struct Waiting {
    host: Host,
    request: Option<JobId>,
    at: u64,
}

fn waiting_for(suspects: &[NodeId]) -> VolumeAssignments {
    let mut assignments = assign_in_term(VolumeRole::Secondary { writer: WRITER });
    assignments.get_mut("db").unwrap().suspects.extend(suspects);
    assignments
}

impl Waiting {
    fn after_timeouts(count: usize) -> Self {
        let disk = disk_with(VolumeMark::Copy(Position { epoch: 5, round: 1 }));
        let host = Host::new(&waiting_for(&[]), disk);
        // A host that has just started would not use a copy of unknown age.
        let mut waiting = Self { host, request: None, at: 3_600_000 };
        waiting.assign(&waiting_for(&[WRITER]));
        waiting.note_request();
        for _ in 0..count {
            waiting.finish_after(400, Err(JobFailure::Timeout));
        }
        waiting
    }

    fn note_request(&mut self) {
        let jobs = self.host.jobs_at(self.at);
        let ask = jobs.iter().find(|(_, job)| matches!(job, Job::Ask { to: WRITER, .. }));
        self.request = ask.map(|(id, _)| *id);
    }

    fn finish_after(&mut self, ms: u64, result: JobResult) {
        self.at += ms;
        self.host.replicator.finish(now(self.at), self.request.unwrap(), result);
        self.note_request();
    }

    fn assign(&mut self, assignments: &VolumeAssignments) {
        self.host.replicator.set_assignments(now(self.at), assignments);
    }

    /// Begins the promotion, and returns its jobs.
    fn grant_lease(&mut self, peers: &[NodeId]) -> Vec<(JobId, Job)> {
        self.assign(&assign_in_term(VolumeRole::Promoting(PromotionRequest {
            epoch: 6,
            last: Some(WRITER),
            peers: peers.iter().copied().collect(),
            suspects: [WRITER].into(),
            in_sync: [NodeId(1)].into(),
            ..first_promotion()
        })));
        self.host.jobs_at(self.at)
    }

    /// The hosts that the election asks.
    fn polled(mut self) -> Vec<NodeId> {
        let asked = |(_, job): (JobId, Job)| match job {
            Job::Ask { to, .. } => Some(to),
            _ => None,
        };
        self.grant_lease(&[STANDBY]).into_iter().filter_map(asked).collect()
    }
}

#[test]
fn a_failover_does_not_wait_for_a_writer_that_was_silent_until_the_lease() {
    let jobs = Waiting::after_timeouts(3).grant_lease(&[]);
    assert!(jobs.iter().any(|(_, job)| matches!(job, Job::MarkWritten { .. })), "{jobs:?}");
    assert_eq!(Waiting::after_timeouts(3).polled(), [STANDBY], "live hosts are still asked");
}

#[test]
fn a_short_silence_does_not_count() {
    assert_eq!(Waiting::after_timeouts(2).polled(), [WRITER, STANDBY]);
}

#[test]
fn a_writer_that_has_responded_is_asked_again_with_the_lease() {
    let mut waiting = Waiting::after_timeouts(5);
    waiting.finish_after(100, Ok(Outcome::Response(Response::Data)));
    assert_eq!(waiting.request, None);
    assert_eq!(waiting.polled(), [WRITER, STANDBY]);
}

#[test]
fn a_silence_before_the_loss_of_the_majority_does_not_count() {
    let mut waiting = Waiting::after_timeouts(5);
    waiting.assign(&waiting_for(&[]));
    waiting.assign(&waiting_for(&[WRITER]));
    waiting.note_request();
    assert_eq!(waiting.polled(), [WRITER, STANDBY]);
}

#[test]
fn a_silence_before_a_stall_of_this_process_does_not_count() {
    let mut open = Waiting::after_timeouts(5);
    open.at += 2_000;
    assert_eq!(open.polled(), [WRITER, STANDBY]);
    let mut late = Waiting::after_timeouts(5);
    late.finish_after(2_000, Err(JobFailure::Timeout));
    assert_eq!(late.polled(), [WRITER, STANDBY]);
}
