//! Turns the reports of the replication state machine into records.

use std::collections::BTreeSet;

use membership::id::TaskId;
use membership::record::{Key, Record};
use membership::time::Now;

use super::names;
use crate::desired::conflict_copies::Aside;
use crate::desired::tenures::Tenure;
use crate::io::command::{CommandError, Outcome, Refused, Reply, done, refused};
use crate::io::volumes::{News, Origin, Takeover};
use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::slot::short_text;

impl Node {
    pub(crate) fn volume_news(&mut self, news: News, now: Now) -> Outcome {
        let mut records = Vec::new();
        match news {
            News::Ready { volumes, epoch, task, after, origin } => {
                return self.begin_term(&volumes, (epoch, after), task, origin, now);
            }
            News::Waits { volume, epoch, why } => {
                if let Some(place) = self.slot_of_term(&volume, epoch)
                    && let Some(run) = self.tasks.run(place).filter(|run| run.is_ahead())
                {
                    self.tasks.wait_for(place, run.id(), "waiting for its data", &why, now);
                }
            }
            News::Copied { volume, epoch, to } => {
                let place = self.slot_of_term(&volume, epoch);
                let spec =
                    place.and_then(|place| self.view.services().get(place.service)?.active());
                // Without a slot there is no lease to show that the term is still current.
                let doubtful = self.peers.is_settling() || self.lacks_majority_for(&volume);
                if spec.map_or(doubtful, |spec| !self.may_write(&volume, spec, now.at)) {
                    let text = format!("this node does not hold the lease of volume {volume}");
                    return Err(refused(Refused::Conflict, text));
                }
                let mut group = self.recorded_group(&volume);
                group.retain(|tenure| tenure.writer == self.me && tenure.epoch == epoch);
                group.iter_mut().for_each(|tenure| tenure.whole = &to & &tenure.copies);
                records = self.draft_tenures(&group, now)?;
            }
            News::Flushed { volume, to, .. } => {
                self.volumes.flushed.insert(volume, to);
                self.volumes.stale = true;
            }
            News::Verified { volume, .. } => {
                for (place, planned) in
                    self.volumes.moves.iter_mut().filter(|it| it.1.volume == volume)
                {
                    planned.verified = true;
                    self.agenda.now([place.service]);
                }
            }
            News::Full { volume, member } => {
                self.volumes.full.insert((volume.clone(), member), now.at);
                let tenure = Tenure::read(self.view.registers(), &volume);
                let place = tenure.and_then(|it| self.slot_of_term(&volume, it.epoch));
                self.agenda.now(place.map(|place| place.service));
            }
            News::Aside { volume, kept } => {
                let key = Aside::key(self.me, &kept);
                if let Some(record) = self.view.registers().get(&key) {
                    let reply = if record.is_tombstone() { Reply::Dismissed } else { done() };
                    return Ok((records, reply));
                }
                let text = format!(
                    "volume {volume} had data on {} that no other host has: it is kept there as the conflict copy {kept} (shoal conflicts ls)",
                    self.node_name(self.me)
                );
                self.out.push(Effect::Notice(Notice::Conflict { text }));
                let aside = Aside { v: 1, of: volume, kept, host: self.me, since_ms: now.wall.0 };
                records.extend(self.draft(key.kind, key.id, Self::body(&aside)?, now)?);
            }
            News::RestoreFailed { volume, why } => {
                self.volumes.takeovers.remove(&volume);
                self.volumes.stale = true;
                self.warn_of_volume(format!("volume {volume} was not restored: {why}"));
            }
        }
        Ok((records, done()))
    }

    pub(super) fn warn_of_volume(&mut self, text: String) {
        self.out.push(Effect::Notice(Notice::Warning { text }));
    }

    pub(super) fn draft_tenures(
        &mut self,
        tenures: &[Tenure],
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let mut records = Vec::new();
        for tenure in tenures {
            let key = Tenure::key(&tenure.volume);
            records.extend(self.draft(key.kind, key.id, Some(tenure.stored()), now)?);
        }
        Ok(records)
    }

    /// Records this node as the writer of volumes whose data is here.
    fn begin_term(
        &mut self,
        volumes: &[String],
        (epoch, after): (u64, u64),
        task: Option<TaskId>,
        origin: Origin,
        now: Now,
    ) -> Outcome {
        let first = volumes.first().cloned().unwrap_or_default();
        let recorded = self.recorded_group(&first);
        let takeover = self.volumes.takeovers.get(&first).filter(|it| it.epoch == epoch);
        let takeover = takeover.map(|pending| pending.takeover.clone());
        let place = volumes.iter().find_map(|volume| self.slot_of_term(volume, epoch));
        let place = place
            .filter(|place| task.is_some() && self.tasks.run(*place).map(|run| run.id()) == task);
        let unchanged = recorded.first().map_or(0, |tenure| tenure.epoch) == after
            && (recorded.is_empty() || names(&recorded) == volumes);
        if !unchanged || place.is_none() && takeover.is_none() {
            let text = format!("this node is no longer to become the writer of volume {first}");
            return Err(refused(Refused::Conflict, text));
        }
        let service =
            place.and_then(|place| Some((self.view.services().get(place.service)?, place.slot)));
        let used =
            service.map_or_else(|| volumes.to_vec(), |(service, slot)| service.volumes_of(slot));
        let unused: Vec<String> = volumes.iter().filter(|it| !used.contains(it)).cloned().collect();
        let tenure = |volume: &String| {
            let before = recorded.iter().find(|tenure| tenure.volume == *volume);
            let mut tenure = Tenure::begin(before, volume, self.me, epoch, now.wall);
            tenure.continue_from(before, origin);
            tenure.set_group(if used.contains(volume) { &used } else { &unused });
            tenure
        };
        let tenures: Vec<Tenure> = volumes.iter().map(tenure).collect();
        let mut records = self.draft_tenures(&tenures, now)?;
        if let Some(Takeover::Restore { from, .. }) = takeover {
            let key = Aside::key(self.me, &from);
            if self.view.registers().get(&key).is_some_and(|record| !record.is_tombstone()) {
                records.extend(self.draft(key.kind, key.id, None, now)?);
            }
        }
        if let (Some(span), Some(before)) = (origin.lost, recorded.first()) {
            let writer = self.node_name(before.writer);
            let text = if self.view.members().holds_claims(before.writer) {
                format!(
                    "volume {first} was missing or outdated on {writer}: it continues from a copy that lacks up to {span}"
                )
            } else {
                format!("volume {first} continues as it was up to {span} before {writer} was lost")
            };
            self.volumes.lost.insert(first, (epoch, short_text(&text)));
            self.warn_of_volume(text);
        }
        Ok((records, Reply::Tenure { volumes: volumes.to_vec(), epoch, task }))
    }

    /// The term is on two disks: the task may start.
    pub(crate) fn tenure_begun(&mut self, volumes: &[String], epoch: u64, task: Option<TaskId>) {
        for volume in volumes {
            self.volumes.begun.extend(task.map(|task| (volume.clone(), (epoch, task))));
            let users: BTreeSet<_> = self.places_using(volume).map(|place| place.service).collect();
            self.agenda.now(users);
        }
    }
}

/// The registers that a report may write.
pub(crate) fn subject_of(news: &News) -> Vec<Key> {
    match news {
        News::Ready { volumes, .. } => volumes.iter().map(|volume| Tenure::key(volume)).collect(),
        _ => Vec::new(),
    }
}
