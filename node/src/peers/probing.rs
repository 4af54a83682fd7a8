//! Drives the failure detector: sends probes, publishes their results, and reports when failover is suspended because
//! this node stalled or reaches few peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use membership::detector::ProbeAction;
use membership::id::{Incarnation, NodeId};
use membership::message::Message;
use membership::time::{Millis, Now};

use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::view::losses::{THROTTLE_WINDOW, throttle_reason};

impl Node {
    /// Emits a notice, with the reason, when failover is suspended or resumes.
    pub(crate) fn report_failover_suspension(&mut self, now: Now) {
        let suspension = if self.peers.is_failover_suspended(now.at) {
            let at_most = self.settings.timing.self_suspect_hold;
            Some(("most peers are unreachable, so this node may be isolated".to_owned(), at_most))
        } else if self.peers.in_initial_sync() {
            let reason = "it is syncing with its peers before taking over any replicas";
            Some((reason.to_owned(), self.settings.initial_sync_timeout))
        } else if self.view.losses().any(now.at) {
            let members = self.view.members().count();
            let spread = self.view.losses().throttle(members, now.at);
            spread.map(|spread| (throttle_reason(members, spread), THROTTLE_WINDOW))
        } else {
            None
        };
        let reason = suspension.as_ref().map(|(reason, _)| reason);
        if reason == self.peers.suspension_reason.as_ref() {
            return;
        }
        let before = std::mem::replace(&mut self.peers.suspension_reason, reason.cloned());
        let on = suspension.is_some();
        let (reason, at_most) =
            suspension.unwrap_or_else(|| (before.unwrap_or_default(), Millis::ZERO));
        self.out.push(Effect::Notice(Notice::FailoverSuspended { on, reason, at_most }));
        self.mark_all_dirty();
    }

    pub(crate) fn probe(&mut self, now: Now) {
        let actions = self.peers.detector.tick(self.view.aggregator_mut(), now.at, &mut self.rng);
        for action in actions {
            self.probe_action(action);
        }
        if let Some(report) = self.peers.detector.take_changed_report() {
            self.publish_report(&report);
        }
        if self.peers.detector.refute_needed() {
            self.raise_incarnation(self.peers.facts.incarnation());
        }
    }

    /// Requests an incarnation higher than `above`. Only one request is in flight at a time, because each costs a disk
    /// write.
    pub(crate) fn raise_incarnation(&mut self, above: Incarnation) {
        if !std::mem::replace(&mut self.peers.raising, true) {
            self.out.push(Effect::RaiseIncarnation { above });
        }
    }

    pub(crate) fn probe_action(&mut self, action: ProbeAction) {
        let (to, message) = match action {
            ProbeAction::Ping { to, seq } => (to, Message::Ping { seq }),
            ProbeAction::PingFor { helper, seq, target } => {
                (helper, Message::PingFor { seq, target })
            }
            ProbeAction::IndirectAck { to, seq, target } => {
                (to, Message::IndirectAck { seq, target })
            }
            ProbeAction::AskHost { target } => {
                self.out.push(Effect::ProbeHost { target });
                return;
            }
        };
        self.out.push(Effect::Send { to, message });
    }

    /// Updates the sets of members to probe, to stay connected to and to refuse.
    pub(crate) fn update_peer_lists(&mut self) {
        self.view.update_aggregator_members();
        self.peers.detector.follow(self.view.aggregator_mut());
        self.forget_clocks();
        let peers: BTreeMap<NodeId, SocketAddr> = self
            .view
            .members()
            .iter()
            .filter(|(id, k)| *id != self.me && k.is_member())
            .filter_map(|(id, k)| Some((id, k.addr()?)))
            .collect();
        self.out.push(Effect::Peers(peers));
        let refused: Vec<NodeId> = self
            .view
            .members()
            .iter()
            .filter(|(_, k)| {
                k.admission
                    .as_ref()
                    .is_some_and(|a| a.state == crate::view::members::Admission::Removed)
            })
            .map(|(id, _)| id)
            .collect();
        self.out.push(Effect::Refuse(refused));
    }

    /// Handles a member that is back from down. Its earlier facts are treated as stale until it has had time to resend
    /// them.
    pub(crate) fn on_member_returned(&mut self, id: NodeId, now: Now) {
        self.peers.returned.insert(id, now.at + self.settings.initial_sync_timeout);
        self.request_facts(id);
    }

    /// Handles the result of probing the host of an unresponsive member.
    pub(crate) fn on_host_answer(&mut self, target: NodeId, refused: bool, now: Now) {
        self.peers.detector.on_host_answer(self.view.aggregator_mut(), target, refused, now.at);
    }
}
