//! `FactGossip` tests in virtual time, over in-memory channels instead of QUIC.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{ChannelTransport, Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable};
use gossip::facts::{FactGossip, FactGossipConfig, GRACE};
use gossip::{GossipEvent, KeySigner, NetworkProfile, NodeKey, Signer, Unsigned};
use membership::fact::{FactKey, SignedFact};
use membership::id::{CellId, ClusterId, Incarnation, NodeId};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

struct Sim {
    facts: FactGossip,
    events: mpsc::Receiver<GossipEvent>,
    node: NodeId,
    addr: SocketAddr,
}

fn addr(n: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], n))
}

fn start<T: Transport + Clone>(n: u16, generation: u64, net: &T, signer: Arc<dyn Signer>) -> Sim {
    let (out, events) = mpsc::channel(4096);
    let config = FactGossipConfig {
        cluster: ClusterId(1),
        cell: CellId(0),
        generation: Incarnation(generation),
        advertise: addr(n),
        profile: NetworkProfile::Lan,
    };
    let node = signer.node();
    let facts = FactGossip::spawn(config, Arc::new(net.clone()), signer, out);
    Sim { facts, events, node, addr: addr(n) }
}

fn unsigned<T: Transport + Clone>(n: u16, net: &T) -> Sim {
    start(n, 1, net, Arc::new(Unsigned(NodeId(n.into()))))
}

fn fact(owner: NodeId, seq: u64, value: Option<&[u8]>) -> SignedFact {
    SignedFact {
        cell: CellId(0),
        owner,
        incarnation: Incarnation(1),
        seq,
        key: FactKey::Health,
        value: value.map(<[u8]>::to_vec),
        signature: Vec::new(),
    }
}

