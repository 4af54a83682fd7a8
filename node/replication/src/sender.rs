//! One outgoing stream: compares the content of both sides, sends the bulk of the changes, then rounds at the interval of [`Pacing`].
//!
//! A round is read while the writing containers are frozen, so it is a point-in-time state. They are frozen only if
//! something was written. When all writers have stopped, a round marked as final is sent.
//!
//! Bulk changes are read without a freeze. A member without a valid copy gets them as a fill, which overwrites its files.
//! A valid copy must stay usable, so its member gets them as a catch-up, which takes effect with the next round.
//! Rounds that are read from file system snapshots have no size limit, and need no catch-up. A bundle may have volumes of both
//! kinds. Its stream then has the catch-ups and the reread of the one, and the scrub of the other.

mod heartbeat;
mod reread;
mod snapshot;

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::Position;

use self::heartbeat::{Haste, Heartbeat};
use super::bundle::Bundle;
use super::disk::Ticket;
use super::job::{Job, JobFailure, JobResult, Outcome, StreamId};
use super::message::{DatedRound, Response, UNKNOWN_TIME};
use super::pacing::Pacing;
use super::primary::Offer;
use super::standby::{COMPARISON_INTERVAL, COMPARISON_SHARE};
use super::{Context, HEARTBEAT, Owner};

/// A fill or catch-up is repeated until fewer than this many bytes differ, at most [`MAX_PASSES`] times.
const SMALL_DIFFERENCE: u64 = 32 * 1024 * 1024;
const MAX_PASSES: u32 = 6;
/// Ahead of a planned move, rounds from snapshots are repeated until one takes less than this, at most [`MAX_PASSES`] times.
const SHORT_ROUND: Millis = Millis(1_000);
/// Precedes a local error in a refusal, which the receiver would otherwise report as its own.
const UNREADABLE: &str = "the sending host cannot read the volume";
const COMPARISON_DUE: &str = "the stream restarts to compare the plain volumes";

/// A member's request for a stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subscription {
    pub(super) has_valid_copy: bool,
    pub(super) adopting: bool,
    /// The member's clock when it asked.
    pub(super) clock_ms: u64,
}

/// A time on this host's clock, and a lower bound for what the member's clock showed then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClockPair {
    local: Instant,
    remote_ms: u64,
}

impl ClockPair {
    fn advance_to(self, at: Instant) -> Self {
        Self { local: at, remote_ms: self.remote_ms.saturating_add(at.since(self.local).0) }
    }

    fn rewind(self, span: Millis) -> Self {
        Self {
            local: Instant(self.local.0.saturating_sub(span.0)),
            remote_ms: self.remote_ms.saturating_sub(span.0),
        }
    }
}

/// The rounds from snapshots that a planned move waits for. They follow each other without a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Preparation {
    /// Each round compares a part of the content.
    Verifying,
    /// Each round sends the changes made during the one before, so that little is left for the final round.
    Converging { passes: u32 },
}

/// What the rounds of a stream are read from. It is known once the member's inventory has arrived, and never changes afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The volumes' files, while their writers are frozen. The length of a freeze limits the size of a round.
    Files,
    /// File system snapshots, so a round may have any size.
    Snapshots,
    /// File system snapshots, in rounds that a planned move waits for. Becomes `Snapshots` when the move can go ahead.
    PreparingMove(Preparation),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SentRound {
    position: Position,
    /// Nothing wrote the volumes any more.
    is_final: bool,
}

/// What the member has. After its first round a stream alternates between the last two states, and the member's copy counts as valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Delivery {
    /// No round yet, and no valid copy, so a fill may overwrite the member's files.
    NoCopy,
    /// No round yet, but a valid copy from before this stream, which has to stay usable.
    EarlierCopy,
    /// The latest round. Only a final round may follow it, because others would grow stale in the queue of a slow member.
    Unconfirmed(SentRound),
    /// The latest round, which the member has applied.
    Confirmed(SentRound),
}

impl Delivery {
    fn latest_round(self) -> Option<SentRound> {
        match self {
            Self::NoCopy | Self::EarlierCopy => None,
            Self::Unconfirmed(round) | Self::Confirmed(round) => Some(round),
        }
    }

