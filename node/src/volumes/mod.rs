//! Whose is a volume, and who keeps copies? Only of volumes whose data follows their replica.
//!
//! A slot with such a volume is taken only by a host that has the data ([`Tenure`]). Before its task starts, the driver sees that
//! the newest data is there, and this node is written down as the one that writes it. Whoever wrote it before and is alive has
//! stopped by then and gives the last difference, so a planned move loses nothing.
//!
//! ```text
//! claim ──> lent by the members ──> Begins (driver: fetch the newest) ──> Ready ──> tenure on two disks ──> task starts ──> Writes (driver: serve copies)
//! ```

mod copies;
mod leases;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use membership::record::Record;
use membership::time::{Instant, Millis, Now, Wall};

use crate::desired::conflict_copies::Aside;
use crate::desired::services::Service;
use crate::desired::tenures::{Lack, Tenure};
use crate::io::answers::TenureInfo;
use crate::io::command::{Outcome, Refused, Reply, done, refused};
use crate::io::volumes::{Begins, Duties, Duty, Lost, News, Part};
use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::slot::{Place, Slot, short_text};
use crate::spec::ServiceSpec;
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::Run;
use crate::volumes::leases::Lending;

/// Two that both write a volume do not write that down more often than this.
const AGAIN: Millis = Millis(2_000);
/// Members of an older version would start a task with an empty volume of that name.
pub(crate) const SINCE_PROTOCOL: u16 = 7;

/// What a node remembers of this. Losing it costs the time in which the driver says it again.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    /// What the driver was told last.
    handed: Arc<Duties>,
    /// Something that duties are made from may have changed.
    stale: bool,
    /// When members had changed last, when duties were made.
    seen: Option<Instant>,
    /// The tenures of this process that are on two disks: a task may write.
    begun: BTreeMap<String, u64>,
    /// What may be missing of the data that was taken over, in words; by the tenure.
    lost: BTreeMap<String, (u64, String)>,
    /// When it was written down last that this node writes a volume, where something else was.
    asserted: BTreeMap<String, Instant>,
    /// An operator said to go on from what is here.
    anyway: BTreeSet<String>,
    /// Members that had no room for a copy of what is written here, and when they said so.
    full: BTreeMap<(String, NodeId), Instant>,
    lending: Lending,
}

impl Volumes {
    pub(crate) fn at_start() -> Self {
        Self { stale: true, ..Self::default() }
    }

    /// Something that this room goes by may have changed.
    pub(crate) fn note_change(&mut self) {
        self.stale = true;
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.lending.wake
    }
}

impl Node {
    /// Holds back what has no data yet, and sees that copies are kept of what is written here.
    pub(crate) fn see_to_volumes(&mut self, service: &Service, spec: &ServiceSpec, now: Now) {
        if spec.follows.is_none() {
            return;
        }
        self.volumes.stale = true;
        for place in self.tasks.places(service.id) {
            let Some(volume) = service.volume_of(place.slot) else { continue };
            let goes = self.tasks.is_going(place);
            let Some(own) = self.tasks.slots().get(&place) else { continue };
            let epoch = own.epoch.0;
            let lacks = goes || self.volumes.begun.get(&volume) != Some(&epoch);
            let waits = own.run.as_ref().filter(|run| lacks && run.is_ahead());
            let waits = waits.map(Run::id).filter(|_| !goes);
            let lost = self.volumes.lost.get(&volume).filter(|(of, _)| *of == epoch);
            let remark = lost.map(|(_, text)| text.clone());
            let writes = own.run.as_ref().is_some_and(|run| !run.is_ahead());
            self.tasks.edit(place, Edit::Volume { lacks, remark });
            if let Some(task) = waits.filter(|_| !self.may_write(&volume, spec, now.at)) {
                let why = format!("until it is certain that no other host writes volume {volume}");
                self.tasks.wait_for(place, task, "waiting for its data", &why, now);
            }
            if writes
                && self.view.standing(service.id).and_then(|s| s.best(place.slot)) == Some(self.me)
            {
                self.keep_tenure(place, service, spec, &volume, now);
            }
        }
    }

