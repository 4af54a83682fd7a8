//! Decides when the job of a one-off container is removed because its client has gone.
//!
//! The node that a client is connected to keeps its lease in memory, so a restart of that node ends it too. If that node is down,
//! the live member with the lowest id removes the job.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use membership::id::NodeId;
use membership::time::Wall;
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::command::Command;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::node_view::NodeView;

/// How long a client or its node may be silent. A laptop that changes its network must not lose a migration.
pub(crate) const LEASE: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const AUTHOR: &str = "(node)";

#[derive(Default)]
pub(crate) struct OneOffLeases {
    /// When each lease expires, by the name of the job.
    deadlines: Mutex<BTreeMap<String, Instant>>,
    ended: Notify,
}

impl OneOffLeases {
    pub(crate) fn renew(&self, name: &str) {
        locked(&self.deadlines).insert(name.to_owned(), Instant::now() + LEASE);
    }

    pub(crate) fn end(&self, name: &str) {
        locked(&self.deadlines).remove(name);
        self.ended.notify_one();
    }

    /// Never returns.
    pub(crate) async fn remove_abandoned(&self, node: &NodeView) {
        loop {
            let _ = timeout(CHECK_INTERVAL, self.ended.notified()).await;
            let jobs = node.one_offs().await;
            locked(&self.deadlines).retain(|_, deadline| *deadline > Instant::now());
            if jobs.is_empty() {
                continue;
            }
            let peers = Vec::from_iter(node.members().await.iter().map(Peer::of));
            for job in jobs {
                let Some(owner) = job.spec.fields().one_off_node() else { continue };
                let has_lease = locked(&self.deadlines).contains_key(&job.name);
                if !has_lease && must_remove(owner, job.created, &peers, wall_now()) {
                    tracing::info!(job.name, "removing a one-off container whose client has gone");
                    let removal = node.command(Command::RemoveService { id: job.id }, AUTHOR);
                    if let Err(error) = removal.await {
                        tracing::debug!(job.name, %error, "cannot remove it; retrying");
                    }
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Peer {
    id: NodeId,
    is_me: bool,
    /// It may write records.
    is_member: bool,
    down_since: Option<Wall>,
}

impl Peer {
    fn of(member: &MemberInfo) -> Self {
        let down_since = if member.state.holds_claims() { None } else { Some(member.since) };
        Self { id: member.id, is_me: member.is_me, is_member: member.pool.is_none(), down_since }
    }
}

/// Whether this node removes a job for which it has no lease.
fn must_remove(owner: NodeId, created: Wall, peers: &[Peer], now: Wall) -> bool {
    let silent_since = match peers.iter().find(|peer| peer.id == owner) {
        Some(peer) if peer.is_me => return true,
        Some(peer) => peer.down_since,
        None => Some(created),
    };
    let has_expired = |since: Wall| Duration::from_millis(now.0.saturating_sub(since.0)) >= LEASE;
    let live = peers.iter().filter(|peer| peer.is_member && peer.down_since.is_none());
    silent_since.is_some_and(has_expired)
        && live.min_by_key(|peer| peer.id).is_some_and(|first| first.is_me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_node_removes_the_job_of_a_node_that_is_gone() {
        let removers = |owner, down_since: Option<u64>| {
            let is_remover = |me: &u128| {
                let peers = [1, 2, 3].map(|id| Peer {
                    id: NodeId(id),
                    is_me: id == *me,
                    is_member: true,
                    down_since: if id == 1 && *me != 1 { down_since.map(Wall) } else { None },
                });
                must_remove(NodeId(owner), Wall(0), &peers, Wall(100_000))
            };
            Vec::from_iter([1, 2, 3].into_iter().filter(is_remover))
        };
        assert_eq!(removers(3, None), [3]);
        assert_eq!(removers(1, Some(50_000)), [1]);
        assert_eq!(removers(1, Some(40_000)), [1, 2]);
        // A restored cluster has the job, but not its node.
        assert_eq!(removers(9, None), [1]);
    }
}
