//! Leases that last through an orderly restart of shoal, so that a fenced container is not frozen by an upgrade.
//!
//! A node that is about to exit asks for its leases to be extended, and tells the others: a writer whose majority depends on that
//! node extends its leases too. The price is a later failover if the writer's host dies before the extension has run out.
//!
//! A member forgets its grants when it restarts. Therefore only a volume's recorded writer gets an extension, and a new process
//! lends the volume to nobody else until the longest extension would be over, or the writer has shown that it relies on none.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::message::{Message, Wish};
use membership::time::{Instant, Millis};

use crate::desired::tenures::Tenure;
use crate::node::Node;

/// The first protocol with [`Message::Extend`] and [`Message::Restarting`].
pub(super) const SINCE_EXTENSIONS: u16 = 9;

#[derive(Debug, Default)]
pub(super) struct Extension {
    /// Until when this node asks for its leases to last.
    until: Instant,
    /// When this node began to prepare its own restart.
    restart: Option<Instant>,
    /// Members that are about to restart, and when they said so.
    restarting: BTreeMap<NodeId, Instant>,
    /// Volumes whose writer relies on no extension that an earlier process of this node granted.
    cleared: BTreeSet<u128>,
}

impl Node {
    /// The documented time for a restart, plus the time in which a new process gets its first lease.
    fn longest_hold(&self) -> Millis {
        self.settings.timing.gone_grace + self.settings.lease_term * 2
    }

    /// For how long a member must honour a lease on which its holder counts for `hold`.
    fn term_for(&self, hold: Millis) -> Millis {
        hold + Millis(self.settings.lease_term.0.saturating_sub(self.settings.lease_hold.0))
    }

    fn is_writer(&self, node: NodeId, volume: u128) -> bool {
        Tenure::by_id(self.view.registers(), volume).is_some_and(|tenure| tenure.writer == node)
    }

    /// This process is about to exit, and another one is expected to take its place. May be called repeatedly.
    pub(crate) fn prepare_restart(&mut self, at: Instant) {
        if !self.is_preparing_restart(at) {
            self.volumes.lending.extension.restart = Some(at);
            self.extend_leases(at);
        }
        for peer in self.peers_with(SINCE_EXTENSIONS..) {
            self.send(peer, Message::Restarting);
        }
    }

    pub(super) fn is_preparing_restart(&self, at: Instant) -> bool {
        let since = self.volumes.lending.extension.restart;
        since.is_some_and(|since| at < since + self.settings.lease_term)
    }

    /// What should still happen before this process exits for a restart.
    pub(crate) fn pending_for_restart(&self) -> Vec<String> {
        let (lending, at) = (&self.volumes.lending, self.handled);
        let since = lending.extension.restart.unwrap_or(at);
        if at >= since + self.settings.lease_hold {
            return Vec::new();
        }
        let is_short = |id: &u128| (at..lending.extension.until).contains(&self.lent_until(*id));
        let own = lending.told.keys().filter(|volume| is_short(&Tenure::key(volume).id));
        let mut pending: Vec<String> =
            own.map(|volume| format!("the lease of volume {volume} is not extended yet")).collect();
        let lends = lending.lent.values().any(|(to, until)| *to != self.me && *until > at);
        if lends && at < since + self.settings.lease_ask {
            pending.push("other members may need their leases extended".to_owned());
        }
        pending
    }

    /// A member is about to restart. Leases that would lack a majority without it are extended.
    pub(crate) fn member_restarts(&mut self, member: NodeId, at: Instant) {
        let (hold, term) = (self.longest_hold(), self.settings.lease_term);
        let lending = &mut self.volumes.lending;
        let restarting = &mut lending.extension.restarting;
        restarting.retain(|_, since| at < *since + hold);
        restarting.insert(member, at);
        // The extended grant of a member that has been away since is no support that will be renewed.
        let stays =
            |(id, until): &(&NodeId, &Instant)| **until > at && !restarting.contains_key(id);
        let members = self.view.members();
        let mut grants = lending.had.values();
        let at_risk =
            grants.any(|had| !members.is_majority(had.iter().filter(stays).map(|(id, _)| *id)));
        if at_risk && lending.extension.until + Millis(term.0 / 2) < at + hold {
            self.extend_leases(at);
        }
    }

