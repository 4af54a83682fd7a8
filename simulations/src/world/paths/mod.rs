//! The transport of a run with NAT. Each process drives the product's [`Router`], as the gossip crate does.
//!
//! [`dial`] opens connections, [`carry`] takes packets through routers and relays, and [`truth`] tells the checks which
//! hosts can reach each other. A run without sites uses none of this.
//!
//! In a run with NAT, one or two hosts are public. The others are at sites, alone or on a shared LAN, and most sites
//! use the same private addresses. A router is a port-restricted cone or a symmetric NAT, and drops an unused mapping
//! after 30 s. A schedule lists its sites:
//!
//! ```text
//! [[sites]]
//! nat = "symmetric"
//! subnet = 0  # 192.168.0.0/24
//! hosts = [2, 3]
//! ```
//!
//! Such a run has more outages of its public hosts, more clones, and three faults of its own. `address-change` gives
//! the router of the host's site another public address, and `mapping-loss` makes it forget its mappings. With
//! `relay-refusal` the hosts stop relaying, but keep running.
//!
//! For the checks, a link is cut if its hosts cannot dial each other and have neither a punched hole nor a possible
//! relay. The loss of the only relay is therefore a partition, and the loss of one of two excuses nothing on other
//! hosts.
//!
//! QUIC, with its handshakes and migration, is a model. It has these limits:
//!
//! - In a run without sites, a cut link is never relayed. One scripted test covers that case.
//! - Only runs with sites use the product's redial schedule. Crossed dials need no tie-break.
//! - Public hosts have addresses in 10.0.0.0/8, so rules for globally routable addresses do not apply to them.
//! - Container packets, relay rate limits, and restricted or older hosts behind NAT are not simulated.

mod carry;
mod dial;
mod truth;

use std::collections::{BTreeMap, BTreeSet};

use gossip::NetworkProfile;
use membership::detector::{PortStatus, Timing};
use membership::id::NodeId;
use membership::member::Fingerprint;
use membership::paths::{Action, Link, Router, Signal, TICK};
use membership::time::Instant;
use shoal_model::io::Input;
use shoal_model::io::paths::LocalPaths;

use self::dial::{DesiredPeer, Dial, Handshake, Seed, Target};
use super::net::{ConnId, IDLE, Pair, pair};
use super::{Event, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::gossip::span;
use crate::models::links::{Delivery, HostIx};
use crate::models::nat::{Nat, Site};

/// The keep-alive interval of a connection that has stopped answering.
const STALLED_KEEP_ALIVE: Span = Span::ms(500);
const SIGNAL_RETRANSMISSION: Span = Span::ms(200);

/// A deliberate bug in the transport, to show that a check detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathBug {
    NeverDialsThroughRelays,
    NeverPunches,
    /// Does not tell the router about unanswered packets, so a failed relay is not replaced.
    IgnoresSilence,
    /// Neither migrates nor replaces a connection after an address change.
    KeepsOldAddresses,
    /// Keeps reporting a path to the core after its connection has closed.
    ReportsClosedPaths,
    /// Leaves the router out of the host's fingerprint.
    OmitsRouterFromFingerprint,
}

#[derive(Debug, Default)]
pub struct Paths {
    pub nat: Nat,
    pub bug: Option<PathBug>,
    /// The hosts that refuse to relay.
    refusing: BTreeSet<HostIx>,
    /// The pairs of running hosts without a direct path, and the hosts that could relay for each.
    detours: BTreeMap<Pair, Vec<HostIx>>,
    /// The partitions that were last reported to the checks.
    partitions: Vec<Vec<HostIx>>,
}

