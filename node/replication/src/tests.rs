//! Orderings of events that random runs rarely produce.

use membership::time::Wall;
use shoal_model::io::volumes::{
    BundleVolume, History, PromotionRequest, VolumeAssignment, VolumeMark, VolumeReport, VolumeRole,
};
use shoal_model::spec::volume_policy::VolumePolicy;

use super::election::{Choice, Election};
use super::*;

mod bundles;
mod intervals;
mod marks;
mod member_groups;
mod mixed;
mod rereads;
mod reuse;
mod second_writers;
mod silence;
mod slow_hosts;

fn now(ms: u64) -> Now {
    Now { at: Instant(ms), wall: Wall(ms) }
}

fn assign(role: VolumeRole) -> VolumeAssignments {
    let volumes = vec![BundleVolume { name: "db".into(), history: History::default(), size: None }];
    let assignment = VolumeAssignment {
        volumes,
        epoch: 0,
        role,
        copied: false,
        has_several_standbys: false,
        removed: None,
        keeps_unique_writes: false,
        policy: VolumePolicy::default(),
        suspects: BTreeSet::new(),
    };
    [("db".into(), assignment)].into()
}

/// Completes the local jobs on an empty disk, and returns the reports and the streams that were opened.
fn run_local_jobs(replicator: &mut Replicator, now: Now) -> Vec<(JobId, Job)> {
    let mut others = Vec::new();
    replicator.tick(now);
    loop {
        let actions = replicator.take_actions();
        if actions.is_empty() {
            return others;
        }
        for action in actions {
            let Action::Start { id, job, .. } = action else { continue };
            let outcome = match job {
                Job::Report(_) | Job::Open { .. } => {
                    others.push((id, job));
                    continue;
                }
                Job::Inspect => Outcome::Inspected(Inspection {
                    volumes: vec![VolumeState::default()],
                    free: 1 << 30,
                    writers: Vec::new(),
                }),
                Job::FindConflicts => Outcome::Conflicts(Vec::new()),
                _ => Outcome::Done,
            };
            replicator.finish(now, id, Ok(outcome));
        }
    }
}

fn first_promotion() -> PromotionRequest {
    PromotionRequest {
        epoch: 1,
        task: None,
        last: None,
        writer_alive: false,
        writer_left: false,
        peers: BTreeSet::new(),
        suspects: BTreeSet::new(),
        in_sync: BTreeSet::new(),
        takeover: None,
        labels: BTreeMap::new(),
    }
}

fn disk_with(mark: VolumeMark) -> Inspection {
    let mark = Some(mark);
    let volume = VolumeState { exists: true, has_files: true, mark, ..VolumeState::default() };
    Inspection { volumes: vec![volume], ..Inspection::default() }
}

/// An election that has just begun on node 1, which has data.
fn election<'a>(promotion: &'a PromotionRequest, inspection: &'a Inspection) -> Election<'a> {
    Election {
        me: NodeId(1),
        volume: "db",
        epoch: 5,
        promotion,
        inspection,
        is_current: false,
        is_superseded: false,
        has_data: true,
        lost: None,
        lag: None,
        policy: VolumePolicy::default(),
        received: None,
        responses: None,
        has_slow_peer: false,
        waited: Millis::ZERO,
        uptime: Millis::ZERO,
    }
}

#[test]
fn former_writer_prefers_its_own_data_to_a_copy_of_the_same_term_only() {
    let (standby, last) = (NodeId(2), Some(NodeId(3)));
    let promotion = PromotionRequest { epoch: 7, last, writer_left: true, ..first_promotion() };
    let choose = |copy: Position| {
        Election {
            epoch: 6,
            is_superseded: true,
            responses: Some(&[(standby, Some(Response::UndatedCopy { position: copy }))].into()),
            ..election(&promotion, &disk_with(VolumeMark::Written { epoch: 5 }))
        }
        .choose()
    };
    let Choice::Start { origin, .. } = choose(Position { epoch: 5, round: 9 }) else {
        panic!("the older copy was preferred");
    };
    assert_eq!(origin.base, Some(Position { epoch: 5, round: u64::MAX }));
    assert_eq!(choose(Position { epoch: 6, round: 1 }), Choice::Fetch(standby));
}

