//! Creates the attempts of owned slots, and requests their containers once nothing holds them back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{ServiceId, TaskId};
use membership::time::Now;
use rand::{Rng, RngExt};
use shoal_model::io::runtime::RuntimeAction;
use shoal_model::reason::{Activity, Reason, Wait};
use shoal_model::slot::{PortStatus, SlotId, TaskState};
use shoal_model::spec::controller::{renamed_id, retry_id};

use crate::desired::assets::Assets;
use crate::desired::services::Service;
use crate::tasks::addresses::AddressAllocator;
use crate::tasks::containers::NO_RESTART;
use crate::tasks::files::config_digests;
use crate::tasks::own_slot::{Stage, TaskRun};
use crate::tasks::start::{TaskSpec, start_task};
use crate::tasks::{ExitCause, PendingAction, TaskExit, Tasks};

impl Tasks {
    /// Creates a new attempt for a slot. With `next`, it is the replacement for the running attempt.
    pub(crate) fn attempt(
        &mut self,
        slot_id: SlotId,
        service: &Service,
        now: Now,
        rng: &mut impl Rng,
        next: bool,
        reason: String,
    ) {
        let Some(task_spec) = TaskSpec::of(service) else { return };
        self.names.insert(service.id, service.name().to_owned());
        let Some(own) = self.slots.get_mut(&slot_id) else { return };
        let mut id = TaskId(rng.random());
        let spec = service.active();
        if std::mem::take(&mut own.is_deleted) && spec.is_some_and(|spec| spec.is_deployment()) {
            id = renamed_id(id);
        }
        // The service has pods if it was translated from a Kubernetes object, its document. The version that a slot
        // falls back to has no document, so the controller counts too.
        let has_pods =
            service.body.document.is_some() || spec.is_some_and(|spec| spec.controller.is_some());
        // An attempt after a failure belongs to the same pod. Deleting the pod clears the failures.
        if let Some(last) = &own.last
            && has_pods
            && last.template == task_spec.template
            && matches!(last.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected)
            && !own.failed_at.is_empty()
        {
            id = retry_id(last.id, id);
        }
        let mut run = TaskRun::new(id, slot_id.slot, task_spec, now);
        run.reason = Some(reason);
        run.stop_grace = service.active().map(|spec| spec.stop_grace);
        run.reservation = service.active().map(|spec| spec.reservation).unwrap_or_default();
        if next {
            own.next = Some(run);
        } else {
            run.awaits_dependencies = service.has_start_conditions();
            own.run = Some(run);
        }
        self.changed.insert(slot_id.service);
    }

