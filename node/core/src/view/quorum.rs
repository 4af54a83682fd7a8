//! The majority rule, which the cluster's decisions, its warnings and what-if plans share.
//!
//! Hosts that join during a network partition are unknown to the other side. If they could complete a majority, both sides
//! would have one. So they are learners until a majority knows them, and a majority must be more than half of the voters as
//! well as of all members.
//!
//! A member that a node probes counts towards that node's majority only if it has responded within the last 2.5 s (on
//! `lan`). A node that starts or regains the majority while a member is unreachable waits the full time before it takes
//! over `fenced` replicas, because the other side may have had the majority until then.

use membership::id::NodeId;
use membership::member::MemberState;
use shoal_model::io::answers::Availability;
use shoal_model::spec::{Partition, ServiceSpec};

use crate::view::members::{MemberEntry, Members};

/// How a node counts towards a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suffrage {
    /// It has left, was removed, or is a restricted host.
    None,
    /// A new member, which counts among all members but cannot complete a majority of the voters.
    Learner,
    Voter,
}

/// The numbers of members and of voters, and how many of each are alive.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Quorum {
    pub alive: usize,
    pub total: usize,
    pub alive_voters: usize,
    pub voters: usize,
}

impl Quorum {
    pub(crate) fn add(&mut self, suffrage: Suffrage, is_alive: bool) {
        if suffrage != Suffrage::None {
            self.total += 1;
            self.alive += usize::from(is_alive);
        }
        if suffrage == Suffrage::Voter {
            self.voters += 1;
            self.alive_voters += usize::from(is_alive);
        }
    }

    /// Returns the quorum after a live node has failed.
    pub(crate) fn without(self, suffrage: Suffrage) -> Self {
        Self {
            alive: self.alive.saturating_sub(usize::from(suffrage != Suffrage::None)),
            alive_voters: self
                .alive_voters
                .saturating_sub(usize::from(suffrage == Suffrage::Voter)),
            ..self
        }
    }

    /// The numbers of live members and of all members. Counts only voters if a majority would depend on learners.
    pub(crate) fn counts(self) -> (usize, usize) {
        let has_member_majority = self.alive * 2 > self.total;
        let lacks_voter_majority = self.voters > 0 && self.alive_voters * 2 <= self.voters;
        if has_member_majority && lacks_voter_majority {
            (self.alive_voters, self.voters)
        } else {
            (self.alive, self.total)
        }
    }

    pub(crate) fn has_majority(self) -> bool {
        let (alive, total) = self.counts();
        alive * 2 > total
    }
}

/// Of exactly two members, the one that continues without the other. Each is given with its availability and the time of its
/// admission. A drained host may be about to be switched off, and otherwise the older one wins.
pub(crate) fn tie_breaker(
    mut members: impl Iterator<Item = (NodeId, Availability, u64)>,
) -> Option<NodeId> {
    let (Some(one), Some(other), None) = (members.next(), members.next(), members.next()) else {
        return None;
    };
    let ranks = [one, other].map(|(id, availability, admitted_ms)| {
        (availability == Availability::Drain, admitted_ms, id)
    });
    ranks.into_iter().min().map(|(.., id)| id)
}

impl MemberEntry {
    /// The availability as far as the member itself knows it. One that was drained while it was down may only be cut off.
    fn known_availability(&self) -> Availability {
        let has_missed_it =
            self.state == MemberState::Down && self.settings.stamp.ms >= self.since_wall.0;
        if has_missed_it { Availability::Active } else { self.settings.availability }
    }

    pub(crate) fn admitted_ms(&self) -> u64 {
        self.admission.as_ref().map_or(u64::MAX, |admission| admission.since_ms)
    }
}

impl Members {
    /// Whether this node is the [`tie_breaker`]. A host that is joining two voters on this side changes nothing.
    pub(crate) fn wins_tie(&self) -> bool {
        let has_two_voters = self.tally().voters == 2;
        let members = self.iter().filter(|(id, member)| match member.suffrage() {
            Suffrage::None => false,
            Suffrage::Learner => {
                !has_two_voters || !member.counts_as_alive(Some(*id) == self.owner())
            }
            Suffrage::Voter => true,
        });
        let ranked =
            members.map(|(id, member)| (id, member.known_availability(), member.admitted_ms()));
        tie_breaker(ranked).is_some_and(|id| Some(id) == self.owner())
    }

    /// Whether this node's side of a network partition may run the service.
    pub(crate) fn has_majority_for(&self, spec: &ServiceSpec) -> bool {
        spec.partition == Partition::Available
            || self.has_majority()
            || spec.has_tie_breaker && self.wins_tie()
    }
}
