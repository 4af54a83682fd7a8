//! Dials across NAT. A dial goes to an address, and connects to whichever member answers there.
//!
//! This models QUIC's handshake. The rules for redialling and for replacing a connection are the product's.

use std::net::SocketAddr;
use std::time::Duration;

use gossip::NetworkProfile;
use membership::id::NodeId;
use membership::paths::redial::{
    DialSchedule, Endpoints, first_dial_delay, seed_delay, yield_delay,
};
use membership::paths::{Link, Process, Support};

use super::{End, PathEvent, Transport};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::{Delivery, HostIx};
use crate::world::net::{ConnId, DIAL_DEADLINE};
use crate::world::{Event, World};

/// QUIC repeats its first packet after this time, and then doubles the interval.
const FIRST_RETRANSMISSION: Span = Span::ms(300);
const MAX_BACKOFF: Duration = NetworkProfile::Lan.max_backoff();

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// The address that the member's schedule has chosen.
    Member(NodeId, SocketAddr),
    Seed(HostIx),
    /// An address that the router has chosen.
    Candidate(SocketAddr),
    Relayed(NodeId),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Dial {
    state: DialState,
    due: At,
}

#[derive(Clone, Copy, Debug)]
enum DialState {
    Sending {
        since: At,
    },
    /// The peer has answered, and the handshake is in progress.
    Answered,
}

/// A member that the core wants to stay connected to.
#[derive(Debug)]
pub(super) struct DesiredPeer {
    addr: SocketAddr,
    schedule: DialSchedule<At>,
    is_dialling: bool,
}

#[derive(Debug, Default)]
pub(super) struct Seed {
    failures: u32,
    due: At,
}

#[derive(Debug)]
pub struct Handshake {
    dialler: Side,
    acceptor: Side,
}

#[derive(Clone, Copy, Debug)]
struct Side {
    host: HostIx,
    boot: Boot,
    /// The address that the other side sees, or `None` through a relay.
    source: Option<SocketAddr>,
}

impl World {
    /// Continues the dials in progress, and dials the members and seeds that have no connection.
    pub(super) fn advance_dials(&mut self, host: HostIx) {
        let Some(transport) = self.transport(host) else { return };
        let due = transport.dials.iter().filter(|(_, dial)| dial.due <= self.now);
        for (target, state) in Vec::from_iter(due.map(|(target, dial)| (*target, dial.state))) {
            match state {
                DialState::Sending { since } if self.now < since + DIAL_DEADLINE => {
                    self.send_initial(host, target, since)
                }
                DialState::Sending { .. } | DialState::Answered => self.finish_dial(host, target),
            }
        }
        self.dial_members(host);
        for seed in self.seeds.clone() {
            self.maintain_seed(host, seed);
        }
    }

    fn dial_members(&mut self, host: HostIx) {
        let now = self.now;
        let Some(Transport { router, desired, .. }) = self.transport_mut(host) else { return };
        let mut due = Vec::new();
        for (id, peer) in desired {
            if router.path(*id).is_none()
                && !peer.is_dialling
                && peer.schedule.delayed_until(now).is_none()
                && let Some(addr) = peer.schedule.next_address([peer.addr])
            {
                peer.is_dialling = true;
                due.push(Target::Member(*id, addr));
            }
        }
        for target in due {
            self.start_dial(host, target);
        }
    }

    fn maintain_seed(&mut self, host: HostIx, seed: HostIx) {
        let Some(transport) = self.transport(host) else { return };
        if seed == host || transport.seeds.get(&seed).is_some_and(|state| state.due > self.now) {
            return;
        }
        if transport.ends.contains_key(&seed) {
            self.schedule_seed(host, seed);
        } else {
            self.start_dial(host, Target::Seed(seed));
        }
    }

    fn schedule_seed(&mut self, host: HostIx, seed: HostIx) {
        let (now, random) = (self.now, self.draw_jitter());
        let Some(Transport { ends, seeds, .. }) = self.transport_mut(host) else { return };
        let state = seeds.entry(seed).or_default();
        state.failures = if ends.contains_key(&seed) { 0 } else { state.failures + 1 };
        state.due = now + seed_delay(state.failures, random);
    }

    fn draw_jitter(&mut self) -> u16 {
        self.rngs.links.next_u64() as u16
    }