    /// Starts queued attempts, up to the limit of concurrent starts.
    pub(crate) fn start_queued<'s>(
        &mut self,
        now: Now,
        assets: &Assets,
        allocator: impl FnOnce() -> AddressAllocator,
        service: impl Fn(ServiceId) -> Option<&'s Service>,
        is_closed: impl Fn(&Service, &PortStatus) -> bool,
    ) {
        if self.is_cache_valid() && !self.cached.has_queued_attempts {
            return;
        }
        let starts_in_flight =
            self.in_flight.values().filter(|d| matches!(d, PendingAction::Start(..))).count();
        let budget = self.settings.max_starting.saturating_sub(starts_in_flight);
        if budget == 0 || !self.engine_ok() {
            return;
        }
        // A container whose stop is being re-evaluated may still fill its slot.
        let undecided: BTreeSet<SlotId> =
            self.stopping.values().filter(|l| l.reevaluate).map(|l| l.slot_id).collect();
        let queued: Vec<(SlotId, TaskId)> = self
            .slots
            .iter()
            .filter(|(slot_id, _)| !undecided.contains(slot_id))
            .filter(|(_, own)| own.waits_for.is_none() && !own.awaits_volume)
            .filter(|(_, own)| {
                own.await_claims_until.unwrap_or(now.at).max(own.not_before) <= now.at
            })
            .flat_map(|(slot_id, own)| own.runs().map(|run| (*slot_id, run)))
            .filter(|(_, run)| run.stage == Stage::Queued && !run.awaits_dependencies)
            .map(|(slot_id, run)| (slot_id, run.id()))
            .collect();
        if queued.is_empty() {
            return;
        }
        let allocator = &mut allocator();
        let mut known: BTreeMap<ServiceId, Option<&Service>> = BTreeMap::new();
        let mut budget = budget;
        for (slot_id, task) in queued {
            if budget == 0 {
                return;
            }
            let service = *known.entry(slot_id.service).or_insert_with(|| service(slot_id.service));
            if let Some(service) = service {
                // An attempt that waits for a file does not count against the limit.
                let before = self.in_flight.len();
                let is_closed = |port: &PortStatus| is_closed(service, port);
                self.start((slot_id, task), service, assets, allocator, &is_closed, now);
                budget -= self.in_flight.len().saturating_sub(before).min(budget);
            }
        }
    }

    /// Requests the container of a queued attempt. If files, resources or addresses are missing, it stays queued and
    /// shows why.
    fn start(
        &mut self,
        (slot_id, task): (SlotId, TaskId),
        service: &Service,
        assets: &Assets,
        allocator: &mut AddressAllocator,
        is_closed: &dyn Fn(&PortStatus) -> bool,
        now: Now,
    ) {
        let Some(own) = self.slots.get(&slot_id) else { return };
        let epoch = own.epoch;
        let Some(run) = own.runs().find(|r| r.id() == task).cloned() else { return };
        let created = run.status.created;
        let template = Arc::clone(&run.task_spec.task_template);
        let files = match assets.task_files(&template) {
            Ok(files) => files,
            // The service record may arrive before those of its secrets and configs.
            Err(reason) => return self.wait_for(slot_id, task, Wait::Files, reason, now),
        };
        let resources = match self.allocate_generic(task, &run.task_spec.generic) {
            Ok(resources) => resources,
            Err(reason) => {
                return self.wait_for(slot_id, task, Wait::Resources, Reason::Other(reason), now);
            }
        };
        let namespace = service.namespace.as_deref();
        let mut networking = match allocator.allocate(&run.task_spec, namespace, &run.addresses) {
            Ok(networking) => networking,
            Err(reason) => {
                return self.wait_for(slot_id, task, Wait::Address, Reason::Other(reason), now);
            }
        };
        networking.awaits_closed_ports = run.task_spec.ports.iter().any(is_closed);
        let addresses = networking.networks.iter().map(|n| (n.network.id, n.address)).collect();
        let request = start_task(
            &self.local_node,
            service.version_of(run.task_spec.template),
            slot_id,
            epoch,
            task,
            created,
            &run.task_spec,
            files,
            networking,
            resources,
        );
        let request = match request {
            Ok(request) => request,
            Err(reason) => {
                let end = TaskExit {
                    state: TaskState::Rejected,
                    exit_code: None,
                    reason: Reason::Other(reason.to_string()),
                    cause: ExitCause::Failed,
                };
                let restart = service.active().map_or(NO_RESTART, |spec| spec.restart);
                self.on_ended(slot_id, task, &end, restart, now);
                return;
            }
        };
        let id = self.send_action(
            PendingAction::Start(slot_id, task),
            RuntimeAction::Start(Box::new(request)),
        );
        let found =
            self.slots.get_mut(&slot_id).and_then(|h| h.runs_mut().find(|r| r.id() == task));
        if let Some(run) = found {
            run.stage = Stage::Starting(id);
            run.since = now.at;
            // On a retry, the engine may find the container from the first request, which has the files of that time.
            run.config_digests.get_or_insert_with(|| config_digests(&template, assets));
            run.addresses = addresses;
            run.status.error = None;
            run.set_state(TaskState::Preparing, Activity::Preparing, now.wall);
            if let Some(mut reason) = run.reason.take() {
                // After a failover, the remark says how many writes were lost.
                reason.extend(run.remark.iter().map(|remark| format!("; {remark}")));
                self.record(slot_id, task, TaskState::Preparing, &reason, now.wall);
            }
        }
        self.changed.insert(slot_id.service);
    }
}
