//! The host that writes a group, or wrote it last: marks the volumes, decides which data may be offered to others, and reports
//! which standbys are in sync.
//!
//! While no task runs, the volumes' current state gets a final position. It is sealed once another host has confirmed it. A later
//! change on this host, such as a restore from a backup, breaks the seal, gets a new position and is replicated like any write.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::{Instant, Millis};

use super::disk::{Inspection, VolumeState};
use super::group::Group;
use super::job::Job;
use super::message::Response;
use super::{Context, Owner};
use crate::io::volumes::{Duty, Mark, Member, News, Part, Position};

/// A standby that has confirmed nothing for this long is out of sync.
const OUT_OF_SYNC: Millis = Millis(30_000);
/// Minimum interval between two reports to the core.
const REPORT_INTERVAL: Millis = Millis(1_000);
/// A planned move waits this long for a standby to reconnect for its verification.
const RECONNECT_TIMEOUT: Millis = Millis(10_000);

pub(super) const EXTERNAL: &str = "the volume has mount options or another driver, so its data is not in its own directory and cannot be replicated";
const IN_USE: &str = "a container outside the service is writing the volume; replication continues when it has stopped";

/// The data that this host can send at the moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Offer {
    /// A task is writing: rounds are snapshots.
    Live,
    /// Nothing is writing, and the volumes have these fingerprints.
    Final(Position, Vec<u64>),
    /// Nothing yet. Streams stay open.
    Later,
    Refused(String),
}

/// The state of volumes that nothing writes, before it is sealed.
#[derive(Clone, Debug)]
struct FinalState {
    position: Position,
    fingerprints: Vec<u64>,
    /// Another host has it.
    confirmed: bool,
    /// Sealing was tried. A disk that cannot be written must not prevent a move away from it.
    sealed: bool,
}

/// The verification of standby copies ahead of a planned move.
#[derive(Debug)]
struct Verification {
    since: Instant,
    pending: BTreeSet<NodeId>,
    reported: bool,
}

#[derive(Debug, Default)]
pub(super) struct Primary {
    /// The last round number that was given out.
    round: u64,
    /// A task has run in this term and the volumes are not marked yet.
    unmarked: Option<u64>,
    final_state: Option<FinalState>,
    /// When this host became the writer.
    since: Instant,
    /// When each standby last confirmed a round; `None` if it has said that its copy is invalid.
    confirmations: BTreeMap<NodeId, Option<Instant>>,
    /// The members that have the final round since a task last ran, and whether the core knows.
    flushed: (BTreeSet<NodeId>, bool),
    verification: Option<Verification>,
    /// The report in flight.
    reporting: Option<News>,
    report_at: Instant,
    pub(super) problem: Option<String>,
}

impl Primary {
    pub(super) fn has_final_state(&self) -> bool {
        self.final_state.as_ref().is_some_and(|state| state.confirmed && !state.sealed)
    }

    /// Rounds follow the wall clock so that they keep rising across restarts.
    pub(super) fn next_position(&mut self, epoch: u64, context: &Context) -> Position {
        self.round = context.now.wall.0.max(self.round + 1);
        Position { epoch, round: self.round }
    }

    pub(super) fn note_invalid_copy(&mut self, member: NodeId) {
        self.confirmations.insert(member, None);
    }

    /// The member has received a round on a stream that started with a comparison of the content.
    pub(super) fn note_verified(&mut self, member: NodeId) {
        self.verification.iter_mut().for_each(|it| _ = it.pending.remove(&member));
    }

    pub(super) fn finish_marking(&mut self, epoch: u64, succeeded: bool) {
        self.final_state = None;
        self.unmarked.take_if(|unmarked| succeeded && *unmarked == epoch);
    }

    pub(super) fn finish_sealing(&mut self, position: Position) {
        let sealed = self.final_state.iter_mut().filter(|state| state.position == position);
        sealed.for_each(|state| state.sealed = true);
    }