#[test]
fn reported_data_is_not_replaced_before_the_core_has_replied() {
    let mut replicator = Replicator::new(NodeId(1), Incarnation(1), now(0));
    replicator.set_assignments(now(0), &assign(VolumeRole::Promoting(first_promotion())));
    let jobs = run_local_jobs(&mut replicator, now(0));
    let [(report, Job::Report(_))] = jobs[..] else { panic!("{jobs:?}") };

    replicator.set_assignments(now(1), &assign(VolumeRole::Secondary { writer: NodeId(2) }));
    let jobs = run_local_jobs(&mut replicator, now(60_000));
    assert!(jobs.is_empty(), "{jobs:?}");

    replicator.finish(now(60_000), report, Err("refused".into()));
    let jobs = run_local_jobs(&mut replicator, now(60_000));
    assert!(matches!(jobs[..], [(_, Job::Open { .. })]), "{jobs:?}");
}

#[test]
fn a_failover_waits_for_the_term_of_a_later_copy_for_a_limited_time() {
    let starts = |epoch, waited| {
        let promotion = PromotionRequest { epoch: 7, last: Some(NodeId(2)), ..first_promotion() };
        let disk = disk_with(VolumeMark::Copy(Position { epoch, round: 1 }));
        let election = Election {
            lost: Some(Millis::ZERO),
            responses: Some(&BTreeMap::new()),
            waited: Millis(waited),
            ..election(&promotion, &disk)
        };
        matches!(election.choose(), Choice::Start { .. })
    };
    assert_eq!([starts(5, 0), starts(6, 0), starts(6, 15_000)], [true, false, true]);
}

#[test]
fn a_failover_does_not_start_from_the_copy_of_a_former_standby() {
    let (me, other, unreachable) = (NodeId(1), NodeId(3), NodeId(4));
    let starts = |in_sync, lost: Option<u64>, writer_left| {
        let position = Position { epoch: 5, round: 1 };
        let disk = disk_with(VolumeMark::Copy(position));
        let (last, in_sync) = (Some(NodeId(2)), BTreeSet::from([in_sync]));
        let promotion = PromotionRequest {
            epoch: 7,
            last,
            in_sync,
            writer_left,
            suspects: [unreachable].into(),
            ..first_promotion()
        };
        let election = Election {
            lost: lost.map(Millis),
            responses: Some(&[(other, Some(Response::UndatedCopy { position }))].into()),
            waited: Millis(3_600_000),
            uptime: Millis(3_600_000),
            ..election(&promotion, &disk)
        };
        matches!(election.choose(), Choice::Start { .. })
    };
    assert_eq!([me, other, unreachable].map(|host| starts(host, None, false)), [true, true, false]);
    assert_eq!([4_000, 60_000].map(|lost| starts(unreachable, Some(lost), false)), [true, false]);
    let removed = NodeId(5);
    assert_eq!([unreachable, removed].map(|host| starts(host, None, true)), [false, true]);
}

#[test]
fn a_damaged_copy_is_not_adopted() {
    let starts = |is_damaged| {
        let mut disk = disk_with(VolumeMark::Copy(Position { epoch: 5, round: 1 }));
        disk.volumes[0].is_damaged = is_damaged;
        let (promotion, responses) = (first_promotion(), BTreeMap::new());
        let election = Election { responses: Some(&responses), ..election(&promotion, &disk) };
        matches!(election.choose(), Choice::Start { .. })
    };
    assert_eq!([false, true].map(starts), [true, false]);
}

/// A host with one volume, whose local jobs succeed.
struct Host {
    replicator: Replicator,
    disk: Inspection,
    /// For each report of the size, whether the volume was small.
    measurements: Vec<bool>,
}

