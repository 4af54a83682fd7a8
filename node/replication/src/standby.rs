//! The incoming stream: keeps a copy of the writer's data, or fetches the newest data before a promotion.
//!
//! A round is confirmed only while inspections find the copy intact. A copy that was removed or changed ends the stream; the next
//! stream keeps any changed data as a conflict copy and rebuilds the standby copy.
//!
//! The source sends no round before the last one is confirmed. A host that is beyond its [budget](super::budget) therefore
//! withholds the confirmation until the usual interval has passed, or the source asks for it with an empty heartbeat.

mod receiving;

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::{Position, VolumeAssignment, VolumeMark, VolumeRole};
use shoal_model::spec::volume_size::SIZE;

use super::bundle::Bundle;
use super::disk::{Inspection, Ticket};
use super::freshness::Freshness;
use super::job::{Job, JobFailure, StreamId};
use super::message::{DatedRound, Request, take_scanned};
use super::primary::EXTERNAL;
use super::reuse::Reuse;
use super::{Context, Owner, QUICK_RETRY, RETRY};

/// A copy that ran out of space is retried even if no more space appears to be free: the volume may have shrunk, or the
/// space was freed before it was first measured. These are the delays of consecutive attempts; the last one repeats.
const NO_SPACE_BACKOFF: [Millis; 4] =
    [Millis(60_000), Millis(240_000), Millis(900_000), Millis(3_600_000)];
/// A planned move compares the content again unless that was done this recently.
const VERIFICATION_LIFETIME: Millis = Millis(120_000);
/// The lifetime grows by this multiple of the time that the comparison took. A move waits for its slowest standby, and a
/// faster one would otherwise read a large volume again after the task has stopped.
const SLOWEST_STANDBY_FACTOR: u64 = 4;
const MAX_LIFETIME_EXTENSION: Millis = Millis(1_800_000);
/// A move this soon after the task has stopped, as in a shutdown, is downtime, which a full read must not prolong.
pub(super) const RECENT_STOP: Millis = Millis(60_000);
/// A copy without a scrub is compared this often, or less often so that comparisons take 1/`COMPARISON_SHARE` of the time.
pub(super) const COMPARISON_INTERVAL: Millis = Millis(6 * 3_600_000);
pub(super) const COMPARISON_SHARE: u64 = 200;

const MODIFIED: &str = "the copy was changed on this host; the changes become a conflict copy, and the copy is rebuilt";
const MISSING: &str = "the copy was removed on this host, and is being rebuilt";
const BEHIND: &str =
    "the copy has lost its latest rounds on this host, and is receiving them again";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StandbyStep {
    Opening,
    Receiving,
    /// Data has been announced, and waits for the disk.
    Announced(Transfer),
    Applying(Transfer),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transfer {
    /// Overwrites the files in place, which leaves the copy invalid until the next round.
    Fill,
    /// Is stored beside a valid copy, and takes effect with the next round.
    CatchUp,
    /// Is applied atomically, and gives a valid copy.
    Round(DatedRound),
}

/// The source's request for the inventory of the local copy, while it waits for the disk.
#[derive(Clone, Debug)]
struct InventoryRequest {
    stream: StreamId,
    /// The inspection that shows whether local data has to be moved aside first.
    ticket: Ticket,
    /// The source's snapshots that the stream may start from.
    bases: Vec<u64>,
    /// The indexes of the volumes that may use their hash caches.
    cached: Vec<usize>,
}

/// The disk has run out of space for the copy.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    since: Instant,
    /// The free bytes after the partial copy was removed. `None` until that has been measured.
    free: Option<u64>,
}

/// One stream from the source. Nothing that it knows carries over to the next one.
#[derive(Debug)]
struct Link {
    stream: StreamId,
    step: StandbyStep,
    /// The epoch and round of the local copy. `None` if there is no valid copy to build on.
    position: Option<Position>,
    /// The stream builds on a former writer's data, and its first round has not been applied yet. See [`super::reuse`].
    reuses_data: bool,
    /// The local copy has the source's final round.
    complete: bool,
    opened_at: Instant,
    /// When the first round was applied, which ended the comparison of the content.
    verified_at: Option<Instant>,
    /// The stream may have started from a snapshot, without comparing the content.
    is_resumed: bool,
    /// The inventory may have come from cached hashes, without reading the content.
    is_cached: bool,
    /// When the last comparison of all content ended, according to the source's rounds.
    scrubbed_at: Option<Instant>,
    /// The latest round was taken while a task was running.
    is_live: bool,
    inventory: Option<InventoryRequest>,
    /// The round that the source has yet to be told of, and the earliest time for that.
    unconfirmed: Option<DatedRound>,
    confirm_at: Instant,
}

