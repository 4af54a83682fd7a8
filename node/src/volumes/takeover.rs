//! `volume take` and `volume promote`: an operator makes this host the writer of a volume, whether or not a task waits for it.

use membership::time::Now;

use super::names;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::io::command::{CommandErrorKind, Outcome, done, refused};
use crate::io::volumes::{PromotionRequest, Takeover};
use crate::node::Node;
use crate::slot::Slot;
use crate::spec::Partition;

/// A takeover whose data is not in place yet. It is lost with the process, and then has changed nothing in the records.
#[derive(Debug)]
pub(super) struct PendingTakeover {
    pub(super) epoch: u64,
    /// The epoch of the recorded term when the takeover was requested.
    after: u64,
    pub(super) takeover: Takeover,
}

impl Node {
    /// Starts a takeover. `from` names a local volume whose content replaces the volume's.
    pub(crate) fn take_volume(&mut self, name: &str, from: Option<String>, now: Now) -> Outcome {
        let group = self.recorded_group(name);
        if group.is_empty() && from.is_none() && self.slots_using(name).next().is_none() {
            let text = format!("get {name}: no such replicated volume");
            return Err(refused(CommandErrorKind::NotFound, text));
        }
        if let Some(obstacle) = self.takeover_obstacle(name) {
            return Err(refused(
                CommandErrorKind::Conflict,
                format!("{obstacle}. Nothing was changed"),
            ));
        }
        let first = names(&group).into_iter().next().unwrap_or_else(|| name.to_owned());
        let restoring = |pending: &PendingTakeover| pending.takeover != Takeover::Local;
        if self.volumes.takeovers.get(&first).is_some_and(restoring) {
            let text = format!("volume {name} is being restored already. Nothing was changed");
            return Err(refused(CommandErrorKind::Conflict, text));
        }
        let after = group.first().map_or(0, |term| term.epoch);
        let epoch = self.next_monotonic_number(now).max(after + 1);
        let takeover = from
            .map_or(Takeover::Local, |from| Takeover::Restore { volume: name.to_owned(), from });
        self.volumes.takeovers.insert(first, PendingTakeover { epoch, after, takeover });
        self.volumes.stale = true;
        Ok((Vec::new(), done()))
    }

    /// The slots whose replication group has the volume. A service without replicas counts with its first slot.
    fn slots_using<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = (&'a Service, Slot)> {
        self.view.services().iter().flat_map(move |service| {
            let replicas = service
                .active()
                .filter(|spec| spec.replication.is_some())
                .map_or(0, |it| it.replicas.max(1));
            let slots = (1..=replicas).map(Slot::Index);
            let uses = move |slot: &Slot| service.volumes_of(*slot).iter().any(|it| it == volume);
            slots.filter(uses).map(move |slot| (service, slot))
        })
    }

    /// Returns the reason, if any, why the volume must not be taken over now.
    fn takeover_obstacle(&self, volume: &str) -> Option<String> {
        if self.written_volumes().contains(volume) {
            return Some(format!(
                "a task on this node is using volume {volume}: scale its service to 0 first"
            ));
        }
        let writer = WriterTerm::read(self.view.registers(), volume).map(|term| term.writer);
        for (service, slot) in self.slots_using(volume) {
            let best = self.view.occupancy(service.id).and_then(|occupancy| occupancy.best(slot));
            if let Some(writer) =
                writer.filter(|writer| best == Some(*writer) && *writer != self.me)
            {
                return Some(format!(
                    "volume {volume} is written on {}, which can be reached: drain that node to move it, or scale service {} to 0 to replace its data",
                    self.node_name(writer),
                    service.name()
                ));
            }
        }
        self.lacks_majority_for(volume).then(|| {
            format!(
                "volume {volume} is fenced and this node reaches no majority, so another host may be writing it: remove the lost hosts with docker node rm first"
            )
        })
    }

    pub(super) fn lacks_majority_for(&self, volume: &str) -> bool {
        let is_fenced = |service: &Service| {
            service.active().is_some_and(|spec| spec.partition == Partition::Fenced)
        };
        !self.view.members().has_majority()
            && self.slots_using(volume).any(|(service, _)| is_fenced(service))
    }

    /// Cancels takeovers whose preconditions no longer hold.
    pub(super) fn cancel_outdated_takeovers(&mut self) {
        for (volume, pending) in std::mem::take(&mut self.volumes.takeovers) {
            let epoch = WriterTerm::read(self.view.registers(), &volume).map_or(0, |it| it.epoch);
            if epoch == pending.after && self.takeover_obstacle(&volume).is_none() {
                self.volumes.takeovers.insert(volume, pending);
            } else if epoch != pending.epoch {
                self.warn_of_volume(format!(
                    "the takeover of volume {volume} is cancelled: it is in use again"
                ));
            }
        }
    }

    pub(super) fn takeovers(&self) -> impl Iterator<Item = (String, PromotionRequest)> {
        self.volumes.takeovers.iter().map(|(volume, pending)| {
            let promotion =
                self.promotion_params(&self.recorded_group(volume), None, pending.epoch);
            (
                volume.clone(),
                PromotionRequest { takeover: Some(pending.takeover.clone()), ..promotion },
            )
        })
    }
}
