//! The daemon's driver of the volume replication state machine ([`shoal_replication`]).
//!
//! It passes assignments, requests and job results to the [`Replicator`] and runs the resulting jobs: on the [`disk`],
//! over the peer connections ([`transfer`]), and in the core. It makes no decisions. The `shoal-volume-sync` crate compares and
//! changes directories. The [`anchor`] protects volumes from `docker system prune`, and the [`compose_guard`] from
//! `docker compose up`.

pub mod admin;
mod anchor;
mod anchor_image;
mod compose_guard;
mod disk;
pub(crate) mod disk_space;
pub(crate) mod engine;
#[cfg(test)]
mod fake_engine;
mod fence;
mod freezer;
pub mod host_paths;
mod leases;
mod logs;
pub(crate) mod pipe;
mod previous;
mod repair;
mod second_writers;
mod sized;
mod snapshots;
mod status;
mod stored;
mod thaw;
mod transfer;
mod verification;
mod writers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use gossip::{BlobCall, GossipHandle};
use membership::id::Incarnation;
use membership::time::Millis;
use membership::wire;
use shoal_handle::CoreHandle;
use shoal_model::io::command::Command;
use shoal_model::io::volumes::{Labels, VolumeAssignments, VolumeRole};
use shoal_replication::{
    Action, Job, JobFailure, JobId, JobResult, Outcome, Replicator, Request, StreamId,
};
use shoal_settings::Settings;
use shoal_system::clock::Clocks;
use shoal_system::rate::BandwidthLimiter;
use shoal_system::task::spawn_blocking;
use shoal_volume_sync::Side;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use tracing::debug;

use self::disk::LocalVolumes;
use self::transfer::Stream;

pub use self::anchor::{Anchor, LABEL as ANCHOR_LABEL};
pub use self::fence::Fence;
pub use self::freezer::SharedFreezer;
pub use self::leases::{enforce_leases, verify_cgroups};
pub use self::second_writers::{container_name, writer_kind};
pub use self::status::SharedStatus;
pub use shoal_model::io::volume_status::{HostVolumes, ReplicationState, RoundMethod, RoundStats};
pub use shoal_replication::{TAG, Writer, WriterKind};

/// The hidden command of the process that thaws frozen containers if the daemon dies.
pub const GUARD: &str = "thaw-guard";
/// The hidden command of the process that freezes containers whose lease has expired.
pub const KEEPER: &str = "lease-keeper";
/// How often the state of the volumes is published for `shoal volume ls`.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);

/// The resources that jobs use.
pub struct JobContext {
    gossip: GossipHandle,
    core: CoreHandle,
    freezer: SharedFreezer,
    local: LocalVolumes,
    rate: BandwidthLimiter,
}

impl std::fmt::Debug for JobContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobContext").finish_non_exhaustive()
    }
}

impl JobContext {
    pub fn new(
        gossip: GossipHandle,
        core: CoreHandle,
        anchor: Anchor,
        freezer: SharedFreezer,
        status: SharedStatus,
        settings: &Settings,
    ) -> Self {
        let rate = BandwidthLimiter::new(settings.volume_rate);
        Self { gossip, core, freezer, local: LocalVolumes::new(anchor, status), rate }
    }

    /// Runs one job, and starts the background verification of a stream that has completed a round of volumes without snapshots.
    async fn run_and_verify(
        &self,
        volumes: &[String],
        job: Job,
        stream: &Stream,
        assignments: AssignmentWatch,
    ) -> JobResult {
        let side = match job {
            Job::SendRound { .. } => Some(Side::Writer),
            Job::Apply { position: Some(_), .. } | Job::KeepAndApply { .. } => Some(Side::Standby),
            _ => None,
        };
        let outcome = self.run(volumes, job, stream, assignments).await?;
        if let Some(side) = side
            && !matches!(outcome, Outcome::Scrubbed { .. })
        {
            self.keep_verifying(volumes, stream, side).await;
        }
        Ok(outcome)
    }