impl Link {
    fn new(stream: StreamId, position: Option<Position>, at: Instant) -> Self {
        Self {
            stream,
            step: StandbyStep::Opening,
            position,
            reuses_data: false,
            complete: false,
            opened_at: at,
            verified_at: None,
            is_resumed: false,
            is_cached: false,
            scrubbed_at: None,
            is_live: false,
            inventory: None,
            unconfirmed: None,
            confirm_at: at,
        }
    }

    /// Whether a comparison of the content that ended at `verified_at` is too old for a planned move.
    fn has_expired(&self, verified_at: Instant, at: Instant) -> bool {
        let extension = verified_at.since(self.opened_at) * SLOWEST_STANDBY_FACTOR;
        at > verified_at + VERIFICATION_LIFETIME + extension.min(MAX_LIFETIME_EXTENSION)
    }

    fn has_skipped_comparison(&self) -> bool {
        self.is_resumed || self.is_cached
    }

    fn has_expired_verification(&self, at: Instant) -> bool {
        !self.has_skipped_comparison()
            && self.verified_at.is_some_and(|since| self.has_expired(since, at))
    }

    /// Whether an idle stream has to start again, because nothing else compares its content.
    fn is_comparison_due(&self, at: Instant) -> bool {
        let is_scrubbed = self.is_resumed || self.scrubbed_at.is_some();
        let Some(since) = self.verified_at else { return false };
        let interval = COMPARISON_INTERVAL.max(since.since(self.opened_at) * COMPARISON_SHARE);
        !is_scrubbed && self.step == StandbyStep::Receiving && at >= since + interval
    }

    /// Whether the stream has skipped the initial comparison, and no scrub (a comparison of all content in the
    /// background) has made up for that recently.
    fn lacks_recent_scrub(&self, at: Instant) -> bool {
        self.has_skipped_comparison()
            && self.scrubbed_at.is_none_or(|since| self.has_expired(since, at))
    }
}

#[derive(Debug, Default)]
pub(super) struct Standby {
    /// The host that the data comes from: the writer, or the host that a promotion fetches from.
    source: Option<NodeId>,
    link: Option<Link>,
    /// The inspection that the next connection waits for.
    connecting: Option<Ticket>,
    retry_at: Instant,
    no_space: Option<Shortage>,
    /// The index of the next delay in [`NO_SPACE_BACKOFF`].
    no_space_step: usize,
    /// Streams must not start from a snapshot until one has compared the content.
    pub(super) needs_comparison: bool,
    /// A source has asked for a reread, and none has completed since. Its move may go ahead all the same, if this host was late.
    pub(super) has_pending_reread: bool,
    /// When a task was last known to run on the source.
    live_at: Option<Instant>,
    pub(super) freshness: Option<Freshness>,
    /// The position of the local copy when the last stream ended, unless it was damaged.
    last_position: Option<Position>,
    reuse: Reuse,
    pub(super) problem: Option<String>,
}

impl Standby {
    pub(super) fn disconnect(&mut self, context: &mut Context) {
        let Some(link) = self.link.take() else { return };
        self.last_position = link.position;
        context.close(link.stream);
        if let Some(inventory) = link.inventory {
            context.close(inventory.stream);
        }
    }

    fn fail(&mut self, reason: String, context: &mut Context) {
        // A stream that worked was probably closed on purpose, for a verification or by a new writer.
        let worked = self.link.as_ref().is_some_and(|link| link.verified_at.is_some());
        self.retry_at = context.now.at + if worked { QUICK_RETRY } else { RETRY };
        if self.link.as_ref().is_some_and(|link| link.reuses_data) {
            self.reuse.note_failure();
        }
        self.disconnect(context);
        self.problem = Some(reason);
    }

    pub(super) fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    pub(super) fn is_from(&self, host: Option<NodeId>) -> bool {
        self.source == host
    }

    /// The position of the source's final round, once it is here.
    pub(super) fn final_position(&self) -> Option<Position> {
        self.link.as_ref().filter(|link| link.complete)?.position
    }

    /// Prepares for a promotion: connects without delay, and again if the content was not compared recently.
    pub(super) fn require_verification(&mut self, context: &mut Context) {
        if self.link.as_ref().is_some_and(|link| link.has_expired_verification(context.now.at)) {
            self.disconnect(context);
        }
        (self.retry_at, self.no_space) = (context.now.at, None);
    }

