//! Explains the placement of a slot: its current owner, the host that a fresh placement would choose, and the
//! consequence of any difference.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use placement::{
    Behind, Cluster, Holder, HostVerdict, Refusal, Verdict, behind, eligible, explain, misplaced,
    next_pull,
};
use shoal_model::reason::{Obstacle, Reason};
use shoal_model::slot::{Phase, Slot};
use shoal_model::spec::Mode;

use crate::what_if::{
    BundleRole, ClaimSnapshot, DesiredService, ServiceSnapshot, Snapshot, WhatIfPlan,
};

const UNSUITED: &str = "does not suit all services of its bundle";

/// The explanation of a slot's placement.
#[derive(Clone, Debug)]
pub struct SlotExplanation {
    pub service: ServiceId,
    pub service_name: String,
    pub slot: Slot,
    /// All claims on the slot, the winning one first.
    pub holders: Vec<ClaimSnapshot>,
    pub outcome: SlotOutcome,
    /// The outcome in a sentence or two.
    pub text: String,
    /// All hosts: the candidates by rank, then the other eligible hosts, then the ineligible ones.
    pub hosts: Vec<HostExplanation>,
}

/// The expected outcome for a slot in the current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotOutcome {
    /// It stays, and a fresh placement would choose its host as well.
    StaysFirst,
    /// It stays, although a fresh placement would choose another host. Running replicas are not moved for that.
    StaysSticky,
    /// It must leave its host, and another host can take it.
    Leaves { to: NodeId },
    /// It must leave its host, but no other host can take it.
    Stuck,
    /// It stops, because the tasks of a global service are not moved.
    Stops,
    /// A handover to another host is in progress.
    HandedOver { to: NodeId },
    /// It will be moved to rebalance load.
    Rebalanced { to: NodeId },
    /// It is unclaimed, and `to` is the first candidate.
    Due { to: NodeId },
    /// It is unclaimed, and no host can take it.
    Pending,
    /// It has finished.
    Done,
    /// A job slot that failed too often and will not be retried.
    Failed,
    /// A job slot that runs after earlier slots have finished.
    Later,
    /// The slot is not desired.
    NotDesired,
    /// The service runs no tasks.
    Idle,
}

impl SlotOutcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::StaysFirst => "stays, first choice",
            Self::StaysSticky => "stays, sticky",
            Self::Leaves { .. } => "leaves",
            Self::Stuck => "cannot leave",
            Self::Stops => "ends",
            Self::HandedOver { .. } => "being handed over",
            Self::Rebalanced { .. } => "will be pulled",
            Self::Due { .. } => "due",
            Self::Pending => "waits",
            Self::Done => "done",
            Self::Failed => "failed for good",
            Self::Later => "later",
            Self::NotDesired => "not wanted",
            Self::Idle => "not run",
        }
    }

    /// Returns the destination host, if there is one.
    pub fn to(self) -> Option<NodeId> {
        match self {
            Self::Leaves { to }
            | Self::HandedOver { to }
            | Self::Rebalanced { to }
            | Self::Due { to } => Some(to),
            _ => None,
        }
    }
}

/// One host's placement verdict, with the reason for its rank.
#[derive(Clone, Debug)]
pub struct HostExplanation {
    pub node: NodeId,
    pub name: String,
    pub is_owner: bool,
    /// The zero-based rank, for candidates.
    pub rank: Option<u32>,
    /// Placement details such as replica count and weight. `None` for global services.
    pub details: Option<HostVerdict>,
    /// Why the host is first, ranks below the previous one, or is ineligible.
    pub reason: String,
}

impl Snapshot {
    /// Returns the desired and the claimed slots of a service, in order.
    pub fn slots(&self, service: ServiceId) -> Vec<Slot> {
        let Some(service) = self.services.get(&service) else { return Vec::new() };
        let mut slots: Vec<Slot> = service.claims.keys().copied().collect();
        if let Some(desired) = &service.desired {
            match desired.mode {
                Mode::Replicated => {
                    slots.extend(desired.gaps.slots(desired.replicas).map(Slot::Index))
                }
                Mode::ReplicatedJob => slots.extend((0..desired.replicas).map(Slot::Index)),
                Mode::Global | Mode::GlobalJob => {
                    slots.extend(self.members.keys().copied().map(Slot::Node))
                }
            }
        }
        slots.sort_unstable();
        slots.dedup();
        slots
    }

