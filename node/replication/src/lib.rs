//! The volume replication protocol, as a sans-IO state machine that the daemon and the simulator both drive.
//!
//! The core assigns this host a role for each bundle ([`VolumeAssignments`]). The [`Replicator`] decides everything
//! else: when a round is sent, which copy is the newest, how long to wait for a missing host, and when data becomes a
//! conflict copy or is removed. A driver runs the [`Job`]s and reports their results; it makes no decisions.
//!
//! Three rules keep data safe:
//!
//! - **The disk is the source of truth.** Every decision starts from an inspection of the volume. A copy is valid only
//!   while its files match the seal that was recorded with it, and every stream starts by comparing the content of both
//!   sides, or from a snapshot that both have.
//! - **Data is overwritten only if the volume's history contains it.** Anything else becomes a conflict copy first.
//! - **A valid copy is replaced only by a complete newer one.** It stays usable however long a catch-up takes.
//!
//! | module | role |
//! | --- | --- |
//! | `primary`, `in_sync` | the writer's host: marks the volume, tracks which standbys are in sync, describes its data to other hosts |
//! | `sender`, `pacing` | one outgoing stream: verification, fills and catch-ups, rounds and their freezes |
//! | `budget` | the limit on the quick rounds of all streams of a host |
//! | `standby`, `freshness` | one incoming stream, and the age of its copy |
//! | `promotion`, `election` | before a task starts: finds the newest data, fetches it, reports it |
//! | `silence` | while a task waits for its lease: asks the hosts that are believed to be down |
//! | `recheck` | before a shutdown: inspects the copies that the writer relies on |
//! | `cleanup` | conflict copies, and copies that are no longer needed |
//! | `reuse` | a former writer that becomes a standby without fetching all data again |
//! | `writers` | containers outside the cluster that write a volume |

mod budget;
mod bundle;
mod cleanup;
mod disk;
mod election;
pub mod fencing;
mod freshness;
mod in_sync;
mod job;
mod message;
mod pacing;
mod primary;
mod promotion;
mod recheck;
mod reuse;
mod sender;
mod silence;
mod standby;
#[cfg(test)]
mod tests;
mod writers;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{Incarnation, NodeId};
use membership::time::{Instant, Millis, Now};
use shoal_model::io::volumes::{Position, VolumeAssignments, VolumeRole};

use self::budget::Budget;
use self::bundle::Bundle;
use self::cleanup::ConflictListing;
use self::pacing::{COMPARISON_SPACING, ROUND_SPACING};

pub use self::bundle::Status;
pub use self::disk::{Inspection, VolumeState};
pub use self::job::{
    Action, Job, JobFailure, JobId, JobResult, Outcome, SnapshotOutcome, StreamId,
};
pub use self::message::{DatedRound, Request, Response, TAG};
pub use self::pacing::{ROUND_INTERVAL, max_loss_of_cheap_rounds};
pub use self::reuse::MIN_PARTIAL_BYTES;
pub use self::writers::{Writer, WriterKind};

/// Delay before a failed step is retried.
const RETRY: Millis = Millis(3_000);
/// Delay before a step that will probably succeed in a moment is retried.
const QUICK_RETRY: Millis = Millis(100);
/// Interval of the heartbeats on a stream that has no new round.
const HEARTBEAT: Millis = Millis(2_000);
/// The distance between the first rounds of consecutive incarnations. An incarnation is at least its start time in
/// milliseconds, so a process that runs for long has far more room.
const ROUNDS_PER_INCARNATION: u64 = 1 << 20;

/// The state of all replicated volumes on one host. It lasts as long as the process; everything durable is on the disk.
#[derive(Debug)]
pub struct Replicator {
    /// By the name of the bundle's first volume.
    bundles: BTreeMap<String, Bundle>,
    conflicts: ConflictListing,
    context: Context,
}

