//! Provisioning never exceeds the maximum number of hosts, and a deprovisioned host runs no replicas.

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::observation::Observation;

#[derive(Debug)]
pub(super) struct Hosts;

impl Check for Hosts {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::HostProvisioned { total, max } => {
                findings.judge(Invariant::HostProvisioning);
                if total > max {
                    let text = format!("a host is provisioned beyond the maximum of {max}");
                    findings.push(at, Invariant::HostProvisioning, text);
                }
            }
            Observation::HostDeleted { host, runs } => {
                findings.judge(Invariant::HostProvisioning);
                if *runs > 0 {
                    let text = format!("{host} is deleted while {runs} replicas are serving");
                    findings.push(at, Invariant::HostProvisioning, text);
                }
            }
            _ => {}
        }
    }
}
