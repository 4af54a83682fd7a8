//! The progress of a job's current execution, from its records and the claims.

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::Wall;
use shoal_model::io::answers::Availability;
use shoal_model::slot::{Phase, Slot, SlotId};
use shoal_model::spec::Mode;

use crate::desired::derived::Derived;
use crate::desired::services::Service;
use crate::view::View;
use crate::view::volume_placement::suits;

impl View {
    /// The slots of a job that must run where they last did, because their local volumes are there. Like a service's replica, a
    /// slot leaves its data only if that host is lost, is drained or no longer satisfies the constraints.
    pub(crate) fn hosts_of_job_data(&self, service: &Service) -> Vec<(u32, NodeId)> {
        let Some((spec, job)) = service.active().zip(service.job.as_ref()) else {
            return Vec::new();
        };
        if job.last_runs.is_empty() || !service.bundles.is_empty() {
            return Vec::new();
        }
        let request = self.request(service.id, spec);
        let can_stay_on = |node| {
            self.members().holds_claims(node)
                && placement::misplaced(self.cluster(), &request, node).is_none()
        };
        job.last_runs
            .iter()
            .filter(|(_, run)| can_stay_on(run.node))
            .map(|(slot, run)| (*slot, run.node))
            .collect()
    }

    /// Whether a global service has work left on a node. A job has none on nodes that joined after it was executed.
    pub(super) fn is_due_on(&self, service: &Service, node: NodeId) -> bool {
        let Some(job) = &service.job else { return !service.finished.contains(Slot::Node(node)) };
        let admission = self.members().get(node).and_then(|member| member.admission.as_ref());
        job.is_due(Slot::Node(node))
            && admission.is_some_and(|admission| admission.since_ms <= job.executed.0)
    }

    /// The nodes that should run a global job, but have not claimed their slot yet.
    pub(crate) fn unclaimed_job_nodes(&self, service: &Service) -> Vec<NodeId> {
        let spec = service.active().filter(|spec| spec.mode == Mode::GlobalJob);
        let Some(spec) = spec else { return Vec::new() };
        let request = self.request(service.id, spec);
        let unclaimed_members = self.members().iter().filter(|(node, member)| {
            let slot_id = SlotId { service: service.id, slot: Slot::Node(*node) };
            member.state == MemberState::Alive
                && member.settings.availability == Availability::Active
                && self.is_due_on(service, *node)
                && self.claims.on(slot_id).is_empty()
                && suits(self.cluster(), &request, *node)
        });
        unclaimed_members.map(|(node, _)| node).collect()
    }

    /// The nodes that should run a task of a global service, but have no claim yet.
    pub(crate) fn unclaimed_nodes(&self, service: &Service) -> Vec<NodeId> {
        let Some(spec) = service.active().filter(|spec| spec.mode == Mode::Global) else {
            return Vec::new();
        };
        let request = self.request(service.id, spec);
        let unclaimed_members = self.members().iter().filter(|(node, member)| {
            member.state == MemberState::Alive
                && member.settings.availability == Availability::Active
                && self
                    .claims
                    .on(SlotId { service: service.id, slot: Slot::Node(*node) })
                    .is_empty()
                && suits(self.cluster(), &request, *node)
        });
        unclaimed_members.map(|(node, _)| node).collect()
    }

    /// Whether every slot of the job's current execution has completed.
    pub(crate) fn has_succeeded(&self, service: &Service) -> bool {
        let ended = service.ended();
        !ended.done.is_empty()
            && ended.failed.is_empty()
            && !self.is_executing(service)
            && self.unclaimed_job_nodes(service).is_empty()
    }

    /// When the job's latest successful execution ended.
    pub(crate) fn last_success(&self, service: &Service) -> Option<Wall> {
        let job = service.job.as_ref()?;
        let runs = self.overlapping_runs(service.id).chain([service]);
        let tasks = runs.filter(|run| self.has_succeeded(run)).flat_map(|run| &run.ended().tasks);
        tasks.map(|task| task.status.since).max().or(job.earlier_success)
    }

    /// The services that execute the overlapping runs of a CronJob.
    pub(crate) fn overlapping_runs(&self, origin: ServiceId) -> impl Iterator<Item = &Service> {
        let services = Derived::runs().filter_map(move |kind| self.services.get(kind.id(origin)));
        services.filter(|service| service.origin.is_some())
    }

    /// Whether a numbered slot of the job is unfinished, or a live node is working on its own slot.
    pub(crate) fn is_executing(&self, service: &Service) -> bool {
        let Some((spec, job)) = service.active().zip(service.job.as_ref()) else { return false };
        // A node that merely keeps its claim on a removed slot (a lingering claim) is not working on it.
        let mut due_slots = self.claims.slots(service.id).filter(|(slot, _)| job.is_due(*slot));
        !job.due.is_empty()
            || job.is_suspended
            || due_slots.any(|(_, holders)| {
                holders.iter().any(|(node, claim)| {
                    let is_done =
                        claim.phase == Phase::Complete && claim.task.template == spec.template;
                    self.members().holds_claims(*node) && !claim.is_lingering() && !is_done
                })
            })
    }
}
