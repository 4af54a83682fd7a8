//! Records the events of a run that coverage marks refer to.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use membership::member::MemberState;
use serde::Deserialize;
use shoal_model::slot::Slot;
use shoal_model::spec::Partition;
use simulations::checks::{Check, Findings, GroundTruth};
use simulations::kernel::time::At;
use simulations::models::engine::Transition;
use simulations::models::links::HostIx;
use simulations::world::impairments::Component;
use simulations::world::observation::{Observation, VolumeChange};
use simulations::world::sharing::SharingEvent;

/// A property of an event: its kind, or the state of its host at that moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Tag {
    // The node.
    Boot,
    Exit,
    DiskLost,
    ClockSetBack,
    EngineRecovers,
    SeesDown,
    SeesAlive,
    Acknowledges,
    StoresRemoval,
    StoresLostRemoval,
    StoresCompletion,
    StoresTerm,
    LosesAddress,
    // Its tasks.
    Start,
    Provisional,
    WithFiles,
    WithAddress,
    Ready,
    Ended,
    Interrupted,
    Completed,
    LateStart,
    Withdraw,
    Preempt,
    Displace,

    Stop,
    Outdated,
    Forbidden,
    Draining,
    ScaledDown,
    ServiceRemoved,
    Fenced,
    // Its volumes. `Second` is the second volume of a bundle.
    Write,
    Receive,
    Promote,
    Failover,
    Takeover,
    Import,
    Edit,
    Delete,
    ConflictCopy,
    StandbyEnds,
    Shared,
    VolumeRemoved,
    Second,
    // The state of the host.
    Overloaded,
    BadEngine,
    BadDisk,
    BadClock,
    BadNetwork,
    Minority,
    Cloned,
    ShuttingDown,
}

#[derive(Debug)]
pub(super) struct Event {
    pub at: At,
    pub host: HostIx,
    pub tags: Vec<Tag>,
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub events: Rc<RefCell<Vec<Event>>>,
    /// The states that the ground truth does not track.
    states: BTreeSet<(HostIx, Tag)>,
}

fn select<const N: usize>(tags: [(Tag, bool); N]) -> Vec<Tag> {
    tags.into_iter().filter_map(|(tag, applies)| applies.then_some(tag)).collect()
}

fn volume_tags(change: &VolumeChange) -> Vec<Tag> {
    vec![match change {
        VolumeChange::Wrote { .. } => Tag::Write,
        VolumeChange::Received => Tag::Receive,
        VolumeChange::TermBegins { lost: Some(_), .. } => return vec![Tag::Promote, Tag::Failover],
        VolumeChange::TermBegins { .. } => Tag::Promote,
        VolumeChange::TakenOver => Tag::Takeover,
        VolumeChange::Promoted { .. } => Tag::Import,
        VolumeChange::Edited { .. } => Tag::Edit,
        VolumeChange::Deleted => Tag::Delete,
        VolumeChange::ConflictCopy { .. } => Tag::ConflictCopy,
        VolumeChange::StandbyEnded => Tag::StandbyEnds,
        VolumeChange::Shared => Tag::Shared,
        VolumeChange::Removed { .. } => Tag::VolumeRemoved,
        _ => return Vec::new(),
    }]
}

