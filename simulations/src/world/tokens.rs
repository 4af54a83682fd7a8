//! A model of the handshake after a token rotation: a peer is admitted if the core lists it, or if it has the current token.

use shoal_model::io::JoinPolicy;
use shoal_model::spec::files::RedactedBytes;

use super::World;
use super::host::Host;
use crate::models::links::HostIx;

impl Host {
    fn join_policy(&self) -> Option<&JoinPolicy> {
        self.process.as_ref()?.join_policy.as_ref()
    }

    /// The token that `shoal token` prints on this host. It is empty before the first rotation.
    pub fn token(&self) -> &[RedactedBytes] {
        self.join_policy().map_or(&self.joined_with, |policy| &policy.secrets)
    }

    fn can_prove(&self, token: &[RedactedBytes]) -> bool {
        let known = self
            .join_policy()
            .into_iter()
            .flat_map(|policy| policy.secrets.iter().chain(&policy.earlier));
        token.is_empty()
            || token == self.token()
            || token == self.joined_with
            || known.map(std::slice::from_ref).any(|secret| secret == token)
    }

    fn admits(&self, peer: &Self) -> bool {
        let gate = self.process.as_ref().map(|process| &process.pools);
        let is_listed = self.join_policy().is_some_and(|policy| policy.members.contains(&peer.id));
        gate.is_none_or(|gate| gate.admits(peer.id, peer.pool().is_some()))
            && (is_listed || peer.can_prove(self.token()))
    }
}

impl World {
    pub(super) fn admit_each_other(&self, a: HostIx, b: HostIx) -> bool {
        let (a, b) = (&self.hosts[a.i()], &self.hosts[b.i()]);
        a.admits(b) && b.admits(a)
    }

    /// Restricted hosts take no part in gossip.
    pub(super) fn gossips(&self, host: HostIx, peer: HostIx) -> bool {
        let process = self.hosts[host.i()].process.as_ref();
        process.is_none_or(|process| process.pools.gossips_with(self.hosts[peer.i()].id))
    }

    pub(super) fn set_join_policy(&mut self, ix: HostIx, policy: Option<JoinPolicy>) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        process.join_policy = policy;
        let host = &self.hosts[ix.i()];
        // `close_to_removed` tells removed nodes the reason.
        let is_removed =
            |id| host.process.as_ref().is_some_and(|process| process.refused.contains(id));
        let excluded = self.hosts.iter().filter(|peer| !host.admits(peer) && !is_removed(&peer.id));
        let excluded: Vec<HostIx> = excluded.map(|peer| peer.ix).collect();
        self.close_to(ix, &excluded);
    }
}