async fn next_fact(sim: &mut Sim) -> SignedFact {
    loop {
        if let GossipEvent::Fact(fact) = sim.events.recv().await.unwrap() {
            return fact;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn forty_nodes_agree_within_seconds_of_virtual_time() {
    let net = ChannelTransport::with_mtu(65_507);
    let mut all: Vec<Sim> = (1..=40).map(|n| unsigned(n, &net)).collect();
    for sim in &all {
        sim.facts.publish(fact(sim.node, 1, Some(b"here"))).unwrap();
        sim.facts.sync_with(all[0].addr);
    }
    let began = Instant::now();
    for sim in &mut all {
        let mut received = BTreeMap::new();
        while received.len() < 39 {
            let fact = timeout(Duration::from_secs(60), next_fact(sim)).await.unwrap();
            received.insert(fact.owner, fact.seq);
        }
    }
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
    assert!(all.iter().all(|sim| sim.facts.stats().members == 40));
}

#[tokio::test(start_paused = true)]
async fn departed_node_expires_after_the_grace_period() {
    let net = ChannelTransport::with_mtu(65_507);
    let (mut a, b) = (unsigned(1, &net), unsigned(2, &net));
    b.facts.publish(fact(b.node, 1, Some(b"here"))).unwrap();
    b.facts.sync_with(a.addr);
    next_fact(&mut a).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(a.facts.stats().members, 2);
    b.facts.shutdown().await;
    tokio::time::sleep(GRACE / 2).await;
    assert_eq!(a.facts.stats().members, 2, "retained during the grace period");
    tokio::time::sleep(GRACE).await;
    assert_eq!(a.facts.stats().members, 1);
}

#[tokio::test(start_paused = true)]
async fn withdrawal_is_delivered_and_then_expires() {
    let net = ChannelTransport::with_mtu(65_507);
    let (mut a, b) = (unsigned(1, &net), unsigned(2, &net));
    b.facts.publish(fact(b.node, 1, Some(b"here"))).unwrap();
    b.facts.sync_with(a.addr);
    assert_eq!(next_fact(&mut a).await.seq, 1);
    b.facts.publish(fact(b.node, 2, None)).unwrap();
    let gone = next_fact(&mut a).await;
    assert_eq!((gone.seq, gone.value), (2, None));
    // Long after the grace period the key can be reused, and a new node sees only the new value.
    tokio::time::sleep(GRACE * 2).await;
    b.facts.publish(fact(b.node, 3, Some(b"again"))).unwrap();
    let mut c = unsigned(3, &net);
    c.facts.sync_with(b.addr);
    assert_eq!(next_fact(&mut c).await.seq, 3);
}

/// A transport that delivers messages unchanged. (chitchat's channel transport re-encodes each message and asserts that
/// it round-trips, which handcrafted messages do not.)
#[derive(Clone, Default)]
struct Hub {
    inboxes: Arc<Mutex<Inboxes>>,
    /// The senders and receivers between which messages are lost.
    blocked: Arc<Mutex<Vec<(SocketAddr, SocketAddr)>>>,
    /// The number of SYN-ACKs, of which each exchange has one.
    exchanges: Arc<AtomicUsize>,
}

type Inboxes = BTreeMap<SocketAddr, mpsc::Sender<(SocketAddr, ChitchatMessage)>>;

struct HubSocket {
    hub: Hub,
    addr: SocketAddr,
    inbox: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
}

#[async_trait]
impl Transport for Hub {
    async fn open(&self, addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (sender, inbox) = mpsc::channel(4096);
        self.inboxes.lock().unwrap().insert(addr, sender);
        Ok(Box::new(HubSocket { hub: self.clone(), addr, inbox }))
    }
}

#[async_trait]
impl Socket for HubSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if self.hub.blocked.lock().unwrap().contains(&(self.addr, to)) {
            return Ok(());
        }
        if matches!(message, ChitchatMessage::SynAck { .. }) {
            self.hub.exchanges.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(inbox) = self.hub.inboxes.lock().unwrap().get(&to) {
            let _ = inbox.try_send((self.addr, message));
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        self.inbox.recv().await.ok_or_else(|| anyhow::Error::msg("replaced"))
    }
}

impl Hub {
    async fn exchanges_in(&self, period: Duration) -> usize {
        self.exchanges.store(0, Ordering::Relaxed);
        tokio::time::sleep(period).await;
        self.exchanges.load(Ordering::Relaxed)
    }
}

const MINUTE: Duration = Duration::from_secs(60);

/// Starts a full mesh of nodes, and lets it settle.
async fn mesh(net: &Hub, nodes: u16) -> Vec<Sim> {
    let all: Vec<Sim> = (1..=nodes).map(|n| unsigned(n, net)).collect();
    for sim in &all {
        for peer in all.iter().filter(|peer| peer.node != sim.node) {
            sim.facts.connected(peer.node, peer.addr);
        }
    }
    tokio::time::sleep(MINUTE).await;
    all
}

#[tokio::test(start_paused = true)]
async fn idle_nodes_exchange_no_digests_and_forget_only_the_departed() {
    let net = Hub::default();
    let mut all = mesh(&net, 4).await;
    assert_eq!(net.exchanges_in(MINUTE * 8).await, 0);
    assert!((1..=4).contains(&net.exchanges_in(MINUTE * 4).await), "the periodic exchange");
    assert!(all.iter().all(|sim| sim.facts.stats().members == 4));
    let update = all[0].facts.publish(fact(all[0].node, 1, Some(b"update"))).unwrap();
    for sim in &mut all[1..] {
        assert_eq!(timeout(MINUTE, next_fact(sim)).await.unwrap(), update);
    }
    let gone = all.pop().unwrap();
    gone.facts.shutdown().await;
    all.iter().for_each(|sim| sim.facts.disconnected(gone.node));
    tokio::time::sleep(GRACE + MINUTE).await;
    assert!(all.iter().all(|sim| sim.facts.stats().members == 3));
    assert_eq!(net.exchanges_in(MINUTE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_reachable_only_through_others_is_not_forgotten() {
    let net = Hub::default();
    let all = mesh(&net, 3).await;
    all[0].facts.disconnected(all[2].node);
    all[2].facts.disconnected(all[0].node);
    net.blocked.lock().unwrap().extend([(addr(1), addr(3)), (addr(3), addr(1))]);
    for _ in 0..25 {
        tokio::time::sleep(MINUTE / 2).await;
        assert!(all.iter().all(|sim| sim.facts.stats().members == 3));
    }
}

/// A misbehaving member that sends raw chitchat messages.
struct Rogue {
    socket: Box<dyn Socket>,
}

impl Rogue {
    async fn new(n: u16, net: &Hub) -> Self {
        Self { socket: net.open(addr(n)).await.unwrap() }
    }

    async fn send(&mut self, to: SocketAddr, bytes: &[u8]) {
        let message = ChitchatMessage::deserialize(&mut &bytes[..]).unwrap();
        self.socket.send(to, message).await.unwrap();
    }
}

fn id_bytes(node: NodeId, generation: u64, at: SocketAddr) -> Vec<u8> {
    let name = node.to_string();
    let mut out = (name.len() as u16).to_le_bytes().to_vec();
    out.extend(name.as_bytes());
    out.extend(generation.to_le_bytes());
    out.push(4);
    let SocketAddr::V4(at) = at else { unreachable!("the tests use IPv4") };
    out.extend(at.ip().octets());
    out.extend(at.port().to_le_bytes());
    out
}

fn syn(node: NodeId, generation: u64, at: SocketAddr) -> Vec<u8> {
    let mut out = vec![0x53, 0xb0, 0, 0, 1, 0];
    out.extend(id_bytes(node, generation, at));
    for number in [1u64, 0, 1] {
        out.extend(number.to_le_bytes());
    }
    let cluster = ClusterId(1).to_string();
    out.extend((cluster.len() as u16).to_le_bytes());
    out.extend(cluster.as_bytes());
    out
}

/// Encodes an ACK with one key, followed by `max_version` if given.
fn ack(
    node: NodeId,
    generation: u64,
    at: SocketAddr,
    kv: (&str, &str, u64),
    max: Option<u64>,
) -> Vec<u8> {
    let mut ops = vec![0u8];
    ops.extend(id_bytes(node, generation, at));
    ops.extend([0; 16]);
    ops.push(1);
    for text in [kv.0, kv.1] {
        ops.extend((text.len() as u16).to_le_bytes());
        ops.extend(text.as_bytes());
    }
    ops.extend(kv.2.to_le_bytes());
    ops.push(0);
    if let Some(max) = max {
        ops.push(2);
        ops.extend(max.to_le_bytes());
    }
    let mut out = vec![0x53, 0xb0, 0, 2, 2];
    out.extend((ops.len() as u16).to_le_bytes());
    out.extend(ops);
    out.push(0);
    out
}

fn signed(signer: &KeySigner, seq: u64, value: &[u8]) -> SignedFact {
    let mut fact = fact(signer.node(), seq, Some(value));
    signer.sign(&mut fact);
    fact
}

fn text(fact: &SignedFact) -> String {
    use base64::Engine;
    let bytes = membership::wire::encode(fact).unwrap();
    base64::engine::general_purpose::STANDARD_NO_PAD.encode(bytes)
}

fn keys() -> Arc<KeySigner> {
    Arc::new(KeySigner::new(NodeKey::generate().unwrap()))
}

#[tokio::test(start_paused = true)]
async fn signed_fact_in_another_nodes_key_space_is_rejected() {
    let net = Hub::default();
    let (a_keys, victim, rogue) = (keys(), keys(), keys());
    let mut a = start(1, 1, &net, a_keys);
    let mut attacker = Rogue::new(9, &net).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    // The rogue's own fact in the victim's key space, then one that claims the victim as its owner.
    let own = signed(&rogue, 1, b"victim has left");
    let mut renamed = signed(&rogue, 2, b"victim has left");
    renamed.owner = victim.node();
    attacker.send(a.addr, &syn(victim.node(), 1, addr(2))).await;
    attacker.send(a.addr, &ack(victim.node(), 1, addr(2), ("health", &text(&own), 1), None)).await;
    attacker
        .send(a.addr, &ack(victim.node(), 1, addr(2), ("health", &text(&renamed), 2), None))
        .await;
    // A fact that the victim really signed is accepted from any relay.
    let real = signed(&victim, 1, b"fine");
    attacker.send(a.addr, &ack(victim.node(), 1, addr(2), ("health", &text(&real), 3), None)).await;
    let received = timeout(Duration::from_secs(10), next_fact(&mut a)).await.unwrap();
    assert_eq!(received, real);
    // The forged values may have been overwritten before they were verified.
    assert!(a.facts.stats().forged <= 2);
    // Sent one at a time, each is verified and rejected.
    for (version, bad) in [(4, &own), (5, &renamed)] {
        let before = a.facts.stats().forged;
        let kv = ("health", &*text(bad), version);
        attacker.send(a.addr, &ack(victim.node(), 1, addr(2), kv, None)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(a.facts.stats().forged, before + 1);
    }
    assert!(a.events.try_recv().is_err(), "no forged fact was delivered");
}

#[tokio::test(start_paused = true)]
async fn own_keys_are_restored_after_foreign_writes() {
    let net = Hub::default();
    let (a_keys, rogue) = (keys(), keys());
    let a_id = a_keys.node();
    let a = start(1, 1, &net, a_keys);
    let mut b = start(2, 1, &net, keys());
    let ours = a.facts.publish(fact(a_id, 1, Some(b"fine"))).unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut attacker = Rogue::new(9, &net).await;
    let forged = text(&signed(&rogue, 1, b"dying"));
    attacker.send(a.addr, &ack(a_id, 1, addr(1), ("health", &forged, 500), None)).await;
    attacker.send(a.addr, &ack(a_id, 1, addr(1), ("nonsense", &forged, 501), None)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(a.facts.stats().forged, 2);
    // A node that syncs later sees a's original fact.
    b.facts.sync_with(a.addr);
    let received = timeout(Duration::from_secs(10), next_fact(&mut b)).await.unwrap();
    assert_eq!(received, ours);
    assert_eq!(b.facts.stats().forged, 0);
}

#[tokio::test(start_paused = true)]
async fn chitchat_panic_needs_a_new_incarnation_but_loses_no_facts() {
    let net = Hub::default();
    let mut a = start(1, 4, &net, keys());
    let ours = a.facts.publish(fact(a.node, 1, Some(b"fine"))).unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut attacker = Rogue::new(9, &net).await;
    // A delta whose max version is below that of its own keys trips an assertion in chitchat.
    attacker.send(a.addr, &ack(a.node, 4, addr(1), ("health", "x", 900), Some(600))).await;
    let request = timeout(Duration::from_secs(10), a.events.recv()).await.unwrap().unwrap();
    let GossipEvent::IncarnationNeeded { above, .. } = request else { panic!("{request:?}") };
    assert_eq!(above, Incarnation(4));
    // chitchat does not restart with the same incarnation.
    a.facts.set_incarnation(Incarnation(4));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(a.events.try_recv().is_err());
    a.facts.set_incarnation(Incarnation(5));
    let back = timeout(Duration::from_secs(60), a.events.recv()).await.unwrap().unwrap();
    assert!(matches!(back, GossipEvent::Restarted { incarnation: Incarnation(5) }));
    let mut b = start(2, 1, &net, keys());
    tokio::time::sleep(Duration::from_secs(1)).await;
    b.facts.sync_with(a.addr);
    assert_eq!(timeout(Duration::from_secs(10), next_fact(&mut b)).await.unwrap(), ours);
}

#[tokio::test(start_paused = true)]
async fn full_group_is_reported_and_keeps_working() {
    let net = Hub::default();
    let mut a = unsigned(1, &net);
    let mut attacker = Rogue::new(9, &net).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    for n in 10..1300u32 {
        let at = SocketAddr::from(([10, 1, (n >> 8) as u8, n as u8], 7946));
        attacker.send(a.addr, &syn(NodeId(n.into()), 1, at)).await;
        if n % 50 == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let full = timeout(Duration::from_secs(10), a.events.recv()).await.unwrap().unwrap();
    assert!(matches!(full, GossipEvent::GroupFull { members: 969, refused: Some(_) }), "{full:?}");
    assert!(a.facts.has_capacity_for(NodeId(10), addr(3)));
    assert!(!a.facts.has_capacity_for(NodeId(5000), addr(3)));
    // The node still works: chitchat did not panic on its own digest size.
    assert_eq!(a.facts.stats().restarts, 0);
    let mut b = unsigned(2, &net);
    let published = a.facts.publish(fact(a.node, 1, Some(b"fine"))).unwrap();
    b.facts.sync_with(a.addr);
    let received = loop {
        let fact = timeout(Duration::from_secs(60), next_fact(&mut b)).await.unwrap();
        if fact.owner == a.node {
            break fact;
        }
    };
    assert_eq!(received, published);
}