/// The part of the state machine that receives a job's result.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Owner {
    Disk,
    Standby(StreamId),
    Sender(StreamId),
    Heartbeat(StreamId),
    Reread(StreamId),
    /// The call in which the source has asked for a reread.
    RereadCopy(StreamId),
    /// A `Describe` request of the numbered poll.
    Poll(u64, NodeId),
    /// The readiness report of the numbered promotion.
    Promotion(u64),
    Primary,
    /// A `Describe` request of the numbered recheck.
    Recheck(u64, NodeId),
    /// The numbered `Describe` request to a host that is believed to be down, before a promotion.
    Suspect(u64, NodeId),
    Conflicts,
    /// The result is ignored.
    Detached,
}

/// State shared by all bundles: the time, the jobs in flight, and the budgets.
#[derive(Debug)]
struct Context {
    me: NodeId,
    now: Now,
    started: Instant,
    last_id: u64,
    /// The last round number that was assigned. It must never decrease within a term, or an outdated copy would outrank
    /// a newer one. So it starts from the incarnation, which increases at every restart even if the clock was set back.
    round: u64,
    actions: Vec<Action>,
    /// The jobs in flight, each with the volumes of its bundle and the receiver of its result.
    jobs: BTreeMap<JobId, (Vec<String>, Owner)>,
    /// Volumes with a disk job in flight. Kept here because a volume can change its bundle meanwhile.
    locked: BTreeSet<String>,
    /// The earliest wakeup requested by the bundle that is being advanced.
    wake: Option<Instant>,
    round_budget: Budget,
    comparison_budget: Budget,
}

impl Context {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn next_position(&mut self, epoch: u64) -> Position {
        self.round = self.round.saturating_add(1);
        Position { epoch, round: self.round }
    }

    fn start(&mut self, volumes: &[String], owner: Owner, job: Job) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, (volumes.to_vec(), owner));
        self.actions.push(Action::Start { id, volumes: volumes.to_vec(), job });
    }

    fn close(&mut self, stream: StreamId) {
        self.actions.push(Action::Close { stream });
    }

    /// Sends a last response on a stream, and closes it.
    fn respond(&mut self, stream: StreamId, response: Response) {
        self.actions.push(Action::Respond { stream, response });
    }

    fn refuse(&mut self, stream: StreamId, reason: &str) {
        self.respond(stream, Response::Refused(reason.chars().take(300).collect()));
    }

    /// Has the current bundle advanced again at `at`, if that is in the future.
    fn wake_at(&mut self, at: Instant) {
        if at > self.now.at {
            self.wake = Some(self.wake.map_or(at, |wake| wake.min(at)));
        }
    }

    /// Whether `at` has passed. If not, schedules a wakeup for that time.
    fn is_due(&mut self, at: Instant) -> bool {
        self.wake_at(at);
        at <= self.now.at
    }

    fn uptime(&self) -> Millis {
        self.now.at.since(self.started)
    }
}

impl Replicator {
    /// Creates a replicator. [`Replicator::next_wake`] is due immediately, because an earlier process may have left
    /// conflict copies unreported.
    pub fn new(me: NodeId, incarnation: Incarnation, now: Now) -> Self {
        let context = Context {
            me,
            now,
            started: now.at,
            last_id: 0,
            round: incarnation.0.saturating_mul(ROUNDS_PER_INCARNATION),
            actions: Vec::new(),
            jobs: BTreeMap::new(),
            locked: BTreeSet::new(),
            wake: None,
            round_budget: Budget::new(ROUND_SPACING),
            comparison_budget: Budget::new(COMPARISON_SPACING),
        };
        Self { bundles: BTreeMap::new(), conflicts: ConflictListing::new(now.at), context }
    }

