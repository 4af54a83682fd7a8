//! A single run of chitchat, from start to exit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use chitchat::transport::Transport;
use chitchat::{ChitchatHandle, KeyChangeEvent, ListenerHandle};
use membership::id::{Incarnation, NodeId};
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, warn};

use crate::event::GossipEvent;
use crate::facts::guard::GuardedTransport;
use crate::facts::keyspace::{self, BadFact};
use crate::facts::{DeliveredFact, GRACE, Shared, chitchat_config};
use crate::lock::locked;

/// Interval for pruning expired nodes and keys.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum interval between "group is full" events.
const GROUP_FULL_INTERVAL: Duration = Duration::from_secs(60);

/// Attempts to open the transport, and the delay between them. The previous run's socket may take a moment to close.
const OPEN_ATTEMPTS: u32 = 50;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The reason a run ended.
pub(crate) enum RunOutcome {
    /// Shutdown was requested.
    Stopped,
    /// chitchat failed. The next generation must exceed both `above` and this run's generation.
    Failed { reason: String, above: Incarnation },
}

impl RunOutcome {
    pub(crate) fn failed(reason: impl Into<String>) -> Self {
        Self::Failed { reason: reason.into(), above: Incarnation(0) }
    }
}

pub(crate) async fn run(
    shared: Arc<Shared>,
    transport: Arc<dyn Transport>,
    generation: Incarnation,
) -> RunOutcome {
    let chitchat = match start(&shared, transport, generation).await {
        Ok(chitchat) => chitchat,
        Err(error) => return RunOutcome::failed(error.to_string()),
    };
    let _listener = listen(&shared, &chitchat).await;
    let mut terminated = Box::pin(chitchat.termination_watcher());
    let mut housekeeping = tokio::time::interval(PRUNE_INTERVAL);
    housekeeping.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_full_report: Option<Instant> = None;
    shared.wake.notify_one();
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => {
                // It stops within one message, and any unsent messages can be dropped.
                let _ = tokio::time::timeout(OPEN_RETRY_DELAY * 5, chitchat.shutdown()).await;
                return RunOutcome::Stopped;
            }
            result = &mut terminated => {
                let reason = result.err().map_or_else(|| "it stopped".to_owned(), |e| e.to_string());
                return RunOutcome::failed(reason);
            }
            () = shared.wake.notified() => {
                publish(&shared, &chitchat).await;
                if !deliver_incoming(&shared, &chitchat, generation).await {
                    return RunOutcome::Stopped;
                }
            }
            // Fails only if chitchat has exited, which the next iteration detects.
            addr = shared.guard.next_due() => drop(chitchat.gossip(addr)),
            _ = housekeeping.tick() => {
                prune_expired(&shared, &chitchat).await;
                shared.guard.sync_with_strangers();
            }
        }
        let findings = shared.guard.take_findings();
        shared.bad_entries.fetch_add(findings.bad_entries, Ordering::Relaxed);
        if let Some(later) = findings.later_own_generation {
            let reason = format!(
                "the cluster has seen this node with incarnation {}, which is later than {}: its data directory is a stale copy, or another process is using it",
                later.0, generation.0
            );
            return RunOutcome::Failed { reason, above: later };
        }
        if findings.full.is_some()
            && last_full_report.is_none_or(|at| at.elapsed() >= GROUP_FULL_INTERVAL)
        {
            last_full_report = Some(Instant::now());
            let members = shared.guard.members();
            shared.report(GossipEvent::GroupFull { members, refused: findings.full }).await;
        }
    }
}

async fn start(
    shared: &Shared,
    transport: Arc<dyn Transport>,
    generation: Incarnation,
) -> anyhow::Result<ChitchatHandle> {
    let node = shared.signer.node();
    let guarded = GuardedTransport { inner: transport, guard: shared.guard.clone() };
    let mut attempt = 0;
    loop {
        shared.guard.reset(generation, shared.config.advertise);
        let values = {
            let mut own = locked(&shared.own);
            own.dirty.clear();
            own.facts.retain(|_, own| own.withdrawn.is_none());
            own.facts.iter().map(|(key, own)| (key.clone(), own.text.clone())).collect()
        };
        let config = chitchat_config(&shared.config, node, generation);
        match chitchat::spawn_chitchat(config, values, &guarded).await {
            Ok(handle) => return Ok(handle),
            Err(error) if attempt >= OPEN_ATTEMPTS => return Err(error),
            Err(error) => debug!(%error, "failed to open chitchat's transport, retrying"),
        }
        attempt += 1;
        tokio::time::sleep(OPEN_RETRY_DELAY).await;
    }
}

