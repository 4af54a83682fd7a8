//! Derives this host's role for each replication group from the records and its own tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use membership::time::Millis;
use serde_json::Value;

use super::{may_mount, names};
use crate::desired::tenures::Tenure;
use crate::io::Effect;
use crate::io::volumes::{Begins, Duties, Duty, History, Labels, Member, Part};
use crate::node::Node;
use crate::slot::Place;

/// A new process does not know the volumes of removed services. For this long, it assumes that their stopping tasks have any volume.
const UNKNOWN_MOUNTS: Millis = Millis(120_000);

impl Node {
    /// Hands the duties to the state machine if they have changed.
    pub(crate) fn advance_volumes(&mut self) {
        let turned = Some(self.view.members_turned());
        let stale = std::mem::take(&mut self.volumes.stale) || self.volumes.seen != turned;
        if !stale || self.view.is_shared() {
            return;
        }
        if self.volumes.seen != turned {
            // A standby may have left for good, and a new member may be able to keep a copy.
            let own = self.tasks.slots().keys().map(|place| place.service);
            let written = own.filter(|id| {
                self.view.services().get(*id).is_some_and(|service| !service.tenures.is_empty())
            });
            self.agenda.now(written);
        }
        self.volumes.seen = turned;
        let tasks = &self.tasks;
        let is_here = |place: &Place| tasks.slots().contains_key(place) || tasks.is_going(*place);
        self.volumes.mounted.retain(|place, _| is_here(place));
        self.volumes.moves.retain(|place, it| is_here(place) && it.is_wanted(self.handled));
        self.cancel_outdated_takeovers();
        let duties = self.duties();
        let is_idle = |duty: &Duty| matches!(duty.part, Part::Writes { running: false, .. });
        self.volumes.flushed.retain(|volume, _| duties.get(volume).is_some_and(is_idle));
        if duties != *self.volumes.handed {
            self.volumes.handed = Arc::new(duties);
            self.out.push(Effect::Volumes(Arc::clone(&self.volumes.handed)));
        }
    }

    fn duties(&self) -> Duties {
        let mut duties = Duties::new();
        let written = self.written_volumes();
        for tenure in Tenure::all(self.view.registers()) {
            if tenure.removed {
                let duty =
                    Duty { removed: Some(tenure.epoch), ..new_duty(&tenure.volume, Part::Removed) };
                duties.insert(tenure.volume, duty);
                continue;
            }
            let group = tenure.group_records(self.view.registers());
            if group.first().is_some_and(|first| first.volume == tenure.volume) {
                duties.insert(tenure.volume, self.recorded_duty(&group, &written));
            }
        }
        let for_tasks = self.tasks.slots().keys().flat_map(|place| self.promotions_for(*place));
        for (volume, begins) in for_tasks.chain(self.takeovers()) {
            let part = Part::Begins(begins);
            let duty = match duties.remove(&volume) {
                Some(recorded) => Duty { part, ..recorded },
                None => new_duty(&volume, part),
            };
            duties.insert(volume, duty);
        }
        duties
    }

    /// `group` is not empty, and its records agree on the writer and the term.
    fn recorded_duty(&self, group: &[Tenure], written: &BTreeSet<String>) -> Duty {
        let (first, in_sync) = (&group[0], Tenure::in_sync(group));
        let running = group.iter().any(|tenure| written.contains(&tenure.volume));
        let copied = in_sync.iter().any(|member| *member != first.writer);
        let part = if first.writer == self.me {
            let moving = self.volumes.moves.values().any(|it| it.volume == first.volume);
            Part::Writes { copies: first.copies.clone(), in_sync, running, moving }
        } else if running {
            Part::InUse
        } else if first.copies.contains(&self.me) {
            Part::Keeps { writer: first.writer }
        } else {
            Part::Rests { redundant: copied || first.copies.is_empty() }
        };
        let member =
            |tenure: &Tenure| Member { name: tenure.volume.clone(), history: tenure.history() };
        let volumes = group.iter().map(member).collect();
        Duty { volumes, epoch: first.epoch, part, copied, removed: None }
    }

    /// The volumes that a container on this host has, or may get at any moment.
    pub(super) fn written_volumes(&self) -> BTreeSet<String> {
        let running = self.tasks.slots().iter().filter(|(_, own)| {
            own.waits_for.is_some() || own.runs().any(|run| !run.is_ahead()) || !own.lacks_volume
        });
        let stopping = self.tasks.stopping().values().map(|task| task.place);
        let places = running.map(|(place, _)| *place).chain(stopping);
        let volumes = |place: Place| match self.view.services().get(place.service) {
            Some(service) => service.volumes_of(place.slot),
            None => self.volumes.mounted.get(&place).cloned().unwrap_or_default(),
        };
        places.flat_map(volumes).collect()
    }

