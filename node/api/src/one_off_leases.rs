//! Decides when the job of a one-off container is removed because its client has gone.
//!
//! A client renews this lease as it does that of a release or an operation. Nothing can take a one-off container over, so only the
//! node that the client is connected to keeps the time, in memory, and a restart of that node begins it anew. If that node is down,
//! the live member with the lowest id removes the job.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use membership::id::NodeId;
use membership::time::Wall;
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::command::Command;
use shoal_model::io::operations::LEASE;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::node_view::NodeView;
use crate::v1::RECONNECT_TIMEOUT;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const AUTHOR: &str = "(node)";

struct Lease {
    renewed: Instant,
    duration: Duration,
    /// Ends the connection that is attached to the container.
    attachment: CancellationToken,
}

impl Lease {
    fn new(now: Instant) -> Self {
        Self { renewed: now, duration: RECONNECT_TIMEOUT, attachment: CancellationToken::new() }
    }

    /// A client that closes its connection has probably been killed. One that has lost its network falls silent first.
    fn hang_up(&mut self, now: Instant) {
        let short = Duration::from_millis(LEASE.0);
        if now < self.renewed + short {
            self.duration = short;
        }
    }

    fn has_expired(&self, now: Instant) -> bool {
        now >= self.renewed + self.duration
    }
}

/// By the name of the job.
#[derive(Default)]
pub(crate) struct OneOffLeases(Mutex<BTreeMap<String, Lease>>);

impl OneOffLeases {
    /// A job that is seen for the first time gets a new lease.
    fn with<T>(&self, name: &str, act: impl FnOnce(&mut Lease, Instant) -> T) -> T {
        let now = Instant::now();
        act(locked(&self.0).entry(name.to_owned()).or_insert_with(|| Lease::new(now)), now)
    }

    pub(crate) fn renew(&self, name: &str) {
        self.with(name, |lease, now| (lease.renewed, lease.duration) = (now, RECONNECT_TIMEOUT));
    }

    pub(crate) fn hang_up(&self, name: &str) {
        self.with(name, Lease::hang_up);
    }

    /// Ends the previous connection to the container. If it is dead, it would block the container's output once its buffers are full.
    pub(crate) fn replace_attachment(&self, name: &str, attachment: CancellationToken) {
        self.with(name, |lease, _| std::mem::replace(&mut lease.attachment, attachment).cancel());
    }

    /// Never returns.
    pub(crate) async fn remove_abandoned(&self, node: &NodeView) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let jobs = node.one_offs().await;
            locked(&self.0).retain(|name, lease| {
                !lease.has_expired(Instant::now()) || jobs.iter().any(|job| job.name == *name)
            });
            if jobs.is_empty() {
                continue;
            }
            let peers = Vec::from_iter(node.members().await.iter().map(Peer::of));
            for job in jobs {
                let Some(owner) = job.spec.fields().one_off_node() else { continue };
                let is_own = peers.iter().any(|peer| peer.is_me && peer.id == owner);
                let has_lease =
                    is_own && !self.with(&job.name, |lease, now| lease.has_expired(now));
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

/// Whether this node removes a job whose lease, if it is this node's, has expired.
fn must_remove(owner: NodeId, created: Wall, peers: &[Peer], now: Wall) -> bool {
    let silent_since = match peers.iter().find(|peer| peer.id == owner) {
        Some(peer) if peer.is_me => return true,
        Some(peer) => peer.down_since,
        None => Some(created),
    };
    let has_expired =
        |since: Wall| Duration::from_millis(now.0.saturating_sub(since.0)) >= RECONNECT_TIMEOUT;
    let live = peers.iter().filter(|peer| peer.is_member && peer.down_since.is_none());
    silent_since.is_some_and(has_expired)
        && live.min_by_key(|peer| peer.id).is_some_and(|first| first.is_me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_client_has_longer_to_come_back_than_one_that_has_hung_up() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let expiry = |closed: Option<u64>| {
            let mut lease = Lease::new(start);
            closed.into_iter().for_each(|seconds| lease.hang_up(at(seconds)));
            (0..).find(|seconds| lease.has_expired(at(*seconds))).unwrap()
        };
        assert_eq!([None, Some(3), Some(50)].map(expiry), [120, 20, 120]);
    }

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
                must_remove(NodeId(owner), Wall(0), &peers, Wall(160_000))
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