    /// Returns an explainer, which computes the host loads once for all slots.
    pub fn explainer(&self) -> Explainer<'_> {
        Explainer { snapshot: self, cluster: self.cluster(), plan: OnceCell::new() }
    }
}

/// Explains slots of one snapshot.
#[derive(Debug)]
pub struct Explainer<'p> {
    snapshot: &'p Snapshot,
    cluster: Cluster,
    /// The plan for the unchanged cluster, computed when it is first needed.
    plan: OnceCell<Option<WhatIfPlan>>,
}

impl Explainer<'_> {
    /// Explains one slot, or returns `None` if the service does not exist. A slot that the service does not have is
    /// reported as not desired. Takes time linear in the number of hosts and of the service's replicas.
    pub fn explain_slot(&self, service: ServiceId, slot: Slot) -> Option<SlotExplanation> {
        let state = self.snapshot.services.get(&service)?;
        let mut explanation = SlotExplanation {
            service,
            service_name: state.name.clone(),
            slot,
            holders: state.claims.get(&slot).cloned().unwrap_or_default(),
            outcome: SlotOutcome::Idle,
            text: state.idle.clone().unwrap_or_default(),
            hosts: Vec::new(),
        };
        let Some(desired) = &state.desired else { return Some(explanation) };
        let (snapshot, cluster) = (self.snapshot, &self.cluster);
        let mut narrowed = desired.clone();
        snapshot.prefer_companions(cluster, desired, &mut narrowed.request);
        let context = ExplainContext {
            snapshot,
            service: state,
            desired: &narrowed,
            cluster,
            plan: &self.plan,
        };
        match slot {
            Slot::Index(index) => context.explain_replica(index, &mut explanation),
            Slot::Node(node) => context.explain_global(node, &mut explanation),
        }
        Some(explanation)
    }
}

/// The inputs for explaining the slots of one service.
struct ExplainContext<'p> {
    snapshot: &'p Snapshot,
    service: &'p ServiceSnapshot,
    desired: &'p DesiredService,
    cluster: &'p Cluster,
    plan: &'p OnceCell<Option<WhatIfPlan>>,
}

