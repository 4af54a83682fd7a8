//! Tasks that died with their host get no traffic when it returns.
//!
//! A return is judged if the observing node knows that the member has restarted. Otherwise it looks like the end of a
//! network partition, which tasks survive.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{Incarnation, NodeId, TaskId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::world::format::ShortTask;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct LostTasks {
    /// The node that has started each task with addresses.
    owners: BTreeMap<TaskId, NodeId>,
    /// The tasks that have gone down with their host or engine since its last process started.
    interrupted: BTreeMap<HostIx, Vec<(NodeId, TaskId)>>,
    published: BTreeMap<NodeId, Incarnation>,
    /// Each node's dead tasks, with the last incarnation that may have taken them for running.
    dead: BTreeMap<NodeId, Vec<(TaskId, Incarnation)>>,
    /// The tasks to which each host's process must not send connections.
    forbidden: BTreeMap<HostIx, BTreeSet<TaskId>>,
}

impl Check for LostTasks {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Addressed { host, task, has, .. } if !has.is_empty() => {
                self.owners.extend(truth.processes.get(host).map(|node| (*task, *node)));
            }
            Observation::Container { host, task, transition: Transition::Interrupted, .. } => {
                let owned = self.owners.remove(task).map(|node| (node, *task));
                self.interrupted.entry(*host).or_default().extend(owned);
            }
            Observation::Published { id, incarnation, .. } => {
                let latest = self.published.entry(*id).or_default();
                *latest = (*latest).max(*incarnation);
            }
            Observation::ProcessStarted { host, .. } => {
                self.forbidden.remove(host);
                for (node, task) in self.interrupted.remove(host).unwrap_or_default() {
                    let last = self.published.get(&node).copied().unwrap_or_default();
                    self.dead.entry(node).or_default().push((task, last));
                }
            }
            Observation::Returned { host, member, incarnation } => {
                for (task, last) in self.dead.get(member).into_iter().flatten() {
                    if findings.applies(Invariant::LostTasks, incarnation > last) {
                        self.forbidden.entry(*host).or_default().insert(*task);
                    }
                }
            }
            Observation::Routed { host, config } => {
                let Some(dead) = self.forbidden.get(host) else { return };
                let services =
                    config.networks.values().flat_map(|network| network.services.values());
                let backends = services
                    .flat_map(|service| &service.backends)
                    .chain(config.ingress.iter().flat_map(|port| &port.backends))
                    .chain(config.routes.iter().flat_map(|route| &route.backends));
                let tasks = backends.filter(|backend| backend.ready).map(|backend| backend.task);
                for task in dead.intersection(&tasks.collect()) {
                    let task = ShortTask(*task);
                    let text = format!(
                        "{host} sends connections to {task}, which died before its host returned"
                    );
                    findings.push(at, Invariant::LostTasks, text);
                }
            }
            _ => {}
        }
    }
}