    /// Whether a task of a removed service that may have the volume is still stopping here.
    pub(super) fn is_used_by_removed_service(&self, volume: &str) -> bool {
        let unknown = self.handled < self.started.at + UNKNOWN_MOUNTS;
        self.tasks.stopping().values().any(|task| {
            let mounted = self.volumes.mounted.get(&task.place);
            self.view.services().get(task.place.service).is_none()
                && mounted.map_or(unknown, |volumes| volumes.iter().any(|it| it == volume))
        })
    }

    /// The promotions that a slot's task needs, by the first volume of each recorded group. Volumes with different histories are
    /// fetched separately.
    fn promotions_for(&self, place: Place) -> BTreeMap<String, Begins> {
        let mut promotions = BTreeMap::new();
        let service = self.view.services().get(place.service);
        let Some(service) = service.filter(|it| !it.is_companion_slot(place.slot)) else {
            return promotions;
        };
        let (Some(spec), Some(own)) = (service.active(), self.tasks.slots().get(&place)) else {
            return promotions;
        };
        let stopping = own.waits_for.is_some() || self.tasks.is_going(place);
        let Some(run) = own.run.as_ref().filter(|_| !stopping) else { return promotions };
        let (epoch, task) = (own.epoch.0, run.id());
        for volume in service.volumes_of(place.slot) {
            let record = Tenure::read(self.view.registers(), &volume);
            let needed = if run.is_ahead() {
                self.volumes.begun.get(&volume) != Some(&(epoch, task))
            } else {
                // A volume that has joined the group of a running task, for a companion or for the next task.
                let is_mine = |it: &Tenure| (it.writer, it.epoch) == (self.me, epoch);
                !record.as_ref().is_some_and(is_mine)
                    && !may_mount(run, &volume)
                    && self.holds_best_claim(place)
            };
            // With the lease, nothing newer can be written elsewhere.
            if !needed
                || !self.may_write(&volume, spec, self.handled)
                || record.as_ref().is_some_and(|record| record.epoch > epoch)
                || self.is_used_by_removed_service(&volume)
            {
                continue;
            }
            let group =
                record.map(|it| it.group_records(self.view.registers())).unwrap_or_default();
            let labels = mount_labels(&service.task_template, &volume);
            let begins =
                Begins { task: Some(task), labels, ..self.begins(&group, Some(place), epoch) };
            promotions.insert(names(&group).into_iter().next().unwrap_or(volume), begins);
        }
        promotions
    }

    /// `group` is empty for a volume without a record. Any member may have data of that.
    pub(super) fn begins(&self, group: &[Tenure], place: Option<Place>, epoch: u64) -> Begins {
        let members = self.view.members();
        let last = group.first().map(|tenure| tenure.writer);
        let reached = |id: &NodeId| *id != self.me && members.holds_claims(*id);
        let mut ask: BTreeSet<NodeId> =
            group.iter().flat_map(|it| &it.copies | &it.whole).collect();
        let is_down = |id: &NodeId| {
            *id != self.me && !reached(id) && members.get(*id).is_some_and(|it| it.belongs())
        };
        let suspects = ask.iter().copied().chain(last).filter(is_down).collect();
        match place.filter(|_| last.is_some()) {
            Some(place) => ask.extend(self.may_have_kept(place, &ask)),
            None => ask.extend(members.other_live(self.me)),
        }
        let has_engine = |id: &NodeId| {
            let profile = members.get(*id).and_then(|known| known.profile.as_ref());
            profile.is_some_and(|profile| profile.runtime == "docker")
        };
        ask.retain(|id| reached(id) && has_engine(id));
        let reached = last.as_ref().is_some_and(reached);
        Begins {
            epoch,
            task: None,
            last,
            reached,
            ask,
            suspects,
            takeover: None,
            labels: Labels::new(),
        }
    }
}

fn new_duty(volume: &str, part: Part) -> Duty {
    let volumes = vec![Member { name: volume.to_owned(), history: History::default() }];
    Duty { volumes, epoch: 0, part, copied: false, removed: None }
}

/// The labels that the engine would give the volume if the task created it.
fn mount_labels(template: &Value, volume: &str) -> Labels {
    let mut mounts = template["ContainerSpec"]["Mounts"].as_array().into_iter().flatten();
    let mount = mounts
        .find(|mount| super::may_expand_to(mount["Source"].as_str().unwrap_or_default(), volume));
    let labels = mount.and_then(|mount| mount["VolumeOptions"]["Labels"].as_object());
    let text = |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
    [(volume.to_owned(), labels.into_iter().flatten().filter_map(text).collect())].into()
}
