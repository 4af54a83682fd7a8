//! What a node makes of its probes: it asks the others, doubts itself when it was late or few answer, tells what it found,
//! and turns the verdicts that follow from everybody's reports into work.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use membership::detector::ProbeAction;
use membership::id::{Incarnation, NodeId};
use membership::message::Message;
use membership::time::{Millis, Now};

use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::view::losses::{BRAKE_WINDOW, braked};

impl Node {
    /// Tells when takeovers are held back, and why, and when they are not any more.
    pub(crate) fn notice_holding_back(&mut self, now: Now) {
        let held_back = if self.peers.holds_back(now.at) {
            let at_most = self.settings.timing.self_suspect_hold;
            Some(("it cannot reach most of the others and doubts itself".to_owned(), at_most))
        } else if self.peers.is_settling() {
            let reason = "it asks its peers what they run before it takes anything over";
            Some((reason.to_owned(), self.settings.settle))
        } else if self.view.losses().any(now.at) {
            let members = self.view.members().count();
            let spread = self.view.losses().brake(members, now.at);
            spread.map(|spread| (braked(members, spread), BRAKE_WINDOW))
        } else {
            None
        };
        let reason = held_back.as_ref().map(|(reason, _)| reason);
        if reason == self.peers.held_back.as_ref() {
            return;
        }
        let before = std::mem::replace(&mut self.peers.held_back, reason.cloned());
        let on = held_back.is_some();
        let (reason, at_most) =
            held_back.unwrap_or_else(|| (before.unwrap_or_default(), Millis::ZERO));
        self.out.push(Effect::Notice(Notice::HoldingBack { on, reason, at_most }));
        self.look_at_all();
    }

    pub(crate) fn probe(&mut self, now: Now) {
        let actions = self.peers.detector.tick(self.view.jury_mut(), now.at, &mut self.rng);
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

    /// Asks for a new incarnation above this one, once until it has come: each costs a write.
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
                self.out.push(Effect::AskHost { target });
                return;
            }
        };
        self.out.push(Effect::Send { to, message });
    }

    /// Whom to probe, whom to stay connected to and whom to refuse.
    pub(crate) fn follow_members(&mut self) {
        self.view.seat_jury();
        self.peers.detector.follow(self.view.jury_mut());
        self.forget_clocks();
        let peers: BTreeMap<NodeId, SocketAddr> = self
            .view
            .members()
            .iter()
            .filter(|(id, k)| *id != self.me && k.belongs())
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

    /// A member that was down is back: what it said before is old news until it has been asked.
    pub(crate) fn welcome_back(&mut self, id: NodeId, now: Now) {
        self.peers.returned.insert(id, now.at + self.settings.settle);
        self.ask_for_facts(id);
    }

    /// The host of a member that is silent was asked.
    pub(crate) fn on_host_answer(&mut self, target: NodeId, refused: bool, now: Now) {
        self.peers.detector.on_host_answer(self.view.jury_mut(), target, refused, now.at);
    }
}
