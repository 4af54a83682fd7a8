//! Promise 1: any node accepts any command. A running node responds to every command, even as the last survivor. In a
//! cluster without recent faults it does not reject a command for lack of peers.

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, Findings, GroundTruth};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::CommandNo;
use crate::world::observation::Observation;

/// Allows for several consecutive 15 s disk writes plus the timeout for the second disk.
const BOUND: Span = Span::secs(90);

#[derive(Debug, Default)]
pub(super) struct Responses {
    open: BTreeMap<CommandNo, (HostIx, At)>,
    overloaded: BTreeSet<HostIx>,
}

fn is_stable(at: At, truth: &GroundTruth) -> bool {
    at.since(truth.disturbed.max(truth.partitions_since)) > BOUND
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
                self.open.remove(command);
                if !stored && is_stable(at, truth) {
                    let text = format!("{host} rejects command {} in a stable cluster", command.0);
                    findings.push(at, "answers", text);
                }
            }
            Observation::ProcessExited { host } => self.open.retain(|_, (of, _)| of != host),
            Observation::Overloaded { host, overloaded: true } => {
                self.overloaded.insert(*host);
            }
            Observation::Overloaded { host, overloaded: false } => {
                self.overloaded.remove(host);
            }
            _ => {}
        }
    }

    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        if !is_stable(at, truth) {
            return;
        }
        let overloaded = &self.overloaded;
        self.open.retain(|command, (host, sent_at)| {
            let late = at.since(*sent_at) > BOUND
                && truth.partition_of.contains_key(host)
                && !overloaded.contains(host);
            if late {
                let text =
                    format!("{host} has not responded to command {}, sent at {sent_at}", command.0);
                findings.push(at, "answers", text);
            }
            !late
        });
    }
}