    /// Runs one job. `stream` is the stream that the job refers to.
    async fn run(
        &self,
        volumes: &[String],
        job: Job,
        stream: &Stream,
        assignments: AssignmentWatch,
    ) -> JobResult {
        let done = |()| Outcome::Done;
        match job {
            Job::Inspect => {
                if self.local.log_dir(volumes, &assignments).is_none() {
                    self.local.apply_log(volumes).await?;
                }
                self.local.inspect(volumes).await.map(Outcome::Inspected)
            }
            Job::MarkWritten { epoch, create, accept_damage } => {
                self.local.create_images(volumes, create.as_ref(), &assignments).await?;
                self.local.mark_written(volumes, epoch, create, accept_damage).await.map(done)
            }
            Job::Seal { position, fingerprints } => {
                self.local.seal(volumes, position, fingerprints).await.map(done)
            }
            Job::Unmark { volume } => self.local.unmark(volumes, &volume).await.map(done),
            Job::KeepAsConflict { volume } => {
                self.local.keep_as_conflict(volumes, &volume).await.map(done)
            }
            Job::Restore { volume, from } => {
                self.local.restore(volumes, &volume, &from).await.map(done)
            }
            Job::Remove { fingerprints } => {
                self.local.remove(volumes, &fingerprints).await.map(done)
            }
            Job::FindConflicts => self.local.find_conflicts().await.map(Outcome::Conflicts),
            Job::MarkDismissed { conflict } => self.local.mark_dismissed(&conflict).await.map(done),
            Job::SendInventory { bases, cached, .. } => {
                self.local.create_images(volumes, Some(&Labels::new()), &assignments).await?;
                self.send_inventory(volumes, stream, bases, cached).await
            }
            Job::Apply { position, reserve, .. } => {
                let log_dir = self.local.log_dir(volumes, &assignments);
                self.apply(volumes, stream, position, reserve, log_dir).await
            }
            Job::KeepAndApply { position, .. } => {
                self.keep_and_apply(volumes, stream, position).await.map(done)
            }
            Job::Spool { reserve, .. } => self.spool(volumes, stream, reserve).await.map(done),
            Job::Open { to, request, .. } => self.open(stream, to, &request).await.map(done),
            Job::Receive { timeout, .. } => stream.receive(timeout).await.map(Outcome::Response),
            Job::Ask { to, request, timeout } => {
                self.ask(to, &request, timeout).await.map(Outcome::Response)
            }
            Job::Notify { to, request } => self.open(stream, to, &request).await.map(done),
            Job::FetchInventory { from, verify, .. } => {
                let name = volumes.first().cloned().unwrap_or_default();
                let is_running = move || {
                    let role =
                        assignments.borrow().get(&name).map(|assignment| assignment.role.clone());
                    matches!(role, Some(VolumeRole::Primary { running: true, .. }))
                };
                self.fetch_inventory(volumes, stream, from, verify, is_running).await
            }
            Job::Reread { to, .. } => self.reread(volumes, stream, to).await,
            Job::RereadCopy { .. } => self.reread_copy(volumes, stream).await.map(done),
            Job::Fill { .. } => self.fill(stream).await.map(|bytes| Outcome::Filled { bytes }),
            Job::CatchUp { .. } => {
                self.catch_up(stream).await.map(|bytes| Outcome::Filled { bytes })
            }
            Job::Snapshot { force, fingerprints, max_freeze, max_age, .. } => self
                .snapshot(volumes, stream, force, fingerprints, max_freeze, max_age)
                .await
                .inspect(|snapshot| self.local.sized.record_freeze(volumes, *snapshot, max_freeze))
                .map(Outcome::Snapshot),
            Job::SendRound { header, .. } => self.send_round(volumes, stream, &header).await,
            Job::Send { response, .. } => stream.send(&response).await.map(done),
            Job::Report(report) => {
                let reply = self.core.command_without_timeout(Command::Volume(report)).await;
                reply.map(|reply| Outcome::from(&reply)).map_err(failure)
            }
        }
    }
}

type AssignmentWatch = watch::Receiver<Arc<VolumeAssignments>>;

fn failure(error: impl std::fmt::Display) -> JobFailure {
    JobFailure::Other(error.to_string())
}

fn millis(span: Duration) -> Millis {
    Millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

/// Runs disk work on a thread that may block.
async fn blocking<T: Send + 'static, E: From<String> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    spawn_blocking(work).await.map_err(|error| error.to_string())?
}

/// Runs a call as a task, from a thread that may block. Unlike `Handle::block_on`, this does not panic when the runtime shuts down.
fn wait_on<T: Send + 'static>(
    runtime: &tokio::runtime::Handle,
    call: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    let (finished, result) = tokio::sync::oneshot::channel();
    runtime.spawn(async move { drop(finished.send(call.await)) });
    result.blocking_recv().map_err(|_| "shoal is stopping".to_owned())?
}

/// The open streams and the running jobs. Dropping it aborts the jobs.
struct ReplicationDriver {
    context: Arc<JobContext>,
    assignments: AssignmentWatch,
    streams: BTreeMap<StreamId, Arc<Stream>>,
    jobs: JoinSet<Option<(JobId, JobResult)>>,
}

