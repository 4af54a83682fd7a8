//! Dispatches peer messages to the modules.

use membership::id::NodeId;
use membership::message::Message;
use membership::time::Now;

use crate::node::Node;

impl Node {
    /// Handles a peer message. Returns whether it may need work beyond the immediate reply.
    pub(super) fn on_message(&mut self, from: NodeId, message: Message, now: Now) -> bool {
        match message {
            Message::Records { records, confirm } => self.on_records(from, records, confirm, now),
            Message::Stored(names) => {
                self.issuing.confirmed(from, &names);
                self.agenda.mark_dirty(self.services_awaiting_second_disk());
                let durable = self.records.confirmed(&names);
                self.acknowledge(durable);
            }
            Message::Load(readings) => self.on_readings(from, readings, now),
            Message::Activity(activity) => self.on_activity(&activity, now),
            Message::HostLoad(milli) => self.on_host_load(from, milli, now),
            Message::Borrow { seq, wishes, back } => {
                let volumes = self.on_lease_request(from, &wishes, &back, now.at);
                if !wishes.is_empty() {
                    self.send(from, Message::Lent { seq, volumes });
                }
            }
            Message::Lent { seq, volumes } => self.on_leases_granted(from, seq, &volumes),
            Message::Extend { seq, wishes, hold } => {
                let volumes = self.on_extension_request(from, &wishes, hold, now.at);
                self.send(from, Message::Lent { seq, volumes });
            }
            Message::Restarting => self.on_member_restarting(from, now.at),
            Message::Leaving => self.member_finished(from),
            other => return self.on_peer_message(from, other, now),
        }
        true
    }
}