    /// Returns the pending actions, in the order in which the driver must run them.
    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.context.actions)
    }

    /// When [`Replicator::tick`] has to be called.
    pub fn next_wake(&self) -> Option<Instant> {
        self.bundles.values().filter_map(|bundle| bundle.wake).chain(self.conflicts.wake()).min()
    }

    pub fn tick(&mut self, now: Now) {
        self.context.now = now;
        self.conflicts.advance(&mut self.context);
        let due =
            self.bundles.iter().filter(|(_, bundle)| bundle.wake.is_some_and(|at| at <= now.at));
        for name in due.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.advance(&name);
        }
    }

    /// Applies the core's latest assignments.
    pub fn set_assignments(&mut self, now: Now, assignments: &VolumeAssignments) {
        self.context.now = now;
        let names: BTreeSet<String> =
            self.bundles.keys().chain(assignments.keys()).cloned().collect();
        // A copy keeps its age when empty volumes join its bundle, which may change the bundle's name.
        let mut ages = BTreeMap::new();
        for (name, assignment) in assignments.iter() {
            if assignment.volumes.iter().any(|member| member.history.joined_empty) {
                let mut earlier =
                    assignment.volumes.iter().filter_map(|member| self.bundles.get(&member.name));
                ages.extend(
                    earlier.find_map(|bundle| bundle.standby.freshness).map(|age| (name, age)),
                );
            }
        }
        for name in names {
            let bundle = self.bundles.entry(name.clone()).or_insert_with(|| Bundle::new(&name));
            if bundle.assignment.as_ref() != assignments.get(&name) {
                bundle.set_assignment(assignments.get(&name).cloned(), &mut self.context);
                bundle.standby.freshness = bundle.standby.freshness.or(ages.remove(&name));
                self.advance(&name);
            }
        }
    }

    /// Accepts a member's request. The driver keeps the responding side under the returned id until an action closes
    /// it.
    pub fn accept(&mut self, now: Now, from: NodeId, request: Request) -> StreamId {
        self.context.now = now;
        let stream = StreamId(self.context.next_id());
        let name = request.volume().to_owned();
        // A bundle is addressed by its first volume, so a request for a later one means that the hosts disagree about
        // it.
        let is_member =
            |bundle: &Bundle| bundle.volumes.iter().skip(1).any(|volume| *volume == name);
        if self.bundles.values().any(is_member) {
            self.context.refuse(stream, "the volume belongs to another bundle on that host");
            return stream;
        }
        // A volume without an assignment can still hold data that a new service adopts.
        let bundle = self.bundles.entry(name.clone()).or_insert_with(|| Bundle::new(&name));
        bundle.accept(stream, from, request, &mut self.context);
        self.advance(&name);
        stream
    }

    /// Asks the writer of a standby copy for an early comparison, because a backup waits for one. `volume` is the first of its bundle.
    pub fn request_comparison(&mut self, now: Now, volume: &str) {
        self.context.now = now;
        if let Some(bundle) = self.bundles.get(volume)
            && let Some(&VolumeRole::Secondary { writer }) = bundle.role()
        {
            let request = Request::Compare { volume: volume.to_owned() };
            self.context.start(
                &bundle.volumes,
                Owner::Detached,
                Job::Notify { to: writer, request },
            );
        }
    }

    /// Handles the result of a job. The driver reports every job exactly once, even if its stream was closed.
    pub fn finish(&mut self, now: Now, id: JobId, result: JobResult) {
        self.context.now = now;
        let Some((volumes, owner)) = self.context.jobs.remove(&id) else { return };
        if owner == Owner::Conflicts {
            return self.conflicts.finish(result, &mut self.context);
        }
        if owner == Owner::Disk {
            self.context.locked.retain(|volume| !volumes.contains(volume));
        }
        let Some(name) = volumes.first() else { return };
        let Some(bundle) = self.bundles.get_mut(name) else { return };
        bundle.finish(owner, result, &mut self.context);
        if std::mem::take(&mut bundle.made_conflict) {
            self.conflicts.request(&mut self.context);
        }
        self.advance(name);
    }

    /// The state of each volume that this host has a role for, by name.
    pub fn status(&self, at: Instant) -> BTreeMap<String, Status> {
        self.bundles.values().flat_map(|bundle| bundle.status(at)).collect()
    }

    fn advance(&mut self, name: &str) {
        let Some(bundle) = self.bundles.get_mut(name) else { return };
        bundle.advance(&mut self.context);
        bundle.wake = self.context.wake.take();
        if bundle.is_unused() {
            self.bundles.remove(name);
        }
    }
}
