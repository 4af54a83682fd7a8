//! Initial sync: a node that starts, resumes after a freeze or was partitioned learns what its peers run before it
//! acts.
//!
//! The sync requires that the runtime has listed its containers. It then completes when one peer has sent all its
//! facts, when there is no peer to ask, or after a timeout, because the last surviving node must make progress.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Instant, Millis};

use crate::view::members::Members;

#[derive(Clone, Debug)]
pub(crate) struct InitialSync {
    active: bool,
    /// When the sync times out.
    deadline: Instant,
    /// Whether the runtime has listed its containers.
    pub listed: bool,
    /// The number of peers that were asked for their facts.
    requests: usize,
    /// The number of facts that each peer has announced and sent.
    progress: BTreeMap<NodeId, PeerProgress>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeerProgress {
    announced: Option<u32>,
    received: u32,
}

impl InitialSync {
    pub(crate) fn at_start(at: Instant, timeout: Millis) -> Self {
        Self {
            active: true,
            deadline: at + timeout,
            listed: false,
            requests: 0,
            progress: BTreeMap::new(),
        }
    }

    /// Restarts the sync. The runtime's listing stays valid.
    pub(crate) fn restart(&mut self, at: Instant, timeout: Millis) {
        self.active = true;
        self.deadline = at + timeout;
        self.requests = 0;
        self.progress.clear();
    }

    /// Returns whether another peer may be asked, up to `limit` peers, and counts the request.
    pub(crate) fn try_request(&mut self, limit: usize) -> bool {
        let allowed = self.active && self.requests < limit;
        self.requests += usize::from(allowed);
        allowed
    }

    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        // Without a listing, the timeout ends nothing.
        (self.active && self.listed).then_some(self.deadline)
    }

    /// Counts facts received from a peer.
    pub(crate) fn on_facts(&mut self, from: NodeId, facts: u32) {
        if self.active {
            let progress = self.progress.entry(from).or_default();
            progress.received = progress.received.saturating_add(facts);
        }
    }

    /// Records how many facts a peer has announced.
    pub(crate) fn on_announced(&mut self, from: NodeId, facts: u32) {
        if self.active {
            self.progress.entry(from).or_default().announced = Some(facts);
        }
    }

    /// Returns `true` once, when the sync completes.
    pub(crate) fn advance(&mut self, me: NodeId, members: &Members, at: Instant) -> bool {
        if !self.active {
            return false;
        }
        let peer_done =
            self.progress.values().any(|a| a.announced.is_some_and(|n| a.received >= n));
        let no_live_peers = members
            .iter()
            .filter(|(id, member)| *id != me && member.is_member())
            .all(|(_, member)| member.state == MemberState::Down);
        let done = self.listed && (peer_done || no_live_peers || at >= self.deadline);
        if done {
            self.active = false;
        }
        done
    }
}