    pub(super) fn finish_report(&mut self, accepted: bool, at: Instant) {
        match self.reporting.take().filter(|_| accepted) {
            Some(News::Verified { .. }) => {
                self.verification.iter_mut().for_each(|it| it.reported = true)
            }
            Some(News::Flushed { to, .. }) => self.flushed.1 = to == self.flushed.0,
            _ => self.report_at = at + REPORT_INTERVAL,
        }
    }
}

/// Whether the volume holds the data of the term in which this host is the recorded writer.
fn is_current(volume: &VolumeState, member: &Member, duty: &Duty) -> bool {
    match volume.mark {
        // A directory that was emptied is treated like one that was removed.
        Some(mark) => {
            mark.epoch() >= Some(duty.epoch) && (volume.has_files || !volume.is_modified())
        }
        None => volume.has_files && duty.adopts(member),
    }
}

impl Group {
    /// Whether the volumes hold the latest data, given that this host is the recorded writer.
    pub(super) fn is_current(&self, found: &Inspection) -> bool {
        let Some(duty) = &self.duty else { return false };
        let mut volumes = found.volumes.iter().zip(&duty.volumes);
        volumes.all(|(volume, member)| is_current(volume, member, duty))
    }

    pub(super) fn update_primary(&mut self, before: Option<&Duty>, context: &mut Context) {
        let term = |duty: Option<&Duty>| Some(duty.filter(|it| it.is_writer(context.me))?.epoch);
        let (old_term, new_term) = (term(before), term(self.duty.as_ref()));
        let primary = &mut self.primary;
        if old_term != new_term {
            (primary.since, primary.unmarked, primary.final_state) = (context.now.at, None, None);
            primary.confirmations.clear();
        }
        let running = |duty: Option<&Duty>| {
            duty.is_some_and(|duty| matches!(duty.part, Part::Writes { running: true, .. }))
        };
        if running(self.duty.as_ref()) && (!running(before) || old_term != new_term) {
            (primary.unmarked, primary.final_state) = (new_term, None);
        }
        let part = self.duty.as_ref().map(|duty| &duty.part);
        if old_term != new_term || !matches!(part, Some(Part::Writes { running: false, .. })) {
            primary.flushed = Default::default();
        }
        match part {
            Some(Part::Writes { moving: true, in_sync, .. }) => {
                if primary.verification.is_none() {
                    let (since, pending) = (context.now.at, in_sync.clone());
                    primary.verification = Some(Verification { since, pending, reported: false });
                    // Every new stream starts by comparing the content of both sides.
                    self.close_senders(context);
                }
            }
            _ => primary.verification = None,
        }
    }

    pub(super) fn advance_primary(&mut self, context: &mut Context) {
        self.mark_written(context);
        if let Some(state) =
            self.primary.final_state.clone().filter(|it| it.confirmed && !it.sealed)
        {
            let FinalState { position, fingerprints, .. } = state;
            self.start_on_disk(Job::Seal { position, fingerprints }, context);
        }
        let Some(Part::Writes { copies, in_sync, .. }) = self.part().cloned() else { return };
        let offer = self.offer(false, context);
        let in_use = self.disk.peek().is_some_and(|found| found.any(|volume| volume.in_use));
        self.primary.problem = match &offer {
            Offer::Refused(reason) => Some(reason.clone()),
            Offer::Later if in_use && self.primary.unmarked.is_none() => Some(IN_USE.to_owned()),
            _ => None,
        };
        if self.primary.reporting.is_some() || !context.is_due(self.primary.report_at) {
            return;
        }
        let (volume, epoch) = (self.name(), self.epoch());
        let external = self.disk.peek().is_some_and(|found| found.any(|volume| volume.external));
        // While this host's own data is in doubt, the standbys that it refuses still have the best data there is.
        let to = match offer {
            Offer::Live | Offer::Final(..) => self.standbys_in_sync(&copies, &in_sync, context),
            _ if external => BTreeSet::new(),
            _ => in_sync.clone(),
        };
        let news = if to != in_sync {
            News::Copied { volume, epoch, to }
        } else if self.is_verified(context) {
            News::Verified { volume, epoch }
        } else if let (to, false) = &self.primary.flushed
            && !to.is_empty()
        {
            News::Flushed { volume, epoch, to: to.clone() }
        } else {
            return;
        };
        self.primary.reporting = Some(news.clone());
        context.start(&self.volumes, Owner::Primary, Job::Report(news));
    }

