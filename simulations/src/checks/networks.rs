//! A task never runs without its addresses: each start includes one for every network that its template names. Each
//! address is from a block that the node owns, and no other task on the host has it.

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::format::{ShortSlot, ShortTask};
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct Networks;

impl Check for Networks {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::Addressed { host, task, slot_id, required: wants, has } = observation
        else {
            return;
        };
        findings.judge(Invariant::Networks);
        let slot_id = ShortSlot(*slot_id);
        for network in wants.iter().filter(|id| !has.iter().any(|(on, ..)| on == *id)) {
            let text = format!("{host} starts {slot_id} without an address on {network}");
            findings.push(at, Invariant::Networks, text);
        }
        for (network, address, block) in has {
            let blocks = truth.blocks.get(host).and_then(|all| all.get(network));
            if blocks.is_none_or(|blocks| !blocks.contains(block)) {
                let text = format!(
                    "{host} starts {slot_id} with {address} on {network}, from a block that it does not own"
                );
                findings.push(at, Invariant::Networks, text);
            }
            let others = truth.tasks.iter().filter(|(other, _)| *other != task);
            let mut others = others.filter(|(_, of)| of.host == *host && of.is_known_running(at));
            let has_it = |(other, _): &(_, _)| {
                let all = truth.addresses.get(*other).into_iter().flatten();
                all.into_iter().any(|(on, theirs, _)| (on, theirs) == (network, address))
            };
            if let Some((other, _)) = others.find(has_it) {
                let other = ShortTask(*other);
                let text = format!(
                    "{host} starts {slot_id} with {address} on {network}, which {other} already uses"
                );
                findings.push(at, Invariant::Networks, text);
            }
        }
    }
}
