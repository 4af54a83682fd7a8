//! Handles containers that belong to no current attempt. They are found after a restart of shoal, when the engine comes
//! back, or by the periodic resync. Desired containers are adopted, and the rest are stopped.
//!
//! A listing also resolves uncertainty. A stop that was decided while the engine was unavailable is re-evaluated
//! against the listing, because its reason may no longer hold: the better replica that was ready then may be gone. (In
//! foca each delayed event carries the evidence that it is still valid, see its runtime.rs; here the evidence is
//! re-examined.) A container that the engine has begun to stop is marked as such and is never re-adopted.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use membership::id::TaskId;
use membership::time::{Instant, Now};
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use shoal_model::reason::Activity;
use shoal_model::slot::{Epoch, SlotId, TaskState, TaskStatus};

use crate::desired::services::{Service, Services};
use crate::tasks::Tasks;
use crate::tasks::checks::Checks;
use crate::tasks::containers::grace_of;
use crate::tasks::own_slot::{OwnSlot, RetainedContainer, Stage, StoppingTask, TaskRun};
use crate::tasks::start::TaskSpec;

impl Tasks {
    /// Handles the engine becoming available. Any container may have changed in the meantime.
    pub(crate) fn on_engine_available(&mut self, at: Instant) {
        self.engine.set_available(at);
        self.slots.mark_dirty();
        self.suspend_stops();
        self.relist(at);
    }

    /// Holds back the stops that have not begun until the next listing. The task that was to replace one may have failed
    /// since the decision.
    pub(crate) fn suspend_stops(&mut self) {
        for stopping in self.stopping.values_mut().filter(|l| l.is_waiting()) {
            stopping.reevaluate = true;
        }
    }

    /// Requests a full listing, because the known state may be stale.
    pub(crate) fn relist(&mut self, at: Instant) {
        self.engine.mark_reports_stale(at);
        self.list(at);
    }

    /// Handles a listing of all of this node's containers. `requested_at` is when it was requested; containers started
    /// later may be missing.
    pub(crate) fn on_listed(
        &mut self,
        requested_at: Instant,
        mut found: Vec<ObservedContainer>,
        services: &Services,
        now: Now,
    ) {
        if self.engine.note_listing() {
            for container in &found {
                let slot_id = SlotId { service: container.service, slot: container.slot };
                let highest = self.inherited_epochs.entry(slot_id).or_default();
                *highest = container.epoch.max(*highest);
            }
        }
        let present: BTreeSet<TaskId> = found.iter().map(|f| f.task).collect();
        // A task that was running before the listing was requested, and is not in it, has lost its container.
        let lost: Vec<TaskId> = self
            .slots
            .values()
            .flat_map(OwnSlot::runs)
            .filter(|run| {
                matches!(run.stage, Stage::AwaitingHealth | Stage::Ready)
                    && run.since < requested_at
            })
            .map(TaskRun::id)
            .filter(|task| !present.contains(task))
            .collect();
        for task in lost {
            self.on_container_removed(task, services, now);
        }
        self.forget_unlisted_pods(&present);
        let is_fresh = self.engine.is_fresh_listing(requested_at);
        // A postponed stop needs no new decision if its container is gone.
        let vanished: Vec<TaskId> = self
            .stopping
            .iter()
            .filter(|(task, stopping)| is_fresh && stopping.reevaluate && !present.contains(task))
            .map(|(task, _)| *task)
            .collect();
        for task in vanished {
            self.on_stopped(task, now.at);
        }
        // Process known containers first, so that a slot whose attempt has ended is seen as empty. Of two running
        // containers of one slot, adopt the healthy one, and of two healthy ones the one with the current template: the
        // other is most likely being stopped on behalf of the previous process. A container that is not healthy yet
        // never replaces a healthy one. Of exited containers, the newest counts.
        found.sort_by_key(|f| {
            let spec = services.active_spec(f.service);
            // During an update, and with `minReadySeconds`, the old task may have been kept beside a new one on purpose.
            let is_updating = services
                .get(f.service)
                .is_some_and(|service| service.is_rolling_out() || service.paused.is_some());
            let is_preferred = spec.is_some_and(|spec| {
                (spec.template == f.template) != (is_updating || spec.min_ready().0 > 0)
            });
            let runs = !matches!(f.state, ContainerState::Exited { .. });
            let healthy = matches!(
                f.state,
                ContainerState::Running {
                    health: ContainerHealth::None | ContainerHealth::Healthy
                }
            );
            let known = self.slot_of(f.task).is_some();
            let serves = healthy && !f.stopping;
            Reverse((known, runs, serves, runs && is_preferred, f.epoch, f.created, f.task))
        });
        for found in &found {
            let stopped_since =
                self.gone.get(&found.task).is_some_and(|gone| *gone >= requested_at);
            if !stopped_since && !self.has_become_ready_since(requested_at, found) {
                self.on_container(found, services, now);
            }
            // An event is not enough for this decision, which also depends on the slot's other containers.
            if is_fresh
                && self.stopping.get(&found.task).is_some_and(|stopping| stopping.reevaluate)
            {
                self.reevaluate_stop(found, services, now);
            }
        }
        // A listing that was requested before the reports became stale must be repeated. A fresh one resumes the
        // start-first updates that were waiting for it.
        if !is_fresh {
            self.list(now.at);
        } else if self.engine.has_stale_reports() {
            self.engine.mark_reports_current();
            let has_ready_replacement =
                |own: &OwnSlot| own.next.as_ref().is_some_and(TaskRun::is_ready);
            let slots = self.slots.iter().filter(|(_, own)| has_ready_replacement(own));
            self.changed.extend(slots.map(|(slot_id, _)| slot_id.service));
        }
    }

