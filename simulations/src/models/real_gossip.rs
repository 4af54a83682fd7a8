//! The real chitchat over the simulator's links. It uses the gossip crate's own setup, a transport that hands packets
//! to the world, and a tokio runtime with a paused clock that the simulator advances.
//!
//! chitchat takes its randomness from the operating system. The `shoal-simulate` binary overrides that (see its
//! `randomness` module), so there one seed in one process gives a byte-identical run. In other binaries such a run can
//! be measured but not replayed. The clock advances in steps of [`STEP`], and packets sent during a step depart at its
//! end.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Serializable};
use gossip::facts::{FactGossip, FactGossipConfig};
use gossip::{GossipEvent, Unsigned};
use membership::fact::SignedFact;
use membership::id::{CellId, Incarnation, NodeId};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::kernel::rng::SimRng;
use crate::kernel::time::{At, Span};
use crate::models::gossip::{GossipLayer, GossipOut, Outgoing, Payload};
use crate::models::links::{HostIx, addr_of};
use crate::models::node_factory::CLUSTER;

const STEP: Span = Span::ms(5);
/// Capacity of each chitchat inbox and each report channel. Further items are dropped.
const BUFFER: usize = 4096;

type Packet = (SocketAddr, ChitchatMessage);

/// The queues between the sockets and the world.
#[derive(Default)]
struct Wire {
    sent: Vec<(SocketAddr, SocketAddr, ChitchatMessage)>,
    inboxes: BTreeMap<SocketAddr, mpsc::Sender<Packet>>,
}

#[derive(Clone, Default)]
struct SimTransport(Arc<Mutex<Wire>>);

impl SimTransport {
    fn wire(&self) -> MutexGuard<'_, Wire> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct SimSocket {
    transport: SimTransport,
    addr: SocketAddr,
    inbox: mpsc::Receiver<Packet>,
}

#[async_trait]
impl Transport for SimTransport {
    async fn open(&self, addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (sender, inbox) = mpsc::channel(BUFFER);
        self.wire().inboxes.insert(addr, sender);
        Ok(Box::new(SimSocket { transport: self.clone(), addr, inbox }))
    }
}

#[async_trait]
impl Socket for SimSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.transport.wire().sent.push((self.addr, to, message));
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<Packet> {
        self.inbox.recv().await.ok_or_else(|| anyhow::Error::msg("the socket was replaced"))
    }
}

struct GossipNode {
    id: NodeId,
    /// The node that this one is connected to on each host.
    peers: BTreeMap<HostIx, NodeId>,
    facts: FactGossip,
    reports: mpsc::Receiver<GossipEvent>,
    incarnation: Incarnation,
    frozen: bool,
}

/// The `real` gossip layer.
pub struct Chitchat {
    runtime: Runtime,
    origin: Instant,
    reached: At,
    transport: SimTransport,
    hosts: BTreeMap<SocketAddr, HostIx>,
    sides: BTreeMap<HostIx, GossipNode>,
}

impl fmt::Debug for Chitchat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Chitchat").field("sides", &self.sides.len()).finish_non_exhaustive()
    }
}

impl Chitchat {
    /// # Errors
    /// Fails if the runtime cannot be created (the machine is out of file descriptors).
    pub fn new() -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()?;
        let origin = runtime.block_on(async { Instant::now() });
        Ok(Self {
            runtime,
            origin,
            reached: At::ZERO,
            transport: SimTransport::default(),
            hosts: BTreeMap::new(),
            sides: BTreeMap::new(),
        })
    }

    fn collect(&mut self, out: &mut GossipOut) {
        for (from, to, message) in std::mem::take(&mut self.transport.wire().sent) {
            let (Some(from), Some(to)) = (self.hosts.get(&from), self.hosts.get(&to)) else {
                continue;
            };
            if self.sides.get(from).is_none_or(|side| side.frozen) {
                continue;
            }
            let bytes = message.serialized_len();
            let payload = Payload::Real(Box::new(message));
            out.sends.push(Outgoing { from: *from, to: *to, bytes, payload });
        }
        for (host, side) in &mut self.sides {
            while let Ok(report) = side.reports.try_recv() {
                match report {
                    GossipEvent::Fact(fact) => out.facts.push((*host, fact)),
                    GossipEvent::IncarnationNeeded { above, .. } => {
                        side.incarnation = Incarnation(side.incarnation.max(above).0 + 1);
                        side.facts.set_incarnation(side.incarnation);
                    }
                    _ => {}
                }
            }
        }
    }
}

