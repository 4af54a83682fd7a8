//! A former writer that returns with a large volume.

use super::*;

const WRITER: NodeId = NodeId(2);
const STANDBY: VolumeRole = VolumeRole::Secondary { writer: WRITER };
const ROUND: DatedRound =
    DatedRound { position: Position { epoch: 5, round: 1 }, last: false, as_of_ms: 0 };

/// The term 5, which has begun from a copy of this host's term 4.
fn after_failover(role: VolumeRole) -> VolumeAssignments {
    let mut assignments = assign_in_term(role);
    assignments.get_mut("db").unwrap().volumes[0].history.last_rounds.insert(4, 9);
    assignments
}

fn large_disk() -> Inspection {
    let mut disk = disk_with(VolumeMark::Written { epoch: 4 });
    disk.volumes[0].bytes = MIN_PARTIAL_BYTES;
    disk
}

/// Drives the streams of a host, and advances its clock between them.
struct Returned {
    host: Host,
    ms: u64,
    /// The job that waits for the writer's next response.
    receiving: JobId,
}

impl Returned {
    fn new(assignments: &VolumeAssignments, disk: Inspection) -> Self {
        Self { host: Host::new(assignments, disk), ms: 0, receiving: JobId(0) }
    }

    fn finish(&mut self, id: JobId, result: JobResult) -> Option<(JobId, Job)> {
        self.host.replicator.finish(now(self.ms), id, result);
        self.host.jobs_at(self.ms).pop()
    }

    /// Accepts the next subscription, and asks for the inventory. Returns whether a valid copy was claimed, and the job that follows.
    fn connect(&mut self) -> (bool, Option<(JobId, Job)>) {
        self.ms += RETRY.0;
        let jobs = self.host.jobs_at(self.ms);
        let [(id, Job::Open { ref request, .. })] = jobs[..] else { panic!("{jobs:?}") };
        let claims_copy = matches!(request, Request::Subscribe { has_valid_copy: true, .. });
        self.receiving = self.finish(id, Ok(Outcome::Done)).unwrap().0;
        let request = Request::Inventory { volume: "db".into() };
        self.host.replicator.accept(now(self.ms), WRITER, request);
        (claims_copy, self.host.jobs_at(self.ms).pop())
    }

    /// Connects twice, sends the inventory, and returns the job that the writer's first response leads to.
    fn reuse(&mut self, response: Response) -> Option<(JobId, Job)> {
        assert_eq!(self.connect(), (false, None), "the writer must learn that there is no copy");
        let (true, Some((id, Job::SendInventory { .. }))) = self.connect() else { panic!() };
        self.finish(id, Ok(Outcome::Done));
        self.finish(self.receiving, Ok(Outcome::Response(response)))
    }

    fn moves_data_aside(&mut self) -> bool {
        matches!(self.connect(), (false, Some((_, Job::KeepAsConflict { .. }))))
    }
}

#[test]
fn only_the_first_round_keeps_what_it_overwrites() {
    let mut returned = Returned::new(&after_failover(STANDBY), large_disk());
    let first = returned.reuse(Response::DatedRound(ROUND));
    let Some((id, Job::KeepAndApply { .. })) = first else { panic!("{first:?}") };
    assert_eq!(returned.host.replicator.status(now(returned.ms).at)["db"].behind, None);
    returned.host.disk = disk_with(VolumeMark::Copy(ROUND.position));
    let (id, _) = returned.finish(id, Ok(Outcome::Done)).unwrap();
    let second = returned.finish(id, Ok(Outcome::Response(Response::DatedRound(ROUND))));
    assert!(matches!(second, Some((_, Job::Apply { .. }))), "{second:?}");
}

#[test]
fn other_data_is_moved_aside() {
    let changes: [fn(&mut VolumeAssignment, &mut VolumeState); 7] = [
        |_, volume| volume.bytes -= 1,
        |_, volume| volume.has_skipped = true,
        |_, volume| volume.is_damaged = true,
        |_, volume| volume.has_image = true,
        |_, volume| volume.mark = None,
        |db, _| db.volumes[0].size = Some(1 << 40),
        |db, _| db.volumes[0].history.last_rounds = [(4, 0)].into(),
    ];
    for (number, change) in changes.iter().enumerate() {
        let (mut assignments, mut disk) = (after_failover(STANDBY), large_disk());
        change(assignments.get_mut("db").unwrap(), &mut disk.volumes[0]);
        assert!(Returned::new(&assignments, disk).moves_data_aside(), "{number}");
    }
}

#[test]
fn the_data_is_moved_aside_after_three_failures() {
    let mut returned = Returned::new(&after_failover(STANDBY), large_disk());
    let older = DatedRound { position: Position { epoch: 4, round: 9 }, ..ROUND };
    for unusable in [Response::Fill, Response::DatedRound(older)] {
        assert_eq!(returned.reuse(unusable), None);
    }
    let (id, _) = returned.reuse(Response::DatedRound(ROUND)).unwrap();
    returned.finish(id, Err("the disk has failed".into()));
    assert!(returned.moves_data_aside());
}

#[test]
fn the_data_is_moved_aside_at_once_if_the_disk_is_full() {
    for response in [Response::CatchUp, Response::DatedRound(ROUND)] {
        let mut returned = Returned::new(&after_failover(STANDBY), large_disk());
        let (id, _) = returned.reuse(response).unwrap();
        assert_eq!(returned.finish(id, Err(JobFailure::NoSpace)), None);
        assert!(returned.moves_data_aside());
    }
}

#[test]
fn the_next_writer_learns_too_that_there_is_no_copy() {
    let mut returned = Returned::new(&after_failover(STANDBY), large_disk());
    assert_eq!(returned.connect(), (false, None));
    let second_failover = after_failover(VolumeRole::Secondary { writer: NodeId(3) });
    returned.host.replicator.set_assignments(now(returned.ms), &second_failover);
    let jobs = returned.host.jobs_at(returned.ms);
    let [(_, Job::Open { to: NodeId(3), ref request, .. })] = jobs[..] else { panic!("{jobs:?}") };
    assert!(matches!(request, Request::Subscribe { has_valid_copy: false, .. }));
}

#[test]
fn the_data_is_not_described_as_a_copy_or_as_a_successors_writes() {
    let mut host = Host::new(&after_failover(VolumeRole::Idle { redundant: true }), large_disk());
    host.jobs_at(0);
    host.replicator.accept(now(0), WRITER, Request::Describe { volume: "db".into() });
    let actions = host.replicator.take_actions();
    let [Action::Start { id, job: Job::Inspect, .. }] = actions[..] else { panic!("{actions:?}") };
    host.replicator.finish(now(0), id, Ok(Outcome::Inspected(large_disk())));
    let actions = host.replicator.take_actions();
    assert!(matches!(actions[..], [Action::Respond { response: Response::Refused(_), .. }]));
}

#[test]
fn a_host_that_does_not_become_a_standby_moves_its_data_aside_after_a_minute() {
    let mut host = Host::new(&after_failover(VolumeRole::Idle { redundant: true }), large_disk());
    assert_eq!(host.jobs_at(59_000), []);
    let jobs = host.jobs_at(60_000);
    assert!(matches!(jobs[..], [(_, Job::KeepAsConflict { .. })]), "{jobs:?}");
}
