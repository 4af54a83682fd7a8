//! Estimates the gossip and keep-alive traffic of a large cluster from the gossip crate's intervals, without sending
//! messages.
//!
//! In each round, every node sends its summary to a few peers. While updates are recent, every summary is assumed to
//! lead to an exchange of digests, and facts missed by pushes are piggybacked on the replies. A digest lists every
//! member, which dominates the cost for ten thousand members and is why shoal has no gossip group of that size (see the
//! 969 limit in docs/internals/architecture.md).

use gossip::facts::pacing::{active_period, refresh_interval};
use gossip::facts::summary::SUMMARY_BYTES;
use gossip::{NetworkProfile, keep_alive_interval};

use super::Traffic;
use super::propagation::MISSED;
use crate::kernel::time::At;
use crate::models::gossip::{DIGEST_LINE_BYTES, FACT_HEADER_BYTES, GossipTiming, span};
use crate::world::net::PACKET_BYTES;

/// The payload of a keep-alive or of its acknowledgement, at most.
const KEEP_ALIVE_BYTES: u64 = 8;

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
        self.active_until = now + span(active_period(GossipTiming::default().base(), self.members));
        let deliveries = self.alive * MISSED;
        // The fact travels either in a reply that is sent anyway, or in an additional response to that reply.
        self.pulled.messages += deliveries / 2;
        self.pulled.bytes += deliveries * (bytes + (DIGEST_LINE_BYTES + FACT_HEADER_BYTES) as u64);
    }

    /// Returns the total traffic of all nodes so far.
    pub fn sent(&self) -> Traffic {
        let timing = GossipTiming::default();
        let summaries_in = |us: u64, active| {
            us * timing.fanout as u64 / timing.round_every(self.members, active).0
        };
        let active = summaries_in(self.active_us, true);
        let summaries = active + summaries_in(self.idle_us, false);
        // An exchange has one digest in each direction.
        let digests = 2 * (active + self.idle_us / span(refresh_interval(timing.base())).0);
        // Per interval and connection, one end sends a keep-alive and the other acknowledges it.
        let peers = self.members.saturating_sub(1);
        let interval = span(keep_alive_interval(NetworkProfile::Lan, peers));
        let keep_alives = (self.active_us + self.idle_us) / 1000 * peers as u64 / interval.as_ms();
        let messages = summaries + digests + keep_alives;
        let bytes = summaries * SUMMARY_BYTES as u64
            + digests * (self.members * DIGEST_LINE_BYTES) as u64
            + keep_alives * KEEP_ALIVE_BYTES
            + messages * PACKET_BYTES;
        Traffic {
            messages: messages + self.pulled.messages / 1000,
            bytes: bytes + self.pulled.bytes / 1000,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::time::Span;

    #[test]
    fn idle_group_sends_summaries_and_updates_add_digests() {
        // An idle group of this size runs a round every two seconds, and sends keep-alives every four.
        let mut cost = GossipCost::new(8);
        cost.advance(At::ZERO + Span::secs(20));
        let idle = cost.sent();
        let (summaries, keep_alives) = (8 * 10 * 3, 8 * 7 * 5);
        assert_eq!(idle.messages, summaries + keep_alives);
        assert_eq!(idle.bytes, summaries * (30 + 58) + keep_alives * (8 + 58));
        cost.on_publish(At::ZERO + Span::secs(20), 100);
        cost.advance(At::ZERO + Span::secs(40));
        // Ten rounds at 0.5 s with two digests per summary, then 7.5 rounds at 2 s.
        let active = cost.sent();
        assert_eq!(active.messages - idle.messages, 8 * 10 * 3 * 3 + 60 * 3 + keep_alives);
    }

    #[test]
    fn an_idle_node_of_the_largest_group_sends_little() {
        let mut cost = GossipCost::new(969);
        cost.advance(At::ZERO + Span::secs(3_600));
        let (sent, node_seconds) = (cost.sent(), 969 * 3_600);
        assert!(
            sent.messages / node_seconds <= 20 && sent.bytes / node_seconds <= 1_500,
            "{sent:?}"
        );
    }
}
