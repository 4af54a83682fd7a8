//! A node begins an execution of a scheduled job only for a later tick than the one on its disk. [`super::jobs`] checks
//! that an execution runs once. A member that has a clone is exempt, because the clone's records look like its own.

use std::collections::BTreeMap;

use membership::id::ServiceId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::models::links::HostIx;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct Ticks {
    /// The iteration and the tick of the last execution on each disk.
    stored: BTreeMap<(HostIx, ServiceId), (u64, u64)>,
}

impl Check for Ticks {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::DiskLost { host } => self.stored.retain(|(of, _), _| of != host),
            Observation::TickStored { host, service, iteration, tick_ms, is_own } => {
                let before = self.stored.insert((*host, *service), (*iteration, *tick_ms));
                if let Some((earlier, handled_ms)) = before
                    && *is_own
                    && (*iteration, *tick_ms) != (earlier, handled_ms)
                    && findings.applies(Invariant::ScheduleTicks, !truth.has_clone(at, *host))
                    && *tick_ms <= handled_ms
                {
                    let text = format!(
                        "{host} records execution {iteration} of {service} for the tick at {tick_ms}, although execution {earlier} was for {handled_ms}"
                    );
                    findings.push(at, Invariant::ScheduleTicks, text);
                }
            }
            _ => {}
        }
    }
}
