//! `volume force-promote` and `volume promote`: an operator makes this host the writer of a volume, whether or not a task waits for it.

use membership::time::Now;
use shoal_model::io::command::{Outcome, conflict, done, not_found};
use shoal_model::io::volumes::{PromotionRequest, Takeover};
use shoal_model::slot::Slot;
use shoal_model::spec::volumes::{is_partial_copy, refuse_partial_copy};

use super::names;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::tasks::Tasks;
use crate::view::View;
use crate::volumes::assignments::promotion_params;
use crate::volumes::fencing::needs_lease;
use crate::volumes::{VolumeReconciler, Volumes, recorded_bundle};

/// A takeover whose data is not in place yet. It is lost with the process, and then has changed nothing in the records.
#[derive(Debug)]
pub(super) struct PendingTakeover {
    pub(super) epoch: u64,
    /// The epoch of the recorded term when the takeover was requested.
    after: u64,
    /// `None` for a failover, which follows the same rules as a task's.
    pub(super) takeover: Option<Takeover>,
}

impl Volumes {
    /// Returns the reason, if any, why the volume must not be taken over now.
    fn takeover_obstacle(&self, env: &Env, tasks: &Tasks, volume: &str) -> Option<String> {
        if self.written_volumes(&env.view, tasks).contains(volume) {
            return Some(format!(
                "a task on this node is using volume {volume}: scale its service to 0 first"
            ));
        }
        let writer = env.view.writer_terms().get(volume).map(|term| term.writer);
        for (service, slot) in slots_using(&env.view, volume) {
            // The recorded writer is still at work if it has the winning claim on a slot that uses the volume.
            let best = env.view.occupancy(service.id).and_then(|occupancy| occupancy.best(slot));
            if let Some(writer) = writer.filter(|writer| best == Some(*writer) && *writer != env.me)
            {
                return Some(format!(
                    "volume {volume} is written on {}, which can be reached: drain that node to move it, or scale service {} to 0 to replace its data",
                    env.view.node_name(writer),
                    service.name()
                ));
            }
        }
        lacks_majority_for(&env.view, volume).then(|| {
            format!(
                "volume {volume} is fenced and this node cannot reach a majority, so another host may be writing it: bring the other hosts back, or remove them with `shoal node rm` if they are gone for good"
            )
        })
    }

    /// Cancels takeovers whose preconditions no longer hold.
    pub(super) fn cancel_outdated_takeovers(&mut self, env: &mut Env, tasks: &Tasks) {
        for (volume, pending) in std::mem::take(&mut self.takeovers) {
            let epoch = env.view.writer_terms().get(&volume).map_or(0, |term| term.epoch);
            if epoch == pending.after && self.takeover_obstacle(env, tasks, &volume).is_none() {
                self.takeovers.insert(volume, pending);
            } else if epoch != pending.epoch && pending.takeover.is_some() {
                // Only an operator's takeover is reported, and one whose own epoch is recorded has succeeded.
                env.warn(format!(
                    "the takeover of volume {volume} is cancelled: it is in use again"
                ));
            }
        }
    }

    pub(super) fn takeovers(&self, env: &Env) -> impl Iterator<Item = (String, PromotionRequest)> {
        self.takeovers.iter().map(|(volume, pending)| {
            let promotion =
                promotion_params(env, &recorded_bundle(&env.view, volume), None, pending.epoch);
            (volume.clone(), PromotionRequest { takeover: pending.takeover.clone(), ..promotion })
        })
    }
}

