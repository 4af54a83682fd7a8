//! The choice of a path to each member: direct, or through one other member that relays.
//!
//! Relays are found on demand. A node that cannot reach a peer probes it through several directly connected members,
//! and selects the one that delivers the first reply. The relay tells each end the other's address, and both dial at
//! once, which opens a direct path through most NATs (hole punching). The same search replaces a path that has stopped
//! answering. While all members are connected at their advertised addresses, there are no signals and no timer.
//!
//! The driver reports connections and traffic to a [`Router`], and executes its [`Action`]s.
//!
//! | address | meaning |
//! | --- | --- |
//! | advertised | The address that a member publishes. Behind NAT it is private, and two members may have the same one. |
//! | observed | The source address of a member's packets, as a peer or a relay sees it. |
//! | alias | A socket address made from the member's id. QUIC uses it for relayed peers, and chitchat for all peers. |
//!
//! A node tells a peer its observed address if that is not the advertised one. The peer is behind NAT unless the
//! address belongs to its own host. A node that has dialled some other address, such as a load balancer's, moves to the
//! advertised one if it can reach it.
//!
//! Each pair has one *control connection*, for probes and cluster state. Tunnels, transfers and sessions have their own
//! connections, which use the same socket and go to the same address. A NAT or a stateful firewall therefore passes
//! them, whichever side opens them.
//!
//! Connections across NAT or a relay get a keep-alive after at most 15 s of quiet, or after 0.5 s while the pair
//! exchanges container packets. When a path answers again or gets another relay, its tunnel may exceed the congestion
//! window once, instead of waiting for QUIC's next probe.

mod peer;
pub mod redial;
mod search;
mod signal;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use self::peer::{Peer, Search};
pub use self::signal::{Origin, Process, Signal, SignalStep};
use crate::detector::Timing;
use crate::id::NodeId;
use crate::time::{Instant, Millis};

/// The interval between calls of [`Router::tick`].
pub const TICK: Millis = Millis(100);

/// The way that packets take to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Route {
    Direct,
    Relayed(NodeId),
}

/// The path to a connected peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    pub route: Route,
    /// The source address of the peer's packets, as seen by this node or by the relay.
    pub observed: SocketAddr,
    /// Whether `observed` is neither the advertised address nor known to be another address of the peer's host.
    pub translated: bool,
}

/// The signals that a connection may carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    Full,
    /// One end is a restricted host. It learns its address, but takes no part in relaying.
    Restricted,
}

/// An admitted connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    pub process: Process,
    pub advertised: SocketAddr,
    /// The source address of the peer's packets, or `None` if the connection is relayed.
    pub source: Option<SocketAddr>,
    pub support: Support,
}

/// An instruction for the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a signal on the existing connection.
    Send { to: NodeId, signal: Signal },
    /// Dial once. The new connection replaces one that is relayed or stalled.
    DialDirect { peer: NodeId, addr: SocketAddr },
    /// Dial once through [`Router::relay_to`]. The new connection replaces one that is stalled.
    DialRelayed { peer: NodeId },
}

/// The paths of one node.
#[derive(Clone, Debug)]
pub struct Router {
    advertised: SocketAddr,
    /// How long an answer through a relay may take.
    reply_timeout: Millis,
    is_relaying: bool,
    peers: BTreeMap<NodeId, Peer>,
    actions: Vec<Action>,
}

impl Router {
    pub fn new(advertised: SocketAddr, timing: &Timing) -> Self {
        Self {
            advertised,
            reply_timeout: timing.probe_timeout.min(search::MAX_REPLY_TIMEOUT),
            is_relaying: true,
            peers: BTreeMap::new(),
            actions: Vec::new(),
        }
    }

    /// Sets whether this node relays for others, which it does by default.
    pub fn set_relaying(&mut self, enabled: bool) {
        self.is_relaying = enabled;
    }

    /// Records a connection that is new, replaces another, or has migrated to another source address.
    pub fn connected(&mut self, now: Instant, peer: NodeId, link: Link) {
        let observed = link.source.or(self.observed_by_relay(peer, link.process));
        let state = self.peers.entry(peer).or_default();
        let was_elsewhere = state.link.is_some_and(|old| old.source != Some(old.advertised));
        (state.link, state.observed, state.is_connected) = (Some(link), observed, true);
        (state.unanswered_since, state.is_stalled) = (None, false);
        state.search = Search::after_connecting(now);
        let Some(source) = link.source else { return };
        if state.reflexive.is_some() {
            self.send(peer, Signal::AddressRequest);
        }
        if source != link.advertised || was_elsewhere {
            self.send(peer, Signal::Observed(source));
        }
    }

    pub fn disconnected(&mut self, peer: NodeId) {
        if let Some(state) = self.peers.get_mut(&peer) {
            (state.is_connected, state.is_stalled, state.unanswered_since) = (false, false, None);
        }
    }