impl ReplicationDriver {
    /// Cleans up after the volumes of `before` that are no longer replicated.
    fn forget_unassigned(&mut self, before: &VolumeAssignments) {
        for volume in before.values().flat_map(|assignment| &assignment.volumes) {
            let (assignments, name) = (self.assignments.clone(), volume.name.clone());
            let is_replicated = move || {
                let all = assignments.borrow();
                all.contains_key(&name)
                    || all
                        .values()
                        .flat_map(|bundle| &bundle.volumes)
                        .any(|volume| volume.name == name)
            };
            if !is_replicated() {
                let (context, name) = (Arc::clone(&self.context), volume.name.clone());
                self.jobs.spawn(async move {
                    context.release_snapshots(&name, is_replicated).await;
                    None
                });
            }
        }
    }

    fn dispatch(&mut self, action: Action) {
        match action {
            Action::Start { id, volumes, job } => {
                let stream = match job.stream() {
                    Some(stream) => Arc::clone(self.streams.entry(stream).or_default()),
                    None => Arc::default(),
                };
                let (context, assignments) = (Arc::clone(&self.context), self.assignments.clone());
                self.jobs.spawn(async move {
                    let run = Box::pin(context.run_and_verify(&volumes, job, &stream, assignments));
                    let result = stream.unless_closed(run).await;
                    if let Err(error) = &result {
                        debug!(?volumes, %error, "a replication job failed");
                    }
                    Some((id, result))
                });
            }
            Action::Respond { stream, response } => {
                let Some(stream) = self.streams.remove(&stream) else { return };
                self.jobs.spawn(async move {
                    // The peer may have disconnected.
                    let _ = stream.send(&response).await;
                    None
                });
            }
            Action::Close { stream } => {
                self.streams.remove(&stream).iter().for_each(|stream| stream.close())
            }
        }
    }
}

/// Replicates volumes until the core or the peer connections end.
pub fn run(
    context: JobContext,
    incarnation: Incarnation,
    clocks: Clocks,
    assignments: AssignmentWatch,
    calls: mpsc::Receiver<BlobCall>,
) -> BoxFuture<'static, ()> {
    Box::pin(run_jobs(context, incarnation, clocks, assignments, calls))
}

async fn run_jobs(
    context: JobContext,
    incarnation: Incarnation,
    clocks: Clocks,
    mut assignments: AssignmentWatch,
    mut calls: mpsc::Receiver<BlobCall>,
) {
    let mut replicator = Replicator::new(context.gossip.node(), incarnation, clocks.now());
    let (context, streams, jobs) = (Arc::new(context), BTreeMap::new(), JoinSet::new());
    let mut driver = ReplicationDriver { context, assignments: assignments.clone(), streams, jobs };
    let status = driver.context.local.status.clone();
    let publish_status = |replicator: &Replicator| {
        let at = clocks.now().at;
        status.publish(replicator.status(at), clocks.since_boot(at));
    };
    let mut publish = interval(PUBLISH_INTERVAL);
    publish.set_missed_tick_behavior(MissedTickBehavior::Delay);
    assignments.mark_changed();
    let mut previous = Arc::<VolumeAssignments>::default();
    loop {
        let wake = replicator.next_wake().map(|at| clocks.deadline(at));
        let has_volumes = !assignments.borrow().is_empty();
        tokio::select! {
            changed = assignments.changed() => {
                if changed.is_err() {
                    return;
                }
                let latest = Arc::clone(&assignments.borrow_and_update());
                replicator.set_assignments(clocks.now(), &latest);
                driver.forget_unassigned(&previous);
                previous = latest;
                publish_status(&replicator);
            }
            call = calls.recv() => {
                let Some(BlobCall { from, request, response }) = call else { return };
                match wire::decode::<Request>(&request) {
                    Ok(request) => {
                        let stream = replicator.accept(clocks.now(), from, request);
                        driver.streams.insert(stream, Arc::new(Stream::for_response(response)));
                    }
                    Err(error) => debug!(%from, %error, "cannot decode a replication request"),
                }
            }
            volumes = status.take_comparison_requests() => {
                volumes.iter().for_each(|volume| replicator.request_comparison(clocks.now(), volume));
            }
            Some(ended) = driver.jobs.join_next() => {
                // The state machine would wait forever for a job that panicked. The supervisor stops the node instead.
                let Ok(ended) = ended else { return };
                if let Some((id, result)) = ended {
                    replicator.finish(clocks.now(), id, result);
                }
            }
            () = sleep_until(wake.unwrap_or_else(tokio::time::Instant::now)), if wake.is_some() => replicator.tick(clocks.now()),
            _ = publish.tick(), if has_volumes => {
                driver.context.local.disks.apply_due_logs(std::time::Instant::now());
                publish_status(&replicator);
            }
        }
        replicator.take_actions().into_iter().for_each(|action| driver.dispatch(action));
        if status.has_subscribers() {
            publish_status(&replicator);
        }
    }
}