    /// Whether the offer is a final state that has been sent already.
    fn includes(self, offer: &Offer) -> bool {
        let &Offer::Final(position, _) = offer else { return false };
        self.latest_round() == Some(SentRound { position, is_final: true })
    }
}

/// A snapshot in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Attempt {
    since: ClockPair,
    /// The position of a final round. `None` while a task is writing.
    final_position: Option<Position>,
    max_freeze: Millis,
    /// The member has asked for this comparison, so it hears the result at once.
    is_awaited: bool,
}

/// The work of a stream. The last four steps have exactly one job, which is in flight or [queued](Sender::queued).
///
/// ```text
/// Accepted -> Comparing -> SendingBulk -> Idle -> Snapshotting -> Sending -> Idle
///                               ^                      |
///                               +----- NeedsBulk <-----+
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SenderStep {
    /// Waits for an inspection that shows whether there is anything to offer.
    Accepted(Ticket),
    /// Waits until a round is due.
    Idle,
    /// Like `Idle`, but the last snapshot was too large for a freeze, so the round begins with the bulk of the changes.
    NeedsBulk,
    /// Fetches the member's inventory. With `verify`, a planned move waits for the comparison of all content.
    Comparing {
        verify: bool,
    },
    /// Sends a fill or a catch-up, for the `passes`th time in a row.
    SendingBulk {
        passes: u32,
    },
    Snapshotting(Attempt),
    /// Sends the snapshot as a round.
    Sending,
}

/// One outgoing stream. Its step and its heartbeats share the connection, and their frames must not be interleaved: no job of a step
/// starts while a heartbeat is in flight, and no heartbeat starts while a step sends data.
#[derive(Debug)]
pub(super) struct Sender {
    member: NodeId,
    /// The member has asked for data that is not replicated yet.
    adopting: bool,
    source: Source,
    /// Set if some volumes are scanned although others have snapshots: when the stream has to start again, which compares the former.
    /// The member does not do that, because it relies on the scrub of a stream that has resumed from snapshots.
    mixed_until: Option<Instant>,
    step: SenderStep,
    /// The job of the step, until a heartbeat in flight has been sent.
    queued: Option<Job>,
    delivery: Delivery,
    heartbeat: Heartbeat,
    haste: Haste,
    /// The latest reading of the member's clock.
    clock: ClockPair,
    /// When the latest round was last known to equal the volumes.
    compared: ClockPair,
    /// The latest date that a round may have. A comparison says how new the data is only while this host is the recorded writer.
    max_date_ms: u64,
    pacing: Pacing,
    /// The member waits for a comparison that has not begun yet. The next [`Attempt`] takes the request over.
    is_awaited: bool,
    /// A planned move waits for the [reread], which runs beside the steps.
    is_rereading: bool,
    /// The number of consecutive snapshots that were disturbed or could not freeze the writers.
    failed_freezes: u32,
    /// Earliest retry after such a snapshot.
    retry_at: Instant,
}

impl Sender {
    fn new(
        member: NodeId,
        subscription: Subscription,
        volumes: usize,
        ticket: Ticket,
        at: Instant,
    ) -> Self {
        let Subscription { has_valid_copy, adopting, clock_ms } = subscription;
        let clock = ClockPair { local: at, remote_ms: clock_ms };
        Self {
            member,
            adopting,
            source: Source::Files,
            mixed_until: None,
            step: SenderStep::Accepted(ticket),
            queued: None,
            delivery: if has_valid_copy { Delivery::EarlierCopy } else { Delivery::NoCopy },
            heartbeat: Heartbeat::DueAt(at + HEARTBEAT),
            haste: Haste::None,
            clock,
            compared: clock,
            max_date_ms: UNKNOWN_TIME,
            pacing: Pacing::new(volumes),
            is_awaited: false,
            is_rereading: false,
            failed_freezes: 0,
            retry_at: at,
        }
    }

    fn is_preparing_move(&self) -> bool {
        matches!(self.source, Source::PreparingMove(_))
    }

    /// Whether any volume is read in a freeze.
    fn scans(&self) -> bool {
        self.source == Source::Files || self.mixed_until.is_some()
    }

