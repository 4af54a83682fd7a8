//! Guarantee 6: a minority partition takes over no slot of a service that must not run twice (`majority`, `fenced`), and
//! eventually stops its `fenced` replicas. Of two members, one continues with the services that have a tie-breaker. The
//! [growing cluster](crate::run) checks that the other does not.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, TaskId};
use membership::record::Kind;
use shoal_model::slot::SlotId;
use shoal_model::spec::Partition;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// How long a node may take to notice that it is in a minority partition.
const NOTICE: Span = Span::secs(15);

/// How long a node may still count a member that it has just lost.
const DETECTION: Span = Span::secs(3);

/// The majority starts a fenced replica after this time, so the minority must have stopped it by then.
const FENCED: Span = Span::secs(40);
/// The limit while no side has a majority. The other members may be stalled, and get a grace period before they count as lost.
const FENCED_WITHOUT_RIVAL: Span = Span::secs(90);
/// How long a host may take to stop a replica after its engine or its loop has recovered.
const RECOVERY: Span = Span::secs(15);

/// How long both sides of a stable partition may run a fenced slot before one decides to stop it: twice the sum of
/// detection and the fixed 20 s delay.
const SPLIT: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct Minority {
    /// When each host entered a minority partition.
    minority_since: BTreeMap<HostIx, At>,
    /// When no side last had a majority.
    no_majority_at: At,
    reported: BTreeSet<TaskId>,
    /// The host of each node that has run and has not been removed.
    members: BTreeMap<NodeId, HostIx>,
    /// Since when each host has claimed each slot without interruption. A host may restart its own tasks in a minority.
    claimed_since: BTreeMap<(HostIx, SlotId), At>,
    /// When each host's process started. A process that starts in a minority counts from its start, because it cannot
    /// know how long the partition has lasted.
    started: BTreeMap<HostIx, At>,
    /// When each host was last in a majority of the members it knows, without knowing all. It cannot count hosts that
    /// joined on the other side of a partition, and a host that was reinstalled while isolated is a whole cluster.
    alone: BTreeMap<HostIx, At>,
    /// When each host last ran a task as one of two members.
    tied_at: BTreeMap<HostIx, At>,
    /// Tasks whose node has decided to stop them.
    released: BTreeSet<TaskId>,
}

impl Minority {
    /// The members on the host's disk. Hosts are counted instead of nodes, because a reinstalled host retires its predecessor.
    fn count_known(&self, host: HostIx, truth: &GroundTruth) -> usize {
        let keys = truth.disks.get(&host).into_iter().flat_map(BTreeMap::keys);
        let admitted = keys.filter(|key| key.kind == Kind::Admission);
        admitted.filter_map(|key| self.members.get(&NodeId(key.id))).collect::<BTreeSet<_>>().len()
    }

    /// A side that does not know of new members may keep its fenced replicas. The new members are learners, so their
    /// side must not run the same slots.
    fn check_split(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        if at.since(truth.partitions_since) <= SPLIT {
            return;
        }
        for (slot_id, ready) in &truth.ready {
            let kept = ready.iter().filter(|id| !self.released.contains(id));
            let kept = kept.filter_map(|id| truth.tasks.get(id)).filter(|task| {
                !truth.has_clone(at, task.host) && task.fenced && !truth.is_impaired(task.host)
            });
            let hosts: Vec<HostIx> = kept.map(|task| task.host).collect();
            let sides: BTreeSet<_> =
                hosts.iter().filter_map(|host| truth.partition_of.get(host)).collect();
            if sides.len() > 1 && hosts.iter().any(|host| self.alone.get(host) == Some(&at)) {
                let slot = ShortSlot(*slot_id);
                let text = format!("{slot} (fenced) runs on both sides of a partition: {hosts:?}");
                findings.push(at, Invariant::MinorityPartition, text);
                self.released.extend(ready);
            }
        }
    }
}

