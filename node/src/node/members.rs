//! What follows in all rooms when members come and go, and when this node itself was away.

use std::net::SocketAddr;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Now;

use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::view::members::{Admission, Known};

impl Node {
    /// A handler that comes late means that this process was frozen or starved: what it believes of
    /// the others is old, and so is what they believe of it.
    pub(super) fn notice_lateness(&mut self, now: Now) {
        // Measured from the tick that was asked for: a node that has nobody to probe sleeps long.
        let gap = now.at.since(self.handled);
        let late = now.at.since(self.timers.tick_wanted.max(self.handled));
        self.handled = now.at;
        if late < self.settings.timing.loop_late {
            return;
        }
        self.peers.was_late(late, now.at);
        if late >= self.settings.timing.freeze {
            let text = format!(
                "this node stood still for {gap}; it asks its peers before it takes anything over"
            );
            self.out.push(Effect::Notice(Notice::Warning { text }));
            self.settle_again(now);
        }
    }

    /// Turns member states that changed into work.
    pub(super) fn judge(&mut self, now: Now) {
        let Some(changes) = self.view.judge(now) else { return };
        if !changes.is_empty() {
            self.issuing.note_change();
            self.doubt_records(now);
        }
        for change in changes {
            if change.from == MemberState::Down && change.to.holds_claims() && change.id != self.me
            {
                self.welcome_back(change.id, now);
            }
            self.out.push(Effect::Notice(Notice::Member {
                id: change.id,
                name: change.name,
                from: Some(change.from),
                to: change.to,
                reason: change.reason,
            }));
        }
        // Room that opened or closed concerns what is pending, and global services everywhere.
        self.look_at_all();
        self.settle_unconfirmed(now);
    }

    /// Members, addresses or settings changed: everything that is derived from them is made anew.
    pub(super) fn members_changed(&mut self, now: Now) {
        if self.view.is_shared() {
            return;
        }
        self.issuing.note_change();
        self.follow_members();
        self.tell_entry();
        self.judge(now);
        if self.view.members().get(self.me).is_some_and(Known::is_learner) {
            self.ensure_admitted(now);
        }
    }

    /// The asking is over: say so, and take up what is this node's.
    pub(super) fn on_settled(&mut self, now: Now) {
        self.doubt_records(now);
        self.publish_profile(now);
        self.members_changed(now);
        self.publish_health(now);
        self.ensure_admitted(now);
        self.look_at_all();
    }

    pub(super) fn on_connected(&mut self, peer: NodeId, addr: SocketAddr, now: Now) {
        self.peers.set_connected(peer, true);
        if self.view.seen_at(peer, addr, now) {
            self.members_changed(now);
        }
        self.greet(peer);
    }

    /// Records this node's own removal. It would otherwise take the silence of the others for their failure, and start all
    /// their replicas.
    pub(super) fn on_removed(&mut self, by: NodeId, now: Now) {
        self.peers.set_connected(by, false);
        // A host that was split off may have removed all the others. Its verdict must not stop the rest of the cluster.
        if !matches!(
            self.view.members().state(by),
            Some(MemberState::Alive | MemberState::Draining)
        ) {
            return;
        }
        if let Some(record) = self.write_admission(self.me, Admission::Removed, now) {
            self.records.push(Batch { records: vec![record], origin: Origin::Own });
        }
    }

    /// What this node believes may be old: it asks its peers and its engine before it acts.
    pub(super) fn settle_again(&mut self, now: Now) {
        self.ask_peers_again(now);
        self.doubt_records(now);
        self.look_for_missed_executions(now);
        self.tasks.look_anew(now.at);
        self.publish_health(now);
    }
}
