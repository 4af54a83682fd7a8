//! Leaving on purpose: hand over first, then say goodbye.
//!
//! A leaving node publishes that it is leaving; the others see it as draining and relieve it slot by
//! slot, each new replica ready before the old one stops. When nothing is left it writes down that it
//! has left and ends. If nobody can take what it runs, it says so and stays.

use membership::message::Message;
use membership::record::{Key, Kind};
use membership::time::{Instant, Millis, Now};

use crate::commands::{Outcome, done, refused};
use crate::desired::networks::INGRESS;
use crate::io::command::{CommandError, Refused, Reply};
use crate::io::{CommandId, Effect};
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::view::members::Admission;

/// How often a leaving node looks whether it is empty.
const LOOK_EVERY: Millis = Millis(200);

fn last_one(runs: usize) -> String {
    format!(
        "this is the last live node and it runs {runs} replicas: nobody can take them, so nothing was changed; remove the services first, or simply stop shoal"
    )
}

#[derive(Clone, Debug)]
pub(crate) struct Leave {
    command: CommandId,
    until: Instant,
    pub(crate) look_at: Instant,
    /// The goodbye is written; the process ends at this time at the latest.
    goodbye: Option<Instant>,
}

impl Node {
    pub(crate) fn begin_leave(&mut self, id: CommandId, now: Now) {
        if self.peers.is_leaving() {
            let error = CommandError::new(Refused::Conflict, "this node is leaving already");
            self.out.push(Effect::Reply { id, result: Err(error) });
            return;
        }
        let runs = self.occupied().count();
        if runs > 0 && self.view.members().other_live(self.me).next().is_none() {
            let error = CommandError::new(Refused::Invalid, last_one(runs));
            self.out.push(Effect::Reply { id, result: Err(error) });
            return;
        }
        self.peers.set_leaving(true);
        self.commands.leave = Some(Leave {
            command: id,
            until: now.at + self.settings.leave_timeout,
            look_at: now.at,
            goodbye: None,
        });
        self.publish_health(now);
        self.look_at_all();
    }

    /// Whether this node may give its cluster up and join another one: nobody and nothing else is in it, so that
    /// nothing is lost.
    ///
    /// # Errors
    /// What is there.
    pub fn may_move(&self) -> Result<(), CommandError> {
        let refuse = |kind, text: &str| Err(CommandError::new(kind, text));
        if self.view.members().iter().any(|(id, known)| id != self.me && known.belongs()) {
            let text = "this node is in a cluster with others: leave it first, with docker swarm leave --force";
            return refuse(Refused::Conflict, text);
        }
        let mut made = self.made().filter(|key| key.kind != Kind::Cluster);
        if made.next().is_some() {
            let text = "this node has services, networks, secrets or configs, which would be lost: remove them first";
            return refuse(Refused::Conflict, text);
        }
        if self.peers.is_leaving() || self.records.busy() {
            return refuse(Refused::Busy, "this node is writing a change or leaving: try again");
        }
        if !self.tasks.slots().is_empty() || !self.tasks.stopping().is_empty() {
            return refuse(
                Refused::Busy,
                "tasks are still being stopped here: try again in a moment",
            );
        }
        Ok(())
    }

    /// What somebody has made or set here, as opposed to what a node writes by itself.
    fn made(&self) -> impl Iterator<Item = Key> {
        let live = self.view.registers().iter().filter(|record| !record.is_tombstone());
        live.map(|record| record.key).filter(|key| match key.kind {
            Kind::Admission
            | Kind::NodeSettings
            | Kind::Conflict
            | Kind::Completions
            | Kind::Certificate
            | Kind::Hosts
            | Kind::Entry => false,
            // Written down with the first service that publishes a port.
            Kind::Network => key.id != INGRESS.0,
            _ => true,
        })
    }

    /// Whether nobody has used this node yet: it is alone, always was, and nothing was made or set on it. Docker's clients
    /// take such a one for a host that is in no swarm.
    pub fn is_untouched(&self) -> bool {
        self.view.members().iter().all(|(id, _)| id == self.me) && self.made().next().is_none()
    }

    /// Docker's way for a host to leave the swarm whose only member it always was: everything that was made is dropped, what runs
    /// of it stops, and the node is as if nobody had used it.
    ///
    /// # Errors
    /// There are others.
    pub(crate) fn start_over(&mut self, now: Now) -> Outcome {
        if self.view.members().iter().any(|(id, _)| id != self.me) {
            return Err(refused(Refused::Conflict, "this node is not alone: nothing was changed"));
        }
        let mut records = Vec::new();
        let settings = Key { kind: Kind::NodeSettings, id: self.me.0 };
        let of_the_node = self.view.registers().get(&settings).filter(|one| !one.is_tombstone());
        for key in self.made().chain(of_the_node.map(|_| settings)).collect::<Vec<_>>() {
            records.extend(self.draft(key.kind, key.id, None, now)?);
        }
        Ok((records, done()))
    }

    pub(crate) fn advance_leave(&mut self, now: Now) {
        let Some(leave) = &mut self.commands.leave else { return };
        if now.at < leave.look_at {
            return;
        }
        leave.look_at = now.at + LOOK_EVERY;
        let (command, until, goodbye) = (leave.command, leave.until, leave.goodbye);
        match goodbye {
            Some(at) if now.at >= at || !self.records.busy() => self.go(command),
            Some(_) => {}
            None if self.tasks.slots().is_empty() && self.tasks.stopping().is_empty() => {
                self.say_goodbye(now);
            }
            None if now.at >= until => self.stay(command, now),
            None => {}
        }
    }

    fn say_goodbye(&mut self, now: Now) {
        if let Some(record) = self.write_admission(self.me, Admission::Left, now) {
            self.records.push(Batch { records: vec![record], origin: Origin::Own });
        }
        if let Some(leave) = &mut self.commands.leave {
            leave.goodbye = Some(now.at + LOOK_EVERY * 10);
        }
    }

    fn go(&mut self, command: CommandId) {
        for peer in self.peers.connected().clone() {
            self.send(peer, Message::Leaving);
        }
        let reply = Reply::Done { warnings: Vec::new() };
        self.out.push(Effect::Reply { id: command, result: Ok(reply) });
        self.out.push(Effect::Exit);
    }

    fn stay(&mut self, command: CommandId, now: Now) {
        self.peers.set_leaving(self.commands.shutdown.is_some());
        self.commands.leave = None;
        let left = self.tasks.slots().len();
        let text = format!(
            "{left} replicas could not be handed over within {}: this node stays and goes on running them; `shoal service ps` says why no other node takes them",
            self.settings.leave_timeout
        );
        let error = CommandError::new(Refused::NotStored, text);
        self.out.push(Effect::Reply { id: command, result: Err(error) });
        self.publish_health(now);
        self.look_at_all();
    }
}
