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
        if matches!(
            observation,
            Observation::HostProvisioned { .. } | Observation::HostDeleted { .. }
        ) {
            findings.judge(Invariant::HostProvisioning);
        }
        match observation {
            Observation::HostProvisioned { total, max } if total > max => {
                findings.push(
                    at,
                    Invariant::HostProvisioning,
                    format!("a host is provisioned beyond the maximum of {max}"),
                );
            }
            Observation::HostDeleted { host, runs } if *runs > 0 => {
                findings.push(
                    at,
                    Invariant::HostProvisioning,
                    format!("{host} is deleted while {runs} replicas are serving"),
                );
            }
            _ => {}
        }
    }
}