    /// Whether a listing shows a task as unready only because it was taken before the task's probe passed.
    fn has_become_ready_since(&self, requested_at: Instant, found: &ObservedContainer) -> bool {
        let own = self.slots.get(&SlotId { service: found.service, slot: found.slot });
        found.state == ContainerState::Running { health: ContainerHealth::Unready }
            && own
                .into_iter()
                .flat_map(OwnSlot::runs)
                .any(|run| run.id() == found.task && run.is_ready() && run.since >= requested_at)
    }

    /// Handles a container with this node's labels that belongs to no current attempt. It was left by an earlier
    /// process, or has exited and is retained for its logs.
    pub(crate) fn on_unknown_container(
        &mut self,
        found: &ObservedContainer,
        services: &Services,
        now: Now,
    ) {
        let slot_id = SlotId { service: found.service, slot: found.slot };
        if self.retained.get(&slot_id).is_some_and(|retained| retained.task == found.task) {
            // It was started by hand, and would share its volumes with its successor.
            if matches!(found.state, ContainerState::Running { .. }) {
                self.stop_leftover(slot_id, found, services, now);
            }
            return;
        }
        let desired = services.get(found.service).filter(|s| s.active().is_some());
        let taken = self.slots.get(&slot_id).is_some_and(OwnSlot::is_taken);
        // The slot has finished, so nothing must run again. This container does not show the result if it has an earlier
        // template or was stopped by shoal.
        let is_obsolete = desired.is_some_and(|service| {
            let outdated = service.active().is_some_and(|spec| spec.template != found.template);
            (outdated || found.stopping) && service.finished.contains(slot_id.slot)
        });
        // Its volume has the data of its own epoch, which must not pass for that of a later claim.
        let is_outbid = self.has_later_claim(slot_id, found)
            && desired.is_some_and(|service| !service.volumes_of(slot_id.slot).is_empty());
        // `desired` is `None` if the service should not run, and `taken` means that the slot already has a started task
        // or has completed.
        match (desired, found.state) {
            (Some(service), ContainerState::Running { health })
                if !taken
                    && !is_obsolete
                    && !is_outbid
                    && !found.stopping
                    && health != ContainerHealth::Unhealthy =>
            {
                self.adopt(slot_id, found, service, now);
                self.recover_term_epoch(slot_id, service, now);
                self.on_running(slot_id, found, health, services, now);
                // The container started before this process found it.
                if let (Some(started), Some(run)) =
                    (found.started, self.run_mut(slot_id, found.task))
                {
                    run.status.since = started;
                }
            }
            (Some(_), ContainerState::Running { .. })
                if !taken && !is_obsolete && found.stopping =>
            {
                self.recover_claim(slot_id, found, now);
                self.stop_leftover(slot_id, found, services, now);
            }
            (Some(service), ContainerState::Exited { code, out_of_memory })
                if self.is_newest(slot_id, found) =>
            {
                // The exit is applied only if it can still be the slot's result. Otherwise the container is just kept
                // for its logs, or removed.
                if taken {
                    self.raise_epoch(slot_id, found);
                    self.retain_container(slot_id, to_retained(found));
                    return;
                }
                if is_obsolete {
                    self.retain_container(slot_id, to_retained(found));
                    return;
                }
                if let (Some(job), Ok(spec)) = (&service.job, &service.spec) {
                    if spec.template != found.template {
                        self.discard(found, now.at);
                        return;
                    }
                    if job.ended.contains(slot_id.slot) {
                        self.retain_container(slot_id, to_retained(found));
                        return;
                    }
                }
                self.adopt(slot_id, found, service, now);
                self.on_exited(slot_id, found, code, out_of_memory, services, now);
                self.mark_unobserved(found.task);
                // It exited unobserved, most likely with its host, so this is not a crash loop.
                if let Some(own) = self.slots.get_mut(&slot_id) {
                    own.failures = 0;
                    own.not_before = now.at;
                    own.recovered = true;
                }
            }
            (_, ContainerState::Exited { .. }) => {
                self.raise_epoch(slot_id, found);
                self.discard(found, now.at);
            }
            _ => self.stop_leftover(slot_id, found, services, now),
        }
    }