    fn extend_leases(&mut self, at: Instant) {
        self.volumes.lending.extension.until = at + self.longest_hold();
        self.volumes.lending.wake = Some(at);
    }

    /// While an extension is wanted, asks for it in place of an ordinary lease. Returns the wishes to which that does not apply.
    pub(super) fn request_extensions(&mut self, wishes: Vec<Wish>, at: Instant) -> Vec<Wish> {
        let until = self.volumes.lending.extension.until;
        let hold = until.since(at);
        if hold <= self.settings.lease_hold {
            return wishes;
        }
        let (wishes, others): (Vec<Wish>, Vec<Wish>) = wishes
            .into_iter()
            .partition(|wish| wish.has_it && self.is_writer(self.me, wish.volume));
        if !wishes.is_empty() {
            let seq = self.number_request(until);
            let own = self.extend(self.me, &wishes, hold, at);
            self.borrowed(self.me, seq, &own);
            for peer in self.peers_with(SINCE_EXTENSIONS..) {
                self.send(peer, Message::Extend { seq, wishes: wishes.clone(), hold });
            }
        }
        others
    }

    /// Answers a writer that wants to count on its leases for `hold`.
    pub(crate) fn extend(
        &mut self,
        to: NodeId,
        wishes: &[Wish],
        hold: Millis,
        at: Instant,
    ) -> Vec<u128> {
        if hold > self.longest_hold() {
            return Vec::new();
        }
        let own = wishes.iter().filter(|wish| wish.has_it && self.is_writer(to, wish.volume));
        let wishes: Vec<Wish> = own.cloned().collect();
        self.grant(to, &wishes, self.term_for(hold), at)
    }

    /// A writer that renews an ordinary lease, or gives a volume back, relies on no extension.
    pub(super) fn note_ordinary_request(
        &mut self,
        from: NodeId,
        wishes: &[Wish],
        back: &[u128],
        at: Instant,
    ) {
        if !self.may_have_forgotten(at) {
            self.volumes.lending.extension.cleared.clear();
            return;
        }
        let renewed = wishes.iter().filter(|wish| wish.has_it).map(|wish| wish.volume);
        let volumes = renewed.chain(back.iter().copied());
        let cleared: Vec<u128> = volumes.filter(|id| self.is_writer(from, *id)).collect();
        self.volumes.lending.extension.cleared.extend(cleared);
    }

    fn may_have_forgotten(&self, at: Instant) -> bool {
        at < self.started.at + self.term_for(self.longest_hold())
    }

    /// Whether an earlier process of this node may have extended the writer's lease beyond now.
    pub(super) fn may_be_extended(&self, wish: &Wish, writer: NodeId, at: Instant) -> bool {
        let lending = &self.volumes.lending;
        let is_cleared = if writer == self.me {
            self.is_unused(wish.volume)
        } else {
            let profile = self.view.members().get(writer).and_then(|known| known.profile.as_ref());
            profile.is_some_and(|profile| profile.protocol_version < SINCE_EXTENSIONS)
        };
        let is_cleared = is_cleared || lending.extension.cleared.contains(&wish.volume);
        self.may_have_forgotten(at) && !wish.has_it && !is_cleared
    }

    /// No container of this host needs a lease on the volume.
    fn is_unused(&self, volume: u128) -> bool {
        self.tasks.has_listed()
            && !self.volumes.stale
            && !self.volumes.lending.had.contains_key(&volume)
    }

    /// The recorded writer has lent a volume to a member that is still waiting for it. It gives the volume back once more, for
    /// members that missed that or have restarted since.
    pub(super) fn announce_unused(&mut self, to: NodeId, wishes: &[Wish], granted: &[u128]) {
        let waiting = wishes.iter().filter(|wish| !wish.has_it && granted.contains(&wish.volume));
        let unused =
            |id: &u128| to != self.me && self.is_unused(*id) && self.is_writer(self.me, *id);
        let back: Vec<u128> = waiting.map(|wish| wish.volume).filter(unused).collect();
        if back.is_empty() {
            return;
        }
        for peer in self.peers_with(SINCE_EXTENSIONS..) {
            self.send(peer, Message::Borrow { seq: 0, wishes: Vec::new(), back: back.clone() });
        }
    }
}
