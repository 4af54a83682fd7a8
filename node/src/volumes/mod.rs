//! Which host writes a replicated volume, and which hosts keep standby copies.
//!
//! A slot with replicated volumes is taken only by a host that has their data ([`Tenure`]). Before each of its tasks starts, the
//! [replication state machine](crate::replication) makes sure that the newest data is on the disk, and this node is recorded as
//! the writer. A previous writer that is alive has stopped by then and sent its final round, so a planned move loses nothing.
//!
//! ```text
//! claim -> lease -> Begins (fetch and verify) -> Ready -> record on two disks -> task starts -> Writes (send rounds)
//! ```

mod copies;
mod duties;
mod leases;
mod reports;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::time::{Instant, Millis, Now, Wall};

use crate::desired::services::Service;
use crate::desired::tenures::{Lack, Tenure};
use crate::desired::volumes::mounted;
use crate::io::answers::TenureInfo;
use crate::io::volumes::Duties;
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::slot::{Epoch, Place};
use crate::spec::{Partition, ServiceSpec};
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::Run;
use crate::volumes::leases::Lending;

pub(crate) use self::reports::subject_of;

/// Two hosts that both write a volume record that at most this often.
const ASSERT_INTERVAL: Millis = Millis(2_000);
/// A planned move waits at most this long for the verification; the rest of it then happens after the stop.
const VERIFICATION_TIMEOUT: Millis = Millis(3_600_000);
/// A planned move that is not asked for again within this time was called off.
const MOVE_EXPIRY: Millis = Millis(20_000);
/// Members of an older version would start a task with an empty volume of that name.
pub(crate) const SINCE_PROTOCOL: u16 = 7;

/// State that is rebuilt after a restart.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    /// The duties that the state machine got last.
    handed: Arc<Duties>,
    /// An input of the duties may have changed.
    stale: bool,
    /// The membership change that the duties were last derived for.
    seen: Option<Instant>,
    /// By volume: the term that is on two disks, and the task that may start in it.
    begun: BTreeMap<String, (u64, TaskId)>,
    /// By volume: a term that began with a failover, and what it may lack, in words.
    lost: BTreeMap<String, (u64, String)>,
    /// When this node last overwrote another writer's record.
    asserted: BTreeMap<String, Instant>,
    /// By the group's first volume.
    takeovers: BTreeMap<String, takeover::Pending>,
    moves: BTreeMap<Place, PlannedMove>,
    /// The volumes of this node's slots, for the time after their service is removed.
    mounted: BTreeMap<Place, Vec<String>>,
    /// By the group's first volume: the standbys that have the final round.
    flushed: BTreeMap<String, BTreeSet<NodeId>>,
    /// Members that had no room for a copy of a volume written here, and when they reported it.
    full: BTreeMap<(String, NodeId), Instant>,
    lending: Lending,
}

/// A move that waits for the standby copies to be verified.
#[derive(Debug)]
struct PlannedMove {
    /// The group's first volume.
    volume: String,
    since: Instant,
    asked_at: Instant,
    verified: bool,
}

impl PlannedMove {
    fn is_wanted(&self, at: Instant) -> bool {
        at < self.asked_at + MOVE_EXPIRY
    }
}

impl Volumes {
    pub(crate) fn at_start() -> Self {
        Self { stale: true, ..Self::default() }
    }

    /// An input of the duties or leases may have changed.
    pub(crate) fn note_change(&mut self) {
        self.stale = true;
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.lending.wake
    }
}

fn names(group: &[Tenure]) -> Vec<String> {
    group.iter().map(|tenure| tenure.volume.clone()).collect()
}

/// Whether a mount's source, which may be a template, can stand for the volume.
fn may_expand_to(source: &str, volume: &str) -> bool {
    match source.split_once("{{").zip(source.rsplit_once("}}")) {
        Some(((prefix, _), (_, suffix))) => volume.starts_with(prefix) && volume.ends_with(suffix),
        None => source == volume,
    }
}

