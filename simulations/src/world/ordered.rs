//! The operator's program that orders hosts, and the cloud behind it: a machine that is ordered comes after a while, and joins;
//! one that may go is deleted at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use node::io::command::Command;
use node::io::hosts::{Called, LABEL, Lists, Question};
use node::io::{CommandId, Input};

use super::{Event, World};
use crate::engine::Boot;
use crate::links::HostIx;
use crate::seen::Seen;
use crate::time::Span;

/// The number of the command in which a node hears what came of a call.
pub(super) const CALLED: CommandId = CommandId(u64::MAX - 1);
/// How long a call takes, and after how long the next one comes if nothing changes.
const CALL: (Span, Span) = (Span::ms(200), Span::secs(2));
const AGAIN: Span = Span::secs(300);
/// How long a cloud takes for a machine, from the order to a booted one.
const COMES: (Span, Span) = (Span::secs(60), Span::secs(180));
/// Foresight beside the loop.
const THINKS: Span = Span::ms(20);

/// The machines, by the names under which they were ordered.
#[derive(Debug, Default)]
pub(super) struct Cloud {
    names: BTreeMap<String, HostIx>,
    deleted: BTreeSet<String>,
}

impl World {
    pub(super) fn hand_hosts(&mut self, ix: HostIx, lists: Option<Arc<Lists>>) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        process.hosts = lists;
        let (boot, wanted) = (process.boot, process.hosts.is_some());
        if wanted {
            let after = self.chances.hosts.span(CALL.0, CALL.1);
            self.later(after, Event::CallForHosts { host: ix, boot });
        }
    }

    /// The program runs to its end.
    pub(super) fn call_for_hosts(&mut self, ix: HostIx, boot: Boot) {
        let process = self.hosts[ix.i()].process.as_ref().filter(|process| process.boot == boot);
        let Some(lists) = process.and_then(|process| process.hosts.clone()) else { return };
        for name in &lists.exist {
            if !self.cloud.names.contains_key(name) {
                self.order(name);
            }
        }
        for name in &lists.gone {
            if self.cloud.deleted.insert(name.clone())
                && let Some(machine) = self.cloud.names.get(name).copied()
            {
                self.delete(machine);
            }
        }
        let called = Called { lists: (*lists).clone(), trouble: None };
        self.feed(ix, Input::Command { id: CALLED, command: Command::HostsCalled(called) });
        self.later(AGAIN, Event::CallForHosts { host: ix, boot });
    }

    fn order(&mut self, name: &str) {
        let taken: BTreeSet<HostIx> = self.cloud.names.values().copied().collect();
        let free = self.hosts.iter().find(|host| host.spare && !taken.contains(&host.ix));
        let Some(machine) = free.map(|host| host.ix) else { return };
        let label = self.hosts.iter().find_map(|host| host.spec.labels.get(LABEL));
        let most = label.and_then(|range| range.split_once("..")?.1.parse().ok());
        let there = self.hosts.iter().filter(|host| host.powered && !host.outsider).count();
        let awaited = |host: &&HostIx| {
            let host = &self.hosts[host.i()];
            host.spare && !host.left
        };
        let coming = taken.iter().filter(awaited).count();
        self.seen.push(Seen::HostOrdered {
            there: there + coming + 1,
            most: most.unwrap_or(usize::MAX),
        });
        self.trace.note(self.now, true, format_args!("{machine} is ordered as {name}"));
        self.hosts[machine.i()].spec.name = name.to_owned();
        self.cloud.names.insert(name.to_owned(), machine);
        let after = self.chances.hosts.span(COMES.0, COMES.1);
        self.later(after, Event::HostComes { host: machine });
    }

    pub(super) fn host_comes(&mut self, ix: HostIx) {
        let deleted = |name: &String| self.cloud.deleted.contains(name);
        if !deleted(&self.hosts[ix.i()].spec.name) {
            self.join(ix);
        }
    }

    fn delete(&mut self, ix: HostIx) {
        let runs = self.hosts[ix.i()].ready();
        self.seen.push(Seen::HostDeleted { host: ix, runs });
        self.power_off(ix);
        // It is no part of the world any more.
        (self.hosts[ix.i()].left, self.hosts[ix.i()].spare) = (true, true);
    }

    pub(super) fn look_for_room(&mut self, ix: HostIx, question: &Question) {
        let Some(process) = self.hosts[ix.i()].process.as_ref() else { return };
        let (boot, room) = (process.boot, process.core.snapshot().room(question));
        let input = Box::new(Input::Room(room));
        self.later(THINKS, Event::Input { host: ix, boot, input });
    }
}
