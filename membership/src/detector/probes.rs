//! Probes in flight: this node's own, and indirect probes on behalf of others.

use std::collections::BTreeMap;

use rand::{Rng, RngExt};

use super::{ProbeAction, Timing};
use crate::id::NodeId;
use crate::time::{Instant, Millis};

/// Maximum concurrent indirect probes. Further requests are dropped; the requester has other helpers.
const MAX_RELAYS: usize = 256;

#[derive(Clone, Debug)]
struct Probe {
    target: NodeId,
    sent_at: Instant,
    /// Half of the timeout has passed and indirect probes have been requested.
    indirect_requested: bool,
}

#[derive(Clone, Debug)]
struct Relay {
    requester: NodeId,
    requester_seq: u64,
    target: NodeId,
    sent_at: Instant,
}

/// Probes in flight, keyed by sequence number and therefore in send order.
#[derive(Clone, Debug, Default)]
pub(super) struct Probes {
    last_seq: u64,
    own_probes: BTreeMap<u64, Probe>,
    relays: BTreeMap<u64, Relay>,
}

fn half_timeout(timing: &Timing) -> Millis {
    Millis(timing.probe_timeout.0 / 2)
}

impl Probes {
    pub(super) fn send(&mut self, target: NodeId, now: Instant) -> ProbeAction {
        self.last_seq += 1;
        self.own_probes
            .insert(self.last_seq, Probe { target, sent_at: now, indirect_requested: false });
        ProbeAction::Ping { to: target, seq: self.last_seq }
    }

    pub(super) fn any_in_flight(&self) -> bool {
        !self.own_probes.is_empty()
    }

    /// Returns the target and the send time of each probe in flight.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.own_probes.values().map(|probe| (probe.target, probe.sent_at))
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.last_seq + 1
    }

    pub(super) fn was_sent(&self, seq: u64) -> bool {
        (1..=self.last_seq).contains(&seq)
    }

    /// Completes a probe of `target`. Returns false if it is not in flight.
    pub(super) fn complete(&mut self, target: NodeId, seq: u64) -> bool {
        let is_in_flight = self.own_probes.get(&seq).is_some_and(|probe| probe.target == target);
        if is_in_flight {
            self.own_probes.remove(&seq);
        }
        is_in_flight
    }

    /// Removes the probes that have timed out and returns their targets.
    pub(super) fn expire(&mut self, now: Instant, timing: &Timing) -> Vec<NodeId> {
        let has_expired = |sent_at: Instant| sent_at + timing.probe_timeout <= now;
        self.relays.retain(|_, relay| !has_expired(relay.sent_at));
        let mut failed_targets = Vec::new();
        self.own_probes.retain(|_, probe| {
            let is_in_flight = !has_expired(probe.sent_at);
            if !is_in_flight {
                failed_targets.push(probe.target);
            }
            is_in_flight
        });
        failed_targets
    }

    /// Discards the probes whose target matches `should_discard`.
    pub(super) fn discard(&mut self, mut should_discard: impl FnMut(NodeId) -> bool) {
        self.own_probes.retain(|_, probe| !should_discard(probe.target));
    }

    /// Returns the sequence number and target of each probe that has passed half its timeout since the last call.
    pub(super) fn take_late(&mut self, now: Instant, timing: &Timing) -> Vec<(u64, NodeId)> {
        let mut late_probes = Vec::new();
        for (seq, probe) in &mut self.own_probes {
            if !probe.indirect_requested && probe.sent_at + half_timeout(timing) <= now {
                probe.indirect_requested = true;
                late_probes.push((*seq, probe.target));
            }
        }
        late_probes
    }

    /// Returns the next time at which a probe times out or needs indirect probes.
    pub(super) fn due_at(&self, timing: &Timing) -> Option<Instant> {
        // The probes are in send order, so the first match is the earliest.
        let timeout_at =
            self.own_probes.values().next().map(|probe| probe.sent_at + timing.probe_timeout);
        let next_unassisted = self.own_probes.values().find(|probe| !probe.indirect_requested);
        [timeout_at, next_unassisted.map(|probe| probe.sent_at + half_timeout(timing))]
            .into_iter()
            .flatten()
            .min()
    }

    /// Starts a probe on behalf of `requester`.
    pub(super) fn relay(
        &mut self,
        requester: NodeId,
        requester_seq: u64,
        target: NodeId,
        now: Instant,
    ) -> Option<ProbeAction> {
        if self.relays.len() >= MAX_RELAYS {
            return None;
        }
        self.last_seq += 1;
        self.relays.insert(self.last_seq, Relay { requester, requester_seq, target, sent_at: now });
        Some(ProbeAction::Ping { to: target, seq: self.last_seq })
    }

    /// Completes an indirect probe that `from` has answered, and returns the ack for its requester.
    pub(super) fn complete_relay(&mut self, from: NodeId, seq: u64) -> Option<ProbeAction> {
        self.relays.get(&seq).filter(|relay| relay.target == from)?;
        let relay = self.relays.remove(&seq)?;
        Some(ProbeAction::IndirectAck {
            to: relay.requester,
            seq: relay.requester_seq,
            target: from,
        })
    }
}

/// Samples up to `count` distinct candidates other than `target`, uniformly. Reorders the candidates.
pub(super) fn choose(
    candidates: &mut [NodeId],
    count: usize,
    target: NodeId,
    rng: &mut impl Rng,
) -> Vec<NodeId> {
    let mut chosen = Vec::new();
    // A partial Fisher-Yates shuffle, which draws no more random numbers than it needs.
    for i in 0..candidates.len() {
        if chosen.len() == count {
            break;
        }
        candidates.swap(i, rng.random_range(i..candidates.len()));
        if candidates[i] != target {
            chosen.push(candidates[i]);
        }
    }
    chosen
}