    /// Whether an idle stream with both methods has reached its end.
    fn is_comparison_due(&self, context: &mut Context) -> bool {
        self.step == SenderStep::Idle
            && matches!(self.delivery, Delivery::Confirmed(_))
            && self.mixed_until.is_some_and(|until| context.is_due(until))
    }

    fn begin(&mut self, step: SenderStep, job: Job) {
        self.step = step;
        self.queued = Some(job);
    }

    /// Sends the bulk of the changes without a freeze, or leaves them to the next round.
    fn send_bulk(&mut self, stream: StreamId, passes: u32) {
        self.pacing.note_catch_up();
        let step = SenderStep::SendingBulk { passes };
        match self.delivery {
            Delivery::NoCopy => self.begin(step, Job::Fill { stream }),
            _ if self.scans() => self.begin(step, Job::CatchUp { stream }),
            // Rounds from snapshots need no catch-up.
            _ => self.step = SenderStep::Idle,
        }
    }

    /// Begins the next round of an idle stream, if one is due.
    fn begin_round(
        &mut self,
        stream: StreamId,
        offer: &Offer,
        bundle: &Bundle,
        context: &mut Context,
    ) {
        // While a task writes, a round waits for the confirmation of the one before. A final round does not.
        let is_unconfirmed = matches!(self.delivery, Delivery::Unconfirmed(_));
        if !is_unconfirmed {
            self.pacing.note_confirmed(context.now.at, &mut context.round_budget);
        }
        let is_forced = self.needs_new_position(bundle.epoch());
        let min_interval = bundle.min_interval();
        let due_at = self.pacing.next_round(is_forced || self.is_awaited, min_interval);
        let (final_position, fingerprints) = match offer {
            Offer::Live if !is_unconfirmed && context.is_due(due_at) => (None, None),
            Offer::Final(position, fingerprints) if !self.delivery.includes(offer) => {
                (Some(*position), Some(fingerprints.clone()))
            }
            _ => return,
        };
        if self.step == SenderStep::NeedsBulk {
            self.send_bulk(stream, 1);
        }
        if self.step == SenderStep::Idle && context.is_due(self.retry_at) {
            let max_freeze = self.pacing.limit(bundle.policy().max_freeze());
            let since = self.clock.advance_to(context.now.at);
            let is_awaited = std::mem::take(&mut self.is_awaited);
            let force = is_forced || final_position.is_some();
            // An ordinary round may reuse a recent snapshot that was taken for another standby.
            let max_age =
                if force || is_awaited { Millis::ZERO } else { self.pacing.interval(min_interval) };
            self.begin(
                SenderStep::Snapshotting(Attempt { since, final_position, max_freeze, is_awaited }),
                Job::Snapshot { stream, force, fingerprints, max_freeze, max_age },
            );
        }
    }

    /// Whether a round has to be sent even if no file has changed: the first one of a stream or of a term, the one after a final
    /// round, and those that a move waits for.
    fn needs_new_position(&self, epoch: u64) -> bool {
        let is_outdated = |round: SentRound| round.is_final || round.position.epoch != epoch;
        self.is_preparing_move() || self.delivery.latest_round().is_none_or(is_outdated)
    }

    /// Counts a round from snapshots towards the planned move that waits for them, if any.
    fn advance_preparation(&mut self, is_verifying: bool, is_final: bool) {
        let Source::PreparingMove(preparation) = self.source else { return };
        let converging = |passes| Source::PreparingMove(Preparation::Converging { passes });
        self.source = match preparation {
            _ if is_final => Source::Snapshots,
            Preparation::Verifying if is_verifying => self.source,
            Preparation::Verifying => converging(1),
            Preparation::Converging { passes } => converging(passes + 1),
        };
    }

    /// Queues the snapshot that was just taken as the next round.
    fn send_round(&mut self, stream: StreamId, round: SentRound) {
        self.delivery = Delivery::Unconfirmed(round);
        if self.is_preparing_move() {
            self.haste = Haste::AskForConfirmation;
        }
        let header = Response::DatedRound(self.add_date(round));
        self.begin(SenderStep::Sending, Job::SendRound { stream, header });
    }

    /// Dates the latest round on the member's clock.
    fn add_date(&self, SentRound { position, is_final }: SentRound) -> DatedRound {
        let as_of_ms = self.compared.remote_ms.min(self.max_date_ms);
        DatedRound { position, last: is_final, as_of_ms }
    }
}

