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
    sent: Instant,
    /// Half of the timeout has passed and indirect probes have been requested.
    indirect_requested: bool,
}

#[derive(Clone, Debug)]
struct Relay {
    requester: NodeId,
    requester_seq: u64,
    target: NodeId,
    sent: Instant,
}

/// Probes in flight, keyed by sequence number and therefore in send order.
#[derive(Clone, Debug, Default)]
pub(super) struct Probes {
    last_seq: u64,
    own: BTreeMap<u64, Probe>,
    relays: BTreeMap<u64, Relay>,
}

fn half_timeout(timing: &Timing) -> Millis {
    Millis(timing.probe_timeout.0 / 2)
}

impl Probes {
    pub(super) fn send(&mut self, target: NodeId, now: Instant) -> ProbeAction {
        self.last_seq += 1;
        self.own.insert(self.last_seq, Probe { target, sent: now, indirect_requested: false });
        ProbeAction::Ping { to: target, seq: self.last_seq }
    }

    pub(super) fn any_in_flight(&self) -> bool {
        !self.own.is_empty()
    }

    /// Returns the target and the send time of each probe in flight.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.own.values().map(|probe| (probe.target, probe.sent))
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.last_seq + 1
    }

    pub(super) fn was_sent(&self, seq: u64) -> bool {
        (1..=self.last_seq).contains(&seq)
    }

    /// Completes a probe of `target`. Returns false if it is not in flight.
    pub(super) fn complete(&mut self, target: NodeId, seq: u64) -> bool {
        let ours = self.own.get(&seq).is_some_and(|probe| probe.target == target);
        if ours {
            self.own.remove(&seq);
        }
        ours
    }

    /// Removes the probes that have timed out and returns their targets.
    pub(super) fn expire(&mut self, now: Instant, timing: &Timing) -> Vec<NodeId> {
        let expired = |sent: Instant| sent + timing.probe_timeout <= now;
        self.relays.retain(|_, relay| !expired(relay.sent));
        let mut failed = Vec::new();
        self.own.retain(|_, probe| {
            let keep = !expired(probe.sent);
            if !keep {
                failed.push(probe.target);
            }
            keep
        });
        failed
    }

    /// Discards the probes whose target matches `should_discard`.
    pub(super) fn discard(&mut self, mut should_discard: impl FnMut(NodeId) -> bool) {
        self.own.retain(|_, probe| !should_discard(probe.target));
    }

    /// Returns the sequence number and target of each probe that has passed half its timeout since the last call.
    pub(super) fn take_late(&mut self, now: Instant, timing: &Timing) -> Vec<(u64, NodeId)> {
        let mut late = Vec::new();
        for (seq, probe) in &mut self.own {
            if !probe.indirect_requested && probe.sent + half_timeout(timing) <= now {
                probe.indirect_requested = true;
                late.push((*seq, probe.target));
            }
        }
        late
    }

    /// Returns the next time at which a probe times out or needs indirect probes.
    pub(super) fn due(&self, timing: &Timing) -> Option<Instant> {
        let timeout_at = self.own.values().next().map(|probe| probe.sent + timing.probe_timeout);
        let help = self.own.values().find(|probe| !probe.indirect_requested);
        [timeout_at, help.map(|probe| probe.sent + half_timeout(timing))]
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
        self.relays.insert(self.last_seq, Relay { requester, requester_seq, target, sent: now });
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