impl ExplainContext<'_> {
    fn name(&self, node: NodeId) -> String {
        self.snapshot.name(node)
    }

    /// Splits the desired slots into those claimed by an eligible host and those that are open.
    fn split(&self) -> (BTreeMap<u32, Holder>, Vec<u32>) {
        let mut held = BTreeMap::new();
        let claims = self.service.claimants();
        let mut open = Vec::new();
        for slot in self.desired.numbered() {
            let best = claims.get(&slot).and_then(|claims| claims.first());
            match best.filter(|b| misplaced(self.cluster, &self.desired.request, b.node).is_none())
            {
                Some(best) => _ = held.insert(slot, *best),
                None => open.push(slot),
            }
        }
        (held, open)
    }

    fn explain_replica(&self, index: u32, explanation: &mut SlotExplanation) {
        if !self.desired.includes(Slot::Index(index)) {
            (explanation.outcome, explanation.text) = self.explain_not_due(Slot::Index(index));
            return;
        }
        let request = &self.desired.request;
        let (held, open) = self.split();
        let found = explain(self.cluster, request, &held, &open, index);
        let first = found.hosts.first().filter(|h| matches!(h.verdict, Verdict::Candidate { .. }));
        let first = first.map(|host| host.node);
        let holder = self.service.holder(Slot::Index(index));
        (explanation.outcome, explanation.text) = match holder {
            Some(holder) => self
                .explain_shared(index, holder, first)
                .unwrap_or_else(|| self.explain_claimed(index, holder, first, &held)),
            None => self.explain_orphan(index, first),
        };
        if let Some(error) = holder.filter(|h| h.is_serving()).and_then(|h| h.error.as_ref()) {
            explanation.text += &format!("; {error}");
        }
        if let Some((node, reason)) = self.service.preempted.get(&Slot::Index(index)) {
            explanation.text += &format!("; its last task on {} was {reason}", self.name(*node));
        }
        let unreplicated = self.desired.unreplicated_volumes();
        if let Some(holder) = holder
            && !unreplicated.is_empty()
        {
            let (volumes, here) = (unreplicated.join(", "), self.name(holder.node));
            explanation.text += &format!(
                "; the data of volume {volumes} stays on {here}, even if the replica moves"
            );
        }
        let holds = |node: NodeId| holder.is_some_and(|holder| holder.node == node);
        for (position, host) in found.hosts.iter().enumerate() {
            let before = position.checked_sub(1).and_then(|position| found.hosts.get(position));
            explanation.hosts.push(HostExplanation {
                node: host.node,
                name: host.name.clone(),
                is_owner: holds(host.node),
                rank: if let Verdict::Candidate { rank } = host.verdict {
                    Some(rank)
                } else {
                    None
                },
                reason: self
                    .reason_of_volume(index, host, before)
                    .unwrap_or_else(|| self.reason(host, before)),
                details: Some(host.clone()),
            });
        }
    }

    /// Explains a slot that should not be running now.
    fn explain_not_due(&self, slot: Slot) -> (SlotOutcome, String) {
        if let Some(job) = &self.desired.job {
            return job.explain(slot, self.desired, self.snapshot);
        }
        if self.desired.finished.contains(&slot) {
            let text = "it has finished, and the service's restart policy does not restart it";
            return (SlotOutcome::Done, text.to_owned());
        }
        let text = match (self.desired.mode.is_global(), slot) {
            (true, _) => "the service is global: its slots are the nodes".to_owned(),
            (false, Slot::Node(_)) => "the service is replicated: its slots are numbers".to_owned(),
            (false, Slot::Index(_)) => {
                let slots = self.desired.replicas;
                format!("the service has {slots} replicas, so this slot does not exist")
            }
        };
        (SlotOutcome::NotDesired, text)
    }

    /// Explains a claimed slot whose outcome is decided by a volume that it shares, or returns `None`. Of the slots
    /// that share one, the owner chooses the host and its companions follow. `first` is where a fresh placement would
    /// put it.
    fn explain_shared(
        &self,
        index: u32,
        holder: &ClaimSnapshot,
        first: Option<NodeId>,
    ) -> Option<(SlotOutcome, String)> {
        let here = self.name(holder.node);
        let BundleRole::Companion { volume, owner, .. } =
            self.desired.volume_roles.roles.get(&index)?
        else {
            let joins = self.snapshot.must_join(&self.desired.request, index, holder.node);
            if !joins {
                return None;
            }
            let to = first?;
            let text = format!("{here} {UNSUITED}, so it moves to {}", self.name(to));
            return Some((SlotOutcome::Leaves { to }, text));
        };
        let refusal = misplaced(self.cluster, &self.desired.request, holder.node);
        if !holder.is_serving()
            || refusal.is_some_and(|refusal| self.desired.stops_anyway(&refusal))
        {
            return None;
        }
        let text = match self.snapshot.owner_name(*owner) {
            Some(owner) => {
                format!(
                    "it shares volume {volume} with {owner}: it runs where {owner} runs, and moves with it"
                )
            }
            None => format!("it runs on {here}, the last writer of volume {volume}"),
        };
        Some((SlotOutcome::StaysFirst, text))
    }

    /// Returns the reason for a host's rank, if replicated volumes decide it. `before` is the host ranked just above
    /// it.
    fn reason_of_volume(
        &self,
        index: u32,
        host: &HostVerdict,
        before: Option<&HostVerdict>,
    ) -> Option<String> {
        let request = &self.desired.request;
        match (&host.verdict, self.desired.volume_roles.roles.get(&index)) {
            (Verdict::Refused(Refusal::PassedOver | Refusal::Data(_)), Some(role)) => match role {
                BundleRole::Companion { volume, .. } => {
                    Some(format!("does not write volume {volume}"))
                }
                BundleRole::Owner { .. } => {
                    self.snapshot.must_join(request, index, host.node).then(|| UNSUITED.to_owned())
                }
            },
            (Verdict::Candidate { .. }, _) if request.volume.is_some() => {
                let holder = self.service.holder(Slot::Index(index)).map(|claim| claim.node);
                let others = |node| {
                    self.cluster.stateful(node).saturating_sub((holder == Some(node)).into())
                };
                let (more, fewer) = (others(host.node), others(before?.node));
                (more > fewer).then(|| {
                    format!(
                        "runs more other replicas with replicated volumes ({more} versus {fewer})"
                    )
                })
            }
            _ => None,
        }
    }

    fn reason(&self, host: &HostVerdict, before: Option<&HostVerdict>) -> String {
        match (&host.verdict, before) {
            (Verdict::Refused(refusal), _) => refusal.to_string(),
            (_, None) => "is first".to_owned(),
            (Verdict::Candidate { .. }, Some(before)) => {
                behind(self.cluster, &self.desired.request, before, host).to_string()
            }
            // Hosts beyond the candidates are ordered by their rendezvous hash alone.
            (Verdict::Later, Some(_)) => match self.behind_the_last(host, before) {
                Some(behind) => behind.to_string(),
                None => "could take it, but enough other hosts rank higher".to_owned(),
            },
        }
    }

    /// Why the first host that is not a candidate ranks below the last one that is; `None` for the hosts after it.
    fn behind_the_last(&self, host: &HostVerdict, before: Option<&HostVerdict>) -> Option<Behind> {
        let last = before.filter(|b| matches!(b.verdict, Verdict::Candidate { .. }))?;
        Some(behind(self.cluster, &self.desired.request, last, host))
    }

    /// Explains a slot that `holder` runs. `first` is the host that a fresh placement would choose, if any can take it.
    fn explain_claimed(
        &self,
        index: u32,
        holder: &ClaimSnapshot,
        first: Option<NodeId>,
        held: &BTreeMap<u32, Holder>,
    ) -> (SlotOutcome, String) {
        let here = self.name(holder.node);
        let others: Vec<&ClaimSnapshot> =
            self.service.claims.get(&Slot::Index(index)).map_or_else(Vec::new, |claims| {
                claims.iter().skip(1).filter(|claim| claim.live).collect()
            });
        let leaves = misplaced(self.cluster, &self.desired.request, holder.node);
        if let Some(other) = others.first() {
            let to =
                if leaves.is_some() || !holder.is_serving() { other.node } else { holder.node };
            let text = format!(
                "{here} and {} both run it: one of them stops as soon as the other is ready",
                self.name(other.node)
            );
            return (SlotOutcome::HandedOver { to }, text);
        }
        if let Some(refusal) = leaves {
            return match first {
                Some(to) if self.desired.stop_first => (
                    SlotOutcome::Leaves { to },
                    format!(
                        "{here} {refusal}, so it stops there, and {} runs it again from the start",
                        self.name(to)
                    ),
                ),
                None if self.desired.stops_anyway(&refusal) => (
                    SlotOutcome::Pending,
                    format!("{here} {refusal}, so it stops there, and no other node can take it"),
                ),
                Some(to) => (
                    SlotOutcome::Leaves { to },
                    format!(
                        "{here} {refusal}, so it leaves: {} starts it first, then it stops here",
                        self.name(to)
                    ),
                ),
                None => (
                    SlotOutcome::Stuck,
                    format!("{here} {refusal}, so it should leave, but no other node can take it"),
                ),
            };
        }
        if !holder.is_serving() {
            // For example, the task may be waiting for its volume data.
            let waits =
                holder.error.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
            return (
                SlotOutcome::StaysSticky,
                format!("{here} has claimed it and is starting it{waits}"),
            );
        }
        if let Some(to) = self.rebalance_target(index, held) {
            let text = format!(
                "{} has less load and will take this replica over once no member has changed state for a while",
                self.name(to)
            );
            return (SlotOutcome::Rebalanced { to }, text);
        }
        match first {
            Some(node) if node == holder.node => {
                let text = "a fresh placement would put it there as well".to_owned();
                (SlotOutcome::StaysFirst, text)
            }
            Some(node) => {
                let text = format!(
                    "a fresh placement would put it on {}; it stays because a running replica is not moved for that",
                    self.name(node)
                );
                (SlotOutcome::StaysSticky, text)
            }
            None => {
                let text = "it stays there; a fresh placement would find no node for it".to_owned();
                (SlotOutcome::StaysSticky, text)
            }
        }
    }

    /// Returns the host to which rebalancing would move this slot, if any.
    fn rebalance_target(&self, index: u32, held: &BTreeMap<u32, Holder>) -> Option<NodeId> {
        let all_settled =
            held.len() == self.desired.replicas as usize && held.values().all(|h| h.settled);
        // Replicas with replicated volumes are spread across all services, so only a full plan can tell.
        if !self.desired.replicated_volumes.is_empty() {
            let plan = self.plan.get_or_init(|| self.snapshot.what_if(&[]).ok()).as_ref()?;
            let service =
                plan.services.iter().find(|service| service.id == self.desired.request.service)?;
            return service
                .rebalancing
                .iter()
                .rfind(|planned| planned.slot == Slot::Index(index))
                .map(|planned| planned.to);
        }
        if !self.desired.may_rebalance()
            || !all_settled
            || self.snapshot.timeouts.rebalance_after.is_none()
        {
            return None;
        }
        let (mut cluster, mut held) = (self.cluster.clone(), held.clone());
        // Each move reduces the imbalance, so there are at most as many moves as replicas.
        for _ in 0..held.len() {
            let (to, pull) = next_pull(&cluster, &self.desired.request, &held)?;
            if pull.slot == index {
                return Some(to);
            }
            cluster.add_load(to, &self.desired.request);
            cluster.remove_load(pull.from, &self.desired.request);
            held.insert(pull.slot, Holder { node: to, settled: true });
        }
        None
    }

    /// Explains a slot that no live node runs. `first` is its first candidate, if any host can take it.
    fn explain_orphan(&self, index: u32, first: Option<NodeId>) -> (SlotOutcome, String) {
        let reported = self.service.pending.get(Slot::Index(index));
        let no_majority = !self.snapshot.has_majority_for(self.desired);
        let exceeds_quota = matches!(reported, Some(Reason::Blocked(Obstacle::Quota { .. })));
        let reported = reported.map(Reason::to_string);
        match first {
            Some(_) if no_majority || exceeds_quota => {
                (SlotOutcome::Pending, reported.unwrap_or_default())
            }
            Some(to) => {
                let text = reported.unwrap_or_else(|| {
                    format!(
                        "no host runs it; {} is the first candidate, and each further candidate waits {} longer before claiming it",
                        self.name(to),
                        self.snapshot.timeouts.takeover_delay
                    )
                });
                (SlotOutcome::Due { to }, text)
            }
            None => {
                (SlotOutcome::Pending, reported.unwrap_or_else(|| "no node can take it".to_owned()))
            }
        }
    }

    fn explain_global(&self, node: NodeId, explanation: &mut SlotExplanation) {
        if !self.desired.includes(Slot::Node(node)) {
            (explanation.outcome, explanation.text) = self.explain_not_due(Slot::Node(node));
            return;
        }
        let request = &self.desired.request;
        let holds = |node: NodeId| {
            self.service.holder(Slot::Node(node)).is_some_and(|holder| holder.node == node)
        };
        let refusal = |node: NodeId| {
            if holds(node) {
                misplaced(self.cluster, request, node)
            } else {
                eligible(self.cluster, request, node).err()
            }
        };
        let name = self.name(node);
        let reported = self.service.pending.get(Slot::Node(node)).map(Reason::to_string);
        (explanation.outcome, explanation.text) = match (holds(node), refusal(node)) {
            (true, None) => (
                SlotOutcome::StaysFirst,
                format!("it runs once on every eligible node, and {name} is eligible"),
            ),
            (true, Some(refusal)) => (
                SlotOutcome::Stops,
                format!("{name} {refusal}: it stops there, and a global service is not moved"),
            ),
            (false, Some(refusal)) => (SlotOutcome::Pending, format!("{name} {refusal}")),
            (false, None) => match reported {
                Some(reason) => (SlotOutcome::Pending, reason),
                None => (
                    SlotOutcome::Due { to: node },
                    format!("{name} is eligible and is about to start it"),
                ),
            },
        };
        explanation.hosts = self
            .snapshot
            .members
            .iter()
            .filter(|(_, member)| member.belongs)
            .map(|(id, member)| HostExplanation {
                node: *id,
                name: member.name.clone(),
                is_owner: holds(*id),
                rank: None,
                details: None,
                reason: refusal(*id)
                    .map_or_else(|| "is eligible".to_owned(), |reason| reason.to_string()),
            })
            .collect();
    }
}

/// Returns the display name of a phase.
pub fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Starting => "starting",
        Phase::Ready => "ready",
        Phase::Complete => "complete",
    }
}
