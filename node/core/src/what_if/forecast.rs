//! The result of a what-if plan: moves, starts, stops and pending slots, per service and per host.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use membership::member::{MemberState, Resources};
use placement::Load;
use shoal_model::slot::Slot;

use crate::what_if::report::compare;
use crate::what_if::{ChangeError, PlanChange, Snapshot};

/// The predicted consequences of a set of hypothetical changes.
#[derive(Clone, Debug)]
pub struct WhatIfPlan {
    /// A description of the changes.
    pub description: String,
    /// Sorted by name.
    pub services: Vec<ServiceForecast>,
    /// Sorted by name.
    pub hosts: Vec<HostForecast>,
    /// The numbers of (alive, all) members after the changes.
    pub quorum: (usize, usize),
    /// Additional messages for the operator.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct ServiceForecast {
    pub id: ServiceId,
    pub name: String,
    pub global: bool,
    /// Desired replicas, before and after. For a global service: the hosts that run it. For a job: the due slots.
    pub desired: (u64, u64),
    /// Replicas claimed by a live node, before and after, assuming that all starts succeed.
    pub running: (u64, u64),
    /// Immediate moves, in slot order.
    pub moves: Vec<PredictedMove>,
    pub stops: Vec<PredictedStop>,
    /// Desired slots that would not run, or could not leave their host.
    pub pending: Vec<PendingReplica>,
    /// Rebalancing moves that follow once membership has been stable for a while, in order.
    pub rebalancing: Vec<PredictedMove>,
    /// Replicas per host: before, after the immediate moves, and after rebalancing.
    pub spread: [BTreeMap<NodeId, u32>; 3],
    pub remarks: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveKind {
    /// The replica's host is lost, and it starts elsewhere.
    Failover,
    /// The replica must leave its host. The new task is ready before the old one stops.
    StartFirst,
    /// A stop-first task, such as that of a job or one-shot service, must leave its host. It stops and then restarts
    /// from the beginning elsewhere.
    StopFirst,
    /// The slot was unclaimed.
    Start,
    /// A start-first move to rebalance load.
    Rebalance,
}

impl MoveKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Failover => "replaces",
            Self::StartFirst => "relieves",
            Self::StopFirst => "restarts",
            Self::Start => "starts",
            Self::Rebalance => "evens",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PredictedMove {
    pub slot: Slot,
    pub kind: MoveKind,
    pub from: Option<NodeId>,
    pub to: NodeId,
    /// The next candidates if `to` does not claim the slot, in order.
    pub backups: Vec<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PredictedStop {
    pub slot: Slot,
    pub node: NodeId,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingReplica {
    pub slot: Slot,
    /// The host on which the replica keeps running although it should leave.
    pub stays_on: Option<NodeId>,
    /// Whether the slot is already pending without the changes.
    pub already: bool,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostForecast {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    /// The state before and after. The former is `None` for a host that the plan adds.
    pub state: (Option<MemberState>, MemberState),
    pub capacity: Resources,
    /// The host's load: before, after the immediate moves, and after rebalancing.
    pub loads: [Load; 3],
    /// Whether reservations grow to at least 90% of the host's CPU or memory.
    pub tight: bool,
}

impl ServiceForecast {
    /// Turns every start into a pending slot, for a reason that the snapshot does not capture.
    pub fn block_starts(&mut self, reason: &str) {
        self.rebalancing.clear();
        let [_, immediate, end] = &mut self.spread;
        for blocked in std::mem::take(&mut self.moves) {
            let stays_on = if blocked.kind == MoveKind::StartFirst { blocked.from } else { None };
            immediate.entry(blocked.to).and_modify(|count| *count = count.saturating_sub(1));
            if let Some(host) = stays_on {
                *immediate.entry(host).or_default() += 1;
            }
            self.pending.push(PendingReplica {
                slot: blocked.slot,
                stays_on,
                already: false,
                reason: reason.to_owned(),
            });
        }
        immediate.retain(|_, count| *count > 0);
        end.clone_from(immediate);
        self.running.1 = immediate.values().map(|count| u64::from(*count)).sum();
        self.remarks.clear();
    }
}

impl WhatIfPlan {
    fn count(&self, of: impl Fn(&ServiceForecast) -> usize) -> usize {
        self.services.iter().map(of).sum()
    }

    pub fn moves(&self, kind: MoveKind) -> usize {
        let is_rebalance = kind == MoveKind::Rebalance;
        self.count(|service| {
            let moves = if is_rebalance { &service.rebalancing } else { &service.moves };
            moves.iter().filter(|one| one.kind == kind).count()
        })
    }

    pub fn stops(&self) -> usize {
        self.count(|service| service.stops.len())
    }

    /// Returns the number of slots that would be pending, and how many of those already are.
    pub fn pending(&self) -> (usize, usize) {
        let pending = self.count(|service| service.pending.len());
        (pending, self.count(|s| s.pending.iter().filter(|waiting| waiting.already).count()))
    }

    /// Whether every desired replica would run on an eligible host.
    pub fn is_fully_placed(&self) -> bool {
        self.pending().0 == 0
    }

    /// Returns a one-line summary.
    pub fn summary(&self) -> String {
        let mut parts = Vec::new();
        let mut add_part = |count: usize, action: &str| {
            if count > 0 {
                let replicas = if count == 1 { "replica" } else { "replicas" };
                parts.push(format!("{count} {replicas} {action}"));
            }
        };
        let (pending, already) = self.pending();
        add_part(self.moves(MoveKind::Failover), "of lost hosts would start elsewhere");
        add_part(self.moves(MoveKind::StartFirst), "would be moved start-first");
        add_part(self.moves(MoveKind::StopFirst), "would stop and restart elsewhere");
        add_part(self.moves(MoveKind::Start), "would start");
        add_part(self.stops(), "would stop");
        add_part(self.moves(MoveKind::Rebalance), "would move later to rebalance load");
        add_part(pending, "would wait for a host");
        if parts.is_empty() {
            return "nothing would move".to_owned();
        }
        if already > 0 {
            parts.push(format!("{already} of these are already waiting"));
        }
        if pending == 0 {
            parts.push("nothing would be left waiting".to_owned());
        }
        parts.join("; ")
    }
}

impl Snapshot {
    /// Computes the consequences of all `changes` happening simultaneously.
    ///
    /// This plans the affected services, which takes milliseconds for hundreds of hosts. Do not call it from the core
    /// loop.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] for an invalid change.
    pub fn what_if(&self, changes: &[PlanChange]) -> Result<WhatIfPlan, ChangeError> {
        Ok(compare(self, self.after(changes)?, changes))
    }

    /// Like [`Self::what_if`], for a snapshot in which services have been added, changed or removed.
    pub fn compare_with(&self, after: Self) -> WhatIfPlan {
        compare(self, after, &[])
    }
}
