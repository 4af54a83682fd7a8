//! Keeps a learner from becoming a voter before it has the admissions of all voters.
//!
//! Records arrive in several messages. With only some admissions, a host that joins the minority side of a partition would
//! take the voters that it has met for a majority. It therefore asks them for the complete list, which is one message.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::message::Message;
use membership::time::{Instant, Millis};

use super::Records;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::view::members::MemberEntry;

const REQUEST_INTERVAL: Millis = Millis(500);
/// One response is enough. More voters are asked in case one is slow.
const MAX_ASKED: usize = 3;

#[derive(Debug, Default)]
pub(super) struct VoterList {
    /// The voters according to a peer. `None` until one has responded, and empty if the cluster is new.
    received: Option<BTreeSet<NodeId>>,
    next_request: Instant,
}

impl Records {
    /// Whether this node knows every voter that its peers know. Requests their list if it does not.
    pub(super) fn ensure_voters_known(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        at: Instant,
    ) -> bool {
        let members = env.view.members();
        let is_known = |id: &NodeId| {
            let is_recorded =
                |member: &MemberEntry| member.admission.is_some() && !member.is_learner();
            *id == env.me || members.get(*id).is_some_and(is_recorded)
        };
        // A new cluster has only learners, so any connected member may answer.
        let is_founding = members.tally().voters == 0;
        let is_complete = |voters: &BTreeSet<NodeId>| {
            if voters.is_empty() { is_founding } else { voters.iter().all(is_known) }
        };
        if self.voter_list.received.as_ref().is_some_and(is_complete) {
            return true;
        }
        let can_answer =
            |id: &NodeId| is_founding || members.get(*id).is_some_and(MemberEntry::is_voter);
        let sources = peers.connected().iter().copied().filter(can_answer);
        let asked = sources.filter(|id| members.profile(*id).is_some());
        let asked = Vec::from_iter(asked.take(MAX_ASKED));
        if !asked.is_empty() && at >= self.voter_list.next_request {
            self.voter_list.next_request = at + REQUEST_INTERVAL;
            asked.into_iter().for_each(|voter| env.send(voter, Message::ListVoters));
        }
        false
    }

    /// Only a voter's list is complete. An empty list from a learner shows that the cluster is new.
    pub(crate) fn on_voters(&mut self, from: NodeId, voters: Vec<NodeId>) {
        if voters.contains(&from) {
            self.voter_list.received = Some(voters.into_iter().collect());
        } else if voters.is_empty() && self.voter_list.received.is_none() {
            // The sender may have become a voter since, and must then be asked again at once.
            self.voter_list = VoterList { received: Some(BTreeSet::new()), ..VoterList::default() };
        }
    }
}

pub(crate) fn send_voters(env: &mut Env, to: NodeId) {
    let voters = env.view.members().iter().filter(|(_, member)| member.is_voter());
    let voters = voters.map(|(id, _)| id).collect();
    env.send(to, Message::Voters(voters));
}
