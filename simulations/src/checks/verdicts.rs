//! No false verdicts: a running, responsive and reachable member is never marked down. Cloned members are exempt, both
//! as judge and as target, because responses to one clone's probes reach the other.
//!
//! Reachable means reachable by probes. If every path, direct or through a third host, loses so many packets that most
//! round trips sometimes fail, a live host is indistinguishable from a dead one.
//!
//! Neither is a member marked down during a stall of its process that is shorter than the grace period.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// How long after a fault a verdict may still result from it.
const FAULT_GRACE: Span = Span::secs(20);

/// The nodes' grace period for a host that responds while its process does not.
const STALL_GRACE: Span = Span::secs(20);

/// Per mille. At 5% loss in each direction, six of ten round trips fail with a probability of 1 in 10,000.
const MAX_DIRECT_LOSS: u32 = 50;
/// Per mille. At 20% loss that is equally rare if a third host also probes and must fail too.
const MAX_INDIRECT_LOSS: u32 = 200;

#[derive(Debug, Default)]
pub(super) struct Verdicts {
    up_since: BTreeMap<NodeId, (HostIx, At)>,
    /// When the process of each host last stalled.
    stalled: BTreeMap<HostIx, At>,
    /// When a process last started. Its first verdicts may be based on old reports.
    last_start: At,
    /// Packet loss per mille between pairs of hosts, where it exceeds the baseline.
    losses: BTreeMap<(HostIx, HostIx), u32>,
    severed: BTreeSet<(HostIx, HostIx)>,
}

impl Verdicts {
    fn loss(&self, a: HostIx, b: HostIx) -> u32 {
        let pair = (a.min(b), a.max(b));
        if self.severed.contains(&pair) {
            1000
        } else {
            self.losses.get(&pair).copied().unwrap_or(0)
        }
    }

    /// Whether neither the direct path nor a path through a third host is good enough for probes.
    fn is_too_lossy(&self, host: HostIx, target: HostIx, truth: &GroundTruth) -> bool {
        let part = truth.partition_of.get(&host);
        let others = truth
            .partition_of
            .iter()
            .filter(|(other, of)| Some(*of) == part && **other != host && **other != target);
        let helps = |other: HostIx| {
            self.loss(host, other) <= MAX_INDIRECT_LOSS
                && self.loss(other, target) <= MAX_INDIRECT_LOSS
        };
        // A partial partition without packet loss excuses no verdict.
        let has_loss = |end| self.losses.keys().any(|(a, b)| *a == end || *b == end);
        (has_loss(host) || has_loss(target))
            && self.loss(host, target) > MAX_DIRECT_LOSS
            && !others.into_iter().any(|(other, _)| helps(*other))
    }
}

/// Whether no recent fault on this host or its links can explain a verdict.
fn is_calm(at: At, host: HostIx, truth: &GroundTruth) -> bool {
    truth.health.is_calm(host, &[Component::Process, Component::Network], at - FAULT_GRACE..)
}

impl Check for Verdicts {
    /// Each second of a running member is a case. The long calm after healing would inflate the share, and is left out.
    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        if truth.disturbed > At::ZERO && truth.healed.is_none() {
            for host in truth.partition_of.keys() {
                findings.applies(Invariant::FalseVerdicts, is_calm(at, *host, truth));
            }
        }
    }

    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::ProcessStarted { host, id, .. } => {
                self.up_since.insert(*id, (*host, at));
                self.last_start = at;
            }
            // Earlier faults may have left edges down.
            Observation::Stalled { host }
                if at.since(truth.disturbed.max(self.last_start)) > FAULT_GRACE =>
            {
                self.stalled.insert(*host, at);
            }
            Observation::Lossy(pairs) => {
                self.losses = pairs.iter().map(|(a, b, loss)| ((*a, *b), *loss)).collect();
            }
            Observation::Severed(pairs) => self.severed = pairs.iter().copied().collect(),
            Observation::ProcessExited { host } => self.up_since.retain(|_, (of, _)| of != host),
            Observation::Verdict { host, about, to: MemberState::Down } => {
                let Some((target, since)) = self.up_since.get(about) else { return };
                let is_only_stalled =
                    |since: &At| at.since(*since) < STALL_GRACE && truth.stable_since() <= *since;
                if self.stalled.get(target).is_some_and(is_only_stalled) {
                    let text = format!("{host} marks {target} down, although its kernel responds");
                    findings.push(at, Invariant::FalseVerdicts, text);
                }
                let same_partition = truth.partition_of.contains_key(host)
                    && truth.partition_of.get(host) == truth.partition_of.get(target);
                let stable_since = truth.stable_since().max(*since);
                let overloaded =
                    [host, target].into_iter().any(|host| truth.overloaded.contains(host));
                let cloned = [host, target].into_iter().any(|one| truth.has_clone(at, *one));
                let reliable = !overloaded && !cloned && !self.is_too_lossy(*host, *target, truth);
                let is_calm = is_calm(at, *host, truth) && is_calm(at, *target, truth);
                if same_partition && reliable && (is_calm || at.since(stable_since) > FAULT_GRACE) {
                    let text =
                        format!("{host} marks {target} down, although it is running and reachable");
                    findings.push(at, Invariant::FalseVerdicts, text);
                }
            }
            _ => {}
        }
    }
}