fn task_tags(observation: &Observation, truth: &GroundTruth) -> Vec<Tag> {
    match observation {
        Observation::Start { host, slot_id, epoch, .. } => {
            let claim = truth.claims.get(slot_id).and_then(|claims| claims.get(host));
            select([
                (Tag::Start, true),
                (Tag::Provisional, claim.is_none_or(|claim| claim.0 < *epoch)),
            ])
        }
        Observation::Container { task, transition, .. } => {
            let is_cancelled = truth.tasks.get(task).is_some_and(|task| task.cancelled);
            select([
                (Tag::Ready, *transition == Transition::Ready),
                (Tag::Ended, *transition == Transition::Ended),
                (Tag::Interrupted, *transition == Transition::Interrupted),
                (Tag::LateStart, *transition == Transition::Started && is_cancelled),
            ])
        }
        Observation::Stop { view: None, .. } => vec![Tag::Stop, Tag::ServiceRemoved],
        Observation::Stop { host, slot_id, task, view: Some(view) } => {
            let template = truth.tasks.get(task).and_then(|task| task.template);
            select([
                (Tag::Stop, true),
                (Tag::Outdated, template.is_some_and(|own| own != view.template)),
                (Tag::Forbidden, view.forbidden.is_some()),
                (Tag::Draining, view.draining),
                (
                    Tag::ScaledDown,
                    matches!(slot_id.slot, Slot::Index(index) if !view.has_slot(index)),
                ),
                (Tag::Fenced, view.partition == Partition::Fenced),
                (Tag::LosesAddress, truth.has_lost_its_address(*host, *task)),
            ])
        }
        Observation::Files { .. } => vec![Tag::WithFiles],
        Observation::Addressed { .. } => vec![Tag::WithAddress],
        Observation::Completed { .. } => vec![Tag::Completed],
        Observation::ClaimWithdrawn { .. } => vec![Tag::Withdraw],

        Observation::Sharing { event: SharingEvent::Preempted { .. }, .. } => vec![Tag::Preempt],
        Observation::Sharing { event: SharingEvent::Displaced(_), .. } => vec![Tag::Displace],
        _ => Vec::new(),
    }
}

fn tags_of(observation: &Observation, truth: &GroundTruth) -> Vec<Tag> {
    match observation {
        Observation::ProcessStarted { .. } => vec![Tag::Boot],
        Observation::ProcessExited { .. } => vec![Tag::Exit],
        Observation::DiskLost { .. } => vec![Tag::DiskLost],
        Observation::ClockSetBack { .. } => vec![Tag::ClockSetBack],
        Observation::Engine { healthy: true, .. } => vec![Tag::EngineRecovers],
        Observation::Verdict { to: MemberState::Down, .. } => vec![Tag::SeesDown],
        Observation::Verdict { to: MemberState::Alive, .. } => vec![Tag::SeesAlive],
        Observation::Acked { .. } => vec![Tag::Acknowledges],
        Observation::Written { records, .. } => select([
            (Tag::StoresRemoval, records.iter().any(|record| record.tombstone)),
            (Tag::StoresLostRemoval, records.iter().any(|record| record.keeps_tombstone)),
            (Tag::StoresCompletion, records.iter().any(|record| !record.ended.is_empty())),
            (Tag::StoresTerm, records.iter().any(|record| record.writer_term.is_some())),
        ]),
        Observation::Volume { volume, change, .. } => {
            [volume_tags(change), select([(Tag::Second, volume.ends_with("-log"))])].concat()
        }
        _ => task_tags(observation, truth),
    }
}

impl Check for Recorder {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        _: &mut Findings,
    ) {
        let Some(host) = observation.host() else { return };
        match observation {
            Observation::Overloaded { overloaded: true, .. } => {
                _ = self.states.insert((host, Tag::Overloaded))
            }
            Observation::Overloaded { .. } => _ = self.states.remove(&(host, Tag::Overloaded)),
            Observation::ShutdownBegan { .. } => _ = self.states.insert((host, Tag::ShuttingDown)),
            Observation::ProcessStarted { .. } => {
                _ = self.states.remove(&(host, Tag::ShuttingDown))
            }
            _ => {}
        }
        let mut tags = tags_of(observation, truth);
        if tags.is_empty() {
            return;
        }
        let is_bad = |component| !truth.health.is_calm(host, &[component], at..);
        let reachable = truth.partition_of.get(&host).map(|side| truth.partition_sizes[*side]);
        tags.extend(self.states.iter().filter(|(of, _)| *of == host).map(|(_, tag)| *tag));
        tags.extend(select([
            (Tag::BadEngine, is_bad(Component::Engine)),
            (Tag::BadDisk, is_bad(Component::Disk)),
            (Tag::BadClock, is_bad(Component::Clock)),
            (Tag::BadNetwork, is_bad(Component::Network)),
            (Tag::Minority, reachable.is_some_and(|count| count * 2 <= truth.capacity.len())),
            (Tag::Cloned, truth.has_clone(at, host)),
        ]));
        self.events.borrow_mut().push(Event { at, host, tags });
    }
}
