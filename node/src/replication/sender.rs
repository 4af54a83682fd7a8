//! One outgoing stream: compares the content of both sides, fills the other side's copy, then sends a round every few seconds.
//!
//! A round is read while the writing containers are frozen, so it is a point-in-time state. They are frozen only if
//! something was written. When all writers have stopped, a round marked as final is sent.

use membership::id::NodeId;
use membership::time::{Instant, Millis};

use super::disk::Ticket;
use super::group::Group;
use super::job::{Job, JobResult, Outcome, Snapshot, StreamId};
use super::message::Response;
use super::primary::Offer;
use super::{Context, HEARTBEAT, Owner, QUICK_RETRY};
use crate::io::volumes::Position;

/// Minimum interval between rounds.
const ROUND_INTERVAL: Millis = Millis(5_000);
const MAX_FREEZE: Millis = Millis(450);
/// Containers are frozen for at most 1/`FREEZE_SHARE` of the time.
const FREEZE_SHARE: u64 = 20;
/// A fill is repeated until fewer than this many bytes differ, at most [`MAX_FILLS`] times.
const SMALL_DIFFERENCE: u64 = 32 * 1024 * 1024;
const MAX_FILLS: u32 = 6;
/// Maximum retries when a cgroup is not found, which also happens if the container has just exited.
const MAX_CGROUP_MISSES: u32 = 20;
const NO_CGROUP: &str = "the containers that write the volume cannot be frozen because their cgroups are not visible. If shoal runs in a container, start it with -v /sys/fs/cgroup:/sys/fs/cgroup";

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Waits for an inspection that shows whether there is anything to offer.
    Accepted(Ticket),
    Comparing,
    Filling {
        fills: u32,
    },
    Idle,
    /// `position` is that of a final round.
    Snapshotting {
        since: Instant,
        position: Option<Position>,
    },
    Sending,
}

#[derive(Debug)]
pub(super) struct Sender {
    pub(super) member: NodeId,
    adopting: bool,
    /// The member's copy is valid, so it needs no fill.
    has_valid_copy: bool,
    step: Step,
    /// The latest round that was sent, and whether it was final.
    sent: Option<(Position, bool)>,
    compared_at: Instant,
    round_at: Instant,
    /// Earliest retry of a disturbed snapshot.
    retry_at: Instant,
    heartbeat_at: Instant,
    cgroup_misses: u32,
}

impl Sender {
    pub(super) fn has_sent(&self, member: NodeId, position: Position) -> bool {
        self.member == member && self.sent.is_some_and(|(sent, _)| sent == position)
    }

    /// The next job of an idle stream.
    fn next_job(
        &mut self,
        stream: StreamId,
        offer: Offer,
        epoch: u64,
        context: &mut Context,
    ) -> Option<Job> {
        let at = context.now.at;
        let is_final = matches!(offer, Offer::Final(it, _) if self.sent == Some((it, true)));
        // After a final round or a change of term the position has to change, even if the files have not.
        let force = self.sent.is_none_or(|(sent, last)| last || sent.epoch != epoch);
        let snapshot = match offer {
            Offer::Live if force || context.is_due(self.round_at) => Some((force, None)),
            Offer::Final(position, files) if !is_final => Some((true, Some((position, files)))),
            _ => None,
        };
        if let Some((force, fixed)) = snapshot.filter(|_| context.is_due(self.retry_at)) {
            let (position, fingerprints) = fixed.unzip();
            self.step = Step::Snapshotting { since: at, position };
            return Some(Job::Snapshot { stream, force, fingerprints, max_freeze: MAX_FREEZE });
        }
        let (position, _) = self.sent.filter(|_| context.is_due(self.heartbeat_at))?;
        if is_final {
            self.compared_at = at;
        }
        let compared_ms = at.since(self.compared_at).0;
        (self.step, self.heartbeat_at) = (Step::Sending, at + HEARTBEAT);
        let response = Response::Unchanged { position, last: is_final, compared_ms };
        Some(Job::Send { stream, response })
    }
}