    /// Forgets the peers that are neither connected nor known.
    pub fn retain(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.peers.retain(|peer, state| state.is_connected || is_known(*peer));
    }

    /// Records that the connection sent a packet that the peer must acknowledge.
    pub fn sent(&mut self, now: Instant, peer: NodeId) {
        if let Some(state) = self.peers.get_mut(&peer).filter(|state| state.is_watched()) {
            state.unanswered_since.get_or_insert(now);
        }
    }

    /// Records that the connection received a packet.
    pub fn heard(&mut self, peer: NodeId) {
        if let Some(state) = self.peers.get_mut(&peer) {
            (state.unanswered_since, state.is_stalled) = (None, false);
        }
    }

    /// Handles a signal. It is ignored unless `from` is connected directly.
    pub fn receive(&mut self, now: Instant, from: NodeId, signal: Signal) {
        let Some(state) = self.peers.get_mut(&from) else { return };
        let Some(Link { source: Some(observed), process, advertised, .. }) = state.live() else {
            return;
        };
        let is_leg = state.is_leg();
        match signal {
            Signal::AddressRequest => self.send(from, Signal::Observed(observed)),
            Signal::Observed(addr) if addr == self.advertised => state.reflexive = None,
            Signal::Observed(addr) => state.reflexive = Some(addr),
            Signal::Local(addr) => state.local = Some(addr),
            Signal::Forward { to, step } => {
                let reaches_target = to != from && self.peers.get(&to).is_some_and(Peer::is_leg);
                if self.is_relaying && is_leg && reaches_target {
                    let origin = Origin { node: from, process, advertised, observed };
                    self.send(to, Signal::Forwarded { origin, step });
                }
            }
            Signal::Forwarded { origin, step } if is_leg => self.on_step(now, from, origin, step),
            Signal::Forwarded { .. } => {}
        }
    }

    /// Replaces [`Router::receive`] for a [`Signal::Observed`] that names one of this host's own addresses.
    pub fn confirm_local(&mut self, from: NodeId, addr: SocketAddr) {
        if let Some(state) = self.peers.get_mut(&from) {
            state.reflexive = None;
            self.send(from, Signal::Local(addr));
        }
    }

    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Returns true if [`Router::tick`] has nothing to do until another method is called.
    pub fn is_idle(&self) -> bool {
        self.peers.values().all(|state| !state.is_watched() && state.search.remaining == 0)
    }

    /// Returns the peers whose connections depend on a relay or a NAT mapping. Only their traffic needs reporting.
    pub fn watched(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, state)| state.is_watched()).map(|(peer, _)| *peer)
    }

    /// Returns the path to a peer, if it is connected.
    pub fn path(&self, peer: NodeId) -> Option<Path> {
        let state = self.peers.get(&peer)?;
        let route = match state.live()?.source {
            Some(_) => Route::Direct,
            None => Route::Relayed(self.relay_to(peer)?),
        };
        Some(Path { route, observed: state.observed?, translated: state.is_translated() })
    }

    /// Returns the member that carries relayed packets to `peer`.
    pub fn relay_to(&self, peer: NodeId) -> Option<NodeId> {
        self.peers.get(&peer)?.relay.map(|(relay, _)| relay)
    }

    /// Returns the address at which the relay sees `peer`, unless the relay is connected to another process.
    pub fn observed_by_relay(&self, peer: NodeId, process: Process) -> Option<SocketAddr> {
        let (_, origin) = self.peers.get(&peer)?.relay?;
        (origin.process.instance == process.instance).then_some(origin.observed)
    }

    /// Returns true if the connection has stopped answering, so that a new one may replace it.
    pub fn is_stalled(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|state| state.is_stalled)
    }

    /// Returns this node's address as a peer sees it, if this node is behind NAT.
    pub fn public_address(&self) -> Option<SocketAddr> {
        let reporters = self.peers.values().filter(|state| state.reflexive.is_some());
        reporters.min_by_key(|state| !state.has_working_direct_link())?.reflexive
    }

    /// Returns the address at which a port check reaches the peer's kernel. There is none behind NAT, where the answer
    /// would come from a router, or from a host with the same private address on this node's network.
    pub fn port_check_address(&self, peer: NodeId, advertised: SocketAddr) -> Option<SocketAddr> {
        let last = self.peers.get(&peer).and_then(|state| Some((state, state.link?)));
        let addr = match last {
            Some((state, _)) if state.is_translated() => return None,
            Some((_, Link { source: Some(source), .. })) => source,
            _ if self.public_address().is_some() => return None,
            _ => advertised,
        };
        let is_taken = self.peers.iter().any(|(other, state)| {
            *other != peer && state.live().is_some_and(|link| link.source == Some(addr))
        });
        (addr != self.advertised && !is_taken).then_some(addr)
    }

    fn send(&mut self, to: NodeId, signal: Signal) {
        self.actions.push(Action::Send { to, signal });
    }
}