impl Bundle {
    /// Opens a stream to a member that asks for the volumes.
    pub(super) fn accept_follower(
        &mut self,
        stream: StreamId,
        member: NodeId,
        volumes: &[String],
        subscription: Subscription,
        context: &mut Context,
    ) {
        if volumes != self.volumes {
            return context.refuse(stream, "that host replicates another set of volumes together");
        }
        // Each member has one stream. The old stream may be broken without having failed yet.
        self.senders.retain(|old, sender| {
            if sender.member == member {
                context.close(*old);
            }
            sender.member != member
        });
        let at = context.now.at;
        if subscription.has_valid_copy {
            self.primary.followers.note_contact(member, at);
        } else {
            self.primary.note_invalid_copy(member);
        }
        let sender = Sender::new(member, subscription, volumes.len(), self.disk.ticket(), at);
        self.senders.insert(stream, sender);
    }

    /// Lets the next comparison for the member begin as soon as the limit on freezes allows.
    pub(super) fn hasten_comparison(&mut self, member: NodeId) {
        for sender in self.senders.values_mut().filter(|sender| sender.member == member) {
            sender.is_awaited = true;
        }
    }

    pub(super) fn is_sending_to(&self, member: NodeId) -> bool {
        self.senders.values().any(|sender| sender.member == member)
    }

    pub(super) fn is_preparing_move(&self, member: NodeId) -> bool {
        self.senders.values().any(|sender| sender.member == member && sender.holds_move())
    }

    /// If `position` is the latest round that was sent to the member, returns when it was equal to the volumes.
    pub(super) fn confirm_sent(
        &mut self,
        member: NodeId,
        position: Position,
        clock_ms: u64,
        at: Instant,
    ) -> Option<Instant> {
        let sender = self.senders.values_mut().find(|sender| sender.member == member)?;
        let round = sender.delivery.latest_round().filter(|round| round.position == position)?;
        sender.delivery = Delivery::Confirmed(round);
        if let Source::PreparingMove(Preparation::Converging { passes }) = sender.source
            && (passes >= MAX_PASSES || at.since(sender.compared.local) < SHORT_ROUND)
        {
            // Little is left for the final round, or more passes would not make it less.
            sender.source = Source::Snapshots;
        }
        sender.clock = ClockPair { local: at, remote_ms: clock_ms };
        Some(sender.compared.local)
    }

    pub(super) fn close_senders(&mut self, context: &mut Context) {
        std::mem::take(&mut self.senders).into_keys().for_each(|stream| context.close(stream));
    }

    /// Starts the next job and the next heartbeat of each stream, and ends the streams for which this host has no data.
    pub(super) fn advance_senders(&mut self, context: &mut Context) {
        for (stream, mut sender) in std::mem::take(&mut self.senders) {
            match self.advance_sender(stream, &mut sender, context) {
                Ok(()) => _ = self.senders.insert(stream, sender),
                Err(reason) => context.refuse(stream, &reason),
            }
        }
    }

    /// # Errors
    /// The reason for ending the stream.
    fn advance_sender(
        &mut self,
        stream: StreamId,
        sender: &mut Sender,
        context: &mut Context,
    ) -> Result<(), String> {
        sender.max_date_ms = if self.is_writer(context.me) {
            u64::MAX
        } else {
            sender.max_date_ms.min(sender.compared.remote_ms)
        };
        let can_begin_step = match sender.step {
            SenderStep::Accepted(ticket) => self.disk.has_inspected_or_failed(ticket),
            SenderStep::Idle | SenderStep::NeedsBulk => true,
            _ => false,
        };
        // The frames of a heartbeat and of another job must not be interleaved on the connection.
        if sender.heartbeat == Heartbeat::InFlight {
            return Ok(());
        }
        if sender.is_comparison_due(context) {
            return Err(COMPARISON_DUE.to_owned());
        }
        let offer = can_begin_step.then(|| self.offer_to(sender.member, sender.adopting, context));
        match &offer {
            None | Some(Offer::Later) => {}
            Some(Offer::Refused(reason)) if self.disk.error.as_ref() == Some(reason) => {
                return Err(format!("{UNREADABLE}: {reason}"));
            }
            Some(Offer::Refused(reason)) => return Err(reason.clone()),
            Some(offer) if matches!(sender.step, SenderStep::Accepted(_)) => {
                self.begin_comparison(stream, sender, offer);
            }
            Some(offer) => sender.begin_round(stream, offer, self, context),
        }
        if let Some(job) = sender.queued.take() {
            context.start(&self.volumes, Owner::Sender(stream), job);
        }
        if let Some(response) = sender.begin_heartbeat(offer.as_ref(), context) {
            context.start(&self.volumes, Owner::Heartbeat(stream), Job::Send { stream, response });
        }
        Ok(())
    }

