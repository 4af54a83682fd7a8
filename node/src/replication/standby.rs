//! The incoming stream: keeps a copy of the writer's data, or fetches the newest data before a promotion.
//!
//! A round is confirmed only while inspections find the copy intact. A copy that was removed or changed ends the stream; the next
//! stream keeps any changed data as a conflict copy and rebuilds the standby copy.

use membership::id::NodeId;
use membership::time::{Instant, Millis};

use super::disk::{Inspection, Ticket};
use super::group::Group;
use super::job::{Failure, Job, JobResult, Outcome, StreamId};
use super::message::{Request, Response};
use super::primary::EXTERNAL;
use super::{Context, HEARTBEAT, Owner, QUICK_RETRY, RETRY};
use crate::io::volumes::{Position, VolumeAssignment, VolumeMark, VolumeRole};

/// A stream that is idle for this long is considered broken.
const IDLE_TIMEOUT: Millis = Millis(20_000);
/// A copy that ran out of space is retried after this time even if no space was freed, because the volume may have
/// shrunk.
const NO_SPACE_RETRY: Millis = Millis(3_600_000);
/// A writer that took over this recently and was lost before it sent a round had little time to write.
const RECENT: Millis = Millis(60_000);

const IN_USE: &str = "a container on this host is writing to the standby copy; when it has stopped, its changes become a conflict copy";
const MODIFIED: &str = "the copy was changed on this host; the changes become a conflict copy, and the copy is rebuilt";
const MISSING: &str = "the copy was removed on this host, and is being rebuilt";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Opening,
    Receiving,
    /// A difference has been announced: a round with its position and `last`, or a fill.
    Announced {
        round: Option<(Position, bool)>,
        at: Instant,
    },
    Applying {
        round: Option<(Position, bool)>,
        at: Instant,
    },
}

#[derive(Debug)]
struct Link {
    stream: StreamId,
    step: Step,
    /// The position of the local copy.
    position: Option<Position>,
    /// The local copy has the source's final round.
    complete: bool,
    /// When the first round was applied, which ended the comparison of the content.
    verified_at: Option<Instant>,
    /// The source's request for the inventory, while it waits for the disk.
    inventory: Option<(StreamId, Ticket)>,
}

/// The age of the local copy.
#[derive(Clone, Copy, Debug)]
struct Freshness {
    /// `None`: this host wrote the data and handed it over.
    writer: Option<NodeId>,
    /// The copy that this describes. An older one may replace it, if it is damaged and fetched from another standby.
    position: Position,
    heard_at: Instant,
    /// When the copy was last known to equal the writer's data.
    equal_at: Instant,
    /// This host stopped being a standby while the writer continued.
    abandoned: bool,
}

#[derive(Debug, Default)]
pub(super) struct Standby {
    source: Option<NodeId>,
    link: Option<Link>,
    /// The inspection that the next connection waits for.
    connecting: Option<Ticket>,
    retry_at: Instant,
    /// When the disk ran out of space, and how much was free after the partial copy was removed.
    no_space: Option<(Instant, Option<u64>)>,
    freshness: Option<Freshness>,
    pub(super) problem: Option<String>,
}

impl Standby {
    pub(super) fn disconnect(&mut self, context: &mut Context) {
        let Some(link) = self.link.take() else { return };
        context.close(link.stream);
        if let Some((inventory, _)) = link.inventory {
            context.close(inventory);
        }
    }

    fn fail(&mut self, reason: String, context: &mut Context) {
        // A stream that worked was probably closed on purpose, for a verification or by a new writer.
        let worked = self.link.as_ref().is_some_and(|link| link.verified_at.is_some());
        self.retry_at = context.now.at + if worked { QUICK_RETRY } else { RETRY };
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

    /// Prepares for a promotion: connects without delay, and again if the content was last compared before `limit`.
    pub(super) fn require_verification(&mut self, limit: Instant, context: &mut Context) {
        if self.link.as_ref().and_then(|link| link.verified_at).is_some_and(|at| at < limit) {
            self.disconnect(context);
        }
        (self.retry_at, self.no_space) = (context.now.at, None);
    }

    /// Another host has confirmed this host's final round, so the local data is a fresh copy.
    pub(super) fn note_handover(&mut self, position: Position, at: Instant) {
        self.freshness = Some(Freshness {
            writer: None,
            position,
            heard_at: at,
            equal_at: at,
            abandoned: false,
        });
    }

    /// How long a lost writer may have continued writing after the local `copy`; `None` if that is unknown or long.
    /// `writer` defaults to the host that the copy came from.
    pub(super) fn lost(
        &self,
        copy: Position,
        writer: Option<NodeId>,
        at: Instant,
    ) -> Option<Millis> {
        let freshness = self.freshness.filter(|it| it.position <= copy)?;
        if freshness.writer.is_some()
            && writer.is_none_or(|writer| freshness.writer == Some(writer))
        {
            let heard_at = if freshness.abandoned { at } else { freshness.heard_at };
            // The writer was lost before its next heartbeat.
            return Some(heard_at.since(freshness.equal_at) + HEARTBEAT);
        }
        Some(at.since(freshness.equal_at)).filter(|age| *age < RECENT)
    }

    /// How far a copy that is in sync is behind, and how long ago its content was verified.
    pub(super) fn ages(&self, at: Instant) -> (Option<Millis>, Option<Millis>) {
        let Some(link) = &self.link else { return (None, None) };
        let in_sync = self.freshness.filter(|_| link.position.and(link.verified_at).is_some());
        (in_sync.map(|it| at.since(it.equal_at)), link.verified_at.map(|since| at.since(since)))
    }
}

/// Returns the reason why a previously valid copy is no longer valid.
fn find_damage(inspection: &Inspection) -> Option<&'static str> {
    if inspection.any(|volume| volume.in_use) {
        Some(IN_USE)
    } else if inspection.any(|volume| volume.is_modified() && volume.has_files) {
        Some(MODIFIED)
    } else {
        inspection.position().is_none().then_some(MISSING)
    }
}

