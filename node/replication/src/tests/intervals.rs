//! How the interval of rounds follows their cost, and the budget of a host.

use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::volume_policy::INTERVAL;

use super::*;

const PEER: NodeId = NodeId(2);
const SIZED: SnapshotOutcome =
    SnapshotOutcome::Captured { frozen: Millis::ZERO, age: Millis::ZERO, is_verifying: false };

/// The behaviour of every volume of a writer, and of its standby. Times are in milliseconds.
#[derive(Clone, Copy)]
struct Load {
    volumes: usize,
    /// The time between two writes.
    period: u64,
    /// Until this time, the writes are constant instead.
    burst: u64,
    /// The result of a comparison that finds changes.
    snapshot: SnapshotOutcome,
    comparison: u64,
    /// From the snapshot to the confirmation.
    transfer: u64,
    bytes: u64,
    is_moving: bool,
    /// When the standby asks for a comparison.
    asked_at: Option<u64>,
    /// The value of the label.
    interval: Option<&'static str>,
}

const LIGHT: Load = Load {
    volumes: 1,
    period: 10,
    burst: 0,
    snapshot: SIZED,
    comparison: 10,
    transfer: 100,
    bytes: 50_000,
    is_moving: false,
    asked_at: None,
    interval: None,
};
const PLAIN: Load = Load { snapshot: SnapshotOutcome::Taken { frozen: Millis(5) }, ..LIGHT };

/// The times at which a writer's jobs have begun.
#[derive(Default)]
struct Log {
    comparisons: Vec<u64>,
    rounds: Vec<u64>,
    /// Each with the time of the state that it reports.
    heartbeats: Vec<(u64, u64)>,
    /// The longest time from a write to the confirmation of its round.
    max_loss: u64,
    empty_heartbeats: usize,
}

