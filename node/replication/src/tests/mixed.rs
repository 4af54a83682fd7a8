//! Bundles of several volumes: the streams of those that have both sized and plain ones, and the pace of their rounds.

use super::*;

const PEER: NodeId = NodeId(2);
const NAMES: [&str; 2] = ["db", "library"];

fn names() -> Vec<String> {
    NAMES.map(str::to_owned).into()
}

fn host(role: VolumeRole, mark: VolumeMark) -> Host {
    let (mut assignments, mut disk) = (assign_in_term(role), disk_with(mark));
    let volumes = &mut assignments.get_mut("db").unwrap().volumes;
    volumes.push(BundleVolume { name: NAMES[1].into(), ..volumes[0].clone() });
    disk.volumes.push(disk.volumes[0]);
    Host::new(&assignments, disk)
}

fn captured(frozen_ms: u64, is_verifying: bool) -> SnapshotOutcome {
    SnapshotOutcome::Captured { frozen: Millis(frozen_ms), age: Millis::ZERO, is_verifying }
}

fn sent(scanned: u64, from_snapshots: u64) -> Outcome {
    Outcome::SentMixedRound { scanned, from_snapshots }
}

/// A writer whose stream uses both methods, with a standby that confirms every round.
struct MixedWriter {
    host: Host,
    at: u64,
    /// The results of the next rounds, which repeat.
    results: Vec<(SnapshotOutcome, Outcome)>,
    /// When each snapshot began.
    snapshots: Vec<u64>,
    catch_ups: usize,
    rereads: Vec<JobId>,
    is_verified: bool,
}

impl MixedWriter {
    fn new(moving: bool, results: Vec<(SnapshotOutcome, Outcome)>) -> Self {
        let (copies, in_sync) = ([PEER].into(), [PEER].into());
        let role = VolumeRole::Primary { copies, in_sync, running: true, moving, recheck: None };
        let host = host(role, VolumeMark::Written { epoch: 5 });
        let (snapshots, rereads) = Default::default();
        let mut this =
            Self { host, at: 0, results, snapshots, catch_ups: 0, rereads, is_verified: false };
        this.connect();
        this
    }

    fn connect(&mut self) {
        let (volumes, clock_ms) = (names(), self.at);
        let request =
            Request::Subscribe { volumes, has_valid_copy: true, adopting: false, clock_ms };
        self.host.replicator.accept(now(self.at), PEER, request);
        self.pass(60_000);
    }

    /// Each job takes one step of 10 ms.
    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.at += 10;
            for (id, job) in self.host.jobs_at(self.at) {
                if let Some(outcome) = self.run(id, job) {
                    self.host.replicator.finish(now(self.at), id, Ok(outcome));
                }
            }
        }
    }

    fn run(&mut self, id: JobId, job: Job) -> Option<Outcome> {
        Some(match job {
            Job::Reread { .. } => {
                self.rereads.push(id);
                return None;
            }
            Job::FetchInventory { .. } => Outcome::UsesBothMethods,
            Job::CatchUp { .. } => {
                self.catch_ups += 1;
                Outcome::Filled { bytes: 0 }
            }
            Job::Snapshot { .. } => {
                self.snapshots.push(self.at);
                self.results.rotate_left(1);
                Outcome::Snapshot(self.results[0].0)
            }
            Job::SendRound { header: Response::DatedRound(round), .. } => {
                let (volume, position) = ("db".to_owned(), round.position);
                let request =
                    Request::Acknowledge { volume, position, last: false, clock_ms: self.at };
                self.host.replicator.accept(now(self.at), PEER, request);
                self.results[0].1.clone()
            }
            Job::Report(report) => {
                self.is_verified |= matches!(report, VolumeReport::Verified { .. });
                Outcome::Done
            }
            _ => Outcome::Done,
        })
    }

    fn finish_reread(&mut self, outcome: Outcome) {
        self.host.replicator.finish(now(self.at), self.rereads.pop().unwrap(), Ok(outcome));
        self.pass(5_000);
    }
}

/// Returns the longest interval of a minute's rounds.
fn longest_interval(results: &[(SnapshotOutcome, Outcome)]) -> u64 {
    let snapshots = MixedWriter::new(false, results.to_vec()).snapshots;
    snapshots.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
}

