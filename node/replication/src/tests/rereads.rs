//! Streams that start from cached hashes, and the moves that must not rely on those.

use super::*;

const PEER: NodeId = NodeId(2);
const POSITION: Position = Position { epoch: 5, round: 1 };

/// A writer whose task is about to move, with a standby that confirms every round.
struct Moving {
    host: Host,
    at: u64,
    rereads: Vec<JobId>,
    rounds: usize,
    is_verified: bool,
}

impl Moving {
    fn new() -> Self {
        let (copies, in_sync) = ([PEER].into(), [PEER].into());
        let role =
            VolumeRole::Primary { copies, in_sync, running: true, moving: true, recheck: None };
        let host = Host::new(&assign_in_term(role), disk_with(VolumeMark::Written { epoch: 5 }));
        let mut this = Self { host, at: 0, rereads: Vec::new(), rounds: 0, is_verified: false };
        this.connect();
        this
    }

    fn connect(&mut self) {
        let (volumes, clock_ms) = (vec!["db".to_owned()], self.at);
        let request =
            Request::Subscribe { volumes, has_valid_copy: true, adopting: false, clock_ms };
        self.host.replicator.accept(now(self.at), PEER, request);
        self.pass(60_000);
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.at += 100;
            for (id, job) in self.host.jobs_at(self.at) {
                let (replicator, now) = (&mut self.host.replicator, now(self.at));
                let outcome = match job {
                    Job::Reread { .. } => {
                        self.rereads.push(id);
                        continue;
                    }
                    Job::FetchInventory { .. } => Outcome::UsesCache,
                    Job::Snapshot { .. } => {
                        Outcome::Snapshot(SnapshotOutcome::Taken { frozen: Millis(1) })
                    }
                    Job::SendRound { header: Response::DatedRound(round), .. } => {
                        let (volume, position) = ("db".to_owned(), round.position);
                        replicator.accept(
                            now,
                            PEER,
                            Request::Acknowledge {
                                volume,
                                position,
                                last: false,
                                clock_ms: now.at.0,
                            },
                        );
                        self.rounds += 1;
                        Outcome::Filled { bytes: 0 }
                    }
                    Job::Report(report) => {
                        self.is_verified |= matches!(report, VolumeReport::Verified { .. });
                        Outcome::Done
                    }
                    _ => Outcome::Done,
                };
                replicator.finish(now, id, Ok(outcome));
            }
        }
    }

    fn finish_reread(&mut self, result: JobResult) {
        self.host.replicator.finish(now(self.at), self.rereads.pop().unwrap(), result);
        self.pass(5_000);
    }
}

#[test]
fn a_move_waits_for_the_reread_and_a_new_stream_while_rounds_continue() {
    let mut writer = Moving::new();
    assert!(writer.rounds > 5 && !writer.is_verified);
    writer.finish_reread(Err("the connection broke".into()));
    writer.connect();
    writer.finish_reread(Ok(Outcome::UsesCache));
    assert!(!writer.is_verified);
    writer.connect();
    assert!(writer.is_verified && writer.rereads.is_empty());
}

#[test]
fn a_move_needs_no_new_stream_if_neither_host_has_used_a_cache() {
    let mut writer = Moving::new();
    writer.finish_reread(Ok(Outcome::Done));
    assert!(writer.is_verified);
}

/// Returns a standby that is sending its inventory, and that job.
fn sending_inventory(request: Request) -> (Host, Vec<(JobId, Job)>) {
    let role = VolumeRole::Secondary { writer: PEER };
    let mut host = Host::new(&assign_in_term(role), disk_with(VolumeMark::Copy(POSITION)));
    host.jobs_at(0);
    host.replicator.accept(now(0), PEER, request);
    let jobs = host.jobs_at(0);
    (host, jobs)
}

#[test]
fn a_writer_with_snapshots_gets_no_cached_hashes() {
    let uses_cache = |request| {
        matches!(
            &sending_inventory(request).1[..],
            [(_, Job::SendInventory { cached, .. })] if !cached.is_empty()
        )
    };
    assert!(uses_cache(Request::Inventory { volume: "db".into() }));
    assert!(!uses_cache(Request::Resume { volume: "db".into(), bases: Vec::new() }));
}

#[test]
fn a_standby_rereads_for_its_source_unless_its_inventory_has_read_everything() {
    let rereads = |from, outcome: Option<Outcome>| {
        let (mut host, jobs) = sending_inventory(Request::Inventory { volume: "db".into() });
        if let Some(outcome) = outcome {
            host.finish(&jobs, Ok(outcome));
        }
        host.replicator.accept(now(0), from, Request::Compare { volume: "db".into() });
        matches!(host.jobs_at(0)[..], [(_, Job::RereadCopy { .. })])
    };
    assert!(rereads(PEER, Some(Outcome::UsesCache)) && rereads(PEER, None));
    assert!(!rereads(PEER, Some(Outcome::Done)) && !rereads(NodeId(3), Some(Outcome::UsesCache)));
}
