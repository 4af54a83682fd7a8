//! Copies the lines of this node's journal to one other member. The same member is used for as long as it responds.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::BoxFuture;
use gossip::GossipHandle;
use gossip::calls::MAX_REQUEST_BYTES;
use membership::id::NodeId;
use membership::member::MemberState;
use membership::wire;
use shoal_handle::CoreHandle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Journal, Outgoing, Policy, QUEUE};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How many members are tried before a waiting request is told the result.
const MAX_ATTEMPTS: usize = 2;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How many lines wait for a member to return. Older ones stay on this host only.
const MAX_BACKLOG: usize = 10_000;

struct Replicator {
    policy: &'static Policy,
    core: CoreHandle,
    gossip: GossipHandle,
    backlog: VecDeque<String>,
    /// The member that was tried last, and whether it responded.
    last: (NodeId, bool),
}

/// Runs until the log is dropped.
pub fn replicate(
    log: Journal,
    queue: mpsc::Receiver<Outgoing>,
    core: CoreHandle,
    gossip: GossipHandle,
) -> BoxFuture<'static, ()> {
    Box::pin(send_lines(log, queue, core, gossip))
}

async fn send_lines(
    log: Journal,
    mut queue: mpsc::Receiver<Outgoing>,
    core: CoreHandle,
    gossip: GossipHandle,
) {
    let last = (gossip.node(), false);
    let mut replicator =
        Replicator { policy: log.policy, core, gossip, backlog: VecDeque::new(), last };
    let mut received = Vec::new();
    loop {
        tokio::select! {
            count = queue.recv_many(&mut received, QUEUE) => if count == 0 { return },
            () = tokio::time::sleep(RETRY_INTERVAL), if !replicator.backlog.is_empty() => {}
        }
        let mut waiting = Vec::new();
        for Outgoing { line, stored } in received.drain(..) {
            replicator.backlog.push_back(line);
            waiting.extend(stored);
        }
        let excess = replicator.backlog.len().saturating_sub(MAX_BACKLOG);
        replicator.backlog.drain(..excess);
        log.note_uncopied(excess);
        let sync = !waiting.is_empty();
        let is_stored = replicator.flush(sync).await || sync && log.flush().await;
        if replicator.backlog.is_empty() {
            log.record_uncopied();
        }
        for stored in waiting {
            let _ = stored.send(is_stored);
        }
    }
}

impl Replicator {
    /// Returns whether another member has the whole backlog.
    async fn flush(&mut self, sync: bool) -> bool {
        for _ in 0..MAX_ATTEMPTS {
            let Some(target) = self.target().await else { return false };
            self.last = (target, self.send_backlog(target, sync).await.is_some());
            if self.last.1 {
                return true;
            }
        }
        false
    }

    /// The last member if it responded, or else the next live one by id.
    async fn target(&mut self) -> Option<NodeId> {
        if self.last.1 {
            return Some(self.last.0);
        }
        let members = self.core.members().await;
        // Members accept no lines from a restricted host.
        if members.iter().any(|member| member.is_me && member.pool.is_some()) {
            self.backlog.clear();
            return None;
        }
        let able = Vec::from_iter(members.into_iter().filter(|member| {
            !member.is_me && member.pool.is_none() && member.state != MemberState::Left
        }));
        // A journal that records its gaps does not wait for another member.
        if able.is_empty()
            && (self.policy.gap_line.is_some()
                || self.core.read(|node| node.quorum().1).await == Some(1))
        {
            self.backlog.clear();
        }
        let live =
            able.iter().filter(|member| member.state.holds_claims() && member.profile.is_some());
        live.map(|member| member.id).min_by_key(|id| (*id <= self.last.0, *id))
    }

    async fn send_backlog(&mut self, target: NodeId, sync: bool) -> Option<()> {
        while !self.backlog.is_empty() {
            let mut bytes = 64;
            let fits = |line: &&String| {
                bytes += line.len() + 4;
                bytes <= MAX_REQUEST_BYTES
            };
            let lines: Vec<String> = self.backlog.iter().take_while(fits).cloned().collect();
            // A line always fits. If one did not, it must not block the others.
            let count = lines.len().max(1);
            let sync = sync && count == self.backlog.len();
            let request = wire::encode(&(self.policy.request)(lines, sync)).ok()?;
            let call = async { self.gossip.call(target, &request).await.ok()?.next().await?.ok() };
            timeout(CALL_TIMEOUT, call).await.ok()??;
            self.backlog.drain(..count);
        }
        Some(())
    }
}
