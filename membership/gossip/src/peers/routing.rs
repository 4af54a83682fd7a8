//! The driver of the [`Router`]: reports connections and their traffic to it, and executes its actions.
//!
//! The lock on [`Routing`] is taken before the one on the peer table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use membership::id::NodeId;
use membership::paths::{Action, Link, Router, Signal, Support, TICK};
use membership::time::{self, Millis};
use membership::wire;
use tokio::time::Instant;
use tracing::info;

use crate::config::NetworkProfile;
use crate::frame::{TAG_SIGNAL, TrafficClass};
use crate::lock::locked;
use crate::peers::connection::{Connection, direct_address, local_ip_towards};
use crate::peers::dial;
use crate::peers::keep_alive::{received_frames, send_keep_alive};
use crate::peers::net::Net;
use crate::relay::{Alias, Leg, LegToken};
use crate::stats::{Paths, PeerPath};

/// Maximum concurrent dials for the router. It repeats the ones that are skipped.
const MAX_DIALS: usize = 128;

/// The longest quiet time on a connection across NAT. Routers may drop an unused mapping after 30 s.
const MAPPING_KEEP_ALIVE: Millis = Millis(15_000);

/// The longest quiet time while the path carries container packets, so that its failure is noticed in time.
const BUSY_KEEP_ALIVE: Millis = Millis(500);

/// A live connection, as last reported to the router.
struct Reported {
    connection: Arc<Connection>,
    remote: SocketAddr,
    sent: u64,
    received: u64,
    /// When the peer was last heard, or sent a keep-alive.
    active_at: time::Instant,
}

pub(crate) struct Routing {
    pub(crate) router: Router,
    origin: Instant,
    reported: BTreeMap<NodeId, Reported>,
    dials: BTreeSet<(NodeId, SocketAddr)>,
}

impl Routing {
    pub(crate) fn new(advertised: SocketAddr, profile: NetworkProfile) -> Self {
        Self {
            router: Router::new(advertised, &profile.timing()),
            origin: Instant::now(),
            reported: BTreeMap::new(),
            dials: BTreeSet::new(),
        }
    }