    /// Whether this is the copy of a stopped service or of a move that has not waited for its reread, and neither its stream nor a
    /// recent scrub has compared the content.
    pub(super) fn is_unverified(&self, at: Instant) -> bool {
        (self.has_pending_reread || self.live_at.is_none_or(|live_at| at > live_at + RECENT_STOP))
            && self.link.as_ref().is_some_and(|link| link.lacks_recent_scrub(at))
    }

    pub(super) fn note_inventory(&mut self, is_cached: bool) {
        self.link.iter_mut().for_each(|link| link.is_cached &= is_cached);
        self.has_pending_reread &= is_cached;
    }

    pub(super) fn has_sent_cached_hashes(&self, to: NodeId) -> bool {
        self.source == Some(to) && self.link.as_ref().is_some_and(|link| link.is_cached)
    }

    /// Connects again, and compares all content.
    pub(super) fn compare_content(&mut self, context: &mut Context) {
        self.disconnect(context);
        (self.needs_comparison, self.retry_at) = (true, context.now.at);
    }

    /// Another host has confirmed this host's final round, so the local data is a fresh copy.
    pub(super) fn note_handover(&mut self, position: Position, at: Instant) {
        self.freshness = Some(Freshness { writer: None, position, heard_at: at, equal_at: at });
    }

    /// See [`Freshness::age`].
    pub(super) fn age(
        &self,
        copy: Position,
        writer: Option<NodeId>,
        at: Instant,
    ) -> Option<Millis> {
        self.freshness?.age(copy, writer, at)
    }

    /// See [`Freshness::lag`].
    pub(super) fn lag(&self, copy: Position) -> Option<Millis> {
        self.freshness?.lag(copy)
    }

    /// How far a valid copy is behind its source, and how long ago its content was verified.
    pub(super) fn ages(&self, at: Instant) -> (Option<Millis>, Option<Millis>) {
        let position = self.link.as_ref().map_or(self.last_position, |link| link.position);
        let known = self.freshness.filter(|known| {
            self.source.is_some() && known.writer == self.source && Some(known.position) == position
        });
        let verified_at = self.link.as_ref().and_then(|link| link.verified_at);
        (known.map(|known| at.since(known.equal_at)), verified_at.map(|since| at.since(since)))
    }
}

/// Returns the reason why a copy is no longer valid, or no longer at the `confirmed` position.
fn find_damage(inspection: &Inspection, confirmed: Option<Position>) -> Option<String> {
    let change = if inspection.any(|volume| volume.is_modified() && volume.has_files) {
        Some(MODIFIED)
    } else if inspection.position().is_none() {
        Some(MISSING)
    } else {
        (inspection.position() < confirmed).then_some(BEHIND)
    };
    let is_kept = true;
    inspection.describe_use_of_copy(is_kept).or(change.map(str::to_owned))
}

impl Bundle {
    /// Keeps a stream from the source open while the local copy is intact, and starts the jobs that the stream waits for.
    pub(super) fn advance_standby(&mut self, context: &mut Context) {
        let Some(source) = self.update_source(context) else { return };
        let standby = &mut self.standby;
        let Some(link) = &standby.link else { return self.connect(source, context) };
        // Before the first round, local data is dealt with when the source asks for the inventory.
        let has_applied_round = link.position.is_some() && link.verified_at.is_some();
        if has_applied_round
            && let Some(damage) = self.disk.peek().and_then(|disk| find_damage(disk, link.position))
        {
            standby.fail(damage, context);
            standby.last_position = None;
            return self.connect(source, context);
        }
        if self.promotion.is_none() && link.is_comparison_due(context.now.at) {
            standby.compare_content(context);
            return self.connect(source, context);
        }
        self.send_confirmation(source, context);
        self.send_inventory(context);
        self.apply(context);
    }

    /// Returns the host that this one should receive the data from. A stream from any other is closed.
    fn update_source(&mut self, context: &mut Context) -> Option<NodeId> {
        let source = match self.role() {
            Some(VolumeRole::Secondary { writer }) => Some(*writer),
            Some(VolumeRole::Promoting(_)) => {
                self.promotion.as_ref().and_then(|promotion| promotion.source)
            }
            _ => {
                // When this host is a standby again, the volume may be another one, and the disk emptier.
                self.standby.no_space = None;
                self.standby.no_space_step = 0;
                None
            }
        };
        let standby = &mut self.standby;
        if standby.source != source {
            standby.disconnect(context);
            (standby.source, standby.connecting, standby.problem) = (source, None, None);
            // The copy may be removed before this host is a standby again.
            standby.last_position = None;
            standby.retry_at = context.now.at;
            standby.needs_comparison = false;
            standby.reuse = Reuse::default();
        }
        source
    }

