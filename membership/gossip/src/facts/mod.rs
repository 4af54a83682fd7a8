//! Fact dissemination through chitchat.
//!
//! [`FactGossip`] runs and supervises chitchat over any transport: QUIC in the daemon, a virtual-time channel in the
//! simulator. It publishes this node's facts, delivers other nodes' facts after checking signature, owner and order,
//! and restores this node's keys when others overwrite them.
//!
//! **Generations.** If a node restarts with a generation that it has used before, chitchat does not notice the restart
//! and the two sides never converge (measured). The generation is the incarnation with which this process started. When
//! chitchat's task exits (it panics on some malicious messages), its state is lost and the generation cannot be reused.
//! The owner is asked for a new incarnation ([`GossipEvent::IncarnationNeeded`]) and chitchat stays down until it gets
//! one; facts are still pushed. chitchat is not restarted when the core increments the incarnation for other reasons,
//! because facts are ordered only by their own (incarnation, seq).
//!
//! **Withdrawn keys** are stored as signed facts without a value, so that withdrawals are authenticated too. All nodes
//! drop them after [`GRACE`].

pub(crate) mod digest;
pub(crate) mod guard;
pub(crate) mod keyspace;
pub mod pacing;
pub(crate) mod run;
pub mod summary;
mod throttle;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chitchat::transport::Transport;
use membership::fact::{FactKey, MAX_FACT_BYTES, SignedFact};
use membership::id::{CellId, ClusterId, Incarnation, NodeId};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::config::NetworkProfile;
use crate::event::GossipEvent;
use crate::facts::guard::Guard;
pub use crate::facts::guard::MAX_DIGEST_BYTES;
use crate::facts::keyspace::MAX_KEY_CHARS;
use crate::facts::pacing::MAX_SLOWDOWN;
use crate::lock::locked;
use crate::trust::signature::Signer;

/// How long departed nodes and withdrawn keys are retained. A node that was partitioned for longer receives the full
/// state again.
pub const GRACE: Duration = Duration::from_secs(600);

/// Maximum number of keys per node; publishing more fails. Claims use one key per service (more for large services), so
/// this roughly limits the services on one node.
pub const MAX_KEYS: usize = 4096;

/// Maximum number of changed remote keys waiting for verification. They are processed as fast as the daemon consumes
/// them, and repeated changes to one key count once. Excess changes are dropped and counted; the key is delivered at
/// its next change.
const MAX_INCOMING: usize = 1 << 17;

/// The number of base intervals between chitchat's own ticks, each of which costs several digests.
const TICK_INTERVALS: u32 = 10;

/// Initial delay before restarting chitchat. Doubles each time, up to 32 s.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// Configuration for a [`FactGossip`].
#[derive(Clone, Debug)]
pub struct FactGossipConfig {
    pub cluster: ClusterId,
    pub cell: CellId,
    /// Must never have been used before, including by an earlier run of this node.
    pub generation: Incarnation,
    pub advertise: SocketAddr,
    pub profile: NetworkProfile,
}

/// Counters of one [`FactGossip`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FactStats {
    /// Nodes in chitchat's state, including this one.
    pub members: usize,
    pub restarts: u64,
    /// Values that failed verification.
    pub forged: u64,
    /// Invalid digest entries.
    pub bad_entries: u64,
}

pub(crate) struct Shared {
    pub(crate) config: FactGossipConfig,
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) guard: Arc<Guard>,
    pub(crate) out: mpsc::Sender<GossipEvent>,
    pub(crate) own: Mutex<OwnFacts>,
    pub(crate) incoming: Mutex<BTreeMap<(NodeId, Incarnation, String), String>>,
    /// The last delivered fact, by owner and key.
    pub(crate) delivered: Mutex<BTreeMap<(NodeId, FactKey), DeliveredFact>>,
    pub(crate) wake: Notify,
    pub(crate) incarnation: watch::Sender<Incarnation>,
    pub(crate) stop: CancellationToken,
    pub(crate) restarts: AtomicU64,
    pub(crate) forged: AtomicU64,
    pub(crate) bad_entries: AtomicU64,
}

/// The version of a delivered fact, used to skip duplicates.
pub(crate) struct DeliveredFact {
    pub(crate) order: (Incarnation, u64),
    pub(crate) withdrawn: Option<Instant>,
}

/// This node's facts.
#[derive(Default)]
pub(crate) struct OwnFacts {
    /// Indexed by encoded key.
    pub(crate) facts: BTreeMap<String, OwnFact>,
    /// Keys that have not been written to chitchat yet.
    pub(crate) dirty: BTreeSet<String>,
}

pub(crate) struct OwnFact {
    pub(crate) fact: SignedFact,
    pub(crate) text: String,
    pub(crate) withdrawn: Option<Instant>,
}

/// A supervised chitchat instance. Stops when dropped.
pub struct FactGossip {
    shared: Arc<Shared>,
    task: Mutex<Option<tokio::task::JoinHandle<()>>>,
}

