//! What a node makes of its probes: it asks the others, doubts itself when it was late or few answer, tells what it found,
//! and turns the verdicts that follow from everybody's reports into work.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use membership::detector::ProbeAction;
use membership::id::{Incarnation, NodeId};
use membership::member::MemberState;
use membership::message::Message;
use membership::time::{Millis, Now};

use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::view::losses::{BRAKE_WINDOW, braked};

impl Node {
    /// A handler that comes late means that this process was frozen or starved: what it believes of
    /// the others is old, and so is what they believe of it.
    pub(crate) fn notice_lateness(&mut self, now: Now) {
        // Measured from the tick that was asked for: a node that has nobody to probe sleeps long.
        let gap = now.at.since(self.timers.last_handled);
        let late = now.at.since(self.timers.tick_wanted.max(self.timers.last_handled));
        self.timers.last_handled = now.at;
        if late < self.settings.timing.loop_late {
            return;
        }
        self.detector.on_late(late, now.at);
        if late >= self.settings.timing.freeze {
            let text = format!(
                "this node stood still for {gap}; it asks its peers before it takes anything over"
            );
            self.out.push(Effect::Notice(Notice::Warning { text }));
            self.settle_again(now);
        }
    }

    /// Tells when takeovers are held back, and why, and when they are not any more.
    pub(crate) fn notice_holding_back(&mut self, now: Now) {
        let held_back = if self.detector.holds_back(now.at) {
            let at_most = self.settings.timing.self_suspect_hold;
            Some(("it cannot reach most of the others and doubts itself".to_owned(), at_most))
        } else if self.settling.on() {
            let reason = "it asks its peers what they run before it takes anything over";
            Some((reason.to_owned(), self.settings.settle))
        } else if self.view.losses.any(now.at) {
            let members = self.view.members.quorum().1;
            let spread = self.view.losses.brake(members, now.at);
            spread.map(|spread| (braked(members, spread), BRAKE_WINDOW))
        } else {
            None
        };
        let reason = held_back.as_ref().map(|(reason, _)| reason);
        if reason == self.held_back.as_ref() {
            return;
        }
        let before = std::mem::replace(&mut self.held_back, reason.cloned());
        let on = held_back.is_some();
        let (reason, at_most) =
            held_back.unwrap_or_else(|| (before.unwrap_or_default(), Millis::ZERO));
        self.out.push(Effect::Notice(Notice::HoldingBack { on, reason, at_most }));
        self.look_at_all();
    }

    pub(crate) fn probe(&mut self, now: Now) {
        let actions = self.detector.tick(&mut self.view.jury, now.at, &mut self.rng);
        for action in actions {
            self.probe_action(action);
        }
        if let Some(report) = self.detector.take_changed_report() {
            self.publish_report(&report);
        }
        if self.detector.refute_needed() {
            self.raise_incarnation(self.facts.incarnation());
        }
    }

    /// Asks for a new incarnation above this one, once until it has come: each costs a write.
    pub(crate) fn raise_incarnation(&mut self, above: Incarnation) {
        if !std::mem::replace(&mut self.raising, true) {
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

    /// Turns member states that changed into work.
    pub(crate) fn judge(&mut self, now: Now) {
        let Some(turns) = self.view.judge(now) else { return };
        if !turns.is_empty() {
            self.issuing.stale = true;
            self.doubt_records(now);
        }
        for turn in turns {
            if turn.from == MemberState::Down && turn.to.holds_claims() && turn.id != self.me {
                self.returned.insert(turn.id, now.at + self.settings.settle);
                self.ask_for_facts(turn.id);
            }
            self.out.push(Effect::Notice(Notice::Member {
                id: turn.id,
                name: turn.name,
                from: Some(turn.from),
                to: turn.to,
                reason: turn.reason,
            }));
        }
        // Room that opened or closed concerns what is pending, and global services everywhere.
        self.look_at_all();
        self.settle_unconfirmed(now);
    }

    /// Members, addresses or settings changed: everything that is derived from them is made anew.
    pub(crate) fn members_changed(&mut self, now: Now) {
        if self.view.is_shared() {
            return;
        }
        self.issuing.stale = true;
        self.view.seat_jury();
        self.detector.follow(&mut self.view.jury);
        self.forget_clocks();
        let peers: BTreeMap<NodeId, SocketAddr> = self
            .view
            .members
            .iter()
            .filter(|(id, k)| *id != self.me && k.belongs())
            .filter_map(|(id, k)| Some((id, k.addr()?)))
            .collect();
        self.out.push(Effect::Peers(peers));
        let refused: Vec<NodeId> = self
            .view
            .members
            .iter()
            .filter(|(_, k)| {
                k.admission
                    .as_ref()
                    .is_some_and(|a| a.state == crate::view::members::Admission::Removed)
            })
            .map(|(id, _)| id)
            .collect();
        self.out.push(Effect::Refuse(refused));
        self.tell_entry();
        self.judge(now);
    }
}
