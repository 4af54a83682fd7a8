//! Dispatches peer messages to the modules.

use membership::id::NodeId;
use membership::message::Message;
use membership::time::Now;

use crate::node::Node;
use crate::records::voters::send_voters;

impl Node {
    /// Handles a peer message. Returns whether it may need work beyond the immediate reply.
    pub(super) fn on_message(&mut self, from: NodeId, message: Message, now: Now) -> bool {
        let Some(message) = self.env.view.filter_received(from, message) else { return false };
        match message {
            // A restricted host may have only its pool's records, so it is compared with that subset.
            Message::Sync(step) if self.env.view.pool_of(from).is_some() => {
                self.pool_records.answer(&mut self.env, from, &step, now.wall);
                return false;
            }
            Message::Sync(step) if !self.commands.on_sync_step(&self.env, from, &step) => {}
            Message::Records { records, confirm } => {
                self.store.on_records(&mut self.env, &self.peers, from, records, confirm, now)
            }
            Message::Stored(names) => {
                self.issuing.confirmed(from, &names);
                self.env.agenda.mark_dirty(self.store.services_awaiting_second_disk(&self.env));
                let durable = self.store.confirmed(&self.env, from, &names);
                self.acknowledge(durable);
            }
            Message::Load(readings) => self.scaling.on_readings(from, readings, now),
            Message::Activity(activity) => self.scaling.on_activity(&activity, now),
            Message::InUse(services) => self.traffic.on_use(&services, now.at),
            Message::Canary(report) => self.traffic.on_report(&mut self.env, from, report, now.at),
            Message::OpenRequests(busy) => {
                self.tasks.on_open_requests(self.env.view.services(), from, &busy, now.at)
            }
            Message::FetchImages { service, stamp } => self.preloads.on_request(
                &mut self.env,
                &mut self.tasks,
                from,
                (service, stamp),
                now.at,
            ),
            Message::ImageStatus { service, is_fetching } => {
                self.slots.on_image_status(&mut self.env, from, service, is_fetching)
            }
            Message::RequestTurn { service, round, .. } => {
                self.reconciler().on_turn_request(from, service, round, now)
            }
            Message::GrantTurn { service, slot, round } => {
                self.reconciler().on_turn_granted(from, service, slot, round)
            }
            Message::HostLoad(milli) => self.provisioning.on_host_load(from, milli, now),
            // The sender asks for write leases on the volumes in `wishes`, and releases those in `back`.
            Message::Borrow { seq, wishes, back } => {
                let volumes =
                    self.volume_reconciler().on_lease_request(from, &wishes, &back, now.at);
                if !wishes.is_empty() {
                    self.peers.send_grant(&mut self.env, from, seq, volumes);
                }
            }
            // These are grants of leases. A host and its clone must not both count towards a majority, so a grant from
            // a possible clone is ignored.
            Message::Lent { .. } if self.env.view.is_other_host(from, None) => {}
            Message::LentBy { fingerprint, .. }
                if self.env.view.is_other_host(from, Some(fingerprint)) => {}
            Message::Lent { seq, volumes } | Message::LentBy { seq, volumes, .. } => {
                self.volumes.on_leases_granted(&self.env, &self.peers, from, seq, &volumes)
            }
            Message::Extend { seq, wishes, hold } => {
                let volumes =
                    self.volume_reconciler().on_extension_request(from, &wishes, hold, now.at);
                self.peers.send_grant(&mut self.env, from, seq, volumes);
            }
            Message::Restarting => self.volumes.on_member_restarting(&self.env, from, now.at),
            Message::ListVoters => send_voters(&mut self.env, from),
            Message::Voters(voters) => {
                self.store.on_voters(from, voters);
                self.store.ensure_admitted(&mut self.env, &self.peers, now);
            }
            Message::Leaving => self.commands.member_finished(from),
            other => return self.peers.on_message(&mut self.env, from, other, now),
        }
        true
    }
}
