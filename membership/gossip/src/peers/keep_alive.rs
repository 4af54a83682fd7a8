//! Keep-alives and the timeout of connections between members.
//!
//! Members form a full mesh, so with a fixed keep-alive interval the idle traffic grows with the cluster. QUIC fixes a
//! connection's interval and timeout at the handshake, when the cluster's size may be unknown. Connections between
//! members therefore run without either, and one task sweeps them instead. It sends a keep-alive on a connection that
//! has been quiet for [`keep_alive_interval`], and closes one that leaves packets unanswered for [`silence_timeout`].
//! It counts sweeps instead of time, so a node does not blame its peers for its own stall.
//!
//! Tunnels and sessions rely on QUIC keep-alives from the accepting side, which must choose its settings before it
//! learns the protocol. A dialler that sweeps its connections says so with [`MARKER`].
//!
//! The timeout is the failure detector's grace period (20 s on `lan`), so a shorter stall causes no handshakes.
//! Keep-alives are 4 s apart, or further if a node would otherwise send more than 16 a second.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::ConnectionId;
use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use crate::config::NetworkProfile;
use crate::frame::TAG_KEEP_ALIVE;
use crate::lock::locked;
use crate::peers::connection::Connection;
use crate::peers::net::Net;

/// The prefix of the first destination connection id of a swept connection. Part of the wire format.
const MARKER: [u8; 8] = *b"shoal ka";

/// QUIC's own idle timeout on a swept connection. It only ends connections that never became a member's.
pub(crate) const BACKSTOP_TIMEOUT: Duration = Duration::from_secs(300);

/// Sweeps per [`silence_timeout`].
const SWEEPS: u32 = 10;

/// The most keep-alives per second that a node sends or acknowledges, over all its connections.
const KEEP_ALIVES_PER_SECOND: u32 = 16;

/// Returns how long a connection survives without an answer: the failure detector's grace period, so that a member
/// that stalls for less needs no new handshakes.
pub const fn silence_timeout(profile: NetworkProfile) -> Duration {
    Duration::from_millis(profile.timing().gone_grace.0)
}

/// Returns how long a connection may be quiet on a node with this many `connections`. On `lan` that is 4 s for up to
/// 64 connections, and about a minute in the largest cluster, which is within the usual timeouts of stateful firewalls.
pub fn keep_alive_interval(profile: NetworkProfile, connections: usize) -> Duration {
    let connections = u32::try_from(connections).unwrap_or(u32::MAX);
    profile.keep_alive_interval().max(Duration::from_secs(1) * connections / KEEP_ALIVES_PER_SECOND)
}

/// Returns a first destination connection id that carries the marker.
pub(crate) fn marked_id() -> ConnectionId {
    ConnectionId::new(&[&MARKER[..], &rand::random::<[u8; 12]>()].concat())
}

pub(crate) fn is_marked(id: &ConnectionId) -> bool {
    id.starts_with(&MARKER)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Wait,
    KeepAlive,
    Close,
}

/// A connection's activity as of the last sweep.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    received: u64,
    sent: u64,
    /// Sweeps since the peer was last heard, and how many of them were spent waiting for an answer.
    quiet: u32,
    unanswered: u32,
}

impl Activity {
    /// Takes the connection's current counters and the keep-alive interval in sweeps.
    fn sweep(&mut self, received: u64, sent: u64, interval: u32) -> Action {
        if received != self.received {
            *self = Self { received, sent, quiet: 0, unanswered: 0 };
            return Action::Wait;
        }
        self.quiet += 1;
        if self.unanswered == 0 && sent == self.sent && self.quiet < interval {
            return Action::Wait;
        }
        self.unanswered += 1;
        // The last keep-alive is sent a whole timeout after the first, and has one sweep to be answered.
        if self.unanswered > SWEEPS + 1 { Action::Close } else { Action::KeepAlive }
    }
}

