//! The errands that nodes run to the certificate authority, as the daemon runs them: one at a time, and what came of it
//! is a command to the core.

use std::sync::Arc;

use node::io::certificates::Certificates;
use node::io::command::Command;
use node::io::{CommandId, Input};

use super::{Event, World};
use crate::engine::Boot;
use crate::host::WALL_ORIGIN_MS;
use crate::links::HostIx;
use crate::time::Span;

/// The number of such a command; operators never come so far.
pub(super) const OWN: CommandId = CommandId(u64::MAX);
/// An errand that the core still wants after it was told what came of it, so long ago, is run again.
const AGAIN: Span = Span::secs(60);

impl World {
    pub(super) fn hand_certificates(&mut self, ix: HostIx, latest: Arc<Certificates>) {
        if let Some(process) = self.hosts[ix.i()].process.as_mut() {
            process.certificates = latest;
            self.send_errand(ix);
        }
    }

    fn send_errand(&mut self, ix: HostIx) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        if process.errand.is_some() {
            return;
        }
        let wanted = process.certificates.errand.clone();
        let wanted = wanted.filter(|errand| process.ran.as_ref() != Some(errand));
        if wanted.is_some() {
            process.errand = wanted;
            let boot = process.boot;
            let after = self.authority.takes();
            self.later(after, Event::Errand { host: ix, boot });
        }
    }

    /// The authority hears what a node wants. The node's name leads to any host that takes requests.
    pub(super) fn errand(&mut self, ix: HostIx, boot: Boot) {
        let process = self.hosts[ix.i()].process.as_ref().filter(|process| process.boot == boot);
        let Some(errand) = process.and_then(|process| process.errand.clone()) else { return };
        let asked: Vec<_> = self.hosts.iter().filter(|host| host.acts()).collect();
        let asked = self.authority.chance.pick(&asked).and_then(|host| host.process.as_ref());
        let known = asked.map(|process| Arc::clone(&process.certificates)).unwrap_or_default();
        let wall = membership::time::Wall(WALL_ORIGIN_MS + self.now.0 / 1_000);
        let news = self.authority.respond(self.now, wall, ix, &errand, &known.answers);
        self.trace.note(self.now, true, format_args!("{ix} {errand:?}: {news:?}"));
        self.feed(ix, Input::Command { id: OWN, command: Command::Certificate(news) });
    }

    /// The core has heard what came of it.
    pub(super) fn errand_heard(&mut self, ix: HostIx) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        process.ran = process.errand.take();
        let boot = process.boot;
        self.later(AGAIN, Event::ErrandAgain { host: ix, boot });
        self.send_errand(ix);
    }

    pub(super) fn errand_again(&mut self, ix: HostIx, boot: Boot) {
        let process = self.hosts[ix.i()].process.as_mut().filter(|process| process.boot == boot);
        if let Some(process) = process {
            process.ran = None;
            self.send_errand(ix);
        }
    }
}