    /// Gives the transport the core's current list of members.
    pub(in crate::world) fn update_desired_peers(&mut self, host: HostIx) {
        if !self.has_nat() {
            return;
        }
        let (now, random) = (self.now, self.draw_jitter());
        let Some(process) = self.hosts[host.i()].process.as_mut() else { return };
        let Some(Transport { router, ends, desired, .. }) = &mut process.transport else { return };
        router.retain(|id| process.desired_peers.contains_key(&id));
        desired.retain(|id, _| process.desired_peers.contains_key(id));
        for (&id, &addr) in &process.desired_peers {
            let peer = desired.entry(id).or_insert_with(|| {
                let mut schedule = DialSchedule::default();
                let oldest = ends.values().map(|end| end.opened_at).min().unwrap_or(now);
                let seniority = Duration::from_micros(now.since(oldest).0);
                if ends.values().all(|end| end.peer != id) {
                    schedule.defer(now, first_dial_delay(ends.len(), seniority, random));
                }
                DesiredPeer { addr, schedule, is_dialling: false }
            });
            if peer.addr != addr {
                peer.addr = addr;
                peer.schedule.address_changed(now);
            }
        }
    }

    fn desired_peer(&mut self, host: HostIx, id: NodeId) -> Option<&mut DesiredPeer> {
        self.transport_mut(host)?.desired.get_mut(&id)
    }

    /// Handles a message for an unconnected peer. Returns false if it is dropped instead of waiting for the dial.
    pub(in crate::world) fn expedite_dial(&mut self, host: HostIx, id: NodeId) -> bool {
        let now = self.now;
        self.desired_peer(host, id)
            .is_none_or(|peer| peer.is_dialling || peer.schedule.expedite(now))
    }

    pub(super) fn schedule_redial(&mut self, host: HostIx, closed: End) {
        let (now, random) = (self.now, self.draw_jitter());
        let delay = yield_delay(self.hosts[host.i()].id, closed.peer);
        if let Some(peer) = self.desired_peer(host, closed.peer) {
            peer.schedule.disconnected(now, closed.opened_at, delay, MAX_BACKOFF, random);
        }
    }

    fn set_dial(&mut self, host: HostIx, target: Target, state: DialState, due: At) {
        if let Some(transport) = self.transport_mut(host) {
            transport.dials.insert(target, Dial { state, due });
        }
    }

    pub(super) fn start_dial(&mut self, host: HostIx, target: Target) {
        if self.transport(host).is_none_or(|transport| transport.dials.contains_key(&target)) {
            return;
        }
        if let Target::Member(peer, addr) = target {
            self.with_router(host, |router, now| router.dialling(now, peer));
            if addr == self.hosts[host.i()].addr {
                return self.finish_dial(host, target);
            }
        }
        self.send_initial(host, target, self.now);
    }

    fn finish_dial(&mut self, host: HostIx, target: Target) {
        if let Some(transport) = self.transport_mut(host) {
            transport.dials.remove(&target);
        }
        match target {
            Target::Candidate(_) | Target::Relayed(_) => {}
            Target::Seed(seed) => self.schedule_seed(host, seed),
            Target::Member(id, _) => self.finish_member_dial(host, id),
        }
    }

    fn finish_member_dial(&mut self, host: HostIx, id: NodeId) {
        let (now, random) = (self.now, self.draw_jitter());
        let Some(transport) = self.transport_mut(host) else { return };
        let is_connected = transport.host_of(id).is_some();
        let unreachable =
            transport.desired.values().filter(|peer| peer.schedule.is_failing()).count();
        let Some(peer) = transport.desired.get_mut(&id) else { return };
        peer.is_dialling = false;
        if is_connected {
            return peer.schedule.dial_succeeded(now);
        }
        peer.schedule.dial_failed(now, MAX_BACKOFF, unreachable, random);
        self.with_router(host, |router, now| router.dial_failed(now, id));
        if let Some(process) = self.hosts[host.i()].process.as_mut() {
            process.unsent.remove(&id);
        }
    }

    fn send_initial(&mut self, host: HostIx, target: Target, since: At) {
        let answer = match target {
            Target::Seed(seed) => self.begin_direct_handshake(host, self.hosts[seed.i()].addr),
            Target::Member(_, addr) | Target::Candidate(addr) => {
                self.begin_direct_handshake(host, addr)
            }
            Target::Relayed(peer) => self.begin_relayed_handshake(host, peer),
        };
        match answer {
            Some((handshake, delay)) if self.accept_each_other(host, handshake.acceptor.host) => {
                let after = Span(delay.0 * 3);
                self.later(after, Event::Path(PathEvent::Handshake(Box::new(handshake))));
                self.set_dial(host, target, DialState::Answered, self.now + after);
            }
            _ => {
                let due = self.now + self.now.since(since) + FIRST_RETRANSMISSION;
                self.set_dial(
                    host,
                    target,
                    DialState::Sending { since },
                    due.min(since + DIAL_DEADLINE),
                );
            }
        }
    }

