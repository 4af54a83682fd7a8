//! When and where a node dials a peer again, and which connection a successful dial replaces.
//!
//! Failed dials back off exponentially. Jitter shortens each delay by up to half, so that members do not all dial at once
//! when a partition heals. Every `random` argument is a uniformly distributed number.

use core::cmp::Reverse;
use core::time::Duration;
use std::net::SocketAddr;
use std::ops::Add;

use super::Link;
use crate::id::NodeId;

const INITIAL_BACKOFF: Duration = Duration::from_millis(250);

/// The backoff is shortened to this when there is a message for an unconnected peer.
pub const EAGER_BACKOFF: Duration = Duration::from_millis(500);

/// The node with the greater id waits this long for the other to dial first. Simultaneous dials are resolved, but waste
/// a handshake.
pub const YIELD_DELAY: Duration = Duration::from_millis(300);

/// A node with more connections than this leaves the first dial to a new member, and waits [`NEWCOMER_DELAY`] per
/// connection. The new member limits its own dials, whereas those of all members at once could time out on it repeatedly.
const MAX_EAGER_CONNECTIONS: usize = 16;
const NEWCOMER_DELAY: Duration = Duration::from_millis(200);
/// An established node waits up to this many times as long, so that all of them together dial about once per second.
const MAX_SENIORITY_FACTOR: u32 = 10;

/// After more failures than this, waiting messages give a dial no priority.
const MAX_URGENT_RETRIES: u32 = 2;

/// A connection that lasted this long counts as stable, and resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Limits the dials to all unreachable peers together to about ten per second.
const BACKOFF_PER_UNREACHABLE_PEER: Duration = Duration::from_millis(100);

/// The maximum delay between attempts to reach a seed, and the interval for rechecking a joined seed.
const SEED_INTERVAL: Duration = Duration::from_secs(5);

/// The dial schedule for one peer. `T` is a point on the driver's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct DialSchedule<T> {
    failures: u32,
    next_dial: Option<T>,
    last_failure: Option<T>,
    /// The minimum backoff until the first connection.
    deferral: Duration,
    /// The address at which this node last dialled the peer, if it is not the advertised one.
    reached: Option<SocketAddr>,
}

impl<T> Default for DialSchedule<T> {
    fn default() -> Self {
        Self {
            failures: 0,
            next_dial: None,
            last_failure: None,
            deferral: Duration::ZERO,
            reached: None,
        }
    }
}

impl<T: Copy + Ord + Add<Duration, Output = T>> DialSchedule<T> {
    /// Returns the time of the next dial, or `None` if it is due.
    pub fn delayed_until(&self, now: T) -> Option<T> {
        self.next_dial.filter(|at| *at > now)
    }

    pub fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Returns a key that orders due dials, lowest first. A new node must first reach the members for which it has `queued`
    /// messages, or it would accuse those that it probes. Peers that keep failing take turns after all others.
    pub fn rank(&self, queued: usize) -> impl Ord + use<T> {
        let urgency = if self.failures <= MAX_URGENT_RETRIES { queued } else { 0 };
        (Reverse(urgency), self.last_failure)
    }

    /// Returns the address for the next dial: the one that last worked, and after failures the `known` ones in turn.
    pub fn next_address(&self, known: impl IntoIterator<Item = SocketAddr>) -> Option<SocketAddr> {
        let mut distinct = Vec::from_iter(self.reached);
        for addr in known {
            if !distinct.contains(&addr) {
                distinct.push(addr);
            }
        }
        distinct.get(self.failures as usize % distinct.len().max(1)).copied()
    }

    /// Resets the backoff, and schedules the next dial.
    pub fn restart(&mut self, at: T) {
        (self.failures, self.next_dial) = (0, Some(at));
    }

    /// Leaves the dial to a new member for `delay`, and as long again after each failure.
    pub fn defer(&mut self, now: T, delay: Duration) {
        self.deferral = delay;
        self.restart(now + delay);
    }

    /// Records that the peer advertises another address, which is dialled at once.
    pub fn address_changed(&mut self, now: T) {
        self.reached = None;
        self.restart(now);
    }

    /// Shortens the backoff because there is a message for the peer. Returns false if the last failure is too recent for
    /// an immediate dial.
    pub fn expedite(&mut self, now: T) -> bool {
        let eager = self.last_failure.map_or(now, |failed| failed + EAGER_BACKOFF);
        self.next_dial = self.next_dial.map(|next| next.min(eager));
        eager <= now
    }