fn may_mount(run: &Run, volume: &str) -> bool {
    mounted(&run.recipe.template_json).any(|source| may_expand_to(source, volume))
}

impl Node {
    /// Holds back tasks whose data is not here yet, and keeps the records of the volumes that running tasks write.
    pub(crate) fn see_to_volumes(&mut self, service: &Service, spec: &ServiceSpec, now: Now) {
        if spec.follows.is_none() {
            return;
        }
        self.volumes.stale = true;
        for place in self.tasks.places(service.id) {
            let volumes = service.volumes_of(place.slot);
            self.volumes.mounted.insert(place, volumes.clone());
            if volumes.is_empty() || service.is_companion_slot(place.slot) {
                continue;
            }
            self.follow_later_term(place, spec, &volumes, now);
            let unsettled = self.forget_superseded_terms(&volumes);
            if unsettled {
                self.agenda.at(service.id, now.at + Millis(100));
            }
            let stopping = self.tasks.is_going(place);
            let Some(own) = self.tasks.slots().get(&place) else { continue };
            let (epoch, run) = (own.epoch.0, own.run.as_ref());
            let task = run.map(Run::id);
            let begun = |volume| {
                task.is_some_and(|task| self.volumes.begun.get(volume) == Some(&(epoch, task)))
            };
            let taken_over =
                volumes.iter().any(|volume| self.volumes.takeovers.contains_key(volume));
            let lacks = stopping || unsettled || taken_over || !volumes.iter().all(begun);
            let waiting = run.filter(|run| lacks && !stopping && run.is_ahead()).map(Run::id);
            let writes = run.is_some_and(|run| !run.is_ahead());
            let mut lost = volumes.iter().filter_map(|volume| self.volumes.lost.get(volume));
            let remark = lost.find(|(of, _)| *of == epoch).map(|(_, text)| text.clone());
            self.tasks.edit(place, Edit::Volume { lacks, remark });
            let busy = volumes.iter().find(|volume| {
                !self.may_write(volume, spec, now.at) || self.is_used_by_removed_service(volume)
            });
            if let Some((task, volume)) = waiting.zip(busy) {
                let why = format!("until it is certain that no other task writes volume {volume}");
                self.tasks.wait_for(place, task, "waiting for its data", &why, now);
            }
            if writes && self.holds_best_claim(place) {
                self.keep_tenure(place, service, spec, &volumes, now);
            }
        }
    }

    /// A member also confirms a record that has lost against a later one, so a confirmed term may be over already. Returns whether
    /// a record of one of the volumes is still on its way to the disk.
    fn forget_superseded_terms(&mut self, volumes: &[String]) -> bool {
        for volume in volumes {
            let term = Tenure::read(self.view.registers(), volume).map(|it| (it.writer, it.epoch));
            if self
                .volumes
                .begun
                .get(volume)
                .is_some_and(|(epoch, _)| term != Some((self.me, *epoch)))
            {
                self.volumes.begun.remove(volume);
            }
        }
        let mut keys = volumes.iter().map(|volume| Tenure::key(volume));
        keys.any(|key| self.records.are_on_their_way(key.kind, &(key.id..=key.id)))
    }

    fn holds_best_claim(&self, place: Place) -> bool {
        let standing = self.view.standing(place.service);
        standing.and_then(|standing| standing.best(place.slot)) == Some(self.me)
    }