impl Group {
    pub(super) fn advance_standby(&mut self, context: &mut Context) {
        let source = match self.role() {
            Some(VolumeRole::Secondary { writer }) => Some(*writer),
            Some(VolumeRole::Promoting(_)) => self.promotion.as_ref().and_then(|it| it.source),
            _ => None,
        };
        let is_idle = matches!(self.role(), Some(VolumeRole::Idle { .. }));
        let standby = &mut self.standby;
        standby.freshness.iter_mut().for_each(|freshness| freshness.abandoned |= is_idle);
        if standby.source != source {
            standby.disconnect(context);
            (standby.source, standby.connecting, standby.problem) = (source, None, None);
            standby.retry_at = context.now.at;
        }
        let Some(source) = source else { return };
        let Some(link) = &standby.link else { return self.connect(source, context) };
        // Before the first round, local data is dealt with when the source asks for the inventory.
        let watched = link.position.and(link.verified_at).and(self.disk.peek());
        if let Some(damage) = watched.and_then(find_damage) {
            standby.fail(damage.to_owned(), context);
            return self.connect(source, context);
        }
        self.send_inventory(context);
        self.apply(context);
    }

    fn connect(&mut self, source: NodeId, context: &mut Context) {
        if !context.is_due(self.standby.retry_at) || self.waits_for_space(context) {
            return;
        }
        let ticket = *self.standby.connecting.get_or_insert_with(|| self.disk.ticket());
        let Some(inspection) = self.disk.inspection(ticket) else { return };
        self.standby.connecting = None;
        let obstacle = inspection.any(|volume| volume.external).then_some(EXTERNAL);
        if let Some(reason) = obstacle.or(inspection.any(|volume| volume.in_use).then_some(IN_USE))
        {
            self.standby.fail(reason.to_owned(), context);
            context.is_due(self.standby.retry_at);
            return;
        }
        let position =
            inspection.position().filter(|_| self.next_conflict(&inspection, context.me).is_none());
        let (volume, has_valid_copy) = (self.name(), position.is_some());
        let request = if !self.assignment.as_ref().is_some_and(VolumeAssignment::has_writer) {
            Request::Adopt { volume, whole: has_valid_copy }
        } else if self.volumes.len() > 1 {
            Request::FollowGroup { volumes: self.volumes.clone(), whole: has_valid_copy }
        } else {
            Request::Follow { volume, whole: has_valid_copy }
        };
        let stream = StreamId(context.next_id());
        self.standby.link = Some(Link {
            stream,
            step: Step::Opening,
            position,
            complete: false,
            verified_at: None,
            inventory: None,
        });
        context.start(
            &self.volumes,
            Owner::Standby(stream),
            Job::Open { stream, to: source, request },
        );
    }

    /// After a copy ran out of space, removes the useless partial copy and waits until 10% more space is free.
    fn waits_for_space(&mut self, context: &mut Context) -> bool {
        let Some((since, free)) = self.standby.no_space else { return false };
        let Some(inspection) = self.disk.current() else { return true };
        if !inspection.any(|volume| volume.mark != Some(VolumeMark::Filling)) {
            self.start_on_disk(Job::Remove { fingerprints: inspection.fingerprints() }, context);
            return true;
        }
        let free = free.unwrap_or(inspection.free);
        self.standby.problem = Some(format!(
            "{}: {} MB are free, and a standby copy must not fill the disk",
            Failure::NoSpace,
            inspection.free / 1_000_000
        ));
        // A valid copy needs little space to catch up.
        let retry_delay = if inspection.position().is_some() { RETRY * 10 } else { NO_SPACE_RETRY };
        let may_retry = inspection.free > free + free / 10 || context.is_due(since + retry_delay);
        self.standby.no_space = (!may_retry).then_some((since, Some(free)));
        !may_retry
    }