#[derive(Debug)]
pub enum PathEvent {
    Tick {
        host: HostIx,
        boot: Boot,
    },
    Handshake(Box<Handshake>),
    /// A signal arrives, or a keep-alive if there is none.
    Packet {
        from: HostIx,
        to: HostIx,
        conn: ConnId,
        signal: Option<Box<Signal>>,
    },
    Retransmit {
        from: HostIx,
        to: HostIx,
        conn: ConnId,
        signal: Box<Signal>,
    },
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
struct End {
    conn: ConnId,
    peer: NodeId,
    link: Link,
    is_dialler: bool,
    opened_at: At,
    heard_at: At,
    keep_alive_at: At,
}

/// The transport of one process.
#[derive(Debug)]
pub struct Transport {
    router: Router,
    ends: BTreeMap<HostIx, End>,
    dials: BTreeMap<Target, Dial>,
    desired: BTreeMap<NodeId, DesiredPeer>,
    seeds: BTreeMap<HostIx, Seed>,
    /// When each peer announced its exit, unless it has connected since.
    stopped: BTreeMap<NodeId, At>,
    reported: LocalPaths,
}

impl Transport {
    fn host_of(&self, peer: NodeId) -> Option<HostIx> {
        self.ends.iter().find(|(_, end)| end.peer == peer).map(|(host, _)| *host)
    }
}

impl World {
    /// Puts hosts behind NAT, before any has started. The public hosts become the seeds.
    pub fn set_sites(&mut self, sites: &[Site]) {
        if sites.is_empty() {
            return;
        }
        let nat = Nat::new(sites, self.hosts.len());
        self.hosts.iter_mut().for_each(|host| host.addr = nat.own_address(host.ix));
        let hosts = self.hosts.iter().map(|host| host.ix);
        self.seeds = hosts.filter(|host| nat.site_of(*host).is_none()).collect();
        self.paths.nat = nat;
    }

    pub fn has_nat(&self) -> bool {
        self.paths.nat.has_sites()
    }

    pub fn set_relaying(&mut self, host: HostIx, enabled: bool) {
        if enabled {
            self.paths.refusing.remove(&host);
        } else {
            self.paths.refusing.insert(host);
        }
        self.with_router(host, |router, _| router.set_relaying(enabled));
    }

    fn transport(&self, host: HostIx) -> Option<&Transport> {
        self.hosts[host.i()].process.as_ref()?.transport.as_ref()
    }

    fn transport_mut(&mut self, host: HostIx) -> Option<&mut Transport> {
        self.hosts[host.i()].process.as_mut()?.transport.as_mut()
    }

    fn end(&self, host: HostIx, other: HostIx) -> Option<&End> {
        self.transport(host)?.ends.get(&other)
    }

    fn end_mut(&mut self, host: HostIx, other: HostIx) -> Option<&mut End> {
        self.transport_mut(host)?.ends.get_mut(&other)
    }

    fn with_router(&mut self, host: HostIx, call: impl FnOnce(&mut Router, Instant)) {
        let now = self.hosts[host.i()].now(self.now).at;
        if let Some(transport) = self.transport_mut(host) {
            call(&mut transport.router, now);
        }
    }

    pub(super) fn start_transport(&mut self, host: HostIx) {
        if !self.has_nat() {
            return;
        }
        let mut router = Router::new(self.hosts[host.i()].addr, &Timing::lan());
        router.set_relaying(!self.paths.refusing.contains(&host));
        let reported =
            LocalPaths { fingerprint: Some(self.fingerprint(host)), ..LocalPaths::default() };
        let Some(process) = self.hosts[host.i()].process.as_mut() else { return };
        process.transport = Some(Transport {
            router,
            ends: BTreeMap::new(),
            dials: BTreeMap::new(),
            desired: BTreeMap::new(),
            seeds: BTreeMap::new(),
            stopped: BTreeMap::new(),
            reported: reported.clone(),
        });
        let boot = process.boot;
        self.update_desired_peers(host);
        self.feed(host, Input::Paths(reported));
        self.later(Span::ms(5), Event::Path(PathEvent::Tick { host, boot }));
    }