    /// Opens a stream once a new inspection has shown that the local volumes can take a copy.
    fn connect(&mut self, source: NodeId, context: &mut Context) {
        if !context.is_due(self.standby.retry_at) || self.waits_for_space(context) {
            return;
        }
        let ticket = *self.standby.connecting.get_or_insert_with(|| self.disk.ticket());
        let Some(inspection) = self.disk.inspection(ticket) else { return };
        self.standby.connecting = None;
        self.standby.last_position = inspection.position();
        let obstacle = inspection.any(|volume| volume.external).then(|| EXTERNAL.to_owned());
        // The local data stays in place unless it must first be moved aside as a conflict copy.
        let is_kept = self.next_conflict(&inspection, context.me).is_none();
        if let Some(reason) = obstacle.or(inspection.describe_use_of_copy(is_kept)) {
            self.standby.fail(reason, context);
            context.wake_at(self.standby.retry_at);
            return;
        }
        // Data that is about to become a conflict copy is no base for the stream.
        let position = if is_kept { inspection.position() } else { None };
        let reuses_data = self.standby.reuse.take_announcement() && self.can_reuse(&inspection);
        // A fill would overwrite the only copies of volumes that have just joined a bundle.
        let is_copied = self.assignment.as_ref().is_some_and(|assignment| assignment.copied);
        // Without the space for a catch-up, however, it is the only way to get a current copy again.
        let keeps_copies = is_kept && self.standby.no_space_step == 0;
        let is_valid =
            position.is_some() || keeps_copies && inspection.has_separate_copies(is_copied);
        let request = self.subscription(is_valid || reuses_data, context.now.at);
        let stream = StreamId(context.next_id());
        let link = Link::new(stream, position, context.now.at);
        self.standby.link = Some(Link { reuses_data, ..link });
        context.start(
            &self.volumes,
            Owner::Standby(stream),
            Job::Open { stream, to: source, request },
        );
    }

    /// Whether the next stream may build on the local data instead of moving it aside.
    fn can_reuse(&self, inspection: &Inspection) -> bool {
        matches!(self.role(), Some(VolumeRole::Secondary { .. }))
            && self.standby.reuse.has_attempts_left()
            && self.has_reusable_data(inspection)
    }

    /// The request for a stream.
    fn subscription(&self, has_valid_copy: bool, at: Instant) -> Request {
        let volumes = self.volumes.clone();
        let adopting = !self.assignment.as_ref().is_some_and(VolumeAssignment::has_writer);
        Request::Subscribe { volumes, has_valid_copy, adopting, clock_ms: at.0 }
    }

    /// After a copy ran out of space, removes the useless partial copy and waits until 10% more space is free.
    fn waits_for_space(&mut self, context: &mut Context) -> bool {
        let Some(Shortage { since, free }) = self.standby.no_space else { return false };
        let Some(inspection) = self.disk.current() else { return true };
        if !inspection.any(|volume| volume.mark != Some(VolumeMark::Filling)) {
            self.start_on_disk(Job::Remove { fingerprints: inspection.fingerprints() }, context);
            return true;
        }
        let free = free.unwrap_or(inspection.free);
        let free_mb = inspection.free / 1_000_000;
        let mut volumes = self.assignment.iter().flat_map(|assignment| &assignment.volumes);
        self.standby.problem = Some(if volumes.any(|volume| volume.size.is_some()) {
            format!(
                "the writer's changes do not fit into the {free_mb} MB that are free: raise the label {SIZE}, or free disk space if this copy has no image"
            )
        } else {
            format!(
                "{}: {free_mb} MB are free, and a standby copy must not fill the disk",
                JobFailure::NoSpace
            )
        });
        // A valid copy needs little space to catch up.
        let step = self.standby.no_space_step;
        let retry_delay =
            if inspection.position().is_some() { RETRY * 10 } else { NO_SPACE_BACKOFF[step] };
        let may_retry = inspection.free > free + free / 10 || context.is_due(since + retry_delay);
        if may_retry {
            self.standby.no_space = None;
            self.standby.no_space_step = (step + 1).min(NO_SPACE_BACKOFF.len() - 1);
        } else {
            self.standby.no_space = Some(Shortage { since, free: Some(free) });
        }
        !may_retry
    }

