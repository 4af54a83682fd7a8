//! Capacity planning: how many additional hosts would help, and which host could be removed.

use std::collections::BTreeMap;

use membership::id::NodeId;
use shoal_model::io::hosts::{CapacityQuery, CapacityReport};
use shoal_model::slot::Slot;

use crate::what_if::{ChangeError, NewHost, PlanChange, Snapshot};

/// Maximum number of hosts to evaluate for removal.
const MAX_REMOVAL_CANDIDATES: usize = 4;

/// The effect of adding hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScaleOutEstimate {
    /// The smallest number of hosts that achieves the full benefit.
    pub hosts: usize,
    /// Number of additional replicas that would run, or could leave a host that they should leave.
    pub helped: usize,
    /// Number of replicas that would still be pending.
    pub still_pending: usize,
}

impl Snapshot {
    /// Estimates the effect of adding up to `max_hosts` hosts modelled on `like`, after `changes`.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] for an invalid change.
    pub fn estimate_scale_out(
        &self,
        changes: &[PlanChange],
        like: &NewHost,
        max_hosts: usize,
    ) -> Result<ScaleOutEstimate, ChangeError> {
        let waiting = |hosts: usize| -> Result<usize, ChangeError> {
            let new = (1..=hosts).map(|n| {
                let name =
                    format!("{}{n}", if like.name.is_empty() { "more-" } else { &like.name });
                PlanChange::Add(Box::new(NewHost { name, ..like.clone() }))
            });
            let all: Vec<PlanChange> = changes.iter().cloned().chain(new).collect();
            let plan = self.what_if(&all)?;
            // Ignore global services: additional hosts do not help their pending slots.
            let numbered = |slot: &Slot| matches!(slot, Slot::Index(_));
            let pending = plan.services.iter().flat_map(|service| &service.pending);
            Ok(pending.filter(|waiting| numbered(&waiting.slot)).count())
        };
        let now = waiting(0)?;
        if now == 0 || max_hosts == 0 {
            return Ok(ScaleOutEstimate { still_pending: now, ..ScaleOutEstimate::default() });
        }
        let still_pending = waiting(max_hosts)?;
        if still_pending >= now {
            return Ok(ScaleOutEstimate { still_pending: now, ..ScaleOutEstimate::default() });
        }
        // Doubling and then bisecting finds the fewest hosts that help as much as `max_hosts` do.
        let mut enough = 1;
        while enough < max_hosts && waiting(enough)? > still_pending {
            enough *= 2;
        }
        let (mut less, mut enough) = (enough / 2, enough.min(max_hosts));
        while less + 1 < enough {
            let middle = less.midpoint(enough);
            if waiting(middle)? > still_pending { less = middle } else { enough = middle }
        }
        Ok(ScaleOutEstimate { hosts: enough, helped: now - still_pending, still_pending })
    }

    /// Answers the provisioner's query before it provisions or deprovisions hosts.
    pub fn assess_capacity(&self, query: &CapacityQuery) -> CapacityReport {
        let like = NewHost { like: query.like, ..NewHost::default() };
        let coming = (1..=query.incoming).map(|n| {
            PlanChange::Add(Box::new(NewHost { name: format!("coming-{n}"), ..like.clone() }))
        });
        let coming: Vec<PlanChange> = coming.collect();
        // There is always a template host: the querying node itself.
        let estimate = self.estimate_scale_out(&coming, &like, query.max_hosts).unwrap_or_default();
        let surplus = if estimate.still_pending == 0 && estimate.helped == 0 {
            self.surplus_host(&query.removable)
        } else {
            None
        };
        CapacityReport {
            number: query.number,
            needed: estimate.hosts,
            helped: estimate.helped,
            surplus,
        }
    }

    /// Returns the host with the fewest replicas that can be drained without leaving a replica pending or another host
    /// tight. Hosts whose replicas have local volumes are excluded.
    fn surplus_host(&self, removable: &[NodeId]) -> Option<NodeId> {
        // For each host, this has its number of non-global replicas, and whether any of its tasks has local volumes.
        let mut held: BTreeMap<NodeId, (usize, bool)> = BTreeMap::new();
        for service in self.services.values() {
            let Some(desired) = &service.desired else { continue };
            for claim in service.claims.values().flatten().filter(|claim| desired.runs(claim)) {
                let (count, has_volumes) = held.entry(claim.node).or_default();
                *count += usize::from(!desired.mode.is_global());
                *has_volumes |= !desired.local_volumes.is_empty();
            }
        }
        let of = |node: &NodeId| held.get(node).copied().unwrap_or_default();
        let mut candidates: Vec<NodeId> =
            removable.iter().copied().filter(|node| !of(node).1).collect();
        candidates.sort_by_key(|node| of(node).0);
        candidates.into_iter().take(MAX_REMOVAL_CANDIDATES).find(|node| {
            self.what_if(&[PlanChange::Drain(*node)]).is_ok_and(|plan| {
                let (pending, already) = plan.pending();
                pending == already && !plan.hosts.iter().any(|host| host.tight)
            })
        })
    }
}