#[test]
fn a_lightly_loaded_database_beside_occasional_uploads_keeps_the_quick_interval() {
    let with_uploads = |scanned, from_snapshots| {
        let quiet = (captured(0, false), sent(0, from_snapshots));
        [(captured(5, false), sent(scanned, from_snapshots)), quiet.clone(), quiet]
    };
    // The database's changes are above the limit for a freeze, but are not read in one.
    assert_eq!(longest_interval(&with_uploads(10_000, 1 << 20)), 800);
    assert!(longest_interval(&with_uploads(2 << 20, 10_000)) >= ROUND_INTERVAL.0);
    assert!(longest_interval(&with_uploads(10_000, 20 << 20)) >= ROUND_INTERVAL.0);
}

#[test]
fn each_volume_adds_to_the_length_of_a_cheap_freeze() {
    let interval = |frozen| {
        let mut results =
            vec![(SnapshotOutcome::Taken { frozen }, Outcome::Filled { bytes: 10 }); 4];
        results.push((SnapshotOutcome::Unchanged, Outcome::Done));
        longest_interval(&results)
    };
    assert!(interval(Millis(40)) < 1_000);
    assert!(interval(Millis(60)) >= ROUND_INTERVAL.0);
}

#[test]
fn the_plain_volumes_catch_up_after_a_reconnect_and_after_a_freeze_that_was_too_short() {
    let mut writer = MixedWriter::new(false, vec![(captured(0, false), sent(0, 0))]);
    assert_eq!(writer.catch_ups, 1);
    writer.results[0].0 = SnapshotOutcome::TooLarge;
    writer.pass(15_000);
    assert!(writer.catch_ups > 1);
}

#[test]
fn a_move_waits_for_both_the_scrub_and_the_reread() {
    let verifying = || MixedWriter::new(true, vec![(captured(0, true), sent(0, 0))]);
    let end_scrub = |writer: &mut MixedWriter| {
        writer.results[0].0 = captured(0, false);
        writer.pass(5_000);
    };
    // With small plain volumes, the reread ends at once, perhaps just after a confirmation.
    for delay in [0, 10, 20, 30] {
        let mut writer = verifying();
        writer.results[0].0 = captured(10, true);
        writer.pass(1_000 + delay);
        writer.finish_reread(Outcome::Done);
        assert!(!writer.is_verified);
        end_scrub(&mut writer);
        assert!(writer.is_verified);
    }

    let mut writer = verifying();
    end_scrub(&mut writer);
    assert!(!writer.is_verified);
    writer.finish_reread(Outcome::UsesCache);
    assert!(!writer.is_verified);
    writer.connect();
    assert!(writer.is_verified && writer.rereads.is_empty());
}

#[test]
fn a_move_whose_rounds_fit_into_no_freeze_waits_until_the_standby_would_compare_its_copy() {
    let mut writer = MixedWriter::new(true, vec![(captured(0, true), sent(0, 0))]);
    writer.finish_reread(Outcome::Done);
    writer.results[0].0 = SnapshotOutcome::TooLarge;
    // A standby does not compare its copy after a stream that has had a live round, or within a minute of one.
    writer.pass(90_000);
    assert!(!writer.is_verified);
    writer.connect();
    assert!(!writer.is_verified);
    writer.pass(60_000);
    assert!(writer.is_verified);
}

#[test]
fn the_writer_ends_the_stream_when_the_plain_volumes_are_due_for_a_comparison() {
    let mut writer = MixedWriter::new(false, vec![(captured(0, false), sent(0, 0))]);
    let mut has_rounds_after = |hours: u64| {
        writer.at = hours * 3_600_000;
        writer.pass(1_000);
        writer.snapshots.clear();
        writer.pass(20_000);
        !writer.snapshots.is_empty()
    };
    assert!(has_rounds_after(5) && !has_rounds_after(7));
}

#[test]
fn a_standby_resumes_from_snapshots_and_uses_its_cache_only_for_the_scanned_volumes() {
    let inventory = |request| {
        let mark = VolumeMark::Copy(Position { epoch: 5, round: 1 });
        let mut host = host(VolumeRole::Secondary { writer: PEER }, mark);
        host.jobs_at(0);
        host.replicator.accept(now(0), PEER, request);
        match host.jobs_at(0).pop() {
            Some((_, Job::SendInventory { bases, cached, .. })) => (bases, cached),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(inventory(Request::resume("db".into(), vec![7], &[1])), (vec![7], vec![1]));
    assert_eq!(inventory(Request::resume("db".into(), vec![7], &[])), (vec![7], vec![]));
    assert_eq!(inventory(Request::Inventory { volume: "db".into() }), (vec![], vec![0, 1]));
}