    /// Queues the source's request for the inventory (the hashes of the local content), which is valid only before a
    /// stream's first round. A copy that equals one of the source's snapshots `bases` need not be read. `None` if the
    /// source scans all volumes.
    pub(super) fn accept_inventory(
        &mut self,
        stream: StreamId,
        from: NodeId,
        bases: Option<Vec<u64>>,
        context: &mut Context,
    ) {
        match &mut self.standby.link {
            Some(link) if self.standby.source == Some(from) && link.verified_at.is_none() => {
                // A source with snapshots counts an inventory as a scrub, and a promotion asks for one to verify the disk.
                let is_verifying = self.standby.needs_comparison && self.promotion.is_some();
                let count = self.volumes.len();
                let (scanned, mut bases) = match bases {
                    Some(mut bases) => (take_scanned(&mut bases, count), bases),
                    None => ((0..count).collect(), Vec::new()),
                };
                let cached = if is_verifying { Vec::new() } else { scanned };
                if self.standby.needs_comparison || link.position.is_none() {
                    bases.clear();
                }
                link.is_resumed = !bases.is_empty();
                let request =
                    InventoryRequest { stream, ticket: self.disk.ticket(), bases, cached };
                if let Some(old) = link.inventory.replace(request) {
                    context.close(old.stream);
                }
            }
            _ => context.close(stream),
        }
    }

    /// The source has agreed to send its data, so local data that it would overwrite is moved out of the way first, unless
    /// the stream [reuses](super::reuse) it.
    fn send_inventory(&mut self, context: &mut Context) {
        let Some(link) = &self.standby.link else { return };
        let Some(InventoryRequest { stream, ticket, bases, cached }) = link.inventory.clone()
        else {
            return;
        };
        let use_cache = !cached.is_empty();
        let Some(inspection) = self.disk.inspection(ticket) else { return };
        let conflict = self.next_conflict(&inspection, context.me);
        if let Some(reason) = inspection.describe_use_of_copy(conflict.is_none()) {
            self.standby.fail(reason, context);
            context.wake_at(self.standby.retry_at);
        } else if link.reuses_data != self.can_reuse(&inspection) {
            if !link.reuses_data {
                self.standby.reuse.note_announcement();
                self.standby.freshness = None;
            }
            self.standby.disconnect(context);
            context.wake_at(context.now.at + QUICK_RETRY);
        } else if let Some(job) = conflict
            && !link.reuses_data
        {
            // The copy is about to be moved aside, so its age no longer says what a failover would lose.
            self.standby.freshness = None;
            self.start_on_disk(job, context);
        } else if link.position.is_none() && inspection.position().is_some() {
            // The copy has turned out to be part of the volume's history. On this stream a fill would overwrite it.
            self.standby.disconnect(context);
            context.wake_at(context.now.at + QUICK_RETRY);
        } else if self.start_on_disk(Job::SendInventory { stream, bases, cached }, context) {
            // The source may ask for a reread before the job has ended.
            self.standby
                .link
                .iter_mut()
                .for_each(|link| (link.inventory, link.is_cached) = (None, use_cache));
        }
    }

    pub(super) fn fail_inventory(
        &mut self,
        stream: StreamId,
        failure: &JobFailure,
        context: &mut Context,
    ) {
        context.close(stream);
        if self.standby.link.as_ref().is_some_and(|link| link.verified_at.is_none()) {
            self.standby.fail(failure.to_string(), context);
        }
    }

    /// Starts to write the data that the source has announced, once the disk is free.
    fn apply(&mut self, context: &mut Context) {
        // A host that is about to write the volume may use all available space.
        let reserve = self.promotion.is_none();
        let Some(link) = &mut self.standby.link else { return };
        let StandbyStep::Announced(transfer) = link.step else { return };
        let stream = link.stream;
        let job = match transfer {
            Transfer::Fill => Job::Apply { stream, position: None, reserve },
            Transfer::CatchUp => Job::Spool { stream, reserve },
            Transfer::Round(round) if link.reuses_data => {
                Job::KeepAndApply { stream, position: round.position }
            }
            Transfer::Round(round) => {
                Job::Apply { stream, position: Some(round.position), reserve }
            }
        };
        if self.disk.start(&self.volumes, job, context) {
            link.step = StandbyStep::Applying(transfer);
        }
    }
}

#[cfg(test)]
mod tests;