    /// Removes an exited container. A listing that overlaps the removal may still show it, without the marker of an
    /// interruption, so the task is remembered as ended.
    fn discard(&mut self, found: &ObservedContainer, at: Instant) {
        self.gone.insert(found.task, at);
        self.remove_container(found.task, found.container.clone());
    }

    /// Whether this node has claimed the slot again since the container was created, which a higher epoch shows.
    fn has_later_claim(&self, slot_id: SlotId, found: &ObservedContainer) -> bool {
        self.slots.get(&slot_id).is_some_and(|own| own.epoch > found.epoch)
    }

    /// Whether the container is newer than the exited one that is kept for the slot, if any.
    fn is_newest(&self, slot_id: SlotId, found: &ObservedContainer) -> bool {
        let order = (found.epoch, found.created);
        self.retained
            .get(&slot_id)
            .is_none_or(|retained| (retained.epoch, retained.created) < order)
    }

    /// Raises the slot's epoch to the container's, because the current claim must not be older than an earlier one.
    fn raise_epoch(&mut self, slot_id: SlotId, found: &ObservedContainer) {
        if let Some(own) = self.slots.get_mut(&slot_id).filter(|own| own.epoch < found.epoch) {
            own.epoch = found.epoch;
            self.changed.insert(slot_id.service);
        }
    }

    /// Adopts a container that an earlier process of this node started.
    fn adopt(&mut self, slot_id: SlotId, found: &ObservedContainer, service: &Service, now: Now) {
        let Some(mut task_spec) = TaskSpec::of(service) else { return };
        let current = service.active().filter(|spec| spec.template == found.template);
        task_spec.template = found.template;
        self.names.insert(service.id, service.name().to_owned());
        self.claim(slot_id, found.epoch, now.at, None);
        let run = TaskRun {
            status: status_of(found, TaskState::Starting, Activity::Adopted, now),
            task_spec,
            stage: Stage::AwaitingHealth,
            since: now.at,
            running_since: Some(now.at),
            config_digests: None,
            refresh_at: now.at,
            addresses: found.addresses.clone(),
            reason: None,
            remark: None,
            unready: None,
            check_output: None,
            stop_grace: found.stop_grace.or(current.map(|spec| spec.stop_grace)),
            is_preempted: false,
            reservation: service.active().map(|spec| spec.reservation).unwrap_or_default(),
            start_unanswered: false,
            health_allowance: found.health_allowance,
            awaits_dependencies: false,
            is_fenced: false,
            is_paused: false,
            is_primary: false,
            checks: Checks::default(),
            watch: None,
        };
        if let Some(own) = self.slots.get_mut(&slot_id) {
            own.run = Some(run);
            own.waits_for.take_if(|task| *task == found.task);
        }
    }

    /// Raises the epoch of an adopted slot to that of the last term in which this node has written its volumes. The claim may have
    /// been raised after its container was created, when volumes joined its bundle or it became their owner.
    fn recover_term_epoch(&mut self, slot_id: SlotId, service: &Service, now: Now) {
        let terms = service.bundle_of(slot_id.slot).into_iter().flat_map(|bundle| &bundle.terms);
        let mounted = terms.filter(|term| service.bundles.contains_key(&term.volume));
        if let Some(epoch) =
            mounted.filter_map(|term| term.last_epoch_of(self.local_node.node)).max()
        {
            self.claim(slot_id, Epoch(epoch), now.at, None);
        }
    }