    /// Asks for the member's inventory, from which all differences on the stream are computed.
    fn begin_comparison(&self, stream: StreamId, sender: &mut Sender, offer: &Offer) {
        // Without a running task, a comparison of all content would prolong the downtime.
        let verify = *offer == Offer::Live && self.primary.awaits_verification(sender.member);
        sender.begin(
            SenderStep::Comparing { verify },
            Job::FetchInventory { stream, from: sender.member, verify },
        );
    }

    /// Handles the result of the job of a stream's step. The stream is idle afterwards, unless the result begins another step.
    pub(super) fn finish_sending(
        &mut self,
        stream: StreamId,
        result: JobResult,
        context: &mut Context,
    ) {
        let Some(mut sender) = self.senders.remove(&stream) else { return };
        if sender.holds_move() {
            self.primary.extend_verification(context.now.at);
        }
        // The member has nothing to confirm before the first round, so the end of a job counts as contact with it.
        if sender.delivery.latest_round().is_none() {
            self.primary.followers.note_contact(sender.member, context.now.at);
        }
        match (std::mem::replace(&mut sender.step, SenderStep::Idle), result) {
            (SenderStep::Snapshotting(_), Err(failure)) => {
                self.primary.read_problem = Some(format!("no changes are sent: {failure}"));
                return match failure {
                    JobFailure::Other(reason) => {
                        context.refuse(stream, &format!("{UNREADABLE}: {reason}"))
                    }
                    _ => context.refuse(stream, &failure.to_string()),
                };
            }
            (_, Err(failure)) => return context.refuse(stream, &failure.to_string()),
            (SenderStep::Comparing { verify }, Ok(outcome)) => {
                if matches!(outcome, Outcome::UsesCache | Outcome::UsesBothMethods) {
                    self.begin_reread(stream, &mut sender, context);
                }
                if outcome == Outcome::UsesBothMethods {
                    // Before the first round, this is when the stream was accepted.
                    let took = context.now.at.since(sender.compared.local);
                    let interval = COMPARISON_INTERVAL.max(took * COMPARISON_SHARE);
                    sender.mixed_until = Some(context.now.at + interval);
                }
                sender.source = match outcome {
                    Outcome::UsesSnapshots | Outcome::UsesBothMethods if verify => {
                        Source::PreparingMove(Preparation::Verifying)
                    }
                    Outcome::UsesSnapshots | Outcome::UsesBothMethods => Source::Snapshots,
                    _ => Source::Files,
                };
                sender.send_bulk(stream, 1);
            }
            // Much may have been written during a long pass, so another one follows before the containers are frozen.
            (SenderStep::SendingBulk { passes }, Ok(Outcome::Filled { bytes }))
                if bytes >= SMALL_DIFFERENCE && passes < MAX_PASSES =>
            {
                sender.send_bulk(stream, passes + 1);
            }
            (SenderStep::Sending, Ok(Outcome::Filled { bytes })) => {
                sender.pacing.note_sent(bytes, 0)
            }
            (SenderStep::Sending, Ok(Outcome::SentMixedRound { scanned, from_snapshots })) => {
                sender.pacing.note_sent(scanned, from_snapshots);
            }
            (SenderStep::Snapshotting(attempt), Ok(Outcome::Snapshot(snapshot))) => {
                if let Err(reason) =
                    self.finish_snapshot(stream, &mut sender, attempt, snapshot, context)
                {
                    return context.refuse(stream, reason);
                }
            }
            _ => {}
        }
        self.senders.insert(stream, sender);
    }
}