    /// A term later than this slot's claim is on record, and no other claim goes with it: an operator took the volume over, or the
    /// other writer's slot is gone. Epochs must not fall, so the claim's is raised.
    fn follow_later_term(
        &mut self,
        place: Place,
        spec: &ServiceSpec,
        volumes: &[String],
        now: Now,
    ) {
        let records =
            volumes.iter().filter_map(|volume| Tenure::read(self.view.registers(), volume));
        let Some(latest) = records.max_by_key(|tenure| tenure.epoch) else { return };
        let Some(own) = self.tasks.slots().get(&place) else { return };
        if latest.epoch <= own.epoch.0 || !self.holds_best_claim(place) {
            return;
        }
        if !own.is_taken() {
            let epoch = Epoch(self.rising_number(now).max(latest.epoch + 1));
            self.tasks.hold(place, epoch, now.at, None);
        } else if spec.partition == Partition::Fenced && latest.writer != self.me {
            // No member grants it the lease again, so it would stay frozen.
            self.tasks.stop(place, now, "another host has taken its volume over", spec.stop_grace);
        }
    }

    /// A task of this node writes the volumes and has the best claim: that is recorded, whatever another network partition has
    /// recorded meanwhile, along with the standby hosts.
    fn keep_tenure(
        &mut self,
        place: Place,
        service: &Service,
        spec: &ServiceSpec,
        volumes: &[String],
        now: Now,
    ) {
        let Some(own) = self.tasks.slots().get(&place) else { return };
        let (epoch, Some(run)) = (own.epoch.0, own.run.as_ref()) else { return };
        let (mut before, mut group, mut asserts) = (Vec::new(), Vec::new(), false);
        for volume in volumes {
            let record = Tenure::read(self.view.registers(), volume);
            let is_mine =
                record.as_ref().is_some_and(|it| (it.writer, it.epoch) == (self.me, epoch));
            // A volume that the task does not mount joins the group by a promotion.
            if !is_mine && !may_mount(run, volume) {
                continue;
            }
            let mut tenure = Tenure::begin(record.as_ref(), volume, self.me, epoch, now.wall);
            match record.as_ref().filter(|_| !is_mine) {
                Some(own) if own.writer == self.me => {
                    tenure.lacks(own.epoch, Lack { writer: self.me, after: u64::MAX });
                }
                Some(other) => {
                    tenure.lacks(other.epoch, Lack { writer: other.writer, after: 0 });
                    tenure.whole.clear();
                }
                None => {}
            }
            tenure.set_group(volumes);
            asserts |= !is_mine;
            before.extend(record);
            group.push(tenure);
        }
        let Some(mut first) = group.first().cloned() else { return };
        // A host that is cut off does not know who has begun to write meanwhile.
        let leased = group.iter().all(|tenure| self.may_write(&tenure.volume, spec, now.at));
        // The other writer asserts its term too, until each has heard of the other's claim.
        let asserted = self.volumes.asserted.get(&first.volume);
        let too_soon = asserts && asserted.is_some_and(|at| now.at < *at + ASSERT_INTERVAL);
        if self.peers.is_settling() || self.records.busy() || !leased || too_soon {
            self.agenda.at(place.service, now.at + Millis(1_000));
            return;
        }
        first.whole = Tenure::in_sync(&group);
        let copies = self.copies_of(place, service, spec, &first, now);
        for tenure in &mut group {
            (tenure.whole, tenure.copies) = (&first.whole & &copies, copies.clone());
        }
        if group == before {
            return;
        }
        if asserts {
            self.volumes.asserted.insert(first.volume, now.at);
        }
        match self.draft_tenures(&group, now) {
            Ok(records) => self.records.push(Batch { records, origin: Origin::Own }),
            Err(error) => {
                self.warn_of_volume(format!("the writer of a volume was not recorded: {error}"))
            }
        }
    }

    /// The records of the volumes that are replicated together with this one; empty if it has no record.
    fn recorded_group(&self, volume: &str) -> Vec<Tenure> {
        let record = Tenure::read(self.view.registers(), volume);
        record.map(|tenure| tenure.group_records(self.view.registers())).unwrap_or_default()
    }