    /// Marks the volumes that a task has started on. Unmarked volumes are accepted only if the term adopts them: otherwise the engine
    /// has created them in place of missing ones, and they must not replace the standby copies.
    fn mark_written(&mut self, context: &mut Context) {
        let Some(epoch) = self.primary.unmarked else { return };
        let Some((found, duty)) = self.disk.current().zip(self.duty.as_ref()) else { return };
        if !found.any(|it| it.mark != Some(Mark::Written { epoch }) || it.former.is_some()) {
            self.primary.unmarked = None;
        } else if found.volumes.iter().zip(&duty.volumes).all(|(volume, member)| {
            let known = volume.mark.map_or(duty.adopts(member), |mark| mark != Mark::Filling);
            volume.exists && !volume.external && known
        }) {
            self.start_on_disk(Job::MarkWritten { epoch, create: None }, context);
        } else if !matches!(duty.part, Part::Writes { running: true, .. }) {
            self.primary.unmarked = None;
        }
    }

    fn standbys_in_sync(
        &self,
        copies: &BTreeSet<NodeId>,
        recorded: &BTreeSet<NodeId>,
        context: &mut Context,
    ) -> BTreeSet<NodeId> {
        let idle = matches!(self.part(), Some(Part::Writes { running: false, .. }));
        let in_sync = |member: &NodeId| {
            // A standby on record gets time to reconnect to a new writer or process.
            let unheard = recorded.contains(member).then_some(self.primary.since);
            let confirmed = self.primary.confirmations.get(member).copied().unwrap_or(unheard);
            // Without a task, a silent standby misses nothing. The silence may also be a network partition in which another host has
            // taken over, and a report from this side would overwrite that host's record.
            let stays = idle && recorded.contains(member);
            confirmed.is_some_and(|at| stays || !context.is_due(at + OUT_OF_SYNC))
        };
        copies.iter().copied().filter(in_sync).collect()
    }

    fn is_verified(&self, context: &mut Context) -> bool {
        let Some(verification) = self.primary.verification.as_ref().filter(|it| !it.reported)
        else {
            return false;
        };
        let connected = |member| self.senders.values().any(|sender| sender.member == member);
        let waits = !context.is_due(verification.since + RECONNECT_TIMEOUT);
        !verification.pending.iter().any(|member| waits || connected(*member))
    }

    /// A member has everything up to `position`.
    pub(super) fn confirm(
        &mut self,
        from: NodeId,
        position: Position,
        last: bool,
        context: &Context,
    ) {
        if position.epoch == self.epoch() {
            self.primary.confirmations.insert(from, Some(context.now.at));
        }
        if self.senders.values().any(|sender| sender.has_sent(from, position)) {
            self.primary.note_verified(from);
            let idle = matches!(self.part(), Some(Part::Writes { running: false, .. }));
            let current =
                matches!(self.offer(false, context), Offer::Final(it, _) if it == position);
            if last && idle && current && self.primary.flushed.0.insert(from) {
                self.primary.flushed.1 = false;
            }
        }
        if let Some(state) = self.primary.final_state.as_mut()
            && last
            && state.position == position
        {
            state.confirmed = true;
            self.standby.note_handover(context.now.at);
        }
    }