impl fmt::Debug for FactGossip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FactGossip").field("config", &self.shared.config).finish_non_exhaustive()
    }
}

impl FactGossip {
    /// Starts chitchat over `transport` in the current tokio runtime. `out` receives [`GossipEvent::Fact`],
    /// [`GossipEvent::IncarnationNeeded`], [`GossipEvent::Restarted`] and [`GossipEvent::GroupFull`].
    pub fn spawn(
        config: FactGossipConfig,
        transport: Arc<dyn Transport>,
        signer: Arc<dyn Signer>,
        out: mpsc::Sender<GossipEvent>,
    ) -> Self {
        let guard = Arc::new(Guard::new(signer.node(), config.profile));
        let shared = Arc::new(Shared {
            incarnation: watch::Sender::new(config.generation),
            config,
            signer,
            guard,
            out,
            own: Mutex::default(),
            incoming: Mutex::default(),
            delivered: Mutex::default(),
            wake: Notify::new(),
            stop: CancellationToken::new(),
            restarts: AtomicU64::new(0),
            forged: AtomicU64::new(0),
            bad_entries: AtomicU64::new(0),
        });
        let task = tokio::spawn(supervise(shared.clone(), transport));
        Self { shared, task: Mutex::new(Some(task)) }
    }

    /// Publishes or withdraws one of this node's facts; see [`crate::GossipHandle::publish`].
    ///
    /// # Errors
    /// [`PublishError`]; the key keeps its previous value.
    pub fn publish(&self, mut fact: SignedFact) -> Result<SignedFact, PublishError> {
        let this = self.shared.signer.node();
        if fact.owner != this {
            return Err(PublishError::NotOurs { owner: fact.owner, this });
        }
        let bytes = fact.value.as_ref().map_or(0, Vec::len);
        if bytes > MAX_FACT_BYTES {
            return Err(PublishError::TooLarge { bytes, limit: MAX_FACT_BYTES });
        }
        if fact.signature.is_empty() {
            self.shared.signer.sign(&mut fact);
        }
        let text = keyspace::encode_value(&fact)
            .map_err(|error| PublishError::Encode(error.to_string()))?;
        let withdrawn = fact.value.is_none().then(Instant::now);
        let key = keyspace::encode_key(fact.key);
        let mut own = locked(&self.shared.own);
        match own.facts.get(&key) {
            Some(current) if !fact.supersedes(&current.fact) => return Ok(fact),
            Some(_) => {}
            // Nothing to withdraw, so do not create the key.
            None if withdrawn.is_some() => return Ok(fact),
            None if own.facts.len() >= MAX_KEYS => {
                return Err(PublishError::TooManyKeys { limit: MAX_KEYS });
            }
            None => {}
        }
        own.dirty.insert(key.clone());
        own.facts.insert(key, OwnFact { fact: fact.clone(), text, withdrawn });
        drop(own);
        self.shared.wake.notify_one();
        Ok(fact)
    }

    /// Queues an exchange with the node at `addr`.
    pub fn sync_with(&self, addr: SocketAddr) {
        self.shared.guard.throttle(|throttle, _| throttle.request_exchange(addr));
    }

    /// Records a connection to `peer`, and compares state with it.
    pub fn connected(&self, peer: NodeId, addr: SocketAddr) {
        self.shared.guard.throttle(|throttle, now| throttle.connect(now, peer, addr));
    }

    /// Records that the last connection to `peer` has closed.
    pub fn disconnected(&self, peer: NodeId) {
        self.shared.guard.throttle(|throttle, _| throttle.disconnect(peer));
    }

    /// Sets the owner's current incarnation, and restarts chitchat if it is waiting for one.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        self.shared.incarnation.send_if_modified(|current| {
            let higher = incarnation > *current;
            if higher {
                *current = incarnation;
            }
            higher
        });
    }

    /// Excludes these nodes from chitchat's state from now on.
    pub fn set_refused(&self, refused: BTreeSet<NodeId>) {
        self.shared.guard.set_refused(refused);
    }

    /// Returns false if the group is full and `node` is not in it.
    pub fn has_capacity_for(&self, node: NodeId, addr: SocketAddr) -> bool {
        self.shared.guard.has_capacity_for(node, addr)
    }

    pub fn stats(&self) -> FactStats {
        FactStats {
            members: self.shared.guard.members(),
            restarts: self.shared.restarts.load(Ordering::Relaxed),
            forged: self.shared.forged.load(Ordering::Relaxed),
            bad_entries: self.shared.bad_entries.load(Ordering::Relaxed),
        }
    }

    /// Stops all tasks and waits for them to exit.
    pub async fn shutdown(&self) {
        self.shared.stop.cancel();
        let task = locked(&self.task).take();
        if let Some(task) = task {
            // The task either exits or has panicked; both are fine here.
            let _ = task.await;
        }
    }
}

impl Drop for FactGossip {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}

