//! Containers outside the cluster that write a volume.

use super::*;

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const COPY: VolumeMark = VolumeMark::Copy(Position { epoch: 5, round: 9 });
const WRITTEN: VolumeMark = VolumeMark::Written { epoch: 5 };

fn written_by(kind: WriterKind, mark: VolumeMark) -> Inspection {
    let mut disk = disk_with(mark);
    disk.volumes[0].in_use = true;
    disk.writers.push(Writer { volume: "db".into(), container: "shop-db-1".into(), kind });
    disk
}

fn replicator_with(role: VolumeRole) -> Replicator {
    let mut assignments = assign(role);
    assignments.get_mut("db").unwrap().epoch = 5;
    let mut replicator = Replicator::new(ME, Incarnation(1), now(0));
    replicator.set_assignments(now(0), &assignments);
    replicator
}

fn promotion_after(last: NodeId) -> PromotionRequest {
    let task = Some(membership::id::TaskId(1));
    PromotionRequest {
        epoch: 6,
        task,
        last: Some(last),
        writer_left: last != ME,
        ..first_promotion()
    }
}

/// Completes the inspections, markings and requests, and returns all actions. Every other host claims to have data.
fn run_on(replicator: &mut Replicator, disk: &Inspection, now: Now) -> Vec<Action> {
    let mut all = Vec::new();
    replicator.tick(now);
    loop {
        let actions = replicator.take_actions();
        if actions.is_empty() {
            return all;
        }
        for action in &actions {
            let Action::Start { id, job, .. } = action else { continue };
            let outcome = match job {
                Job::Inspect => Outcome::Inspected(disk.clone()),
                Job::MarkWritten { .. } => Outcome::Done,
                Job::Ask { .. } => Outcome::Response(Response::Data),
                _ => continue,
            };
            replicator.finish(now, *id, Ok(outcome));
        }
        all.extend(actions);
    }
}

fn has_job(actions: &[Action], test: impl Fn(&Job) -> bool) -> bool {
    actions.iter().any(|action| matches!(action, Action::Start { job, .. } if test(job)))
}

fn is_ready(actions: &[Action]) -> bool {
    has_job(actions, |job| matches!(job, Job::Report(VolumeReport::Ready { .. })))
}

#[test]
fn a_task_waits_only_for_an_undeclared_container_and_names_it() {
    for (last, mark) in [(ME, WRITTEN), (OTHER, COPY)] {
        let promoting = || replicator_with(VolumeRole::Promoting(promotion_after(last)));
        let declared = written_by(WriterKind::Declared, mark);
        assert!(is_ready(&run_on(&mut promoting(), &declared, now(0))), "{mark:?}");

        let (mut replicator, undeclared) = (promoting(), written_by(WriterKind::Undeclared, mark));
        for at in [0, 600_000] {
            assert!(!is_ready(&run_on(&mut replicator, &undeclared, now(at))), "{mark:?}");
        }
        let problem = replicator.status(Instant(600_000))["db"].problem.clone();
        assert_eq!(problem, Some(undeclared.writers[0].describe()));
        assert!(is_ready(&run_on(&mut replicator, &disk_with(mark), now(610_000))), "{mark:?}");
    }
    let mut replicator = replicator_with(VolumeRole::Promoting(promotion_after(ME)));
    assert!(is_ready(&run_on(&mut replicator, &written_by(WriterKind::Managed, WRITTEN), now(0))));
}

#[test]
fn a_task_that_is_still_stopping_is_not_reported_as_a_second_writer() {
    let (copies, in_sync) = ([OTHER].into(), [OTHER].into());
    let idle =
        VolumeRole::Primary { copies, in_sync, running: false, moving: false, recheck: None };
    let mut replicator = replicator_with(idle);
    run_on(&mut replicator, &written_by(WriterKind::Managed, WRITTEN), now(0));
    assert_eq!(
        replicator.status(Instant(0))["db"].problem.as_deref(),
        Some(
            "container shop-db-1 still writes the volume; replication continues when it has stopped"
        )
    );
}

#[test]
fn the_wait_for_a_container_does_not_shorten_the_wait_for_a_successor() {
    let promotion = PromotionRequest { peers: [OTHER].into(), ..promotion_after(ME) };
    let mut replicator = replicator_with(VolumeRole::Promoting(promotion));
    for at in [0, 600_000] {
        run_on(&mut replicator, &written_by(WriterKind::Undeclared, WRITTEN), now(at));
    }
    assert!(!is_ready(&run_on(&mut replicator, &disk_with(WRITTEN), now(603_000))));
    assert!(is_ready(&run_on(&mut replicator, &disk_with(WRITTEN), now(630_000))));
}

#[test]
fn the_previous_writer_tells_its_successor_which_container_holds_up_the_move() {
    let (copies, in_sync) = ([OTHER].into(), [OTHER].into());
    let idle =
        VolumeRole::Primary { copies, in_sync, running: false, moving: false, recheck: None };
    let mut replicator = replicator_with(idle);
    let volumes = vec!["db".to_owned()];
    let request =
        Request::Subscribe { volumes, has_valid_copy: true, adopting: false, clock_ms: 0 };
    let stream = replicator.accept(now(0), OTHER, request);
    let disk = written_by(WriterKind::Undeclared, WRITTEN);
    let response = Response::Refused(disk.writers[0].describe());
    let actions = run_on(&mut replicator, &disk, now(0));
    assert!(actions.contains(&Action::Respond { stream, response }), "{actions:?}");
}

#[test]
fn a_declared_container_stops_a_standby_only_if_its_copy_is_changed_or_incomplete() {
    let connects = |disk: &Inspection| {
        let mut replicator = replicator_with(VolumeRole::Secondary { writer: OTHER });
        has_job(&run_on(&mut replicator, disk, now(0)), |job| matches!(job, Job::Open { .. }))
    };
    let mut disk = written_by(WriterKind::Declared, COPY);
    assert!(connects(&disk));
    disk.volumes[0].seal = Some(1);
    assert!(!connects(&disk));
    assert!(!connects(&written_by(WriterKind::Declared, VolumeMark::Filling)));
}

#[test]
fn writes_to_an_incomplete_copy_are_not_left_to_the_next_fill() {
    for (mark, expected) in [(VolumeMark::Filling, true), (COPY, false)] {
        let mut replicator = replicator_with(VolumeRole::Secondary { writer: OTHER });
        let actions = run_on(&mut replicator, &written_by(WriterKind::Undeclared, mark), now(0));
        assert_eq!(has_job(&actions, |job| matches!(job, Job::Unmark { .. })), expected);
        assert!(!has_job(&actions, |job| matches!(job, Job::Open { .. })));
    }
}