    /// A task of this node writes the volume, and nobody has a better claim: so it is written down, whatever another part of
    /// the cluster wrote meanwhile; and who is to keep copies.
    fn keep_tenure(
        &mut self,
        place: Place,
        service: &Service,
        spec: &ServiceSpec,
        volume: &str,
        now: Now,
    ) {
        let Some(epoch) = self.tasks.slots().get(&place).map(|own| own.epoch.0) else { return };
        // Who is cut off does not know who began to write it meanwhile.
        if self.peers.is_settling() || self.records.busy() || !self.may_write(volume, spec, now.at)
        {
            self.look_again_soon(place, now);
            return;
        }
        let present = Tenure::read(self.view.registers(), volume);
        let mine = present.filter(|tenure| tenure.writer == self.me && tenure.epoch == epoch);
        let asserted = mine.is_none();
        if asserted && self.volumes.asserted.get(volume).is_some_and(|at| now.at < *at + AGAIN) {
            // The other one says the same until each has heard of the other's claim.
            self.look_again_soon(place, now);
            return;
        }
        let tenure = mine.unwrap_or_else(|| {
            let mut tenure = self.new_tenure(volume, epoch, None, now);
            // What another host wrote, and wrote down, is not in what this one goes on with.
            let other = Tenure::read(self.view.registers(), volume);
            if let Some(other) = other.filter(|other| other.writer != self.me) {
                tenure.lacks(other.epoch, Lack { writer: other.writer, after: 0 });
            }
            tenure
        });
        let copies = self.copies_of(place, service, spec, &tenure, now);
        let whole: BTreeSet<NodeId> = tenure.whole.intersection(&copies).copied().collect();
        if asserted || copies != tenure.copies || whole != tenure.whole {
            let tenure = Tenure { copies, whole, ..tenure };
            if asserted {
                self.volumes.asserted.insert(volume.to_owned(), now.at);
            }
            self.write_own_bytes(Tenure::key(volume), tenure.stored(), now);
        }
    }

    /// `after`: what this one goes on from. Whoever had all of that is no more than the last seconds behind now.
    fn new_tenure(&self, volume: &str, epoch: u64, after: Option<Tenure>, now: Now) -> Tenure {
        let whole = after.map(|tenure| tenure.whole).unwrap_or_default();
        let present = Tenure::read(self.view.registers(), volume);
        let mut lacks = present.as_ref().map(|tenure| tenure.lacks.clone()).unwrap_or_default();
        lacks.remove(&epoch);
        let knows = Tenure::known_after(present.as_ref(), epoch);
        let copies = present.map(|tenure| tenure.copies).unwrap_or_default();
        let others = |nodes: BTreeSet<NodeId>| -> BTreeSet<NodeId> {
            nodes.into_iter().filter(|node| *node != self.me).collect()
        };
        Tenure {
            v: 1,
            volume: volume.to_owned(),
            writer: self.me,
            epoch,
            since_ms: now.wall.0,
            copies: others(copies.union(&whole).copied().collect()),
            whole: others(whole),
            lacks,
            knows,
            removed: false,
        }
    }

    /// Tells the driver what to do, where that has changed.
    pub(crate) fn advance_volumes(&mut self) {
        let turned = Some(self.view.members_turned());
        let stale = std::mem::take(&mut self.volumes.stale) || self.volumes.seen != turned;
        if !stale || self.view.is_shared() {
            return;
        }
        if self.volumes.seen != turned {
            // Who keeps copies may have gone for good, and who can keep some may have come.
            let own = self.tasks.slots().keys().map(|place| place.service);
            let written = own.filter(|id| {
                self.view.services().get(*id).is_some_and(|service| !service.tenures.is_empty())
            });
            self.agenda.now(written);
        }
        self.volumes.seen = turned;
        let duties = self.duties();
        if duties != *self.volumes.handed {
            self.volumes.handed = Arc::new(duties);
            self.out.push(Effect::Volumes(Arc::clone(&self.volumes.handed)));
        }
    }