    /// This node's slots whose replication group has the volume.
    fn places_using<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = Place> + 'a {
        self.tasks.slots().keys().copied().filter(move |place| {
            let service = self.view.services().get(place.service);
            service.is_some_and(|it| it.volumes_of(place.slot).iter().any(|name| name == volume))
        })
    }

    /// This node's slot that owns the volume under this epoch.
    fn slot_of_term(&self, volume: &str, epoch: u64) -> Option<Place> {
        self.places_using(volume).find(|place| {
            let service = self.view.services().get(place.service);
            self.tasks.slots().get(place).is_some_and(|own| own.epoch.0 == epoch)
                && service.is_some_and(|service| !service.is_companion_slot(place.slot))
        })
    }

    /// Whether companions may use the volume on this host: the owner's slot here is the recorded writer, and is not leaving.
    pub(crate) fn is_volume_open(&self, volume: &str) -> bool {
        let tenure = Tenure::read(self.view.registers(), volume);
        let Some(tenure) = tenure.filter(|tenure| tenure.writer == self.me) else { return false };
        let Some(place) = self.slot_of_term(volume, tenure.epoch) else { return false };
        let Some(own) = self.tasks.slots().get(&place) else { return false };
        let spec = self.view.services().get(place.service).and_then(Service::active);
        let leased = spec.is_some_and(|spec| self.may_write(volume, spec, self.handled));
        let begun = self.volumes.begun.get(volume).is_some_and(|(epoch, _)| *epoch == tenure.epoch);
        let usable = (begun || own.is_taken()) && !self.is_used_by_removed_service(volume);
        leased && usable && !own.hands_over
    }

    /// Whether the slot's task may be stopped for a planned move. The content of the standby copies is verified first, so that this
    /// does not add to the downtime. The caller asks again at least every few seconds.
    pub(crate) fn prepare_move(&mut self, place: Place, now: Now) -> bool {
        let own = self.tasks.slots().get(&place).filter(|own| own.is_taken());
        let service = self.view.services().get(place.service);
        let volumes = service.map(|service| service.volumes_of(place.slot)).unwrap_or_default();
        let group = volumes.first().map(|volume| self.recorded_group(volume)).unwrap_or_default();
        let writes = |it: &&Tenure| it.writer == self.me && own.is_some() && !it.whole.is_empty();
        let Some(first) = group.first().filter(writes) else { return true };
        let (volume, at) = (first.volume.clone(), now.at);
        let new = PlannedMove { volume: volume.clone(), since: at, asked_at: at, verified: false };
        let planned = self.volumes.moves.entry(place).or_insert(new);
        (planned.volume, planned.asked_at) = (volume, at);
        self.volumes.stale = true;
        // Once more when it expires, so that a move that was called off is forgotten.
        self.agenda.at(place.service, at + MOVE_EXPIRY);
        planned.verified || at >= planned.since + VERIFICATION_TIMEOUT
    }

    /// The standbys that have everything written on this host. Empty while a container may be writing.
    pub(crate) fn standbys_with_final_changes(&self, volume: &str) -> BTreeSet<NodeId> {
        let first = names(&self.recorded_group(volume)).into_iter().next();
        let flushed = first.and_then(|first| self.volumes.flushed.get(&first));
        flushed.filter(|_| !self.written_volumes().contains(volume)).cloned().unwrap_or_default()
    }

    /// The replicated volumes.
    pub fn following(&self) -> Vec<TenureInfo> {
        let is_restoring = |tenure: &Tenure| {
            let mut group = tenure.group.iter().chain([&tenure.volume]);
            group.any(|volume| self.volumes.takeovers.contains_key(volume))
        };
        let view = |tenure: Tenure| TenureInfo {
            writer: self.node_name(tenure.writer),
            since: Wall(tenure.since_ms),
            copies: tenure.copies.iter().map(|id| (*id, self.node_name(*id))).collect(),
            restoring: is_restoring(&tenure),
            whole: tenure.whole,
            volume: tenure.volume,
        };
        let there = Tenure::all(self.view.registers()).filter(|tenure| !tenure.removed);
        let mut all: Vec<TenureInfo> = there.map(view).collect();
        all.sort_by(|one, other| one.volume.cmp(&other.volume));
        all
    }
}