    pub(super) fn accept_inventory(
        &mut self,
        stream: StreamId,
        from: NodeId,
        context: &mut Context,
    ) {
        match &mut self.standby.link {
            Some(link) if self.standby.source == Some(from) && link.verified_at.is_none() => {
                if let Some((old, _)) = link.inventory.replace((stream, self.disk.ticket())) {
                    context.close(old);
                }
            }
            _ => context.close(stream),
        }
    }

    /// The source has agreed to send its data, so local data that it would overwrite is moved out of the way first.
    fn send_inventory(&mut self, context: &mut Context) {
        let Some(link) = &self.standby.link else { return };
        let Some((stream, ticket)) = link.inventory else { return };
        let Some(inspection) = self.disk.inspection(ticket) else { return };
        if inspection.any(|volume| volume.in_use) {
            self.standby.fail(IN_USE.to_owned(), context);
            context.is_due(self.standby.retry_at);
        } else if let Some(job) = self.next_conflict(&inspection, context.me) {
            self.start_on_disk(job, context);
        } else if self.start_on_disk(Job::SendInventory { stream }, context) {
            self.standby.link.iter_mut().for_each(|link| link.inventory = None);
        }
    }

    pub(super) fn fail_inventory(
        &mut self,
        stream: StreamId,
        failure: &Failure,
        context: &mut Context,
    ) {
        context.close(stream);
        if self.standby.link.as_ref().is_some_and(|link| link.verified_at.is_none()) {
            self.standby.fail(failure.to_string(), context);
        }
    }

    fn apply(&mut self, context: &mut Context) {
        // A host that is about to write the volume may use all available space.
        let reserve = self.promotion.is_none();
        let Some(link) = &mut self.standby.link else { return };
        let Step::Announced { round, at } = link.step else { return };
        let job = Job::Apply { stream: link.stream, position: round.map(|it| it.0), reserve };
        if self.disk.start(&self.volumes, job, context) {
            link.step = Step::Applying { round, at };
        }
    }

    pub(super) fn finish_receiving(
        &mut self,
        stream: StreamId,
        result: JobResult,
        context: &mut Context,
    ) {
        let (at, epoch, volume) = (context.now.at, self.epoch(), self.name());
        let standby = &mut self.standby;
        let link = standby.link.as_mut().filter(|link| link.stream == stream);
        let Some((link, source)) = link.zip(standby.source) else { return };
        let confirmed = match (link.step, result) {
            (_, Err(failure)) => {
                if failure == Failure::NoSpace {
                    standby.no_space = Some((at, None));
                    let notify = Job::Notify { to: source, request: Request::NoSpace { volume } };
                    context.start(&self.volumes, Owner::Detached, notify);
                }
                return standby.fail(failure.to_string(), context);
            }
            (Step::Applying { round, at: equal_at }, _) => {
                if round.is_some() {
                    link.verified_at.get_or_insert(at);
                }
                round.map(|(position, last)| (position, last, equal_at))
            }
            (_, Ok(Outcome::Response(Response::Fill))) => {
                (link.position, link.complete, standby.problem) = (None, false, None);
                link.step = Step::Announced { round: None, at };
                return;
            }
            // Only the current term may roll a copy back, which happens after a takeover from older data.
            (_, Ok(Outcome::Response(Response::Round { position, last })))
                if position.epoch == epoch || Some(position) >= link.position =>
            {
                link.complete = false;
                link.step = Step::Announced { round: Some((position, last)), at };
                return;
            }
            (_, Ok(Outcome::Response(Response::Unchanged { position, last, compared_ms })))
                if link.position == Some(position) =>
            {
                Some((position, last, at - Millis(compared_ms)))
            }
            (_, Ok(Outcome::Response(Response::Refused(reason)))) => {
                return standby.fail(reason, context);
            }
            (_, Ok(Outcome::Response(_))) => {
                return standby.fail(
                    "the other host offers data that is older than this copy".to_owned(),
                    context,
                );
            }
            (_, Ok(_)) => None,
        };
        link.step = Step::Receiving;
        let completed = confirmed.is_some_and(|(_, last, _)| last && !link.complete);
        if let Some((position, last, equal_at)) = confirmed {
            (link.position, link.complete, standby.problem) = (Some(position), last, None);
            // A copy fetched from another standby is as old as that one, whenever it arrives.
            if self
                .assignment
                .as_ref()
                .is_some_and(|assignment| assignment.writer() == Some(source))
            {
                let writer = Some(source);
                standby.freshness =
                    Some(Freshness { writer, position, heard_at: at, equal_at, abandoned: false });
            }
            let request = Request::Confirm { volume, position, last };
            context.start(&self.volumes, Owner::Detached, Job::Notify { to: source, request });
        }
        context.start(
            &self.volumes,
            Owner::Standby(stream),
            Job::Receive { stream, timeout: IDLE_TIMEOUT },
        );
        if let Some(promotion) = self.promotion.as_mut().filter(|_| completed) {
            promotion.retry_now(at);
        }
    }
}