impl GossipLayer for Chitchat {
    fn start(
        &mut self,
        _: At,
        host: HostIx,
        id: NodeId,
        incarnation: Incarnation,
        seeds: &[HostIx],
    ) {
        self.stop(host);
        let addr = addr_of(host);
        self.hosts.insert(addr, host);
        let (out, reports) = mpsc::channel(BUFFER);
        let config = FactGossipConfig {
            cluster: CLUSTER,
            cell: CellId(0),
            generation: incarnation,
            advertise: addr,
            profile: gossip::NetworkProfile::Lan,
        };
        let (transport, signer) = (Arc::new(self.transport.clone()), Arc::new(Unsigned(id)));
        let _guard = self.runtime.enter();
        let facts = FactGossip::spawn(config, transport, signer, out);
        for seed in seeds.iter().filter(|seed| **seed != host) {
            facts.sync_with(addr_of(*seed));
        }
        let peers = BTreeMap::new();
        self.sides
            .insert(host, GossipNode { id, peers, facts, reports, incarnation, frozen: false });
    }

    fn stop(&mut self, host: HostIx) {
        let _guard = self.runtime.enter();
        self.sides.remove(&host);
        self.transport.wire().inboxes.remove(&addr_of(host));
    }

    fn freeze(&mut self, _: At, host: HostIx, frozen: bool) {
        if let Some(side) = self.sides.get_mut(&host) {
            side.frozen = frozen;
        }
    }

    fn connected(&mut self, _: At, host: HostIx, peer: HostIx, _: &mut GossipOut) {
        // The host may have run another node before.
        self.disconnected(host, peer);
        let id = self.sides.get(&peer).map(|peer| peer.id);
        if let Some((side, id)) = self.sides.get_mut(&host).zip(id) {
            let _guard = self.runtime.enter();
            side.peers.insert(peer, id);
            side.facts.connected(id, addr_of(peer));
        }
    }

    fn disconnected(&mut self, host: HostIx, peer: HostIx) {
        if let Some(side) = self.sides.get_mut(&host)
            && let Some(id) = side.peers.remove(&peer)
        {
            let _guard = self.runtime.enter();
            side.facts.disconnected(id);
        }
    }

    fn publish(&mut self, _: At, host: HostIx, fact: SignedFact) {
        if let Some(side) = self.sides.get(&host) {
            let _guard = self.runtime.enter();
            // Errors concern sizes and owners, which other tests of the core cover.
            let _ = side.facts.publish(fact);
        }
    }

    fn deliver(&mut self, _: At, to: HostIx, from: HostIx, payload: Payload, _: &mut GossipOut) {
        let Payload::Real(message) = payload else { return };
        if let Some(inbox) = self.transport.wire().inboxes.get(&addr_of(to)) {
            // A full inbox drops, as a socket does.
            let _ = inbox.try_send((addr_of(from), *message));
        }
    }

    fn next_due(&self) -> Option<At> {
        (!self.sides.is_empty()).then(|| self.reached + STEP)
    }

    fn due(&mut self, at: At, _: &mut SimRng, out: &mut GossipOut) {
        let until = self.origin + Duration::from_micros(at.0);
        self.runtime.block_on(async move { tokio::time::sleep_until(until).await });
        self.reached = self.reached.max(at);
        self.collect(out);
    }
}
