//! Decides on the writer's host which standbys are in sync, and may therefore take over.
//!
//! A standby gets in sync by confirming a round. It stays so while it is in contact and its copy is within the volume's
//! allowed lag, also during a long comparison or catch-up.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::VolumeRole;

use super::Context;
use super::bundle::Bundle;

/// A standby that has been silent for this long is out of sync.
const MAX_SILENCE: Millis = Millis(30_000);

/// The writer's knowledge of its standbys in one term.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// When this host became the writer.
    since: Instant,
    known: BTreeMap<NodeId, Follower>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    /// It has reported that it has no valid copy, and has confirmed no round since.
    is_invalid: bool,
    /// It has reported a full disk, and has confirmed no round since.
    is_full: bool,
    confirmed_at: Option<Instant>,
    /// When it last asked for changes, or lost its stream before the first round.
    seen_at: Instant,
    /// When the latest round that it has confirmed was equal to the volumes.
    equal_at: Option<Instant>,
}

impl Followers {
    pub(super) fn new(since: Instant) -> Self {
        Self { since, known: BTreeMap::new() }
    }

    /// Whether each of these standbys has confirmed a round of the bundle as it is now.
    pub(super) fn have_confirmed(&self, members: &BTreeSet<NodeId>) -> bool {
        members.iter().all(|member| {
            self.known.get(member).is_some_and(|follower| follower.confirmed_at.is_some())
        })
    }

    pub(super) fn note_invalid_copy(&mut self, member: NodeId) {
        self.known.insert(member, Follower { is_invalid: true, ..Follower::default() });
    }

    pub(super) fn note_full_disk(&mut self, member: NodeId) {
        self.known.entry(member).or_default().is_full = true;
    }

    pub(super) fn note_contact(&mut self, member: NodeId, at: Instant) {
        self.known.entry(member).or_default().seen_at = at;
    }

    pub(super) fn note_confirmation(
        &mut self,
        member: NodeId,
        equal_at: Option<Instant>,
        at: Instant,
    ) {
        let follower = self.known.entry(member).or_default();
        (follower.is_invalid, follower.is_full) = (false, false);
        follower.confirmed_at = Some(at);
        follower.equal_at = follower.equal_at.max(equal_at);
    }
}

impl Bundle {
    /// Those of the standbys `copies` that are in sync now. The volume's record lists `recorded` as in sync.
    pub(super) fn standbys_in_sync(
        &self,
        copies: &BTreeSet<NodeId>,
        recorded: &BTreeSet<NodeId>,
        context: &mut Context,
    ) -> BTreeSet<NodeId> {
        let is_idle = matches!(self.role(), Some(VolumeRole::Primary { running: false, .. }));
        let is_moving =
            matches!(self.role(), Some(VolumeRole::Primary { running: true, moving: true, .. }));
        let Followers { since, known } = &self.primary.followers;
        let is_in_sync = |member: &NodeId| {
            let follower = known.get(member).copied().unwrap_or_default();
            // A task must not stop for a move to a host that cannot store its last changes.
            if follower.is_invalid || follower.is_full && is_moving {
                return false;
            }
            let is_recorded = recorded.contains(member);
            // Without a task, a silent standby misses nothing. The silence may also be a network partition in which
            // another host has taken over, and a report from this side would overwrite that host's record.
            if is_idle && is_recorded {
                return true;
            }
            let mut is_recent = |at: Instant| !context.is_due(at + MAX_SILENCE);
            // A recorded standby gets time to reconnect to a new writer or process.
            let is_in_contact = follower.confirmed_at.is_some_and(&mut is_recent)
                || is_recorded
                    && (self.is_sending_to(*member) || is_recent(follower.seen_at.max(*since)));
            is_in_contact
                && !context.is_due(follower.equal_at.unwrap_or(*since) + self.policy().max_lag())
        };
        copies.iter().copied().filter(is_in_sync).collect()
    }
}
