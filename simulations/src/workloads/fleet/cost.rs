//! Estimates the gossip traffic of a large cluster from the model in [`crate::models::gossip`], without sending
//! messages.
//!
//! In each round, every node compares digests with a few peers, at the model's rate for a group of that size. Facts
//! missed by pushes are piggybacked on the replies. A digest lists every member, which dominates the cost for ten
//! thousand members and is why shoal has no gossip group of that size (see the 969 limit in
//! docs/internals/architecture.md).

use super::Traffic;
use super::propagation::MISSED;
use crate::kernel::time::At;
use crate::models::gossip::{DIGEST_LINE_BYTES, FACT_HEADER_BYTES, GossipTiming};
use crate::world::net::PACKET_BYTES;

#[derive(Clone, Debug, Default)]
pub struct GossipCost {
    members: usize,
    alive: u64,
    counted: At,
    active_until: At,
    /// Microseconds that nodes spent with (`active_us`) and without (`idle_us`) updates to spread, summed over nodes.
    active_us: u64,
    idle_us: u64,
    /// Traffic for facts missed by pushes, in thousandths.
    pulled: Traffic,
}

impl GossipCost {
    pub fn new(members: usize) -> Self {
        Self { members, alive: members as u64, ..Self::default() }
    }

    /// Advances the estimate to `now`.
    pub fn advance(&mut self, now: At) {
        let active = now.min(self.active_until).since(self.counted.min(self.active_until));
        let all = now.since(self.counted);
        self.active_us += active.0 * self.alive;
        self.idle_us += (all.0 - active.0) * self.alive;
        self.counted = now;
    }

    /// Sets the number of surviving hosts. Digests still list the lost ones.
    pub fn set_alive(&mut self, now: At, alive: u64) {
        self.advance(now);
        self.alive = alive;
    }

    /// Records the publication of a fact of this size.
    pub fn on_publish(&mut self, now: At, bytes: u64) {
        self.advance(now);
        self.active_until = now + GossipTiming::default().active_period(self.members);
        let deliveries = self.alive * MISSED;
        // The fact travels either in a reply that is sent anyway, or in an additional response to that reply.
        self.pulled.messages += deliveries / 2;
        self.pulled.bytes += deliveries * (bytes + (DIGEST_LINE_BYTES + FACT_HEADER_BYTES) as u64);
    }

    /// Returns the total traffic of all nodes so far.
    pub fn sent(&self) -> Traffic {
        let timing = GossipTiming::default();
        let rounds = self.active_us / timing.round_every(self.members, true).0
            + self.idle_us / timing.round_every(self.members, false).0;
        // One digest in each direction.
        let messages = rounds * timing.fanout as u64 * 2;
        let digest = (self.members * DIGEST_LINE_BYTES) as u64 + PACKET_BYTES;
        Traffic {
            messages: messages + self.pulled.messages / 1000,
            bytes: messages * digest + self.pulled.bytes / 1000,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::time::Span;

    #[test]
    fn idle_group_exchanges_digests_and_updates_speed_up_rounds() {
        // An idle group of this size runs a round every two seconds.
        let mut cost = GossipCost::new(8);
        cost.advance(At::ZERO + Span::secs(20));
        let idle = cost.sent();
        assert_eq!(idle.messages, 8 * 10 * 3 * 2);
        assert_eq!(idle.bytes, idle.messages * (8 * 66 + 58));
        cost.on_publish(At::ZERO + Span::secs(20), 100);
        cost.advance(At::ZERO + Span::secs(40));
        // Ten rounds at 0.5 s, then 7.5 rounds at 2 s; one node in fifty receives the fact by gossip.
        let active = cost.sent();
        assert_eq!(active.messages - idle.messages, (8 * 10 + 60) * 6);
        assert!(active.bytes > idle.bytes);
    }
}