impl Group {
    pub(super) fn accept_follower(
        &mut self,
        stream: StreamId,
        member: NodeId,
        volumes: &[String],
        (has_valid_copy, adopting): (bool, bool),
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
        if !has_valid_copy {
            self.primary.note_invalid_copy(member);
        }
        let at = context.now.at;
        let sender = Sender {
            member,
            adopting,
            has_valid_copy,
            step: Step::Accepted(self.disk.ticket()),
            sent: None,
            compared_at: at,
            round_at: at,
            retry_at: at,
            heartbeat_at: at,
            cgroup_misses: 0,
        };
        self.senders.insert(stream, sender);
    }

    pub(super) fn close_senders(&mut self, context: &mut Context) {
        std::mem::take(&mut self.senders).into_keys().for_each(|stream| context.close(stream));
    }

    pub(super) fn advance_senders(&mut self, context: &mut Context) {
        for (stream, mut sender) in std::mem::take(&mut self.senders) {
            let ready = match sender.step {
                Step::Accepted(ticket) => {
                    self.disk.inspection(ticket).is_some() || self.disk.error.is_some()
                }
                Step::Idle => true,
                _ => false,
            };
            let job = match ready.then(|| self.offer_to(sender.member, sender.adopting, context)) {
                None => None,
                Some(Offer::Refused(reason)) => {
                    context.refuse(stream, &reason);
                    continue;
                }
                Some(offer) if sender.step == Step::Idle => {
                    sender.next_job(stream, offer, self.epoch(), context)
                }
                Some(Offer::Later) => None,
                Some(_) => {
                    sender.step = Step::Comparing;
                    Some(Job::FetchInventory { stream, from: sender.member })
                }
            };
            if let Some(job) = job {
                context.start(&self.volumes, Owner::Sender(stream), job);
            }
            self.senders.insert(stream, sender);
        }
    }

    pub(super) fn finish_sending(
        &mut self,
        stream: StreamId,
        result: JobResult,
        context: &mut Context,
    ) {
        let Some(mut sender) = self.senders.remove(&stream) else { return };
        let at = context.now.at;
        let fill = |fills| (Step::Filling { fills }, Some(Job::Fill { stream }));
        let (step, job) = match (sender.step.clone(), result) {
            (_, Err(failure)) => return context.refuse(stream, &failure.to_string()),
            (Step::Comparing, _) if !sender.has_valid_copy => fill(1),
            (Step::Filling { fills }, Ok(Outcome::Filled { bytes }))
                if bytes >= SMALL_DIFFERENCE && fills < MAX_FILLS =>
            {
                fill(fills + 1)
            }
            (Step::Snapshotting { since, position }, Ok(Outcome::Snapshot(snapshot))) => {
                let misses = std::mem::take(&mut sender.cgroup_misses);
                match snapshot {
                    Snapshot::Taken { frozen } => {
                        // The role may have changed during the snapshot.
                        let live = self
                            .assignment
                            .as_ref()
                            .is_some_and(|assignment| assignment.is_writer(context.me));
                        if position.is_none() && !live {
                            return context.refuse(stream, "that host is no longer the writer");
                        }
                        let (last, epoch) = (position.is_some(), self.epoch());
                        let position = position.unwrap_or_else(|| context.next_position(epoch));
                        sender.round_at = at + ROUND_INTERVAL.max(frozen * FREEZE_SHARE);
                        (sender.sent, sender.compared_at) = (Some((position, last)), since);
                        sender.heartbeat_at = at + HEARTBEAT;
                        (Step::Sending, Some(Job::SendRound { stream, position, last }))
                    }
                    Snapshot::Unchanged => {
                        (sender.round_at, sender.compared_at) = (at + ROUND_INTERVAL, since);
                        (Step::Idle, None)
                    }
                    Snapshot::TooLarge => {
                        sender.sent = None;
                        fill(1)
                    }
                    Snapshot::NoCgroup if misses >= MAX_CGROUP_MISSES => {
                        return context.refuse(stream, NO_CGROUP);
                    }
                    Snapshot::NoCgroup | Snapshot::Disturbed => {
                        sender.cgroup_misses = misses + u32::from(snapshot == Snapshot::NoCgroup);
                        sender.retry_at = at + QUICK_RETRY;
                        if position.is_some() {
                            self.disk.invalidate();
                        }
                        (Step::Idle, None)
                    }
                }
            }
            _ => (Step::Idle, None),
        };
        sender.step = step;
        if let Some(job) = job {
            context.start(&self.volumes, Owner::Sender(stream), job);
        }
        self.senders.insert(stream, sender);
    }
}
