//! Guarantee 1: any node accepts any command. A running node responds to every command, even as the last survivor. While it
//! and one peer are healthy, it does not reject a command for lack of peers.

use std::collections::BTreeMap;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::CommandNo;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// Allows for several consecutive 15 s disk writes plus the timeout for the second disk.
const BOUND: Span = Span::secs(90);
/// How long two hosts may take to reconnect and to finish their queued writes after a fault.
const RECOVERY: Span = Span::secs(30);

#[derive(Debug, Default)]
pub(super) struct Responses {
    open: BTreeMap<CommandNo, (HostIx, At)>,
}

fn is_stable(at: At, truth: &GroundTruth) -> bool {
    at.since(truth.stable_since()) > BOUND
}

/// Whether the host and at least one peer have been able to store a command that was sent at this time.
fn can_store(sent_at: At, host: HostIx, truth: &GroundTruth) -> bool {
    let needed = [Component::Process, Component::Disk, Component::Clock];
    let mut peers = truth.processes.keys().filter(|peer| **peer != host);
    peers.any(|peer| truth.health.is_pair_calm((host, *peer), &needed, sent_at - RECOVERY..))
}

impl Check for Responses {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::CommandSent { host, command } => {
                self.open.insert(*command, (*host, at));
            }
            Observation::Replied { host, command, stored } => {
                let sent_at = self.open.remove(command).map_or(at, |(_, sent_at)| sent_at);
                let is_judged = is_stable(at, truth) || can_store(sent_at, *host, truth);
                if findings.applies(Invariant::CommandResponses, is_judged) && !stored {
                    let text =
                        format!("{host} rejects command {} although it can be stored", command.0);
                    findings.push(at, Invariant::CommandResponses, text);
                }
            }
            Observation::ProcessExited { host } => self.open.retain(|_, (of, _)| of != host),
            _ => {}
        }
    }

    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        self.open.retain(|command, (host, sent_at)| {
            let late = at.since(*sent_at) > BOUND
                && (is_stable(at, truth)
                    || truth.health.is_calm(
                        *host,
                        &[Component::Process, Component::Disk],
                        at - BOUND..,
                    ))
                && truth.partition_of.contains_key(host)
                && !truth.overloaded.contains(host);
            if late {
                let text =
                    format!("{host} has not responded to command {}, sent at {sent_at}", command.0);
                findings.push(at, Invariant::CommandResponses, text);
            }
            !late
        });
    }
}