impl Shared {
    /// Queues a value that chitchat has set. Called under chitchat's lock, so it must be fast.
    pub(crate) fn queue_incoming(&self, node: &chitchat::ChitchatId, key: &str, value: &str) {
        let Ok(owner) = node.node_id.parse::<NodeId>() else { return };
        if key.len() > MAX_KEY_CHARS {
            self.forged.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let mut incoming = locked(&self.incoming);
        if incoming.len() >= MAX_INCOMING {
            self.bad_entries.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let name = (owner, Incarnation(node.generation_id), key.to_owned());
        incoming.insert(name, value.to_owned());
        drop(incoming);
        self.wake.notify_one();
    }

    /// Sends an event to the owner. Returns false on shutdown or if the receiver is gone.
    pub(crate) async fn report(&self, report: GossipEvent) -> bool {
        tokio::select! {
            sent = self.out.send(report) => sent.is_ok(),
            () = self.stop.cancelled() => false,
        }
    }
}

/// Runs chitchat and restarts it with a new generation whenever it exits.
async fn supervise(shared: Arc<Shared>, transport: Arc<dyn Transport>) {
    let mut generation = shared.config.generation;
    let mut delay = RESTART_DELAY;
    loop {
        let started = Instant::now();
        // Use a separate task to contain panics in chitchat, including those in our calls into it.
        let run = tokio::spawn(run::run(shared.clone(), transport.clone(), generation)).await;
        let end = run.unwrap_or_else(|_| run::RunOutcome::failed("chitchat panicked"));
        let run::RunOutcome::Failed { reason, above } = end else { return };
        warn!(%reason, generation = generation.0, "chitchat exited; facts are only pushed until it restarts");
        shared.restarts.fetch_add(1, Ordering::Relaxed);
        if started.elapsed() > RESTART_DELAY * 64 {
            delay = RESTART_DELAY;
        }
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = shared.stop.cancelled() => return,
        }
        delay = (delay * 2).min(RESTART_DELAY * 64);
        match fresh_generation(&shared, generation.max(above), &reason).await {
            Some(fresh) => generation = fresh,
            None => return,
        }
        info!(generation = generation.0, "restarting chitchat");
        if !shared.report(GossipEvent::Restarted { incarnation: generation }).await {
            return;
        }
    }
}

/// Waits for the owner's incarnation to exceed `last_used`, requesting a new one whenever it does not. Returns `None`
/// on shutdown.
async fn fresh_generation(
    shared: &Shared,
    last_used: Incarnation,
    reason: &str,
) -> Option<Incarnation> {
    let mut incarnation = shared.incarnation.subscribe();
    loop {
        let current = *incarnation.borrow_and_update();
        if current > last_used {
            return Some(current);
        }
        let request =
            GossipEvent::IncarnationNeeded { reason: reason.to_owned(), above: last_used };
        if !shared.report(request).await {
            return None;
        }
        tokio::select! {
            changed = incarnation.changed() => changed.ok()?,
            () = shared.stop.cancelled() => return None,
        }
    }
}

/// Builds chitchat's configuration. Its failure detector and its ticks are used only to expire nodes and keys; the
/// guard starts the rounds.
pub(crate) fn chitchat_config(
    config: &FactGossipConfig,
    node: NodeId,
    generation: Incarnation,
) -> chitchat::ChitchatConfig {
    let base = config.profile.gossip_interval();
    debug!(%node, generation = generation.0, "starting chitchat");
    chitchat::ChitchatConfig {
        chitchat_id: chitchat::ChitchatId::new(node.to_string(), generation.0, config.advertise),
        cluster_id: config.cluster.to_string(),
        gossip_interval: base * TICK_INTERVALS,
        listen_addr: config.advertise,
        // No seeds: this crate manages connections and starts an exchange on each new one.
        seed_nodes: Vec::new(),
        failure_detector_config: chitchat::FailureDetectorConfig {
            phi_threshold: 8.0,
            sampling_window_size: 100,
            // Longer intervals are excluded from the mean, so this must exceed a full group's interval.
            max_interval: base * MAX_SLOWDOWN as u32 * 4,
            initial_interval: base * 2,
            dead_node_grace_period: GRACE,
        },
        marked_for_deletion_grace_period: GRACE,
        catchup_callback: None,
        // chitchat's live node list is unused. Keeping it empty stops chitchat from cloning every node's state on each
        // key change (69 ms for 1,000 nodes x 50 keys).
        extra_liveness_predicate: Some(Box::new(|_| false)),
    }
}

/// The reason a fact was not published. The key keeps its previous value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    #[error(
        "the value is {bytes} bytes, which exceeds the limit of {limit} per fact: split it across several keys (a larger value would block all later keys of this node)"
    )]
    TooLarge { bytes: usize, limit: usize },
    #[error(
        "the fact is about {owner}, but this node is {this}: a node can only publish facts about itself"
    )]
    NotOurs { owner: NodeId, this: NodeId },
    #[error("the fact cannot be encoded: {0}")]
    Encode(String),
    #[error("this node already has {limit} keys: withdraw some first")]
    TooManyKeys { limit: usize },
    #[error("this node is shutting down")]
    ShuttingDown,
}