    fn now(&self) -> time::Instant {
        time::Instant(u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn paths(&self) -> Paths {
        let peers = self.reported.iter().filter_map(|(peer, reported)| {
            let (path, quic) = (self.router.path(*peer)?, &reported.connection.quic);
            Some((*peer, PeerPath { path, rtt: quic.rtt(), min_rtt: quic.min_rtt() }))
        });
        Paths { public_address: self.router.public_address(), peers: peers.collect() }
    }

    /// Returns the nonce of the connection to `peer`, if it has stopped answering.
    pub(crate) fn stalled_connection(&mut self, net: &Net, peer: NodeId) -> Option<u64> {
        self.report_traffic(net, peer);
        let nonce = self.reported.get(&peer)?.connection.nonce;
        self.router.is_stalled(peer).then_some(nonce)
    }

    /// Brings the router and the forwarding table up to date with the peer's live connection and its address.
    pub(crate) fn refresh(&mut self, net: &Net, peer: NodeId) {
        let live = locked(&net.peers).live(peer).cloned();
        let before = self.reported.get(&peer).map(|old| (old.connection.nonce, old.remote));
        if before == live.as_ref().map(|live| (live.nonce, live.remote())) {
            return;
        }
        let mut leg = None;
        if let Some(connection) = live {
            let (now, remote) = (self.now(), connection.remote());
            let link = Link {
                process: connection.process(),
                advertised: connection.advertised,
                source: direct_address(remote),
                support: support_of(net, &connection),
            };
            if link.source.is_some() && link.support == Support::Full {
                leg = leg_of(&connection.quic);
            }
            if before.is_some_and(|(_, old)| old != remote) {
                net.blob_connections.forget(peer);
            }
            self.router.connected(now, peer, link);
            let reported = Reported { connection, remote, sent: 0, received: 0, active_at: now };
            self.reported.insert(peer, reported);
        } else {
            self.router.disconnected(peer);
            self.reported.remove(&peer);
        }
        locked(&net.socket.table).set_leg(Alias::of(peer), leg);
        net.path_changes.send_replace(());
        net.route.notify_one();
    }

    /// Forgets the paths to peers that have left the peer table.
    pub(crate) fn prune(&mut self, net: &Net) {
        let known: BTreeSet<Alias> = locked(&net.peers).nodes().map(Alias::of).collect();
        let public_address = self.router.public_address();
        self.router.retain(|peer| known.contains(&Alias::of(peer)));
        locked(&net.socket.table).retain_relayed(|peer| known.contains(&peer));
        if self.router.public_address() != public_address {
            net.path_changes.send_replace(());
        }
    }

    fn report_traffic(&mut self, net: &Net, peer: NodeId) {
        let now = self.now();
        let Some(reported) = self.reported.get_mut(&peer) else { return };
        let stats = reported.connection.quic.stats();
        // Pings are left out, because MTU discovery expects to lose some.
        let sent = stats.frame_tx.datagram + stats.frame_tx.stream;
        let received = received_frames(&stats);
        if received != reported.received {
            reported.active_at = now;
            if self.router.is_stalled(peer) {
                net.tunnels.resume(peer);
            }
            self.router.heard(peer);
        } else if sent != reported.sent {
            // The timeout starts when the answer is due, so that a full uplink queue does not look like a failure.
            let round_trip = u64::try_from(stats.path.rtt.as_millis()).unwrap_or(u64::MAX);
            self.router.sent(now + Millis(round_trip), peer);
        }
        (reported.sent, reported.received) = (sent, received);
    }

    fn keep_alive(&mut self, net: &Net, peer: NodeId) {
        let now = self.now();
        let Some(reported) = self.reported.get_mut(&peer) else { return };
        let is_busy = self.router.is_stalled(peer) || net.tunnels.is_in_use(peer);
        let interval = if is_busy { BUSY_KEEP_ALIVE } else { MAPPING_KEEP_ALIVE };
        if now >= reported.active_at + interval {
            reported.active_at = now;
            send_keep_alive(&reported.connection.quic);
        }
    }

    fn tick(&mut self, net: &Net) {
        let watched: Vec<NodeId> = self.router.watched().collect();
        for peer in watched {
            self.refresh(net, peer);
            self.report_traffic(net, peer);
            self.keep_alive(net, peer);
        }
        self.router.tick(self.now());
    }

    fn execute(&mut self, net: &Arc<Net>) {
        for action in self.router.take_actions() {
            match action {
                Action::Send { to, signal } => self.send(to, signal),
                Action::DialDirect { peer, addr } => self.dial(net, peer, addr),
                Action::DialRelayed { peer } => self.dial(net, peer, Alias::of(peer).addr()),
            }
        }
    }

    fn send(&self, to: NodeId, signal: Signal) {
        // Encoding cannot fail: every signal is far below its size limit.
        let (Some(reported), Ok(encoded)) = (self.reported.get(&to), wire::encode(&signal)) else {
            return;
        };
        let frame = Bytes::from([&[TAG_SIGNAL], &encoded[..]].concat());
        if signal.is_reliable() {
            reported.connection.enqueue(TrafficClass::Core, frame);
        } else {
            reported.connection.send(TrafficClass::Core, frame);
        }
    }

    /// Makes one attempt in the background, unless the same one is under way.
    pub(crate) fn dial(&mut self, net: &Arc<Net>, peer: NodeId, addr: SocketAddr) {
        if self.dials.len() >= MAX_DIALS || !self.dials.insert((peer, addr)) {
            return;
        }
        let task = net.clone();
        net.spawn(async move {
            // A failure has been logged, and leaves the current path in place.
            let _ = dial::dial_expected(&task, peer, addr).await;
            locked(&task.routing).dials.remove(&(peer, addr));
        });
    }

    /// Handles a signal from a connected peer.
    pub(crate) fn receive(&mut self, net: &Net, connection: &Connection, signal: Signal) {
        let from = connection.peer;
        if !is_acceptable(net, connection, signal) {
            return;
        }
        // The signal may be the first packet from a new address.
        self.refresh(net, from);
        let subject = match signal {
            Signal::Forwarded { origin, .. } => origin.node,
            _ => from,
        };
        let before = self.router.path(subject);
        match signal {
            Signal::Observed(addr) if is_local(net, addr) => self.router.confirm_local(from, addr),
            _ => self.router.receive(self.now(), from, signal),
        }
        self.install_relay(net, subject);
        if matches!(signal, Signal::Observed(_)) || self.router.path(subject) != before {
            net.path_changes.send_replace(());
        }
        net.route.notify_one();
    }

    fn install_relay(&self, net: &Net, peer: NodeId) {
        let Some(relay) = self.router.relay_to(peer) else { return };
        let changed = locked(&net.socket.table).set_relay(Alias::of(peer), Alias::of(relay));
        if !changed {
            return;
        }
        net.tunnels.resume(peer);
        if self.router.is_stalled(peer)
            && let Some(reported) = self.reported.get(&peer)
        {
            info!(%peer, %relay, "the path has stopped answering; switching to this relay");
            // QUIC would wait for its retransmission timer, which has backed off.
            send_keep_alive(&reported.connection.quic);
        }
    }
}

fn support_of(net: &Net, connection: &Connection) -> Support {
    if locked(&net.peers).pools.gossips_with(connection.peer) {
        Support::Full
    } else {
        Support::Restricted
    }
}

fn leg_of(quic: &quinn::Connection) -> Option<Leg> {
    let token = LegToken::export(quic)?;
    Some(Leg { token, remote: quic.remote_address(), local_ip: quic.local_ip() })
}

/// This node's address is not taken from a replaced connection or a restricted host. A relay may not yet know of a
/// removal.
fn is_acceptable(net: &Net, from: &Connection, signal: Signal) -> bool {
    let peers = locked(&net.peers);
    match signal {
        Signal::Observed(addr) => {
            let is_live = peers.live(from.peer).is_some_and(|live| live.nonce == from.nonce);
            is_live && (!peers.pools.is_restricted(from.peer) || is_local(net, addr))
        }
        Signal::Forwarded { origin, .. } => origin.node != net.me && !peers.is_removed(origin.node),
        _ => true,
    }
}

/// Returns true if `addr` is this node's port on one of its host's addresses.
fn is_local(net: &Net, addr: SocketAddr) -> bool {
    let is_own_ip = || local_ip_towards(addr).is_ok_and(|source| source == addr.ip());
    addr == net.local || (addr.port() == net.local.port() && is_own_ip())
}

/// Reports an event to the router.
pub(crate) fn report(net: &Net, event: impl FnOnce(&mut Router, time::Instant)) {
    let mut routing = locked(&net.routing);
    let now = routing.now();
    event(&mut routing.router, now);
    net.route.notify_one();
}

/// Waits until the live connection to `peer` has an address other than `addr`.
pub(crate) async fn moved_from(net: &Net, peer: NodeId, addr: SocketAddr) {
    let mut changes = net.path_changes.subscribe();
    while locked(&net.peers).live(peer).is_none_or(|live| live.remote() == addr) {
        // Cannot fail, because `net` holds the sender.
        let _ = changes.changed().await;
    }
}

/// Drives the router until shutdown. No timer runs while it is idle.
pub(crate) async fn run(net: Arc<Net>) {
    let mut next_tick = Instant::now();
    loop {
        let is_idle = {
            let mut routing = locked(&net.routing);
            if Instant::now() >= next_tick {
                next_tick = Instant::now() + Duration::from_millis(TICK.0);
                routing.tick(&net);
            }
            routing.execute(&net);
            routing.router.is_idle()
        };
        tokio::select! {
            () = tokio::time::sleep_until(next_tick), if !is_idle => {}
            () = net.route.notified() => {}
        }
    }
}
