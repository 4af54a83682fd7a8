//! The search for a relay, and the attempts at a direct path that follow it.
//!
//! ```text
//! A ── Probe ───► up to 8 members ───► B
//! A ◄─ Reply ──── those that reach B ◄ B
//! A ── Select ──► the first of them ─► B
//! ```
//!
//! The first reply usually comes through the nearest relay. Members with a public address outside the node's own NAT
//! are asked first, and later rounds ask the others. Nothing is published. A search starts at these times:
//!
//! - A node behind NAT searches 0.1 s after it dials a member.
//! - Any other node searches when the dial has failed (3 s on `lan`, 8 s on `wan`), which includes each redial of a
//!   member that is down. Another direct dial gets a head start of 1 s over the relay.
//! - A relayed connection, or one from behind NAT to a public member, has had no answer for 0.4 s (1 s on `wan`). The
//!   node also dials the peer directly.
//! - A direct connection to a member behind NAT has had no answer for 2 s. The node also dials the same address again.
//! - A direct connection without NAT has timed out, which takes 20 s on `lan`.
//! - A relayed connection tries for a direct path after 1 s, doubling up to 60 s. The first round asks only public
//!   members, if there are any.
//!
//! The relay tells each end the other's advertised and observed address, and after `Select` both ends dial both. The
//! advertised one connects hosts on one LAN. The observed one connects hosts whose routers keep one public port for all
//! destinations, because each side's outgoing handshake opens its router for the other's. A symmetric NAT chooses a
//! port per destination, so such a pair usually stays relayed.
//!
//! A direct connection replaces a relayed one once its handshake has completed, so a link that works only one way is
//! never chosen. Container packets move at once. Transfers and sessions finish on the path where they began.

use std::net::SocketAddr;

use super::peer::Search;
use super::{Action, Origin, Router, Signal, SignalStep, Support};
use crate::id::NodeId;
use crate::time::{Instant, Millis};

/// Limits the time to replace a relay on slow profiles. A needless search costs only a few small messages.
pub(super) const MAX_REPLY_TIMEOUT: Millis = Millis(1_000);

/// How long a direct connection to a peer behind NAT may leave packets unanswered. Replacing it costs a handshake.
const DIRECT_TIMEOUT: Millis = Millis(2_000);

/// The head start of a direct dial between hosts without NAT. Their earlier dial has usually failed because of a restart
/// or a partition that is now over, and even a brief relayed connection would make both rebuild their data paths.
const DIRECT_HEAD_START: Millis = Millis(1_000);

/// Candidates per round. Later rounds try the others.
const FANOUT: usize = 8;

/// Rounds that accompany a dial from behind NAT. Together they last about as long as the dial.
const ROUNDS_PER_DIAL: u32 = 6;

/// The interval between attempts at a direct path doubles from the first value to the second. The first is short,
/// because the initial attempt fails if a signal is lost or the relay is on the LAN of either end. The second exceeds the
/// 30 s for which Linux routers remember a failed attempt.
const MIN_PUNCH_INTERVAL: Millis = Millis(1_000);
const MAX_PUNCH_INTERVAL: Millis = Millis(60_000);

impl Search {
    pub(super) fn after_connecting(now: Instant) -> Self {
        let punch_interval = MIN_PUNCH_INTERVAL;
        Self { punch_at: now + punch_interval, punch_interval, ..Self::default() }
    }
}

impl Router {
    /// Records the start of a dial to the peer's advertised address. A node behind NAT does not wait for it to fail.
    pub fn dialling(&mut self, now: Instant, peer: NodeId) {
        if self.public_address().is_some() {
            self.schedule_search(now + super::TICK, peer, ROUNDS_PER_DIAL);
        }
    }

    /// Records that a dial to the peer's advertised address failed.
    pub fn dial_failed(&mut self, now: Instant, peer: NodeId) {
        self.schedule_search(now, peer, 1);
    }

    fn schedule_search(&mut self, start: Instant, peer: NodeId, rounds: u32) {
        let state = self.peers.entry(peer).or_default();
        if state.is_connected {
            return;
        }
        if state.search.remaining == 0 {
            state.search.not_before = state.search.not_before.max(start);
        }
        state.search.remaining = state.search.remaining.max(rounds);
    }

    /// Detects stalled connections and runs the searches that are due.
    pub fn tick(&mut self, now: Instant) {
        let mut due = Vec::new();
        for (peer, state) in &mut self.peers {
            // After an address change only the side behind NAT can reconnect, and it must do so before a verdict.
            let is_urgent = state.is_relayed() || !state.is_translated();
            let timeout = if is_urgent { self.reply_timeout } else { DIRECT_TIMEOUT };
            state.is_stalled = state.unanswered_since.is_some_and(|since| now >= since + timeout);
            let is_punch_due = state.is_relayed() && now >= state.search.punch_at;
            let is_needed = state.is_stalled || is_punch_due || state.search.remaining > 0;
            if is_needed && now >= state.search.not_before {
                due.push(*peer);
            }
        }
        for peer in due {
            self.run_round(now, peer);
        }
    }

