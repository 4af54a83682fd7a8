//! A task is ready only when its application is, and a version reaches a replica only through its gates: after its predeploy
//! job, after the promotion of its canary, and after the lower slots of an ordered service. Restarts and failover are no
//! exception.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use shoal_model::slot::{Slot, SlotId, TemplateId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::models::engine::Transition;
use crate::world::deployments::DeploymentEvent;
use crate::world::format::ShortTask;
use crate::world::observation::Observation;
use crate::world::requests::BROKEN_IMAGE;

#[derive(Debug, Default)]
pub(super) struct Deployments {
    was_ready: BTreeSet<SlotId>,
    migrated: BTreeSet<(ServiceId, String)>,
    released: BTreeSet<(ServiceId, TemplateId)>,
    /// The services whose replicas have run a version without errors, which a canary is compared with.
    had_baseline: BTreeSet<ServiceId>,
}

impl Deployments {
    /// Returns the violated check and the reason, if any.
    fn judge(&mut self, event: &DeploymentEvent) -> Option<(Invariant, String)> {
        match event {
            DeploymentEvent::Migrated(service, version) => {
                _ = self.migrated.insert((*service, version.clone()))
            }
            DeploymentEvent::Released(service, template) => {
                _ = self.released.insert((*service, *template))
            }
            DeploymentEvent::Pod(task, fault) => {
                return Some((
                    Invariant::Pods,
                    format!("runs the pod {}, which {}", ShortTask(*task), (*fault)?),
                ));
            }
            DeploymentEvent::ReadyWithout(task, lacks) => {
                let text = format!("announces {} as ready without {lacks}", ShortTask(*task));
                return Some((Invariant::Readiness, text));
            }
            DeploymentEvent::NeedsMigration(service, version)
                if !self.migrated.contains(&(*service, version.clone())) =>
            {
                let text =
                    format!("starts {version} of {service} before its predeploy job has succeeded");
                return Some((Invariant::Predeploy, text));
            }
            DeploymentEvent::Ready
            | DeploymentEvent::NeedsMigration(..)
            | DeploymentEvent::Doomed(..)
            | DeploymentEvent::Replaced(_) => {}
            DeploymentEvent::NeedsRelease { service, template, version, is_watched } => {
                if !self.released.contains(&(*service, *template)) {
                    let text = format!("starts {version} of {service}, which was not promoted");
                    return Some((Invariant::Canary, text));
                }
                if !version.contains(BROKEN_IMAGE) {
                    self.had_baseline.insert(*service);
                } else if *is_watched && self.had_baseline.contains(service) {
                    let text = format!("starts {version} of {service}, which fails every request");
                    return Some((Invariant::Canary, text));
                }
            }
            DeploymentEvent::NeedsPredecessors(service, index) => {
                let unready = (1..*index).find(|lower| {
                    !self
                        .was_ready
                        .contains(&SlotId { service: *service, slot: Slot::Index(*lower) })
                })?;
                let text = format!(
                    "starts slot {index} of {service}, although slot {unready} was never ready"
                );
                return Some((Invariant::StartOrder, text));
            }
        }
        None
    }
}

impl Check for Deployments {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Container { slot_id, transition: Transition::Ready, .. } => {
                _ = self.was_ready.insert(*slot_id)
            }
            Observation::Deployment { host, event } => {
                match event {
                    DeploymentEvent::Ready | DeploymentEvent::ReadyWithout(..) => {
                        findings.judge(Invariant::Readiness)
                    }
                    DeploymentEvent::Pod(..) => findings.judge(Invariant::Pods),
                    DeploymentEvent::NeedsMigration(..) => findings.judge(Invariant::Predeploy),
                    DeploymentEvent::NeedsRelease { .. } => findings.judge(Invariant::Canary),
                    DeploymentEvent::NeedsPredecessors(..) => findings.judge(Invariant::StartOrder),
                    DeploymentEvent::Migrated(..)
                    | DeploymentEvent::Released(..)
                    | DeploymentEvent::Doomed(..)
                    | DeploymentEvent::Replaced(_) => {}
                }
                if let Some((check, reason)) = self.judge(event) {
                    findings.push(at, check, format!("{host} {reason}"));
                }
            }
            _ => {}
        }
    }
}