impl Check for Minority {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Partitions(_) => {
                let all = truth.capacity.len();
                let in_minority = |host: &HostIx| {
                    truth
                        .partition_of
                        .get(host)
                        .is_none_or(|part| truth.partition_sizes[*part] * 2 <= all)
                };
                self.minority_since.retain(|host, _| in_minority(host));
                for host in truth.partition_of.keys().filter(|host| in_minority(host)) {
                    self.minority_since.entry(*host).or_insert(at);
                }
            }
            Observation::NodeRemoved { id } => _ = self.members.remove(id),
            Observation::ClaimWithdrawn { host, slot_id } => {
                _ = self.claimed_since.remove(&(*host, *slot_id))
            }
            Observation::ProcessStarted { host, id, .. } => {
                self.members.insert(*id, *host);
                // A new process inherits only the slots of its containers.
                self.claimed_since.retain(|(owner, slot_id), _| {
                    owner != host
                        || truth
                            .tasks
                            .values()
                            .any(|task| task.host == *host && task.slot_id == *slot_id)
                });
                self.started.insert(*host, at);
            }
            Observation::Released { task, .. } => _ = self.released.insert(*task),
            Observation::Claim { host, slot_id, .. } => {
                self.claimed_since.entry((*host, *slot_id)).or_insert(at);
            }
            Observation::Start { host, slot_id, view: Some(view), .. }
                if view.partition != Partition::Available
                    && !view.global
                    && !(view.has_tie_breaker && self.count_known(*host, truth) == 2) =>
            {
                let alone = self.alone.get(host).copied().unwrap_or_default();
                let since = self.minority_since.get(host).map(|since| alone.max(*since));
                let claimed = self.claimed_since.get(&(*host, *slot_id)).copied().unwrap_or(at);
                let is_takeover =
                    self.minority_since.get(host).is_some_and(|since| claimed > *since);
                let can_know = claimed.since(truth.partitions_since) > DETECTION
                    && since.is_some_and(|since| claimed.since(since) > NOTICE);
                if is_takeover && findings.applies(Invariant::MinorityPartition, can_know) {
                    let text = format!(
                        "{host} takes {short} over ({:?}) in a minority partition",
                        view.partition,
                        short = ShortSlot(*slot_id)
                    );
                    findings.push(at, Invariant::MinorityPartition, text);
                }
            }
            _ => {}
        }
    }

    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        for host in self.minority_since.keys() {
            let known = self.count_known(*host, truth);
            let reachable =
                truth.partition_of.get(host).map_or(1, |part| truth.partition_sizes[*part]);
            if known > 0 && known < truth.capacity.len() && reachable * 2 > known {
                self.alone.insert(*host, at);
            }
        }
        self.check_split(at, truth, findings);
        if truth.partition_of.keys().all(|host| self.minority_since.contains_key(host)) {
            self.no_majority_at = at;
        }
        let limit =
            if at.since(self.no_majority_at) > FENCED { FENCED } else { FENCED_WITHOUT_RIVAL };
        // Each second that a fenced replica spends in a minority is a case.
        for (id, task) in truth.tasks.iter().filter(|(_, task)| task.fenced && task.ready) {
            let Some(since) = self.minority_since.get(&task.host) else { continue };
            let started = self.started.get(&task.host).copied().unwrap_or_default();
            let alone = self.alone.get(&task.host).copied().unwrap_or_default();
            let elapsed = at.since((*since).max(task.since).max(started).max(alone));
            let is_calm = truth.health.is_calm(
                task.host,
                &[Component::Process, Component::Engine],
                at - RECOVERY..,
            );
            if task.has_tie_breaker && self.count_known(task.host, truth) == 2 {
                self.tied_at.insert(task.host, at);
                continue;
            }
            let elapsed =
                elapsed.min(at.since(self.tied_at.get(&task.host).copied().unwrap_or_default()));
            let is_judged = is_calm && alone < at && truth.partition_of.contains_key(&task.host);
            if findings.applies(Invariant::MinorityPartition, is_judged)
                && elapsed > limit
                && self.reported.insert(*id)
            {
                let text = format!(
                    "{} still runs {} (fenced) in a minority partition",
                    task.host,
                    ShortSlot(task.slot_id)
                );
                findings.push(at, Invariant::MinorityPartition, text);
            }
        }
    }
}
