//! Which room a message of a peer is for.

use membership::id::NodeId;
use membership::message::Message;
use membership::time::Now;

use crate::node::Node;

impl Node {
    /// Whether anything may follow from it but what is answered at once.
    pub(super) fn on_message(&mut self, from: NodeId, message: Message, now: Now) -> bool {
        match message {
            Message::Records { records, confirm } => self.on_records(from, records, confirm, now),
            Message::Stored(names) => {
                self.issuing.confirmed(from, &names);
                self.agenda.now(self.services_awaiting_second_disk());
                let safe = self.records.confirmed(&names);
                self.acknowledge(safe);
            }
            Message::Load(readings) => self.on_readings(from, readings, now),
            Message::Activity(activity) => self.on_activity(&activity, now),
            Message::HostLoad(milli) => self.host_uses(from, milli, now),
            Message::Borrow { seq, wishes, back } => {
                let volumes = self.lend(from, &wishes, &back, now.at);
                if !wishes.is_empty() {
                    self.send(from, Message::Lent { seq, volumes });
                }
            }
            Message::Lent { seq, volumes } => self.borrowed(from, seq, &volumes),
            Message::Extend { seq, wishes, hold } => {
                let volumes = self.extend(from, &wishes, hold, now.at);
                self.send(from, Message::Lent { seq, volumes });
            }
            Message::Restarting => self.member_restarts(from, now.at),
            Message::Leaving => self.member_finished(from),
            other => return self.answer(from, other, now),
        }
        true
    }
}
