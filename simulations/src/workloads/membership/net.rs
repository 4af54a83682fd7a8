//! The simulated network of a membership run: messages in flight, in virtual milliseconds.
//!
//! All messages, from the core and from chitchat, pass through [`Net`], which counts, drops or delays them. Each
//! message is lost independently, regardless of its size. This is harsher than production, where a message larger than
//! a packet uses a QUIC stream and lost packets are retransmitted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Serializable};
use membership::id::CellId;
use membership::message::{Envelope, Message};
use membership::wire;
use serde::Serialize;
use shoal_model::io::Input;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::kernel::rng::SimRng;

/// Capacity of chitchat's inbox, as in production. Further messages are dropped.
const INBOX: usize = 128;
/// Size of the frame tag that precedes every message in production.
const TAG_BYTES: u64 = 1;
/// Range of message latency in ms. tokio's timers have a resolution of 1 ms.
const DELAY_MS: (u64, u64) = (1, 3);

/// Index of a node in the run.
pub(crate) type Ix = usize;
/// An incoming chitchat message and its source address.
type Datagram = (SocketAddr, ChitchatMessage);

/// A scheduled event.
pub(crate) enum Event {
    Start(Ix),
    Dialled(Ix, Ix),
    Core {
        from: Ix,
        to: Ix,
        message: Message,
    },
    Chitchat {
        from: SocketAddr,
        to: Ix,
        message: ChitchatMessage,
    },
    Input {
        to: Ix,
        input: Box<Input>,
    },
    /// All connections to this node have reached the idle timeout.
    IdleTimeout(Ix),
}

/// Messages and bytes sent, lost ones included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SentCounts {
    pub messages: u64,
    pub bytes: u64,
}

/// Traffic by message class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Traffic {
    /// Direct and indirect pings, and their acks.
    pub probes: SentCounts,
    /// Pushed facts and requests for them.
    pub facts: SentCounts,
    /// Anti-entropy and replication of desired state.
    pub records: SentCounts,
    pub chitchat: SentCounts,
}

impl SentCounts {
    fn add(&mut self, bytes: u64) {
        self.messages += 1;
        self.bytes += bytes + TAG_BYTES;
    }

    fn since(self, before: Self) -> Self {
        Self { messages: self.messages - before.messages, bytes: self.bytes - before.bytes }
    }
}

impl Traffic {
    fn class(&mut self, message: &Message) -> &mut SentCounts {
        match message {
            Message::Ping { .. }
            | Message::Ack { .. }
            | Message::PingFor { .. }
            | Message::IndirectAck { .. }
            | Message::Watch { .. }
            | Message::Silent { .. }
            | Message::Time { .. }
            | Message::Load(_)
            | Message::Activity(_)
            | Message::InUse(_)
            | Message::Canary(_)
            | Message::HostLoad(_)
            | Message::Borrow { .. }
            | Message::Extend { .. }
            | Message::Restarting
            | Message::Lent { .. } => &mut self.probes,
            Message::Facts(_)
            | Message::Hello { .. }
            | Message::Resync(_)
            | Message::Welcome { .. } => &mut self.facts,
            Message::Records { .. } | Message::Stored(_) | Message::Sync(_) | Message::Leaving => {
                &mut self.records
            }
        }
    }

    /// Returns the traffic since `before`, an earlier reading of the same counters.
    pub(crate) fn since(&self, before: &Self) -> Self {
        Self {
            probes: self.probes.since(before.probes),
            facts: self.facts.since(before.facts),
            records: self.records.since(before.records),
            chitchat: self.chitchat.since(before.chitchat),
        }
    }
}

pub(crate) struct Net {
    rng: SimRng,
    loss_per_mille: u32,
    queue: BTreeMap<(u64, u64), Event>,
    next: u64,
    started: Instant,
    by_addr: BTreeMap<SocketAddr, Ix>,
    inboxes: BTreeMap<Ix, mpsc::Sender<Datagram>>,
    /// Open connections, with the smaller index first.
    connected: BTreeSet<(Ix, Ix)>,
    pub(crate) traffic: Traffic,
}

fn pair(a: Ix, b: Ix) -> (Ix, Ix) {
    (a.min(b), a.max(b))
}

