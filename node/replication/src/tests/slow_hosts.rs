//! Hosts that need long to inspect their volumes, and containers that need long to freeze.

use shoal_model::io::volumes::Takeover;

use super::*;

const PEER: NodeId = NodeId(2);

/// A host without data that starts the first task of a volume, and asks `PEER` for existing data.
fn adopting_host() -> Host {
    let promotion = PromotionRequest { peers: [PEER].into(), ..first_promotion() };
    Host::new(
        &assign(VolumeRole::Promoting(promotion)),
        Inspection { volumes: vec![VolumeState::default()], ..Inspection::default() },
    )
}

/// Responds to each poll with `result` after `delay`, unless it times out first. Returns the first other job, and its time.
fn poll_until_decided(mut host: Host, delay: u64, result: &JobResult) -> (u64, Job) {
    let mut at = 0;
    while at < 3_600_000 {
        let jobs = host.jobs_at(at);
        if jobs.is_empty() {
            at += 1_000;
        }
        for (id, job) in jobs {
            match job {
                Job::Ask { timeout, .. } => {
                    at += delay.min(timeout.0);
                    let result =
                        if delay < timeout.0 { result.clone() } else { Err(JobFailure::Timeout) };
                    host.replicator.finish(now(at), id, result);
                }
                Job::Report(_) | Job::Notify { .. } | Job::Receive { .. } => {}
                other => return (at, other),
            }
        }
    }
    panic!("the promotion keeps polling");
}

#[test]
fn a_volume_does_not_start_empty_while_a_slow_host_has_its_data() {
    for delay in [8_000, 80_000] {
        let (_, job) =
            poll_until_decided(adopting_host(), delay, &Ok(Outcome::Response(Response::Data)));
        assert!(matches!(job, Job::Open { to: PEER, .. }), "{delay}: {job:?}");
    }
}

#[test]
fn a_host_that_fails_delays_a_new_volume_briefly_and_one_that_hangs_for_minutes() {
    for (delay, expected) in [(0, 8_000..10_000), (u64::MAX, 300_000..430_000)] {
        let (at, job) = poll_until_decided(adopting_host(), delay, &Err("closed".into()));
        assert!(matches!(job, Job::MarkWritten { .. }) && expected.contains(&at), "{at}: {job:?}");
    }
}

#[test]
fn a_slow_host_that_then_fails_is_still_waited_for() {
    let (at, job) = poll_until_decided(adopting_host(), 15_000, &Err("closed".into()));
    assert!(matches!(job, Job::MarkWritten { .. }) && at >= 300_000, "{at}: {job:?}");
}

#[test]
fn a_poll_does_not_wait_for_a_host_that_has_gone_down() {
    let mut host = adopting_host();
    assert!(matches!(host.jobs_at(0)[..], [(_, Job::Ask { .. })]));
    host.replicator.set_assignments(now(1_000), &assign(VolumeRole::Promoting(first_promotion())));
    assert!(matches!(host.jobs_at(5_000)[..], [(_, Job::MarkWritten { .. })]));
}

#[test]
fn a_planned_move_waits_for_a_writer_however_slow_it_is() {
    let promotion =
        PromotionRequest { epoch: 6, last: Some(PEER), writer_alive: true, ..first_promotion() };
    let position = Position { epoch: 5, round: 1 };
    let assignments = assign_in_term(VolumeRole::Promoting(promotion));
    let mut host = Host::new(&assignments, disk_with(VolumeMark::Copy(position)));
    let (asks, opening): (Vec<_>, Vec<_>) =
        host.jobs_at(0).into_iter().partition(|(_, job)| matches!(job, Job::Ask { .. }));
    host.finish(&asks, Err(JobFailure::Timeout));
    let receiving = host.finish(&opening, Ok(Outcome::Done));
    let round = Response::DatedRound(DatedRound { position, last: true, as_of_ms: 0 });
    let applying = host.finish(&receiving, Ok(Outcome::Response(round)));
    host.replicator.finish(now(0), applying[0].0, Ok(Outcome::Done));
    let sealed = Ok(Outcome::Response(Response::Copy { position, lost_ms: 0 }));
    let (_, job) = poll_until_decided(host, 200_000, &sealed);
    assert!(matches!(job, Job::MarkWritten { epoch: 6, .. }), "{job:?}");
}

#[test]
fn a_failover_waits_for_a_slow_standby_but_briefly_if_the_local_copy_has_kept_up() {
    let starts = |lag, waited, takeover| {
        let promotion = PromotionRequest {
            epoch: 7,
            last: Some(NodeId(3)),
            peers: [PEER].into(),
            in_sync: [NodeId(1), PEER].into(),
            takeover,
            ..first_promotion()
        };
        let disk = disk_with(VolumeMark::Copy(Position { epoch: 5, round: 1 }));
        let election = Election {
            lost: Some(Millis(lag + 60_000)),
            lag: Some(Millis(lag)),
            responses: Some(&[(PEER, None)].into()),
            has_slow_peer: true,
            waited: Millis(waited),
            ..election(&promotion, &disk)
        };
        matches!(election.choose(), Choice::Start { .. })
    };
    assert!(!starts(120_000, 60_000, None));
    assert_eq!([20_000, 30_000].map(|waited| starts(5_000, waited, None)), [false, true]);
    assert!(starts(120_000, 20_000, Some(Takeover::Local)));
}

#[test]
fn the_limit_of_a_freeze_doubles_after_each_failure_up_to_the_maximum() {
    let (copies, in_sync) = ([PEER].into(), [PEER].into());
    let role = VolumeRole::Primary { copies, in_sync, running: true, moving: false, recheck: None };
    let mut host = Host::new(&assign_in_term(role), disk_with(VolumeMark::Written { epoch: 5 }));
    let volumes = vec!["db".to_owned()];
    let request =
        Request::Subscribe { volumes, has_valid_copy: true, adopting: false, clock_ms: 0 };
    host.replicator.accept(now(0), PEER, request);
    let mut limits = Vec::new();
    for at in (0..30_000).step_by(100) {
        for (id, job) in host.jobs_at(at) {
            let outcome = match &job {
                Job::Snapshot { max_freeze, .. } => {
                    limits.push(max_freeze.0);
                    let frozen = Millis(10);
                    let is_first = limits.len() == 1;
                    Outcome::Snapshot(if is_first {
                        SnapshotOutcome::Taken { frozen }
                    } else {
                        SnapshotOutcome::Disturbed { frozen }
                    })
                }
                _ => Outcome::Done,
            };
            host.replicator.finish(now(at), id, Ok(outcome));
            if let Job::SendRound { header: Response::DatedRound(round), .. } = job {
                let confirmation = Request::Acknowledge {
                    volume: "db".into(),
                    position: round.position,
                    last: false,
                    clock_ms: at,
                };
                host.replicator.accept(now(at), PEER, confirmation);
            }
        }
    }
    assert_eq!(limits[..6], [2_000, 450, 900, 1_800, 2_000, 2_000]);
}