impl Host {
    fn new(assignments: &VolumeAssignments, disk: Inspection) -> Self {
        let mut replicator = Replicator::new(NodeId(1), Incarnation(1), now(0));
        replicator.set_assignments(now(0), assignments);
        Self { replicator, disk, measurements: Vec::new() }
    }

    /// Completes the inspections, and returns the other jobs.
    fn jobs_at(&mut self, ms: u64) -> Vec<(JobId, Job)> {
        let mut others = Vec::new();
        self.replicator.tick(now(ms));
        loop {
            let actions = self.replicator.take_actions();
            if actions.is_empty() {
                return others;
            }
            for action in actions {
                let Action::Start { id, job, .. } = action else { continue };
                let outcome = match job {
                    Job::Inspect => Outcome::Inspected(self.disk.clone()),
                    Job::Report(VolumeReport::Measured { is_small, .. }) => {
                        self.measurements.push(is_small);
                        Outcome::Done
                    }
                    Job::FindConflicts => Outcome::Conflicts(Vec::new()),
                    _ => {
                        others.push((id, job));
                        continue;
                    }
                };
                self.replicator.finish(now(ms), id, Ok(outcome));
            }
        }
    }

    /// Finishes the last of `jobs`, and returns those that follow.
    fn finish(&mut self, jobs: &[(JobId, Job)], result: JobResult) -> Vec<(JobId, Job)> {
        self.replicator.finish(now(0), jobs.last().unwrap().0, result);
        self.jobs_at(0)
    }

    /// A standby that is applying its first round, and that job.
    fn applying() -> (Self, Vec<(JobId, Job)>) {
        let position = Position { epoch: 5, round: 1 };
        let role = VolumeRole::Secondary { writer: NodeId(2) };
        let mut host = Self::new(&assign_in_term(role), disk_with(VolumeMark::Copy(position)));
        let opening = host.jobs_at(0);
        let receiving = host.finish(&opening, Ok(Outcome::Done));
        let round = Response::DatedRound(DatedRound { position, last: false, as_of_ms: 0 });
        let applying = host.finish(&receiving, Ok(Outcome::Response(round)));
        assert!(matches!(applying[..], [(_, Job::Apply { .. })]), "{applying:?}");
        (host, applying)
    }
}

fn assign_in_term(role: VolumeRole) -> VolumeAssignments {
    let mut assignments = assign(role);
    assignments.get_mut("db").unwrap().epoch = 5;
    assignments
}

#[test]
fn a_round_without_a_date_says_nothing_about_the_lag() {
    let lag_after = |as_of_ms| {
        let position = Position { epoch: 5, round: 1 };
        let role = VolumeRole::Secondary { writer: NodeId(2) };
        let mut host = Host::new(&assign_in_term(role), disk_with(VolumeMark::Copy(position)));
        let opening = host.jobs_at(0);
        let receiving = host.finish(&opening, Ok(Outcome::Done));
        let round = Response::DatedRound(DatedRound { position, last: true, as_of_ms });
        let applying = host.finish(&receiving, Ok(Outcome::Response(round)));
        host.replicator.finish(now(30), applying[0].0, Ok(Outcome::Done));
        host.replicator.status(Instant(30))["db"].behind
    };
    assert_eq!([10, message::UNKNOWN_TIME].map(lag_after), [Some(Millis(20)), None]);
}

#[test]
fn a_standby_that_has_lost_confirmed_rounds_reconnects() {
    let (mut host, applying) = Host::applying();
    host.finish(&applying, Ok(Outcome::Done));
    assert_eq!(host.jobs_at(60_000), []);
    host.disk = disk_with(VolumeMark::Copy(Position { epoch: 5, round: 0 }));
    let jobs = [host.jobs_at(120_000), host.jobs_at(121_000)].concat();
    assert!(matches!(jobs[..], [(_, Job::Open { .. })]), "{jobs:?}");
}