impl VolumeReconciler<'_> {
    /// Starts a takeover. `from` names a local volume whose content replaces the volume's.
    pub(crate) fn take_volume(&mut self, name: &str, from: Option<String>, now: Now) -> Outcome {
        if let Some(partial) = from.as_deref().filter(|from| is_partial_copy(from)) {
            return Err(conflict(refuse_partial_copy(partial)));
        }
        let bundle = recorded_bundle(&self.env.view, name);
        if bundle.is_empty() && from.is_none() && slots_using(&self.env.view, name).next().is_none()
        {
            let text = format!("get {name}: no such replicated volume");
            return Err(not_found(text));
        }
        let obstacle = self.volumes.takeover_obstacle(self.env, self.tasks, name);
        if let Some(obstacle) =
            obstacle.or_else(|| bundle_obstacle(&self.env.view, name, from.is_some()))
        {
            return Err(conflict(format!("{obstacle}. Nothing was changed")));
        }
        let first = names(&bundle).into_iter().next().unwrap_or_else(|| name.to_owned());
        let restoring =
            |pending: &PendingTakeover| matches!(pending.takeover, Some(Takeover::Restore { .. }));
        if self.volumes.takeovers.get(&first).is_some_and(restoring) {
            let text = format!("volume {name} is being restored already. Nothing was changed");
            return Err(conflict(text));
        }
        let after = bundle.first().map_or(0, |term| term.epoch);
        let epoch = self.store.next_term_epoch(self.env, self.peers, after, now);
        let takeover = from
            .map_or(Takeover::Local, |from| Takeover::Restore { volume: name.to_owned(), from });
        self.volumes
            .takeovers
            .insert(first, PendingTakeover { epoch, after, takeover: Some(takeover) });
        self.volumes.stale = true;
        Ok((Vec::new(), done()))
    }

    /// Makes this host the successor of a lost writer, although it cannot run the task.
    pub(super) fn fail_over_without_task(&mut self, term: &WriterTerm, now: Now) {
        let WriterTerm { volume, epoch: after, .. } = term.clone();
        if self.volumes.takeovers.contains_key(&volume)
            || self.volumes.takeover_obstacle(self.env, self.tasks, &volume).is_some()
        {
            return;
        }
        let epoch = self.store.next_term_epoch(self.env, self.peers, after, now);
        self.volumes.takeovers.insert(volume, PendingTakeover { epoch, after, takeover: None });
        self.volumes.stale = true;
    }
}

/// Returns the reason, if any, why a takeover would separate the volume from the rest of its bundle.
fn bundle_obstacle(view: &View, volume: &str, is_restore: bool) -> Option<String> {
    let bundle = &view.writer_terms().get(volume)?.bundle;
    let is_unknown = |name: &&String| view.registers().get(&WriterTerm::key(name)).is_none();
    let (alive, members) = view.members().quorum();
    if let Some(other) = bundle.iter().find(is_unknown)
        && alive < members
    {
        return Some(format!(
            "volume {volume} is replicated together with {other}, whose record has not reached this node: wait for the unreachable members, or remove them with `shoal node rm` if they are gone for good"
        ));
    }
    // A waiting task would start as soon as the first volume is restored.
    let other = bundle.iter().find(|name| is_restore && *name != volume)?;
    let (service, _) = slots_using(view, volume).find(|(service, _)| {
        service.body.hold.is_none()
            && service.active().is_some_and(|spec| spec.replicas > 0 && !spec.mode.is_job())
    })?;
    Some(format!(
        "volume {volume} is replicated together with {other}: run `shoal service scale {}=0` first, so that no task starts before all its volumes are restored",
        service.name()
    ))
}

/// The slots whose bundle has the volume. A service without replicas counts with its first slot.
pub(super) fn slots_using<'a>(
    view: &'a View,
    volume: &'a str,
) -> impl Iterator<Item = (&'a Service, Slot)> {
    view.services().volume_users().flat_map(move |service| {
        let spec = service.active().filter(|spec| spec.replication.is_some());
        let slots = spec
            .into_iter()
            .flat_map(|spec| spec.gaps.slots(spec.replicas.max(1)))
            .map(Slot::Index);
        let uses =
            move |slot: &Slot| service.volumes_of(*slot).iter().any(|mounted| mounted == volume);
        slots.filter(uses).map(move |slot| (service, slot))
    })
}

/// Whether a `fenced` service uses the volume while this node has no majority, so that another host may be writing it.
pub(super) fn lacks_majority_for(view: &View, volume: &str) -> bool {
    let is_fenced =
        |service: &Service| service.active().is_some_and(|spec| needs_lease(view, volume, spec));
    !view.members().has_majority()
        && slots_using(view, volume).any(|(service, _)| is_fenced(service))
}
