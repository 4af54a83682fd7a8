//! The connections with a task on a lost host are reset in time, and those that could have survived are kept.
//!
//! A case begins when a ready task leaves a node's network config because its member is down. The node must give the task up
//! once it sends connections to a replacement, or once the host has been unreachable for a minute. It must not give up a
//! running task sooner, unless that has had a rival on another host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::member::MemberState;
use shoal_model::io::network::config::{Absence, Backend, DesiredNetworkConfig};
use shoal_model::slot::SlotId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortTask;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// The minute, less the drift of a node's clock.
const MIN_WAIT: Span = Span::secs(58);
/// The minute, plus the time until a node notices that a host whose shoal was stopped has gone silent.
const MAX_WAIT: Span = Span::secs(110);

#[derive(Debug, Default)]
pub(super) struct Resets {
    observers: BTreeMap<HostIx, Observer>,
    /// The host and the slot of each task with addresses.
    tasks: BTreeMap<TaskId, (HostIx, SlotId)>,
    /// The tasks whose slot has had a task on another host at the same time.
    rivalled: BTreeSet<TaskId>,
}

/// What one process knows.
#[derive(Debug, Default)]
struct Observer {
    config: Arc<DesiredNetworkConfig>,
    down_since: BTreeMap<NodeId, At>,
    /// The open cases, each with the time at which its host was last reachable.
    awaited: Vec<(Backend, At)>,
}

impl Resets {
    fn on_config(
        &mut self,
        at: At,
        host: HostIx,
        config: &Arc<DesiredNetworkConfig>,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let observer = self.observers.entry(host).or_default();
        let before = std::mem::replace(&mut observer.config, Arc::clone(config));
        let is_missing =
            |backend: &&Backend| backend.ready && observer.down_since.contains_key(&backend.node);
        let missing = before.balanced_backends().filter(is_missing);
        let missing = BTreeMap::from_iter(missing.map(|backend| (backend.address, backend)));
        observer.awaited.extend(missing.into_values().map(|backend| (backend.clone(), at)));
        observer.awaited.retain(|(backend, _)| {
            let Some(since) = observer.down_since.get(&backend.node) else { return false };
            let Some((owner, slot_id)) = self.tasks.get(&backend.task) else { return false };
            let is_shared =
                config.balanced_backends().any(|other| other.address == backend.address);
            let is_attached =
                config.networks.values().any(|one| one.subnet.contains(backend.address));
            if is_shared || !is_attached || truth.has_clone(at, *owner) {
                return findings.applies(Invariant::Resets, false);
            }
            let is_running = truth.tasks.get(&backend.task).is_some_and(|task| task.running);
            let is_replacement = |other: &Backend| {
                other.is_serving()
                    && self.tasks.get(&other.task).is_some_and(|(_, of)| of == slot_id)
            };
            let fault = match config.absences.get(&backend.address) {
                Some(Absence::Awaited) if config.balanced_backends().any(is_replacement) => {
                    Some("keeps the connections of a replaced task")
                }
                Some(Absence::Awaited) => return true,
                Some(Absence::Lost) => {
                    let is_due =
                        self.rivalled.contains(&backend.task) || at.since(*since) >= MIN_WAIT;
                    (is_running && !is_due).then_some("resets connections that could survive")
                }
                None => is_running.then_some("neither keeps nor resets the connections of a task"),
            };
            findings.judge(Invariant::Resets);
            if let Some(fault) = fault {
                let text = format!("{host} {fault}: {} on {owner}", ShortTask(backend.task));
                findings.push(at, Invariant::Resets, text);
            }
            false
        });
    }
}

impl Check for Resets {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Addressed { host, task, slot_id, has, .. } if !has.is_empty() => {
                self.tasks.insert(*task, (*host, *slot_id));
                let rivals =
                    truth.tasks.iter().filter(|(_, of)| of.slot_id == *slot_id && of.host != *host);
                self.rivalled.extend(rivals.flat_map(|(rival, _)| [*rival, *task]));
            }
            Observation::ProcessExited { host } => drop(self.observers.remove(host)),
            Observation::Verdict { host, about, to } => {
                let down_since = &mut self.observers.entry(*host).or_default().down_since;
                if *to == MemberState::Down {
                    down_since.insert(*about, at);
                } else {
                    down_since.remove(about);
                }
            }
            Observation::Routed { host, config } => {
                self.on_config(at, *host, config, truth, findings);
            }
            _ => {}
        }
    }

    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        for (host, observer) in &mut self.observers {
            observer.awaited.retain_mut(|(backend, reachable_at)| {
                let Some((owner, _)) = self.tasks.get(&backend.task) else { return false };
                let is_running = truth.tasks.get(&backend.task).is_some_and(|task| task.running);
                let partition = truth.partition_of.get(owner);
                let is_cut_off = partition.is_some() && partition != truth.partition_of.get(host);
                if is_running && !is_cut_off {
                    *reachable_at = at;
                }
                let is_late = at.since(*reachable_at) > MAX_WAIT
                    && truth.health.is_calm(*host, &[Component::Process], at - MAX_WAIT..);
                if is_late {
                    let task = ShortTask(backend.task);
                    let text = format!("{host} still keeps the connections of {task} on {owner}");
                    findings.push(at, Invariant::Resets, text);
                }
                !is_late
            });
        }
    }
}