    fn run_round(&mut self, now: Instant, peer: NodeId) {
        let candidates = self.candidates(peer);
        let Some(state) = self.peers.get_mut(&peer) else { return };
        let link = state.live();
        let search = &mut state.search;
        let batch = search.round % candidates.len().div_ceil(FANOUT).max(1);
        search.round = search.round.wrapping_add(1);
        search.remaining = search.remaining.saturating_sub(1);
        search.not_before = now + self.reply_timeout;
        search.awaits_reply = true;
        if let Some(link) = link
            && state.is_stalled
        {
            // QUIC follows only the dialler to a new address, so a connection that the peer opened must be replaced.
            // A relayed peer may have become reachable, and there may be no other relay to say so.
            self.dial_direct(peer, link.source.unwrap_or(link.advertised));
        }
        if link.is_none_or(|link| link.support == Support::Full) {
            for relay in candidates.into_iter().skip(batch * FANOUT).take(FANOUT) {
                self.send(relay, Signal::Forward { to: peer, step: SignalStep::Probe });
            }
        }
    }

    /// Returns the members that might relay to `target`, best first. Ties are ordered differently for each target.
    fn candidates(&self, target: NodeId) -> Vec<NodeId> {
        let mut legs: Vec<_> =
            self.peers.iter().filter(|(peer, state)| **peer != target && state.is_leg()).collect();
        legs.sort_by_key(|(peer, state)| (state.relay_rank(), peer.0 ^ target.0));
        // A relay on the LAN of either end replies first, but sees a private address, which is useless for punching.
        let begins_punch = self.peers.get(&target).is_some_and(|state| {
            state.is_relayed() && !state.is_stalled && state.search.round == 0
        });
        if begins_punch && let Some(&(_, best)) = legs.first() {
            legs.retain(|(_, state)| state.relay_rank() == best.relay_rank());
        }
        legs.into_iter().map(|(peer, _)| *peer).collect()
    }

    pub(super) fn on_step(
        &mut self,
        now: Instant,
        relay: NodeId,
        origin: Origin,
        step: SignalStep,
    ) {
        let peer = origin.node;
        let crosses_nat = origin.observed != origin.advertised || self.public_address().is_some();
        let state = self.peers.entry(peer).or_default();
        if state.live().is_some_and(|link| !origin.process.continues(link.process)) {
            // A clone must not divert the path to the process that is connected.
            return;
        }
        let is_same_process =
            state.live().is_some_and(|link| link.process.instance == origin.process.instance);
        let has_relayed_link = is_same_process && state.is_relayed();
        let has_direct_link = is_same_process && state.has_working_direct_link();
        match step {
            SignalStep::Probe => {
                if !has_relayed_link {
                    // The peer's first packet may overtake its selection, and needs a way back.
                    state.relay = Some((relay, origin));
                }
                return self.send(relay, Signal::Forward { to: peer, step: SignalStep::Reply });
            }
            SignalStep::Reply if !state.search.awaits_reply || has_direct_link => return,
            SignalStep::Reply => (state.search.awaits_reply, state.search.round) = (false, 0),
            SignalStep::Select => {}
        }
        state.relay = Some((relay, origin));
        if has_relayed_link {
            state.observed = Some(origin.observed);
        }
        let search = &mut state.search;
        if now >= search.punch_at {
            search.punch_interval = (search.punch_interval * 2).min(MAX_PUNCH_INTERVAL);
            search.punch_at = now + search.punch_interval;
        }
        if step == SignalStep::Reply {
            let is_first_reply = !std::mem::replace(&mut search.has_reply, true);
            let prefers_direct = is_first_reply && !crosses_nat && !state.is_connected;
            if prefers_direct {
                (search.remaining, search.not_before) = (1, now + DIRECT_HEAD_START);
            }
            self.send(relay, Signal::Forward { to: peer, step: SignalStep::Select });
            if !has_relayed_link && !prefers_direct {
                self.actions.push(Action::DialRelayed { peer });
            }
        }
        self.dial_direct(peer, origin.advertised);
        if origin.observed != origin.advertised {
            self.dial_direct(peer, origin.observed);
        }
    }

    fn dial_direct(&mut self, peer: NodeId, addr: SocketAddr) {
        if addr != self.advertised {
            self.actions.push(Action::DialDirect { peer, addr });
        }
    }
}