    fn side(&self, host: HostIx, source: Option<SocketAddr>) -> Side {
        Side { host, boot: self.hosts[host.i()].boots, source }
    }

    /// Returns the handshake and the one-way delay, if a host answers.
    fn begin_direct_handshake(
        &mut self,
        from: HostIx,
        addr: SocketAddr,
    ) -> Option<(Handshake, Span)> {
        let (to, source) = self.paths.nat.send(self.now, from, addr)?;
        let delay = self.links.stream(from, to, &mut self.rngs.links)?;
        if to == from || !self.hosts[to.i()].is_awake() {
            return None;
        }
        self.paths.nat.send(self.now, to, source)?;
        Some((
            Handshake {
                dialler: self.side(from, Some(source)),
                acceptor: self.side(to, Some(addr)),
            },
            delay,
        ))
    }

    fn begin_relayed_handshake(&mut self, from: HostIx, peer: NodeId) -> Option<(Handshake, Span)> {
        let (to, Delivery::Arrives { after, .. }) = self.carry_relayed(from, peer)? else {
            return None;
        };
        let (answered, _) = self.carry_relayed(to, self.hosts[from.i()].id)?;
        let handshake = Handshake { dialler: self.side(from, None), acceptor: self.side(to, None) };
        (answered == from).then_some((handshake, after))
    }

    pub(super) fn finish_handshake(&mut self, handshake: &Handshake) {
        let Handshake { dialler, acceptor } = *handshake;
        let (from, to) = (dialler.host, acceptor.host);
        let (Some(outgoing), Some(incoming)) =
            (self.link_to(from, acceptor), self.link_to(to, dialler))
        else {
            return;
        };
        if !self.accept_each_other(from, to) || !self.wants_connection(from, acceptor) {
            return;
        }
        // The cores do not notice when a connection between the same two processes is replaced.
        let opened = self.open_connection(from, to);
        let Some(conn) = self.usable(from, to) else { return };
        let route = if outgoing.source.is_some() { "directly" } else { "through a relay" };
        self.log(format_args!("{from} connects to {to} {route}"));
        self.open_end((from, to), conn, outgoing, true);
        self.open_end((to, from), conn, incoming, false);
        self.run_router(from);
        self.run_router(to);
        if opened.is_some() {
            self.announce_connection(from, to, conn);
        }
        if let Some(preferred) = Endpoints::of(outgoing, true).preferred_address() {
            self.start_dial(from, Target::Candidate(preferred));
        }
        self.sample_paths();
    }

    /// Returns `None` if the other process has exited, or is not the one that the relay has introduced.
    fn link_to(&self, host: HostIx, other: Side) -> Option<Link> {
        let theirs = &self.hosts[other.host.i()];
        let incarnation =
            theirs.process.as_ref().filter(|process| process.boot == other.boot)?.incarnation;
        let instance = (u64::from(other.host.0) << 32) | other.boot.0;
        let process = Process { incarnation, instance };
        if other.source.is_none() {
            self.transport(host)?.router.observed_by_relay(theirs.id, process)?;
        }
        Some(Link {
            process,
            advertised: theirs.addr,
            source: other.source,
            support: Support::Full,
        })
    }

    fn wants_connection(&self, host: HostIx, other: Side) -> bool {
        let Some(transport) = self.transport(host) else { return false };
        let peer = self.hosts[other.host.i()].id;
        transport.ends.values().find(|end| end.peer == peer).is_none_or(|end| {
            let is_stalled = transport.router.is_stalled(peer);
            Endpoints::of(end.link, end.is_dialler).is_replaced_by(other.source, is_stalled)
        })
    }

    fn open_end(
        &mut self,
        (host, other): (HostIx, HostIx),
        conn: ConnId,
        link: Link,
        is_dialler: bool,
    ) {
        let peer = self.hosts[other.i()].id;
        let now = self.now;
        let end =
            End { conn, peer, link, is_dialler, opened_at: now, heard_at: now, keep_alive_at: now };
        let Some(transport) = self.transport_mut(host) else { return };
        // A former clone of the peer may have left a connection behind.
        transport.ends.retain(|_, old| old.peer != peer);
        transport.ends.insert(other, end);
        transport.stopped.remove(&peer);
        if let Some(desired) = transport.desired.get_mut(&peer) {
            desired.schedule.connected(Endpoints::of(link, is_dialler));
        }
        self.with_router(host, |router, now| router.connected(now, peer, link));
    }
}