    /// Also covers a dial that was rejected as a duplicate, where the winning connection may be about to arrive.
    pub fn dial_succeeded(&mut self, now: T) {
        self.next_dial = Some(now + INITIAL_BACKOFF);
    }

    /// The backoff exceeds `max_backoff` only if this node has many `unreachable` peers.
    pub fn dial_failed(&mut self, now: T, max_backoff: Duration, unreachable: usize, random: u16) {
        let shared = BACKOFF_PER_UNREACHABLE_PEER * u32::try_from(unreachable).unwrap_or(u32::MAX);
        self.last_failure = Some(now);
        self.back_off(now, max_backoff.max(shared), random);
        self.next_dial = self.next_dial.max(Some(now + self.deferral));
    }

    pub fn connected(&mut self, ends: Endpoints) {
        (self.next_dial, self.deferral) = (None, Duration::ZERO);
        if ends.is_dialler && ends.remote.is_some() {
            self.reached = ends.remote.filter(|addr| *addr != ends.advertised);
        }
    }

    /// Records the end of a connection that was opened at `since`. A stable one is redialled after the [`yield_delay`].
    pub fn disconnected(
        &mut self,
        now: T,
        since: T,
        yield_delay: Duration,
        max_backoff: Duration,
        random: u16,
    ) {
        if now >= since + STABLE_AFTER {
            self.restart(now + yield_delay);
        } else {
            self.back_off(now, max_backoff, random);
        }
    }

    fn back_off(&mut self, now: T, longest: Duration, random: u16) {
        self.failures = self.failures.saturating_add(1);
        self.next_dial = Some(now + backoff(self.failures, longest, random));
    }
}

/// The addresses and the direction of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    /// The peer's advertised address.
    pub advertised: SocketAddr,
    /// The address to which this node sends, or `None` if the connection is relayed.
    pub remote: Option<SocketAddr>,
    /// Whether this node opened the connection.
    pub is_dialler: bool,
}

impl Endpoints {
    pub fn of(link: Link, is_dialler: bool) -> Self {
        Self { advertised: link.advertised, remote: link.source, is_dialler }
    }

    /// Returns the advertised address if this node dialled another one. That may be a load balancer's, a floating one,
    /// or on a slower network, so the advertised address is dialled too.
    pub fn preferred_address(self) -> Option<SocketAddr> {
        match self.remote {
            Some(remote) if self.is_dialler && remote != self.advertised => Some(self.advertised),
            _ => None,
        }
    }

    /// Whether this node gives the connection up for one that it has dialled at `new`, or through a relay if that is `None`.
    pub fn is_replaced_by(self, new: Option<SocketAddr>, is_stalled: bool) -> bool {
        let is_better = new.is_some() && (self.remote.is_none() || new == self.preferred_address());
        is_stalled || is_better
    }
}

/// Returns how long `me` waits for `peer` to dial first.
pub fn yield_delay(me: NodeId, peer: NodeId) -> Duration {
    if me > peer { YIELD_DELAY } else { Duration::ZERO }
}

/// Returns how long a node waits for a new member to dial first. `seniority` is the age of its oldest connection: a node
/// that has just joined waits least, because the other may take it for the new member.
pub fn first_dial_delay(connections: usize, seniority: Duration, random: u16) -> Duration {
    let shortest = newcomer_delay(connections, u16::MAX);
    jitter(seniority.clamp(shortest, shortest * MAX_SENIORITY_FACTOR), random)
}

/// Returns the [`first_dial_delay`] of a node that has just joined.
pub fn newcomer_delay(connections: usize, random: u16) -> Duration {
    if connections <= MAX_EAGER_CONNECTIONS {
        return Duration::ZERO;
    }
    jitter(NEWCOMER_DELAY * u32::try_from(connections).unwrap_or(u32::MAX), random)
}

/// Returns the delay until a seed is dialled or checked again, after this many consecutive failures.
pub fn seed_delay(failures: u32, random: u16) -> Duration {
    if failures == 0 { SEED_INTERVAL } else { backoff(failures, SEED_INTERVAL, random) }
}

fn backoff(failures: u32, longest: Duration, random: u16) -> Duration {
    let doubled = INITIAL_BACKOFF * 2u32.pow(failures.saturating_sub(1).min(16));
    jitter(doubled.min(longest), random)
}

fn jitter(delay: Duration, random: u16) -> Duration {
    let half = delay / 2;
    half + half * u32::from(random) / u32::from(u16::MAX)
}
