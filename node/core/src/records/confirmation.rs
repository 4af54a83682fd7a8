//! Waits until the records of a command are on a second disk, or on a majority of them.

use membership::id::NodeId;
use membership::message::Message;
use membership::time::Now;
use shoal_model::io::Effect;
use shoal_model::io::command::{CommandError, CommandErrorKind};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::records::queue::{RESEND_INTERVAL, RecordName, Unconfirmed};

impl Records {
    /// Records that a peer has stored these records. Returns the commands that are now durable.
    pub(crate) fn confirmed(
        &mut self,
        env: &Env,
        from: NodeId,
        names: &[RecordName],
    ) -> Vec<Unconfirmed> {
        self.solo.confirmed(names);
        self.writes.confirmed(from, names);
        self.writes.take_where(|waiting| {
            waiting.missing.is_empty() && !waiting.lacks_majority(env.me, env.view.members())
        })
    }

    /// Fails the commands that timed out waiting for a second disk. If no other member is alive, returns all waiting
    /// commands as durable instead.
    pub(crate) fn resolve_unconfirmed(&mut self, env: &mut Env, now: Now) -> Vec<Unconfirmed> {
        if self.writes.unconfirmed.is_empty() {
            return Vec::new();
        }
        let members = env.view.members();
        let mut durable = Vec::new();
        if members.other_live(env.me).next().is_none() {
            durable = self.writes.take_where(|waiting| !waiting.lacks_majority(env.me, members));
            self.solo.note(&durable);
        }
        let expired = self.writes.take_where(|u| u.deadline <= now.at);
        self.solo.note(&expired);
        for late in expired {
            let text = format!(
                "saved on this node only: no second node confirmed it within {}. It is copied when another node can be reached; until then it is lost if this disk fails",
                env.settings.store_deadline
            );
            let error = CommandError::new(CommandErrorKind::NotStored, text);
            env.out.push(Effect::Reply { id: late.id, result: Err(error) });
        }
        durable
    }

    pub(crate) fn resend_unconfirmed(&mut self, env: &mut Env, peers: &Peers, now: Now) {
        self.resend_single_disk_records(env, peers, now.at);
        for waiting in &mut self.writes.unconfirmed {
            if waiting.resend_at <= now.at {
                waiting.resend_at = now.at + RESEND_INTERVAL;
                waiting.follow_successors(env.view.registers());
                waiting.offer(env, peers);
            }
        }
    }
}

impl Unconfirmed {
    /// Asks peers to store the records. In a large cluster a push reaches only a few, which would take too long to add up to a
    /// majority.
    pub(super) fn offer(&self, env: &mut Env, peers: &Peers) {
        let mut targets = peers.push_targets(env, None);
        let members = env.view.members();
        if self.lacks_majority(env.me, members) {
            let lacking = members.other_live(env.me).filter(|id| !self.is_stored_on(*id));
            targets.extend(Vec::from_iter(lacking.filter(|id| !targets.contains(id))));
        }
        for peer in targets {
            env.send(peer, Message::Records { records: self.records.clone(), confirm: true });
        }
    }
}
