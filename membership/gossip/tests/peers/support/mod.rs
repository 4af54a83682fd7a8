//! Test helpers that run real nodes on loopback and wait for their events.
#![allow(dead_code, reason = "each test file uses only some helpers")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use gossip::{
    Config, DisconnectReason, Gossip, GossipEvent, GossipHandle, NetworkProfile, NodeKey, Token,
    TokenRotation,
};
use membership::fact::{FactKey, SignedFact};
use membership::id::{CellId, Incarnation, NodeId};
use membership::message::Message;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

/// The timeout for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Node {
    pub(crate) handle: GossipHandle,
    pub(crate) events: Receiver<GossipEvent>,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) token: Token,
}

pub(crate) struct Setup {
    pub(crate) token: Token,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) incarnation: u64,
    pub(crate) cell: u16,
    pub(crate) listen: SocketAddr,
    /// The advertised address, if it differs from the listen address.
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) seeds: Vec<String>,
    pub(crate) rotation: Option<TokenRotation>,
    pub(crate) pool: Option<gossip::PoolCertificate>,
}

/// Returns a loopback address unique to one node, so that its port is free for both TCP and UDP and stays free while
/// the node is down.
fn unique_address() -> [u8; 4] {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    // Tests may run in one process or in several.
    let [.., process] = std::process::id().to_be_bytes();
    [127, 32 + high, process, low]
}

pub(crate) fn setup(token: &Token) -> Setup {
    Setup {
        token: token.clone(),
        dir: tempfile::tempdir().unwrap(),
        incarnation: 1,
        cell: 0,
        listen: SocketAddr::from((unique_address(), 0)),
        advertise: None,
        seeds: Vec::new(),
        rotation: None,
        pool: None,
    }
}

impl Setup {
    pub(crate) fn seed(mut self, node: &Node) -> Self {
        self.seeds.push(node.handle.advertised().to_string());
        self
    }

    pub(crate) fn config(&self) -> Config {
        Config {
            key: NodeKey::load_or_create(self.dir.path()).unwrap(),
            token: self.token.clone(),
            incarnation: Incarnation(self.incarnation),
            cell: CellId(self.cell),
            listen: self.listen,
            advertise: self.advertise.unwrap_or_else(|| SocketAddr::new(self.listen.ip(), 0)),
            seeds: self.seeds.clone(),
            profile: NetworkProfile::Local,
            rotation: self.rotation.clone(),
            pool: self.pool.clone(),
        }
    }

    pub(crate) async fn start(self) -> Node {
        let (handle, events) = Gossip::start(self.config()).await.unwrap();
        Node { handle, events, dir: self.dir, token: self.token }
    }
}

impl Node {
    pub(crate) fn id(&self) -> NodeId {
        self.handle.node()
    }

    pub(crate) fn fact(
        &self,
        incarnation: u64,
        seq: u64,
        key: FactKey,
        value: &[u8],
    ) -> SignedFact {
        SignedFact {
            cell: CellId(0),
            owner: self.id(),
            incarnation: Incarnation(incarnation),
            seq,
            key,
            value: Some(value.to_vec()),
            signature: Vec::new(),
        }
    }

    /// Returns the first `Some` result of `pick`, discarding earlier events.
    pub(crate) async fn wait<T>(
        &mut self,
        description: &str,
        mut pick: impl FnMut(GossipEvent) -> Option<T>,
    ) -> T {
        let found = timeout(TIMEOUT, async {
            loop {
                let event = self.events.recv().await.expect("the node is running");
                if let Some(found) = pick(event) {
                    return found;
                }
            }
        });
        found.await.unwrap_or_else(|_| panic!("timed out waiting for {description}"))
    }

    pub(crate) async fn connected(&mut self, peer: NodeId) -> Incarnation {
        self.wait("a connection", |event| match event {
            GossipEvent::Connected { peer: found, incarnation, .. } if found == peer => {
                Some(incarnation)
            }
            _ => None,
        })
        .await
    }

    pub(crate) async fn disconnected(&mut self, from: NodeId) -> DisconnectReason {
        self.wait("a disconnect", |event| match event {
            GossipEvent::Disconnected { peer, reason } if peer == from => Some(reason),
            _ => None,
        })
        .await
    }

    pub(crate) async fn message(&mut self, peer: NodeId) -> Message {
        self.wait("a message", |event| match event {
            GossipEvent::Message { from, message } if from == peer => Some(message),
            _ => None,
        })
        .await
    }

    pub(crate) fn peers(&self) -> BTreeMap<NodeId, bool> {
        let stats = self.handle.stats();
        stats.connections.iter().map(|connection| (connection.peer, connection.dialled)).collect()
    }

    /// Polls until `check` holds, discarding events in the meantime.
    pub(crate) async fn wait_until(
        &mut self,
        description: &str,
        check: impl Fn(&GossipHandle) -> bool,
    ) {
        let reached = timeout(TIMEOUT, async {
            while !check(&self.handle) {
                let _ = timeout(Duration::from_millis(5), self.events.recv()).await;
            }
        });
        assert!(
            reached.await.is_ok(),
            "timed out waiting until {description}: {:?}",
            self.handle.stats()
        );
    }

    /// Shuts the node down gracefully and returns its data directory for a restart.
    pub(crate) async fn stop(self) -> tempfile::TempDir {
        self.handle.shutdown(Duration::from_secs(2)).await;
        self.dir
    }
}

/// Starts two connected nodes.
pub(crate) async fn pair() -> (Node, Node) {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let mut b = setup(&token).seed(&a).start().await;
    let (a_id, b_id) = (a.id(), b.id());
    b.connected(a_id).await;
    a.connected(b_id).await;
    (a, b)
}