    /// `adopting`: the other host asks for data that is not replicated yet.
    pub(super) fn offer(&mut self, adopting: bool, context: &Context) -> Offer {
        let refuse = |reason: &str| Offer::Refused(reason.to_owned());
        let replicated = self.duty.as_ref().is_some_and(Duty::has_writer);
        if adopting == replicated {
            return refuse("that host has a different record of the volume");
        }
        let running = matches!(self.part(), Some(Part::Writes { running: true, .. }));
        match self.part() {
            _ if running && self.primary.unmarked.is_none() => return Offer::Live,
            Some(Part::InUse) => return refuse("a task on that host is still stopping"),
            Some(Part::Begins(begins)) if begins.last == Some(context.me) => return Offer::Later,
            _ => {}
        }
        let Some(found) = self.disk.current() else {
            return self.disk.error.clone().map_or(Offer::Later, Offer::Refused);
        };
        if found.any(|volume| volume.external) {
            return refuse(EXTERNAL);
        }
        let in_use = found.any(|volume| volume.in_use);
        match self.part() {
            _ if running && in_use => refuse(
                "the task runs on a volume that the engine created in place of the missing one; the standby copies are kept unchanged, and the next task starts from them",
            ),
            _ if running => Offer::Later,
            Some(Part::Writes { .. }) if !self.is_current(&found) => refuse(
                "the volume is missing or outdated on the host that wrote it; the next task starts from a standby copy",
            ),
            Some(Part::Writes { .. }) if in_use || self.primary.unmarked.is_some() => Offer::Later,
            Some(Part::Writes { .. }) => self.offer_final_state(self.epoch(), &found, context),
            _ if in_use => refuse("a container on that host is writing the volume"),
            _ => match found.position() {
                Some(position) => Offer::Final(position, found.fingerprints()),
                None if adopting && self.has_adoptable_data(&found) => {
                    self.offer_final_state(0, &found, context)
                }
                None => refuse("that host has no valid copy"),
            },
        }
    }

    fn offer_final_state(&mut self, epoch: u64, found: &Inspection, context: &Context) -> Offer {
        let fingerprints = found.fingerprints();
        let sealed = found.position().filter(|_| !found.any(|volume| volume.seal.is_none()));
        if let Some(position) = sealed.filter(|position| position.epoch == epoch) {
            return Offer::Final(position, fingerprints);
        }
        let known = self.primary.final_state.take().filter(|it| it.fingerprints == fingerprints);
        let state = known.unwrap_or_else(|| {
            for volume in &found.volumes {
                if let Some(Mark::Copy(position)) = volume.mark {
                    self.primary.round = self.primary.round.max(position.round);
                }
            }
            let position = self.primary.next_position(epoch, context);
            FinalState { position, fingerprints, confirmed: false, sealed: false }
        });
        let state = self.primary.final_state.insert(state);
        Offer::Final(state.position, state.fingerprints.clone())
    }

    /// Whether the volume has files that a new service can start from. The rest of a removed volume does not count.
    pub(super) fn has_adoptable_data(&self, found: &Inspection) -> bool {
        found.any(|volume| {
            volume.has_files && volume.mark != Some(Mark::Filling) && !self.is_removed(volume)
        })
    }

    /// The response to a `Describe` request.
    pub(super) fn describe(
        &mut self,
        to: NodeId,
        found: &Inspection,
        context: &Context,
    ) -> Response {
        let writer = self.duty.as_ref().is_some_and(|duty| duty.is_writer(context.me));
        if writer && !self.is_current(found) {
            return Response::Missing { position: found.position() };
        }
        if writer {
            let offer = self.offer(false, context);
            return match offer {
                Offer::Final(position, _) if self.is_sealed(position, found) => {
                    Response::Copy { position, lost_ms: 0 }
                }
                _ => Response::Data,
            };
        }
        let valid = found.position().filter(|_| !found.any(|it| it.in_use || self.is_removed(it)));
        let Some(position) = valid else {
            return match self.has_adoptable_data(found) {
                true => Response::Data,
                false => Response::Refused("that host has no copy".to_owned()),
            };
        };
        // The writer itself has no other host to wait for, however old the copy is.
        let asked_by_writer = self.part() == Some(&Part::Keeps { writer: to });
        match self.standby.lost(None, context.now.at).or(asked_by_writer.then(|| context.uptime()))
        {
            Some(lost) => Response::Copy { position, lost_ms: lost.0 },
            None => Response::UndatedCopy { position },
        }
    }

    fn is_sealed(&self, position: Position, found: &Inspection) -> bool {
        let tried = |state: &FinalState| state.position == position && state.sealed;
        found.position() == Some(position) || self.primary.final_state.as_ref().is_some_and(tried)
    }
}
