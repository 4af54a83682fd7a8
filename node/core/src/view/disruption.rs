//! Counts the ready replicas that each disruption budget selects.

use membership::id::NodeId;
use shoal_model::io::answers::Availability;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::disruption::{Budget, BudgetStatus};
use shoal_model::spec::document::Definition;

use crate::desired::documents::Document;
use crate::desired::services::Service;
use crate::view::View;

fn budget_in(document: &Document) -> Option<&Budget> {
    let Some(Definition::Budget(budget)) = &document.definition else { return None };
    Some(budget)
}

/// Only a service that was created from a Kubernetes object can be selected by a disruption budget.
fn selects(budget: &Budget, service: &Service) -> bool {
    service.body.document.is_some() && budget.selects(&service.submitted)
}

impl View {
    /// The desired slots of a service whose task is ready, each with its host.
    pub(crate) fn ready_slots(&self, service: &Service) -> Vec<(SlotId, NodeId)> {
        let Some(occupancy) = self.occupancy(service.id) else { return Vec::new() };
        let holders = occupancy.best_holders();
        let holders = holders.map(|(slot, node)| (SlotId { service: service.id, slot }, node));
        holders.filter(|(slot_id, node)| self.is_ready_on(*slot_id, *node)).collect()
    }

    pub(super) fn is_ready_on(&self, slot_id: SlotId, host: NodeId) -> bool {
        self.claims.on(slot_id).iter().any(|(node, claim)| *node == host && claim.is_running())
    }

    /// The number of replicas that a disruption budget expects of the service.
    fn count_expected(&self, service: &Service) -> u64 {
        match (service.active(), &service.job) {
            (None, _) => 0,
            (Some(_), Some(job)) => job.due.len() as u64,
            (Some(spec), None) if spec.mode.is_global() => {
                self.claims.slots(service.id).count() as u64
            }
            (Some(spec), None) => {
                let finished_count = service.finished.done.len() + service.finished.failed.len();
                u64::from(spec.replicas).saturating_sub(finished_count as u64)
            }
        }
    }

    /// The status of a disruption budget, and the ready slots that it selects. `None` if the document, a stored
    /// Kubernetes object, is no budget.
    pub(crate) fn budget(
        &self,
        document: &Document,
    ) -> Option<(BudgetStatus, Vec<(SlotId, NodeId)>)> {
        let budget = budget_in(document)?;
        let (namespace, _, name) = document.object_path()?;
        let mut expected = 0;
        let mut ready_slots = Vec::new();
        for service in self.services.iter().filter(|service| selects(budget, service)) {
            expected += self.count_expected(service);
            ready_slots.extend(self.ready_slots(service));
        }
        let status = BudgetStatus {
            name: format!("{namespace}/{name}"),
            expected,
            healthy: ready_slots.len() as u64,
            required: budget.limit.required(expected),
            always_evicts_unready: budget.always_evicts_unready,
        };
        Some((status, ready_slots))
    }

    /// Like [`Self::budget`], for each budget that selects a service.
    pub(crate) fn budgets_of(
        &self,
        service: &Service,
    ) -> Vec<(BudgetStatus, Vec<(SlotId, NodeId)>)> {
        let applies = |document: &&Document| {
            budget_in(document).is_some_and(|budget| selects(budget, service))
        };
        let documents = self.documents().defining().filter(applies);
        documents.filter_map(|document| self.budget(document)).collect()
    }

    /// A budget that allows no ready replica of the service to move now.
    pub(crate) fn exhausted_budget(&self, service: &Service) -> Option<BudgetStatus> {
        let mut budgets = self.budgets_of(service).into_iter().map(|(status, _)| status);
        budgets.find(|status| status.allowed() == 0)
    }

    /// The budget that keeps a replica on a drained host. A host that shuts down cannot wait for one.
    pub(crate) fn budget_blocking_drain(
        &self,
        slot_id: SlotId,
        host: NodeId,
    ) -> Option<BudgetStatus> {
        let member = self.members().get(host)?;
        let is_leaving = member.health.as_ref().is_some_and(|health| health.leaving);
        if member.settings.availability != Availability::Drain
            || is_leaving
            || matches!(slot_id.slot, Slot::Node(_))
            || !self.is_ready_on(slot_id, host)
        {
            return None;
        }
        self.exhausted_budget(self.services.get(slot_id.service)?)
    }

    /// Names the budget that holds up the drain of one of a service's hosts.
    pub(crate) fn budget_warning(&self, service: &Service) -> Option<String> {
        if self.budgets_of(service).is_empty() {
            return None;
        }
        self.ready_slots(service).into_iter().find_map(|(slot_id, host)| {
            let budget = self.budget_blocking_drain(slot_id, host)?;
            Some(format!(
                "a pod stays on the drained host {}, because {budget}. If no more pods become ready, scale up or change the budget",
                self.node_name(host)
            ))
        })
    }
}