    fn duties(&self) -> Duties {
        let mut duties = Duties::new();
        for tenure in Tenure::all(self.view.registers()) {
            let writer = tenure.writer;
            let own = tenure.lacks.iter().filter(|(_, lack)| lack.writer == self.me);
            let lacks = own.map(|(epoch, lack)| (*epoch, lack.after)).collect();
            let copied = tenure.whole.iter().any(|member| *member != writer);
            let part = if tenure.removed {
                Part::Removed
            } else if writer == self.me {
                let running = self.writes_volume(&tenure.volume);
                Part::Writes { copies: tenure.copies, running }
            } else if self.writes_volume(&tenure.volume) {
                // A container that has to stop, or a start that was called off and may still be carried out: until it is gone
                // no copy can come to where it writes, and what it wrote is to be set aside.
                Part::Writes { copies: BTreeSet::new(), running: true }
            } else if tenure.copies.contains(&self.me) {
                Part::Keeps { writer }
            } else {
                Part::Rests { writer }
            };
            duties.insert(
                tenure.volume,
                Duty { epoch: tenure.epoch, part, lacks, knows: tenure.knows, copied },
            );
        }
        for (place, own) in self.tasks.slots().iter().filter(|(_, own)| own.lacks_volume) {
            let Some(service) = self.view.services().get(place.service) else { continue };
            let Some((volume, spec)) = service.volume_of(place.slot).zip(service.active()) else {
                continue;
            };
            // Nothing newer can be written from then on: what is found is the newest.
            if !self.may_write(&volume, spec, self.handled) {
                continue;
            }
            // What is being stopped here writes still.
            let Some(run) = own.run.as_ref().filter(|run| run.is_ahead()) else { continue };
            if own.waits_for.is_none() && !self.tasks.is_going(*place) {
                let part = Part::Begins(self.begins(&volume, *place, own.epoch.0, run));
                let duty = match duties.remove(&volume) {
                    Some(before) => Duty { part, ..before },
                    None => Duty::of_a_new_volume(part),
                };
                duties.insert(volume, duty);
            }
        }
        duties
    }

    /// A container here has the volume, or may get it any moment.
    fn writes_volume(&self, volume: &str) -> bool {
        let running = self.tasks.slots().iter().filter(|(_, own)| {
            own.waits_for.is_some() || own.runs().any(|run| !run.is_ahead()) || !own.lacks_volume
        });
        let places = running.map(|(place, _)| *place);
        let leaving = self.tasks.stopping().values().map(|task| task.place);
        places.chain(leaving).any(|place| {
            let service = self.view.services().get(place.service);
            service.and_then(|service| service.volume_of(place.slot)).as_deref() == Some(volume)
        })
    }

    fn begins(&self, volume: &str, place: Place, epoch: u64, run: &Run) -> Begins {
        let tenure = Tenure::read(self.view.registers(), volume);
        let last = tenure.as_ref().map(|tenure| tenure.writer);
        let reached = |id: &NodeId| *id != self.me && self.view.members().holds_claims(*id);
        let keeps = tenure.map(|tenure| &tenure.copies | &tenure.whole).unwrap_or_default();
        let mut ask: BTreeSet<NodeId> = keeps.into_iter().filter(reached).collect();
        ask.extend(self.may_have_kept(place, &ask));
        Begins {
            epoch,
            task: run.id(),
            last,
            reached: last.as_ref().is_some_and(reached),
            ask,
            anyway: self.volumes.anyway.contains(volume),
        }
    }

    /// Where this node holds a slot with such a volume, under this epoch.
    fn place_of_volume(&self, volume: &str, epoch: u64) -> Option<Place> {
        let mut own = self.tasks.slots().iter();
        let named = |place: &Place| {
            let service = self.view.services().get(place.service);
            service.and_then(|service| service.volume_of(place.slot)).as_deref() == Some(volume)
        };
        own.find(|(place, own)| own.epoch.0 == epoch && named(place)).map(|(place, _)| *place)
    }