    /// Hosts with the same private address have the same hardware, like exact copies of a virtual machine.
    fn fingerprint(&self, host: HostIx) -> Fingerprint {
        let first = self.hosts.iter().position(|other| other.addr == self.hosts[host.i()].addr);
        let site = self.paths.nat.site_of(host).map_or(0, |site| site as u64 + 1);
        let is_omitted = self.paths.bug == Some(PathBug::OmitsRouterFromFingerprint);
        Fingerprint {
            hardware: first.unwrap_or_default() as u64,
            router: if is_omitted { None } else { Some(site) },
        }
    }

    pub(super) fn on_path_event(&mut self, event: PathEvent) {
        match event {
            PathEvent::Tick { host, boot } => self.tick_transport(host, boot),
            PathEvent::Handshake(handshake) => self.finish_handshake(&handshake),
            PathEvent::Packet { from, to, conn, signal } => {
                let is_received = self.acknowledge(from, to, conn);
                match signal {
                    Some(signal) if is_received => self.receive_signal(from, to, *signal),
                    Some(signal) => self.retransmit(from, to, conn, signal),
                    None => {}
                }
            }
            PathEvent::Retransmit { from, to, conn, signal } => {
                if self.end(from, to).is_some_and(|end| end.conn == conn) {
                    self.send_signal(from, to, Some(signal));
                }
            }
        }
    }

    fn tick_transport(&mut self, host: HostIx, boot: Boot) {
        if !self.hosts[host.i()].runs(boot) {
            return;
        }
        self.later(TICK.into(), Event::Path(PathEvent::Tick { host, boot }));
        if self.hosts[host.i()].is_awake() {
            self.sweep_connections(host);
            self.advance_dials(host);
            self.with_router(host, Router::tick);
            self.run_router(host);
        }
    }

    /// Sends keep-alives, and closes the connections that have been silent for too long.
    fn sweep_connections(&mut self, host: HostIx) {
        let now = self.now;
        let Some(Transport { router, ends, .. }) = self.transport_mut(host) else { return };
        let usual = span(gossip::keep_alive_interval(NetworkProfile::Lan, ends.len()));
        let mut quiet = Vec::new();
        for (other, end) in ends {
            let interval = if router.is_stalled(end.peer) { STALLED_KEEP_ALIVE } else { usual };
            if now.since(end.heard_at.max(end.keep_alive_at)) >= interval {
                end.keep_alive_at = now;
                quiet.push((*other, *end));
            }
        }
        for (other, end) in quiet {
            if now.since(end.heard_at) >= IDLE {
                self.disconnect(pair(host, other), end.conn);
            } else {
                self.send_signal(host, other, None);
            }
        }
    }

    /// Executes the router's actions, and tells the core about changed paths.
    fn run_router(&mut self, host: HostIx) {
        let Some(transport) = self.transport_mut(host) else { return };
        for action in transport.router.take_actions() {
            match (action, self.paths.bug) {
                (
                    Action::DialDirect { .. },
                    Some(PathBug::NeverPunches | PathBug::KeepsOldAddresses),
                )
                | (Action::DialRelayed { .. }, Some(PathBug::NeverDialsThroughRelays)) => {}
                (Action::DialDirect { addr, .. }, _) => {
                    self.start_dial(host, Target::Candidate(addr))
                }
                (Action::DialRelayed { peer }, _) => self.start_dial(host, Target::Relayed(peer)),
                (Action::Send { to, signal }, _) => {
                    if let Some(to) =
                        self.transport(host).and_then(|transport| transport.host_of(to))
                    {
                        self.send_signal(host, to, Some(Box::new(signal)));
                    }
                }
            }
        }
        self.report_paths(host);
    }