#[test]
fn a_plain_standby_reconnects_to_compare_its_content() {
    let (mut host, applying) = Host::applying();
    host.finish(&applying, Ok(Outcome::Done));
    assert_eq!(host.jobs_at(5 * 3_600_000), []);
    let jobs = host.jobs_at(7 * 3_600_000);
    let [(_, Job::Open { request, .. })] = &jobs[..] else { panic!("{jobs:?}") };
    assert!(matches!(request, Request::Subscribe { has_valid_copy: true, .. }));
}

#[test]
fn a_copy_is_given_up_for_a_full_disk_but_not_for_a_full_image() {
    let is_given_up = |failure| {
        let (mut host, applying) = Host::applying();
        let jobs = host.finish(&applying, Err(failure));
        matches!(jobs[..], [(_, Job::Notify { request: Request::NoSpace { .. }, .. })])
    };
    assert_eq!([JobFailure::NoSpace, JobFailure::ImageFull].map(is_given_up), [true, false]);
}

#[test]
fn no_standby_is_in_sync_with_a_volume_that_has_skipped_data() {
    let reports = |has_skipped| {
        let (copies, in_sync) = ([NodeId(2)].into(), [NodeId(2)].into());
        let role =
            VolumeRole::Primary { copies, in_sync, running: true, moving: false, recheck: None };
        let mut disk = disk_with(VolumeMark::Written { epoch: 5 });
        disk.volumes[0].has_skipped = has_skipped;
        let jobs = Host::new(&assign_in_term(role), disk).jobs_at(0);
        Vec::from_iter(jobs.into_iter().map(|(_, job)| job))
    };
    assert_eq!(reports(false), []);
    let withdrawal = VolumeReport::Copied { volume: "db".into(), epoch: 5, to: BTreeSet::new() };
    assert_eq!(reports(true), [Job::Report(withdrawal)]);
}

#[test]
fn a_writer_reports_whether_its_volume_is_small_once_in_a_term_and_after_each_change() {
    let (copies, in_sync) = (BTreeSet::new(), BTreeSet::new());
    let role = VolumeRole::Primary { copies, in_sync, running: true, moving: false, recheck: None };
    let mut assignments = assign_in_term(role);
    let mut host = Host::new(&assignments, disk_with(VolumeMark::Written { epoch: 5 }));
    for (minute, bytes) in (0..).zip([4_096, 1 << 30, 2 << 30, 3 << 30, 0]) {
        host.disk.volumes[0].bytes = bytes;
        host.jobs_at(minute * 60_000);
    }
    assert_eq!(host.measurements, [true, false, true]);
    assignments.get_mut("db").unwrap().epoch = 6;
    host.disk = disk_with(VolumeMark::Written { epoch: 6 });
    host.replicator.set_assignments(now(300_000), &assignments);
    host.jobs_at(300_000);
    assert_eq!(host.measurements, [true, false, true, true]);
}

#[test]
fn a_former_writer_keeps_skipped_data_as_a_conflict_copy() {
    let first_job = |has_skipped| {
        let mut disk = disk_with(VolumeMark::Copy(Position { epoch: 5, round: 1 }));
        disk.volumes[0].has_skipped = has_skipped;
        let assignments = assign_in_term(VolumeRole::Idle { redundant: true });
        Host::new(&assignments, disk).jobs_at(120_000).remove(0).1
    };
    assert!(matches!(first_job(false), Job::Remove { .. }));
    assert!(matches!(first_job(true), Job::KeepAsConflict { .. }));
}

#[test]
fn a_removal_deletes_only_the_data_of_its_own_terms() {
    for role in [VolumeRole::Removed, VolumeRole::Promoting(first_promotion())] {
        let first_job = |epoch| {
            let mut assignments = assign(role.clone());
            let db = assignments.get_mut("db").unwrap();
            (db.removed, db.volumes[0].history.epochs) = (Some(9), [7, 9].into());
            Host::new(&assignments, disk_with(VolumeMark::Written { epoch })).jobs_at(0).remove(0).1
        };
        assert!(matches!(first_job(7), Job::Remove { .. }));
        assert!(matches!(first_job(8), Job::KeepAsConflict { .. }), "another cluster's term");
    }
}