    /// Recovers the claim for a container that an earlier process was stopping and may have been about to replace. The
    /// slot stays claimed as not ready, so any better claim wins.
    fn recover_claim(&mut self, slot_id: SlotId, found: &ObservedContainer, now: Now) {
        self.claim(slot_id, found.epoch, now.at, None);
        if let Some(own) = self.slots.get_mut(&slot_id) {
            own.last = Some(status_of(found, TaskState::Shutdown, Activity::BeingStopped, now));
            own.waits_for = Some(found.task);
            own.recovered = true;
        }
    }

    /// Stops and removes a container that should no longer exist.
    pub(crate) fn stop_leftover(
        &mut self,
        slot_id: SlotId,
        found: &ObservedContainer,
        services: &Services,
        now: Now,
    ) {
        self.names.entry(found.service).or_insert_with(|| found.service_name.clone());
        let status = status_of(found, TaskState::Shutdown, Activity::LeftOver, now);
        let reason = "its container belongs to no current replica of this host";
        self.record(slot_id, found.task, status.state, reason, now.wall);
        let grace = found.stop_grace.unwrap_or_else(|| grace_of(services, slot_id));
        let stopping = StoppingTask::new(slot_id, status, grace, now.at);
        let (addresses, volumes) = (found.addresses.clone(), found.volumes.clone());
        self.enqueue_stop(StoppingTask { addresses, volumes, ..stopping }, now.at);
        self.changed.insert(slot_id.service);
    }

    /// Whether a container of the slot may still be re-adopted. It would come with the epoch on its label, which must
    /// not be lower than the claim's, because only the label survives a restart. The slot is therefore not claimed
    /// again until this is decided.
    pub(crate) fn has_undecided_stop(&self, slot_id: SlotId) -> bool {
        self.stopping.values().any(|stopping| stopping.reevaluate && stopping.slot_id == slot_id)
    }

    /// Re-evaluates a stop that could not be executed when it was decided. The container is re-adopted if it is still
    /// running, is not marked as stopping, and its slot has no other task or later claim here. The next pass then
    /// treats it like any owned slot. Otherwise it is stopped now.
    fn reevaluate_stop(&mut self, found: &ObservedContainer, services: &Services, now: Now) {
        let Some(stopping) = self.stopping.get_mut(&found.task) else { return };
        stopping.reevaluate = false;
        stopping.status.container.get_or_insert_with(|| found.container.clone());
        let slot_id = stopping.slot_id;
        let failed = stopping.retain || self.gone.contains_key(&found.task);
        let desired = services.get(slot_id.service).is_some_and(|s| s.active().is_some());
        let taken = self.slots.get(&slot_id).is_some_and(OwnSlot::is_taken)
            || self.has_later_claim(slot_id, found);
        let healthy = matches!(found.state, ContainerState::Running { health } if health != ContainerHealth::Unhealthy);
        if desired && !taken && healthy && !failed && !found.stopping {
            self.stopping.remove(&found.task);
            self.on_unknown_container(found, services, now);
        } else {
            self.issue_stops(now.at);
        }
    }

    /// Marks the engine as unavailable, or updates the reason. Returns whether that is a change.
    pub(crate) fn engine_lost(&mut self, reason: &str, now: Now) -> bool {
        // The cached deadline depends on the engine's state.
        self.slots.mark_dirty();
        self.engine.set_unavailable(reason, now.wall)
    }
}

fn to_retained(found: &ObservedContainer) -> RetainedContainer {
    RetainedContainer {
        task: found.task,
        template: found.template,
        container: found.container.clone(),
        epoch: found.epoch,
        created: found.created,
    }
}

fn status_of(
    found: &ObservedContainer,
    state: TaskState,
    message: Activity,
    now: Now,
) -> TaskStatus {
    TaskStatus {
        id: found.task,
        slot: found.slot,
        template: found.template,
        created: found.created,
        state,
        since: now.wall,
        message: message.into(),
        error: None,
        container: Some(found.container.clone()),
        pid: found.pid,
        exit_code: None,
        ports: found.ports.clone(),
    }
}