    fn report_paths(&mut self, host: HostIx) {
        let (refuses_relaying, bug) = (self.paths.refusing.contains(&host), self.paths.bug);
        let Some(Transport { router, ends, reported, .. }) = self.transport_mut(host) else {
            return;
        };
        let mut peers = BTreeMap::new();
        if bug == Some(PathBug::ReportsClosedPaths) {
            peers.clone_from(&reported.peers);
        }
        peers.extend(ends.values().filter_map(|end| Some((end.peer, router.path(end.peer)?))));
        let public_address = router.public_address();
        if peers != reported.peers
            || public_address != reported.public_address
            || refuses_relaying != reported.refuses_relaying
        {
            *reported = LocalPaths { public_address, refuses_relaying, peers, ..reported.clone() };
            let input = Input::Paths(reported.clone());
            self.feed(host, input);
        }
    }

    /// Sends a signal, or a keep-alive if there is none.
    fn send_signal(&mut self, from: HostIx, to: HostIx, signal: Option<Box<Signal>>) {
        let Some(&End { conn, .. }) = self.end(from, to) else { return };
        match (self.send_datagram(from, to), signal) {
            (Delivery::Arrives { after, .. }, signal) => {
                self.later(after, Event::Path(PathEvent::Packet { from, to, conn, signal }));
            }
            (Delivery::Lost, Some(signal)) => self.retransmit(from, to, conn, signal),
            (Delivery::Lost, None) => {}
        }
    }

    fn retransmit(&mut self, from: HostIx, to: HostIx, conn: ConnId, signal: Box<Signal>) {
        if signal.is_reliable() {
            self.later(
                SIGNAL_RETRANSMISSION,
                Event::Path(PathEvent::Retransmit { from, to, conn, signal }),
            );
        }
    }

    fn receive_signal(&mut self, from: HostIx, to: HostIx, signal: Signal) {
        let Some(&End { peer, .. }) = self.end(to, from) else { return };
        let receiver = &self.hosts[to.i()];
        if let Signal::Forwarded { origin, .. } = signal
            && (origin.node == receiver.id || receiver.refuses(origin.node))
        {
            return;
        }
        self.with_router(to, |router, now| router.receive(now, peer, signal));
        self.run_router(to);
    }

    pub(super) fn close_path(&mut self, host: HostIx, other: HostIx) {
        if let Some(transport) = self.transport_mut(host)
            && let Some(end) = transport.ends.remove(&other)
        {
            transport.router.disconnected(end.peer);
            self.schedule_redial(host, end);
        }
    }

    /// Closes the connections of a process that exits in order. Its peers could not learn that from a port check.
    pub(super) fn announce_exit(&mut self, host: HostIx) {
        let (now, id) = (self.now, self.hosts[host.i()].id);
        let Some(transport) = self.transport(host) else { return };
        for (other, end) in transport.ends.clone() {
            if let Delivery::Arrives { after, .. } = self.send_datagram(host, other)
                && let Some(theirs) = self.transport_mut(other)
            {
                theirs.stopped.insert(id, now);
                self.later(after, Event::Reset { pair: pair(host, other), conn: end.conn });
            }
        }
    }

    /// Checks the port at the address that the router chooses, which may belong to another host or to none.
    pub(super) fn check_port_across_nat(&mut self, from: HostIx, target: NodeId) {
        let Some(process) = &self.hosts[from.i()].process else { return };
        let (Some(transport), Some(advertised)) =
            (&process.transport, process.desired_peers.get(&target))
        else {
            return;
        };
        let has_stopped =
            transport.stopped.get(&target).is_some_and(|at| self.now.since(*at) < IDLE);
        let addr = transport.router.port_check_address(target, *advertised);
        let (status, after) = match addr.map(|addr| self.paths.nat.host_at(from, addr)) {
            Some(Some(to)) => return self.check_port(from, to, target),
            Some(None) => (PortStatus::Silent, Span::secs(1)),
            None if has_stopped => (PortStatus::Refused, Span::us(50)),
            None => return,
        };
        let (boot, input) = (process.boot, Box::new(Input::HostProbed { target, status }));
        self.later(after, Event::Input { host: from, boot, input });
    }
}