    /// What the driver says.
    pub(crate) fn volume_news(&mut self, news: News, now: Now) -> Outcome {
        let records: Option<Record> = match news {
            News::Ready { volume, epoch, lost } => return self.ready(volume, epoch, lost, now),
            News::Waits { volume, epoch, why } => {
                if let Some(place) = self.place_of_volume(&volume, epoch)
                    && let Some(task) =
                        self.tasks.slots().get(&place).and_then(|h| Some(h.run.as_ref()?.id()))
                {
                    self.tasks.wait_for(place, task, "waiting for its data", &why, now);
                }
                None
            }
            News::Copied { volume, epoch, to } => {
                let tenure = Tenure::read(self.view.registers(), &volume);
                let mine = tenure.filter(|it| it.writer == self.me && it.epoch == epoch);
                let place = self.place_of_volume(&volume, epoch);
                let spec =
                    place.and_then(|place| self.view.services().get(place.service)?.active());
                if spec.is_some_and(|spec| !self.may_write(&volume, spec, now.at)) {
                    let text = format!("volume {volume} is not lent to this node at the moment");
                    return Err(refused(Refused::Conflict, text));
                }
                mine.and_then(|tenure| {
                    let whole = to.intersection(&tenure.copies).copied().collect();
                    let key = Tenure::key(&volume);
                    let body = Tenure { whole, ..tenure }.stored();
                    self.draft(key.kind, key.id, Some(body), now).ok().flatten()
                })
            }
            News::Full { volume, member } => {
                self.volumes.full.insert((volume.clone(), member), now.at);
                let tenure = Tenure::read(self.view.registers(), &volume);
                if let Some(place) = tenure.and_then(|it| self.place_of_volume(&volume, it.epoch)) {
                    self.agenda.now([place.service]);
                }
                None
            }
            News::Aside { volume, kept } => {
                let text = format!(
                    "{} had written to volume {volume} what no other host has: it is kept there as volume {kept}, until it is dismissed (shoal conflicts ls)",
                    self.node_name(self.me)
                );
                self.out.push(Effect::Notice(Notice::Conflict { text }));
                let key = Aside::key(self.me, &kept);
                let aside = Aside { v: 1, of: volume, kept, host: self.me, since_ms: now.wall.0 };
                self.draft(key.kind, key.id, Self::body(&aside)?, now)?
            }
        };
        Ok((records.into_iter().collect(), done()))
    }

    /// The data for a task is here: this node is written down as the one that writes it.
    fn ready(&mut self, volume: String, epoch: u64, lost: Option<Lost>, now: Now) -> Outcome {
        if self.place_of_volume(&volume, epoch).is_none() {
            let text = format!("no task of this node is to write volume {volume} any more");
            return Err(refused(Refused::Conflict, text));
        }
        let key = Tenure::key(&volume);
        let before = Tenure::read(self.view.registers(), &volume);
        if let (Some(lost), Some(before)) = (lost, &before) {
            let (span, writer) = (lost.span, self.node_name(before.writer));
            let text = if before.writer == self.me {
                format!(
                    "volume {volume} was missing or old on {writer}: it goes on from a copy, which lacks up to {span}"
                )
            } else {
                format!("volume {volume} goes on as it was up to {span} before {writer} was lost")
            };
            self.out.push(Effect::Notice(Notice::Warning { text: text.clone() }));
            self.volumes.lost.insert(volume.clone(), (epoch, short_text(&text)));
        }
        self.volumes.anyway.remove(&volume);
        let after = before.map(|mut tenure| {
            // It has given the last difference, and has as much as this node.
            let gave = lost.is_none() && tenure.writer != self.me;
            tenure.whole.extend(gave.then_some(tenure.writer));
            tenure
        });
        let tenure = match after {
            Some(tenure) if tenure.writer == self.me && tenure.epoch == epoch => tenure,
            after => {
                let before = after.as_ref().map(|tenure| (tenure.epoch, tenure.writer));
                let mut tenure = self.new_tenure(&volume, epoch, after, now);
                if let (Some((before, writer)), Some(lost)) = (before, lost) {
                    let after = if lost.epoch == before { lost.round } else { 0 };
                    tenure.lacks(before, Lack { writer, after });
                }
                tenure
            }
        };
        let record = self.draft(key.kind, key.id, Some(tenure.stored()), now)?;
        Ok((record.into_iter().collect(), Reply::Tenure { volume, epoch }))
    }

