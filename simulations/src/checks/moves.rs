//! Guarantee 4: a running replica never moves because of an unrelated failure.
//!
//! A node that has just marked a member down must not start a slot whose owner is another node that is healthy (in this
//! node's view and in fact), is eligible for the slot, and has no clone (a starting clone announces that it runs
//! nothing). A node may rebalance once its view has been stable for 30 s; that move is not caused by a failure. The failure
//! of a restricted host does not postpone the rebalancing of the other hosts.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use shoal_model::slot::{Epoch, Slot, SlotId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::observation::Observation;

/// Shorter than the quiet period before rebalancing.
const RECENT: Span = Span::secs(25);
/// How long a host must have been healthy for its own faults to be ruled out as the cause.
const HEALTHY_FOR: Span = Span::secs(90);

#[derive(Debug, Default)]
pub(super) struct Moves {
    /// Since when each host has been healthy: process up, loop and engine responsive, and in the largest partition.
    healthy_since: BTreeMap<HostIx, At>,
    beliefs: BTreeMap<(HostIx, NodeId), MemberState>,
    /// When each node last marked a member down.
    marked_down: BTreeMap<HostIx, At>,
    /// The nodes that are not restricted, and when each node last marked one of them down.
    unrestricted: BTreeSet<NodeId>,
    marked_unrestricted_down: BTreeMap<HostIx, At>,
    /// When a node decided to run a slot. It may have been waiting for an image since.
    decided: BTreeMap<(HostIx, SlotId), (Epoch, At)>,
    /// Slots that a node has already tried to start.
    tried: BTreeMap<(HostIx, SlotId), At>,
    /// Tasks about to be stopped: their node has announced it, and they serve for a moment longer.
    released: BTreeSet<TaskId>,
}

impl Moves {
    fn is_healthy(&self, at: At, host: HostIx, truth: &GroundTruth) -> bool {
        !truth.is_impaired(host)
            && self.healthy_since.get(&host).is_some_and(|since| at.since(*since) > HEALTHY_FOR)
    }

    /// Whether only restricted hosts have failed recently, and the move rebalances the service.
    fn is_rebalancing(
        &self,
        at: At,
        (from, to): (HostIx, HostIx),
        service: ServiceId,
        truth: &GroundTruth,
    ) -> bool {
        let running =
            || truth.tasks.values().filter(|task| task.running && task.slot_id.service == service);
        let count = |host| running().filter(|task| task.host == host).count();
        self.marked_unrestricted_down.get(&to).is_none_or(|when| at.since(*when) > RECENT)
            && count(from) >= count(to) + 2
    }
}

impl Check for Moves {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Partitions(parts) => {
                let largest = parts.iter().max_by_key(|part| part.len());
                let inside: Vec<HostIx> = largest.into_iter().flatten().copied().collect();
                self.healthy_since.retain(|host, _| inside.binary_search(host).is_ok());
                for host in inside {
                    self.healthy_since.entry(host).or_insert(at);
                }
            }
            Observation::ProcessStarted { host, .. } => {
                // The checks do not observe restricted hosts.
                self.unrestricted.extend(truth.processes.get(host));
                self.decided.retain(|(of, _), _| of != host);
                self.healthy_since.insert(*host, at);
                self.beliefs.retain(|(of, _), _| of != host);
            }
            Observation::Released { task, .. } => drop(self.released.insert(*task)),
            Observation::Engine { host, .. } | Observation::Overloaded { host, .. } => {
                self.healthy_since.insert(*host, at);
            }
            Observation::Verdict { host, about, to } => {
                self.beliefs.insert((*host, *about), *to);
                if *to == MemberState::Down {
                    self.marked_down.insert(*host, at);
                    if self.unrestricted.contains(about) {
                        self.marked_unrestricted_down.insert(*host, at);
                    }
                }
            }
            Observation::Claim { host, slot_id, epoch, .. } => {
                let decided = self.decided.entry((*host, *slot_id)).or_insert((*epoch, at));
                if decided.0 != *epoch {
                    *decided = (*epoch, at);
                }
            }
            Observation::Start { host, slot_id, template, epoch, view: Some(view), .. } => {
                let again = self.tried.insert((*host, *slot_id), at);
                let again =
                    again.is_some_and(|before| at.since(before) < HEALTHY_FOR + HEALTHY_FOR);
                let decided = self.decided.get(&(*host, *slot_id)).filter(|(of, _)| of == epoch);
                let marked_down = self.marked_down.get(host).copied();
                // A decision made before the verdict had another cause.
                let before =
                    decided.is_some_and(|(_, when)| marked_down.is_some_and(|t| *when < t));
                let marked_down = marked_down.is_some_and(|when| at.since(when) <= RECENT);
                let fixed = matches!(slot_id.slot, Slot::Node(_)) || view.global;
                // A repeated start on one host is no move.
                if fixed || before || again || !marked_down {
                    return;
                }
                if !findings.applies(Invariant::UnrelatedMoves, self.is_healthy(at, *host, truth)) {
                    return;
                }
                let ready = truth.ready.get(slot_id).into_iter().flatten();
                let ready = ready.filter(|task| !self.released.contains(task));
                let holder = ready.filter_map(|task| truth.tasks.get(task)).find(|task| {
                    let id = truth.processes.get(&task.host);
                    let believed = id.and_then(|id| self.beliefs.get(&(*host, *id)));
                    task.host != *host
                        && task.template == Some(*template)
                        && believed.is_none_or(|state| *state == MemberState::Alive)
                        && !id.is_some_and(|id| view.barred.contains(id))
                        && self.is_healthy(at, task.host, truth)
                        && !truth.has_clone(at, task.host)
                        && at.since(task.since) > RECENT
                        && !self.is_rebalancing(at, (task.host, *host), slot_id.service, truth)
                });
                if let Some(holder) = holder {
                    let text = format!(
                        "{host} starts {}, which is running on the healthy host {}",
                        ShortSlot(*slot_id),
                        holder.host
                    );
                    findings.push(at, Invariant::UnrelatedMoves, text);
                }
            }
            _ => {}
        }
    }
}