async fn listen(shared: &Arc<Shared>, chitchat: &ChitchatHandle) -> ListenerHandle {
    let listener = Arc::downgrade(shared);
    let chitchat = chitchat.chitchat();
    let chitchat = chitchat.lock().await;
    chitchat.subscribe_event("", move |event: KeyChangeEvent<'_>| {
        if let Some(shared) = listener.upgrade() {
            shared.queue_incoming(event.node, event.key, event.value);
        }
    })
}

/// Writes this node's changed facts to chitchat.
async fn publish(shared: &Shared, chitchat: &ChitchatHandle) {
    let changed: Vec<(String, Option<(String, bool)>)> = {
        let mut own = locked(&shared.own);
        let dirty = std::mem::take(&mut own.dirty);
        dirty
            .into_iter()
            .map(|key| {
                let value = own.facts.get(&key);
                let value = value.map(|own| (own.text.clone(), own.withdrawn.is_some()));
                (key, value)
            })
            .collect()
    };
    if changed.is_empty() {
        return;
    }
    let chitchat = chitchat.chitchat();
    let mut chitchat = chitchat.lock().await;
    let state = chitchat.self_node_state();
    for (key, value) in changed {
        match value {
            Some((text, false)) => state.set(key, text),
            Some((text, true)) => state.set_with_ttl(key, text),
            None if state.contains_key(&key) => state.delete(&key),
            None => {}
        }
    }
    shared.guard.throttle(|throttle, now| throttle.note_update(now));
}

/// Verifies incoming values and delivers the valid facts. Returns false if the receiver is gone.
async fn deliver_incoming(
    shared: &Shared,
    chitchat: &ChitchatHandle,
    generation: Incarnation,
) -> bool {
    let me = shared.signer.node();
    let incoming = std::mem::take(&mut *locked(&shared.incoming));
    for ((owner, owner_generation, key), value) in incoming {
        if owner == me {
            if owner_generation == generation {
                restore_own_key(shared, chitchat, &key, &value).await;
            }
            continue;
        }
        if shared.guard.newest(owner).is_some_and(|newest| newest > owner_generation) {
            continue;
        }
        let fact = match keyspace::read(owner, shared.config.cell, &key, &value) {
            Ok(fact) => fact,
            Err(reason) => {
                reject_fact(shared, owner, &key, &reason);
                continue;
            }
        };
        let order = (fact.incarnation, fact.seq);
        let name = (owner, fact.key);
        if locked(&shared.delivered).get(&name).is_some_and(|seen| seen.order >= order) {
            continue;
        }
        if !shared.signer.verify(&fact) {
            reject_fact(shared, owner, &key, &BadFact::Signature);
            continue;
        }
        let withdrawn = fact.value.is_none().then(Instant::now);
        if !shared.report(GossipEvent::Fact(fact)).await {
            return false;
        }
        locked(&shared.delivered).insert(name, DeliveredFact { order, withdrawn });
    }
    true
}

fn reject_fact(shared: &Shared, owner: NodeId, key: &str, reason: &BadFact) {
    // Log only the first, to avoid flooding the log.
    if shared.forged.fetch_add(1, Ordering::Relaxed) == 0 {
        warn!(%owner, key, %reason, "rejected an invalid fact; further ones are counted but not logged");
    }
}

/// Restores or deletes one of this node's keys after a peer has written to it, which chitchat allows.
async fn restore_own_key(shared: &Shared, chitchat: &ChitchatHandle, key: &str, value: &str) {
    {
        let mut own = locked(&shared.own);
        // Skip keys with a pending write: `value` may be our own previous value.
        let ours = own.facts.get(key).is_some_and(|own| own.text == value);
        if ours || own.dirty.contains(key) {
            return;
        }
        own.dirty.insert(key.to_owned());
    }
    reject_fact(shared, shared.signer.node(), key, &BadFact::Signature);
    publish(shared, chitchat).await;
}

/// Drops state for nodes and keys that chitchat has expired.
async fn prune_expired(shared: &Shared, chitchat: &ChitchatHandle) {
    let present: BTreeSet<(NodeId, Incarnation)> = {
        let chitchat = chitchat.chitchat();
        let chitchat = chitchat.lock().await;
        chitchat
            .node_states()
            .keys()
            .filter_map(|id| Some((id.node_id.parse().ok()?, Incarnation(id.generation_id))))
            .collect()
    };
    shared.guard.prune(&present);
    let owners: BTreeSet<NodeId> = present.iter().map(|(node, _)| *node).collect();
    // Nodes expire a withdrawn key at slightly different times, so remember it for longer.
    let is_recent = |at: Option<Instant>| at.is_none_or(|at| at.elapsed() < GRACE * 2);
    locked(&shared.delivered)
        .retain(|(owner, _), seen| owners.contains(owner) && is_recent(seen.withdrawn));
    locked(&shared.own).facts.retain(|_, own| own.withdrawn.is_none_or(|at| at.elapsed() < GRACE));
}