fn gaps(times: &[u64]) -> Vec<u64> {
    times.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

fn last_gap(times: &[u64]) -> u64 {
    *gaps(times).last().unwrap()
}

fn assign_many(count: usize, role: &VolumeRole) -> VolumeAssignments {
    let assignment = assign_in_term(role.clone()).remove("db").unwrap();
    let named = |index| {
        let (name, mut assignment) = (format!("db{index}"), assignment.clone());
        assignment.volumes[0].name.clone_from(&name);
        (name, assignment)
    };
    (0..count).map(named).collect()
}

fn policy_with(interval: &str) -> VolumePolicy {
    let mut spec = SubmittedSpec::default();
    spec.labels.insert(INTERVAL.to_owned(), interval.to_owned());
    VolumePolicy::parse(&spec).unwrap()
}

/// Runs a writer whose clock equals that of its standby.
fn run_writer(load: Load, until: u64) -> Log {
    let (copies, in_sync) = ([PEER].into(), [PEER].into());
    let role = VolumeRole::Primary {
        copies,
        in_sync,
        running: true,
        moving: load.is_moving,
        recheck: None,
    };
    let mut assignments = assign_many(load.volumes, &role);
    if let Some(interval) = load.interval {
        let policy = policy_with(interval);
        assignments.values_mut().for_each(|assignment| assignment.policy = policy);
    }
    let mut host = Host::new(&assignments, disk_with(VolumeMark::Written { epoch: 5 }));
    // By stream: its volume, and when the comparison began that led to its last round.
    let mut streams = BTreeMap::new();
    for name in assignments.keys() {
        let volumes = vec![name.clone()];
        let request =
            Request::Subscribe { volumes, has_valid_copy: true, adopting: false, clock_ms: 0 };
        streams.insert(host.replicator.accept(now(0), PEER, request), (name.clone(), 0));
    }
    let mut log = Log::default();
    let mut results = Vec::<(u64, JobId, Outcome)>::new();
    let mut confirmations = Vec::<(u64, String, Position)>::new();
    for at in (0..until).step_by(10) {
        for (_, id, outcome) in results.extract_if(.., |(due, ..)| *due <= at) {
            host.replicator.finish(now(at), id, Ok(outcome));
        }
        for (_, volume, position) in confirmations.extract_if(.., |(due, ..)| *due <= at) {
            let request = Request::Acknowledge { volume, position, last: false, clock_ms: at };
            host.replicator.accept(now(at), PEER, request);
        }
        if load.asked_at == Some(at) {
            host.replicator.accept(now(at), PEER, Request::Compare { volume: "db0".to_owned() });
        }
        for (id, job) in host.jobs_at(at) {
            let (duration, outcome) = match job {
                Job::Snapshot { stream, force, .. } => {
                    log.comparisons.push(at);
                    let (_, read_at) = streams.get_mut(&stream).unwrap();
                    let period = if *read_at < load.burst { 10 } else { load.period };
                    let written_at = (*read_at / period + 1) * period;
                    let mut snapshot = SnapshotOutcome::Unchanged;
                    if force || written_at <= at {
                        let confirmed_at = at + load.comparison + load.transfer;
                        log.max_loss = log.max_loss.max(confirmed_at.saturating_sub(written_at));
                        log.rounds.push(at);
                        (*read_at, snapshot) = (at, load.snapshot);
                    }
                    (load.comparison, Outcome::Snapshot(snapshot))
                }
                Job::SendRound { stream, header: Response::DatedRound(round) } => {
                    let (volume, position) = (streams[&stream].0.clone(), round.position);
                    confirmations.push((at + load.transfer, volume, position));
                    (0, Outcome::Filled { bytes: load.bytes })
                }
                Job::Send { response: Response::Heartbeat(Some(round)), .. } => {
                    log.heartbeats.push((at, round.as_of_ms));
                    (0, Outcome::Done)
                }
                Job::Send { response: Response::Heartbeat(None), .. } => {
                    log.empty_heartbeats += 1;
                    (0, Outcome::Done)
                }
                Job::FetchInventory { verify: true, .. } => (0, Outcome::UsesSnapshots),
                _ => (0, Outcome::Done),
            };
            results.push((at + duration, id, outcome));
        }
    }
    log
}

#[test]
fn a_light_load_stays_within_the_bound_on_a_slow_machine_too() {
    let bound = max_loss_of_cheap_rounds(6).unwrap().0;
    assert_eq!((bound, max_loss_of_cheap_rounds(7)), (1_500, None));
    let slow = Load { comparison: 150, transfer: 350, ..LIGHT };
    let occasional = [1_000, 1_730, 7_310, 50_170].map(|period| Load { period, ..PLAIN });
    for load in [LIGHT, slow, Load { volumes: 6, ..LIGHT }].into_iter().chain(occasional) {
        let log = run_writer(load, 300_000);
        assert!(log.rounds.len() > 1 && log.max_loss <= bound, "{}: {}", load.period, log.max_loss);
    }
}

#[test]
fn a_busy_or_large_volume_keeps_the_usual_interval() {
    let long_freeze = SnapshotOutcome::Taken { frozen: Millis(80) };
    for load in [
        Load { transfer: 600, ..LIGHT },
        Load { bytes: 20 << 20, ..LIGHT },
        Load { period: 3_000, snapshot: long_freeze, ..LIGHT },
    ] {
        let rounds = run_writer(load, 120_000).rounds;
        assert!(gaps(&rounds)[8..].iter().all(|gap| *gap >= ROUND_INTERVAL.0), "{rounds:?}");
    }
}

#[test]
fn a_freeze_for_many_changes_is_never_followed_by_a_quick_round() {
    let rounds = run_writer(Load { bytes: 2 << 20, ..PLAIN }, 20_000).rounds;
    assert_eq!(gaps(&rounds), [5_010; 3]);
}

#[test]
fn constant_writes_cause_less_than_a_tenth_more_freezes_than_at_the_usual_interval() {
    let count = run_writer(PLAIN, 600_000).rounds.iter().filter(|at| **at >= 20_000).count();
    let usual = 580_000 / ROUND_INTERVAL.0 as usize;
    assert!((usual..usual + usual / 10).contains(&count), "{count}");
}

#[test]
fn occasional_writes_keep_their_quick_rounds_in_a_short_burst_and_regain_them_after_a_long_one() {
    let occasional = Load { period: 3_000, ..PLAIN };
    let max_loss = run_writer(Load { burst: 4_000, ..occasional }, 60_000).max_loss;
    assert!(max_loss <= max_loss_of_cheap_rounds(1).unwrap().0, "{max_loss}");
    let rounds = run_writer(Load { burst: 30_000, ..occasional }, 300_000).rounds;
    assert!(rounds.iter().rev().take(20).all(|at| at % occasional.period <= 800), "{rounds:?}");
}

#[test]
fn comparisons_slow_down_if_they_are_costly_or_the_volume_is_idle() {
    let idle = Load { period: 10_000_000, ..PLAIN };
    assert_eq!(last_gap(&run_writer(idle, 59_000).comparisons), 800);
    assert_eq!(last_gap(&run_writer(idle, 70_000).comparisons), 5_010);
    assert_eq!(last_gap(&run_writer(Load { comparison: 100, ..idle }, 20_000).comparisons), 5_100);
    let rare = Load { period: 700_000, ..PLAIN };
    assert_eq!(last_gap(&run_writer(rare, 720_000).comparisons), 800);
    assert_eq!(last_gap(&run_writer(rare, 780_000).comparisons), 5_010);
}

#[test]
fn writes_that_recur_within_ten_minutes_are_found_quickly_without_more_heartbeats() {
    let period = 290_170;
    let Log { rounds, heartbeats, .. } = run_writer(Load { period, ..PLAIN }, 900_000);
    assert_eq!(rounds.len(), 4);
    assert!(rounds[2..].iter().all(|at| at % period <= 800), "{rounds:?}");
    let count = heartbeats.iter().filter(|(at, _)| (400_000..500_000).contains(at)).count();
    assert!((30..=50).contains(&count), "{count}");
}

#[test]
fn an_unchanged_comparison_is_reported_at_once_without_more_heartbeats_on_a_quiet_volume() {
    let log = run_writer(Load { period: 10_000_000, ..PLAIN }, 800_000);
    let is_reported = |at: &u64| log.heartbeats.contains(&(*at + PLAIN.comparison, *at));
    let early_or_idle =
        |at: &&u64| (1_000..59_000).contains(*at) || (610_000..790_000).contains(*at);
    assert!(log.comparisons.iter().filter(early_or_idle).all(is_reported));
    for period in [100_000..200_000, 700_000..800_000] {
        let count = log.heartbeats.iter().filter(|(at, _)| period.contains(at)).count();
        assert!((30..=50).contains(&count), "{period:?}: {count}");
    }
}

#[test]
fn a_requested_comparison_begins_and_is_reported_at_once_unless_a_freeze_was_too_recent() {
    let idle = Load { period: 10_000_000, ..PLAIN };
    let usual = *run_writer(idle, 100_000).comparisons.last().unwrap();
    let at = usual + 1_000;
    let log = run_writer(Load { asked_at: Some(at), ..idle }, at + 6_000);
    assert!(log.comparisons.ends_with(&[usual, at, at + 5_010]), "{:?}", log.comparisons);
    assert!(log.heartbeats.contains(&(at + idle.comparison, at)), "{:?}", log.heartbeats);

    let busy =
        Load { snapshot: SnapshotOutcome::Taken { frozen: Millis(100) }, bytes: 20 << 20, ..LIGHT };
    let first = run_writer(busy, 1_000).rounds[0];
    let log = run_writer(Load { asked_at: Some(first + 500), ..busy }, 4_000);
    assert_eq!(gaps(&log.rounds), [2_010]);
}

#[test]
fn the_label_lengthens_the_interval_while_heartbeats_report_the_true_age() {
    for load in [LIGHT, PLAIN] {
        let log = run_writer(Load { interval: Some("1m"), ..load }, 200_000);
        assert_eq!(gaps(&log.rounds), [60_000; 3]);
        let times = Vec::from_iter(log.heartbeats.iter().map(|(at, _)| *at));
        assert!(times.len() > 60 && gaps(&times).iter().all(|gap| *gap < 5_000), "{times:?}");
        assert!(log.heartbeats.iter().all(|(_, as_of)| log.rounds.contains(as_of)));
    }
    let short = Load { interval: Some("2s"), ..LIGHT };
    assert_eq!(last_gap(&run_writer(short, 60_000).rounds), 2_000);
    assert_eq!(last_gap(&run_writer(Load { bytes: 20 << 20, ..short }, 60_000).rounds), 5_010);
}

#[test]
fn a_backup_and_a_move_do_not_wait_for_the_interval_of_the_label() {
    let load = Load { interval: Some("1m"), ..PLAIN };
    let rounds = run_writer(Load { asked_at: Some(7_000), ..load }, 20_000).rounds;
    assert_eq!(rounds[1..], [7_000]);
    let moving = Load { is_moving: true, ..load };
    let usual = run_writer(Load { interval: None, ..moving }, 20_000).rounds;
    assert_eq!(run_writer(moving, 20_000).rounds, usual);
}

#[test]
fn a_copy_within_the_interval_of_the_label_does_not_wait_for_a_slow_host_in_a_failover() {
    let (peers, in_sync) = ([NodeId(3)].into(), [NodeId(1)].into());
    let promotion =
        PromotionRequest { epoch: 7, last: Some(PEER), peers, in_sync, ..first_promotion() };
    let disk = disk_with(VolumeMark::Copy(Position { epoch: 5, round: 1 }));
    let starts = |interval| {
        let election = Election {
            lost: Some(Millis(70_000)),
            lag: Some(Millis(60_000)),
            policy: policy_with(interval),
            responses: Some(&BTreeMap::new()),
            has_slow_peer: true,
            waited: Millis(10_000),
            ..election(&promotion, &disk)
        };
        matches!(election.choose(), Choice::Start { .. })
    };
    assert_eq!(["10s", "1m"].map(starts), [false, true]);
}

#[test]
fn fifty_volumes_get_no_more_rounds_or_comparisons_than_at_the_usual_interval() {
    for period in [10, 10_000_000] {
        let log = run_writer(Load { volumes: 50, period, ..LIGHT }, 60_000);
        let count = log.comparisons.iter().filter(|at| **at >= 20_000).count();
        assert!((350..=470).contains(&count), "{period}: {count}");
    }
}

/// Lets a standby apply a first round of each volume at 0 s, and a second at 1 s. Returns when it confirms the second ones.
/// An empty heartbeat follows at `urged_at`.
fn confirmation_times(volumes: usize, last: bool, urged_at: Option<u64>) -> Vec<u64> {
    let round = |round, as_of_ms, last| DatedRound {
        position: Position { epoch: 5, round },
        last,
        as_of_ms,
    };
    let rounds = [round(1, 0, false), round(2, 1_000, last)];
    let assignments = assign_many(volumes, &VolumeRole::Secondary { writer: PEER });
    let mut host = Host::new(&assignments, disk_with(VolumeMark::Copy(rounds[0].position)));
    let (mut receiving, mut times) = (Vec::new(), Vec::new());
    for at in (0..10_000).step_by(500) {
        let mut jobs = host.jobs_at(at);
        let round = rounds.into_iter().find(|round| round.as_of_ms == at);
        if let Some(round) = round {
            host.disk = disk_with(VolumeMark::Copy(round.position));
        }
        let heartbeat = (urged_at == Some(at)).then_some(Response::Heartbeat(None));
        let mut due = round.map(Response::DatedRound).or(heartbeat);
        while !jobs.is_empty() || due.is_some() {
            if jobs.is_empty()
                && let Some(response) = due.take()
            {
                for id in std::mem::take(&mut receiving) {
                    host.replicator.finish(now(at), id, Ok(Outcome::Response(response.clone())));
                }
            }
            for (id, job) in jobs {
                match job {
                    Job::Receive { .. } => receiving.push(id),
                    Job::Notify { request: Request::Acknowledge { position, .. }, .. }
                        if position == rounds[1].position =>
                    {
                        times.push(at)
                    }
                    _ => host.replicator.finish(now(at), id, Ok(Outcome::Done)),
                }
            }
            jobs = host.jobs_at(at);
        }
    }
    times
}

#[test]
fn a_standby_beyond_its_budget_confirms_after_the_usual_interval_unless_the_round_is_final() {
    assert_eq!(confirmation_times(6, false, None), [1_000; 6]);
    assert_eq!(confirmation_times(50, false, None), [6_000; 50]);
    assert_eq!(confirmation_times(50, true, None), [1_000; 50]);
}

#[test]
fn the_rounds_that_prepare_a_move_are_confirmed_at_once_beyond_the_budget_too() {
    let snapshot =
        SnapshotOutcome::Captured { frozen: Millis::ZERO, age: Millis::ZERO, is_verifying: true };
    let Log { rounds, empty_heartbeats, .. } =
        run_writer(Load { is_moving: true, snapshot, ..LIGHT }, 5_000);
    assert!(rounds.len() > 10 && rounds.len().abs_diff(empty_heartbeats) <= 1, "{rounds:?}");
    assert_eq!(run_writer(LIGHT, 5_000).empty_heartbeats, 0);
    assert_eq!(confirmation_times(50, false, Some(1_500)), [1_500; 50]);
}