impl Net {
    fn delay(&mut self) -> u64 {
        self.rng.between(DELAY_MS.0, DELAY_MS.1)
    }

    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn schedule(&mut self, after_ms: u64, event: Event) {
        self.next += 1;
        let key = (self.now() + after_ms, self.next);
        self.queue.insert(key, event);
    }

    pub(crate) fn next_due(&self) -> Option<u64> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    pub(crate) fn take_due(&mut self, now: u64) -> Option<Event> {
        let due = self.next_due().is_some_and(|at| at <= now);
        due.then(|| self.queue.pop_first()).flatten().map(|(_, event)| event)
    }

    pub(crate) fn is_connected(&self, a: Ix, b: Ix) -> bool {
        self.connected.contains(&pair(a, b))
    }

    /// Connects two nodes. Returns false if they were already connected.
    pub(crate) fn connect(&mut self, a: Ix, b: Ix) -> bool {
        self.connected.insert(pair(a, b))
    }

    pub(crate) fn disconnect(&mut self, node: Ix) {
        self.connected.retain(|(a, b)| *a != node && *b != node);
    }

    /// Stops delivering messages to the node's chitchat instance.
    pub(crate) fn close(&mut self, node: Ix) {
        self.inboxes.remove(&node);
    }

    pub(crate) fn send(&mut self, from: Ix, to: Ix, message: Message) {
        if !self.is_connected(from, to) {
            return;
        }
        let envelope = Envelope { cell: CellId(0), message };
        // Drop messages that cannot be encoded, as production does.
        let Ok(bytes) = wire::encode(&envelope) else { return };
        let message = envelope.message;
        self.traffic.class(&message).add(bytes.len() as u64);
        self.transmit(Event::Core { from, to, message });
    }

    fn transmit(&mut self, event: Event) {
        if !self.rng.per_mille(self.loss_per_mille) {
            let after = self.delay();
            self.schedule(after, event);
        }
    }

    fn send_chitchat(&mut self, from: Ix, source: SocketAddr, to: SocketAddr, m: ChitchatMessage) {
        let Some(to) = self.by_addr.get(&to).copied().filter(|to| self.is_connected(from, *to))
        else {
            return;
        };
        self.traffic.chitchat.add(m.serialized_len() as u64);
        self.transmit(Event::Chitchat { from: source, to, message: m });
    }

    pub(crate) fn deliver_chitchat(&self, from: SocketAddr, to: Ix, message: ChitchatMessage) {
        if let Some(inbox) = self.inboxes.get(&to) {
            // Drop the message if the inbox is full; a later exchange makes up for it.
            let _ = inbox.try_send((from, message));
        }
    }
}

/// The network handle shared by the nodes and the driver.
#[derive(Clone)]
pub(crate) struct SharedNet {
    net: Arc<Mutex<Net>>,
    /// Signalled on send, so that the driver recomputes its next deadline.
    pub(crate) notify: Arc<Notify>,
}

impl SharedNet {
    pub(crate) fn new(rng: SimRng, loss_per_mille: u32, addrs: &[SocketAddr]) -> Self {
        let net = Net {
            rng,
            loss_per_mille,
            queue: BTreeMap::new(),
            next: 0,
            started: Instant::now(),
            by_addr: addrs.iter().enumerate().map(|(ix, addr)| (*addr, ix)).collect(),
            inboxes: BTreeMap::new(),
            connected: BTreeSet::new(),
            traffic: Traffic::default(),
        };
        Self { net: Arc::new(Mutex::new(net)), notify: Arc::default() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Net> {
        self.net.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// chitchat's transport over the simulated network.
pub(crate) struct NetTransport {
    pub(crate) shared: SharedNet,
    pub(crate) me: Ix,
    pub(crate) addr: SocketAddr,
}

struct NetSocket {
    shared: SharedNet,
    me: Ix,
    addr: SocketAddr,
    inbox: mpsc::Receiver<Datagram>,
}

#[async_trait]
impl Transport for NetTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (sender, inbox) = mpsc::channel(INBOX);
        self.shared.lock().inboxes.insert(self.me, sender);
        let shared = self.shared.clone();
        Ok(Box::new(NetSocket { shared, me: self.me, addr: self.addr, inbox }))
    }
}

#[async_trait]
impl Socket for NetSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.shared.lock().send_chitchat(self.me, self.addr, to, message);
        self.shared.notify.notify_one();
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        self.inbox.recv().await.ok_or_else(|| anyhow::Error::msg("the node has stopped"))
    }
}