/// Sweeps the connections until shutdown.
pub(crate) async fn run(net: Arc<Net>) {
    let period = silence_timeout(net.profile) / SWEEPS;
    loop {
        tokio::time::sleep(period).await;
        let connections: Vec<Arc<Connection>> = locked(&net.peers).all_live().cloned().collect();
        let interval = keep_alive_interval(net.profile, connections.len());
        let interval = u32::try_from(interval.as_millis() / period.as_millis()).unwrap_or(u32::MAX);
        for connection in &connections {
            // QUIC does not announce that a peer has migrated to another address.
            locked(&net.routing).refresh(&net, connection.peer);
        }
        for connection in &connections {
            let stats = connection.quic.stats();
            let received = received_frames(&stats);
            let sent = stats.udp_tx.datagrams;
            let action = locked(&connection.activity).sweep(received, sent, interval);
            match action {
                Action::Wait => {}
                Action::KeepAlive => send_keep_alive(&connection.quic),
                Action::Close => connection.close_as_silent(),
            }
        }
    }
}

/// Counts frames, because they are authenticated, unlike UDP datagrams.
pub(crate) fn received_frames(stats: &quinn::ConnectionStats) -> u64 {
    let frames = &stats.frame_rx;
    frames.acks + frames.datagram + frames.stream + frames.ping
}

/// Lets the next transmission exceed the congestion window; see [`ProbingController`].
pub(crate) fn lift_window(quic: &quinn::Connection) {
    if let Ok(controller) = quic.congestion_state().into_any().downcast::<ProbingController>() {
        controller.exempt.store(true, Ordering::Relaxed);
    }
}

pub(crate) fn send_keep_alive(quic: &quinn::Connection) {
    lift_window(quic);
    // Fails only on a closed connection, or with a peer that takes no datagrams and will time out.
    let _ = quic.send_datagram(Bytes::from_static(&[TAG_KEEP_ALIVE]));
}

/// QUIC's default congestion controller, except that a probe may exceed the window. During a partition the window
/// fills with lost packets, and QUIC doubles the time between its own probes without limit. The connection would stay
/// mute after the partition for up to as long again.
struct ProbingController {
    inner: Box<dyn Controller>,
    /// Lifts the window for the next transmission. Clones share it, since quinn hands out only clones.
    exempt: Arc<AtomicBool>,
}

pub(crate) struct ProbingControllerFactory;

impl ControllerFactory for ProbingControllerFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let inner = Arc::new(CubicConfig::default()).build(now, mtu);
        Box::new(ProbingController { inner, exempt: Arc::default() })
    }
}

impl Controller for ProbingController {
    fn window(&self) -> u64 {
        if self.exempt.load(Ordering::Relaxed) { u32::MAX.into() } else { self.inner.window() }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.exempt.store(false, Ordering::Relaxed);
        self.inner.on_sent(now, bytes, last_packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, idle: bool, rtt: &RttEstimator) {
        self.inner.on_ack(now, sent, bytes, idle, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, idle: bool, largest: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, idle, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        self.inner.on_congestion_event(now, sent, persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.inner.on_mtu_update(mtu);
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { inner: self.inner.clone_box(), exempt: self.exempt.clone() })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sweeps, counted from 1, of the first keep-alive and of the close while the peer is silent.
    fn silence(activity: &mut Activity, sent: u64, interval: u32) -> [usize; 2] {
        let received = activity.received;
        let actions: Vec<Action> =
            (0..99).map(|_| activity.sweep(received, sent, interval)).collect();
        [Action::KeepAlive, Action::Close]
            .map(|action| actions.iter().position(|taken| *taken == action).unwrap() + 1)
    }

    #[test]
    fn a_connection_in_use_times_out_without_waiting_for_its_keep_alive() {
        let mut activity = Activity::default();
        assert_eq!(silence(&mut activity, 0, 30), [30, 41]);
        assert_eq!(activity.sweep(1, 5, 30), Action::Wait, "an answer resets the counts");
        assert_eq!(silence(&mut activity, 6, 30), [1, 12]);
    }

    #[test]
    fn keep_alives_do_not_grow_with_the_cluster() {
        let interval = |connections| keep_alive_interval(NetworkProfile::Lan, connections);
        assert_eq!([2, 64, 128, 968].map(|size| interval(size).as_secs()), [4, 4, 8, 60]);
        assert!(interval(968) + silence_timeout(NetworkProfile::Wan) * 2 < BACKSTOP_TIMEOUT);
    }

    #[test]
    fn the_marker_never_changes() {
        assert_eq!(marked_id()[..8], *b"shoal ka");
        assert!(is_marked(&marked_id()) && !is_marked(&ConnectionId::new(&[7; 20])));
    }
}