    /// It is on two disks: the task may start.
    pub(crate) fn tenure_begun(&mut self, volume: &str, epoch: u64) {
        self.volumes.begun.insert(volume.to_owned(), epoch);
        if let Some(place) = self.place_of_volume(volume, epoch) {
            self.agenda.now([place.service]);
        }
    }

    /// An operator goes on from the copy on this node.
    pub(crate) fn take_volume(&mut self, name: &str, now: Now) -> Outcome {
        let Some(mut tenure) = Tenure::read(self.view.registers(), name) else {
            let text = format!("get {name}: no such volume whose data follows a replica");
            return Err(refused(Refused::NotFound, text));
        };
        let of_volume = |service: &&Service| {
            let mut slots = service.tenures.iter();
            slots.any(|(_, tenure)| tenure.volume == name)
        };
        let mut runs = self.view.services().iter().filter(of_volume).filter_map(|service| {
            let (slot, _) = service.tenures.iter().find(|(_, tenure)| tenure.volume == name)?;
            self.view.standing(service.id)?.best(Slot::Index(*slot))
        });
        let written_there = runs.any(|node| node == tenure.writer && node != self.me);
        drop(runs);
        if written_there {
            let text = format!(
                "volume {name} is written on {}, which can be reached: nothing was changed. To move it, drain that node",
                self.node_name(tenure.writer)
            );
            return Err(refused(Refused::Conflict, text));
        }
        self.volumes.anyway.insert(name.to_owned());
        self.volumes.stale = true;
        // Its slot may be taken here then, however old the copy is.
        tenure.copies.insert(self.me);
        tenure.whole.insert(self.me);
        let key = Tenure::key(name);
        let record = self.draft(key.kind, key.id, Some(tenure.stored()), now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// Whether companions may use the volume on this host: an owner's slot here is the recorded writer, and is not leaving.
    pub(crate) fn is_volume_open(&self, volume: &str) -> bool {
        let tenure = Tenure::read(self.view.registers(), volume);
        let Some(tenure) = tenure.filter(|tenure| tenure.writer == self.me) else { return false };
        let Some(place) = self.place_of_volume(volume, tenure.epoch) else { return false };
        let Some(own) = self.tasks.slots().get(&place) else { return false };
        let service = self.view.services().get(place.service).filter(|it| !it.is_companion());
        let leased = service
            .and_then(Service::active)
            .is_some_and(|spec| self.may_write(volume, spec, self.handled));
        let begun = own.is_taken() || self.volumes.begun.get(volume) == Some(&tenure.epoch);
        leased && begun && !own.hands_over
    }

    /// Whether the task of this slot may be stopped for a planned move.
    pub(crate) fn prepare_move(&mut self, _place: Place, _now: Now) -> bool {
        true
    }

    /// Volumes whose data follows a replica.
    pub fn following(&self) -> Vec<TenureInfo> {
        let view = |tenure: Tenure| TenureInfo {
            writer: self.node_name(tenure.writer),
            since: Wall(tenure.since_ms),
            copies: tenure.copies.iter().map(|id| (*id, self.node_name(*id))).collect(),
            whole: tenure.whole,
            restoring: self.volumes.anyway.contains(&tenure.volume),
            volume: tenure.volume,
        };
        let there = Tenure::all(self.view.registers()).filter(|tenure| !tenure.removed);
        let mut all: Vec<TenureInfo> = there.map(view).collect();
        all.sort_by(|one, other| one.volume.cmp(&other.volume));
        all
    }

    fn look_again_soon(&mut self, place: Place, now: Now) {
        self.agenda.at(place.service, now.at + Millis(1_000));
    }
}

/// The register that a piece of news may write.
pub(crate) fn subject_of(news: &News) -> Option<membership::record::Key> {
    match news {
        News::Ready { volume, .. } => Some(Tenure::key(volume)),
        News::Waits { .. } | News::Copied { .. } | News::Full { .. } | News::Aside { .. } => None,
    }
}
