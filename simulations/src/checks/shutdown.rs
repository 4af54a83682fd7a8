//! Orderly ends lose nothing.
//!
//! When a host goes down after a handover, everything that it wrote is on a standby host too, if there was one that stayed healthy.
//! And a task that was stopped by its engine or host is never taken for one that has done its work.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use node::slot::{Place, TemplateId};

use super::{Check, Found, Truth};
use crate::engine::Became;
use crate::links::HostIx;
use crate::seen::{Data, Seen};
use crate::time::{At, Span};
use crate::world::tell::ShortTask;

/// A host that has received changes within this time before the shutdown is a standby.
const FOLLOWS: Span = Span::secs(10);
/// Hosts that were healthy and connected for so long hold each other for alive.
const HEALTHY: Span = Span::secs(30);

#[derive(Debug, Default)]
pub(super) struct Shutdowns {
    began: BTreeMap<HostIx, At>,
    /// The host that wrote each volume last.
    writers: BTreeMap<String, HostIx>,
    /// When each host last received changes of a volume.
    received: BTreeMap<(HostIx, String), At>,
    /// When something was last wrong with each host.
    troubled: BTreeMap<HostIx, At>,
    ill: BTreeSet<(HostIx, &'static str)>,
    /// Since when two hosts have been connected without loss.
    together: BTreeMap<(HostIx, HostIx), At>,
    lossy: BTreeSet<(HostIx, HostIx)>,
    interrupted: BTreeSet<TaskId>,
    /// The slots whose work was done by a task that ended by itself.
    completed: BTreeSet<(Place, Option<TemplateId>)>,
}

impl Shutdowns {
    fn note(&mut self, at: At, host: HostIx, part: &'static str, well: bool) {
        self.troubled.insert(host, at);
        if well {
            self.ill.remove(&(host, part));
        } else {
            self.ill.insert((host, part));
        }
    }

    fn was_healthy(&self, (writer, standby): (HostIx, HostIx), began: At) -> bool {
        let long_ago = |at: &At| began.since(*at) > HEALTHY && *at < began;
        let well = |host: HostIx| {
            !self.ill.iter().any(|(other, _)| *other == host)
                && self.troubled.get(&host).is_none_or(long_ago)
        };
        let pair = (writer.min(standby), writer.max(standby));
        let lossless = !self
            .lossy
            .iter()
            .any(|(a, b)| [*a, *b].iter().any(|it| [writer, standby].contains(it)));
        well(writer) && well(standby) && lossless && self.together.get(&pair).is_some_and(long_ago)
    }

    fn ended(&mut self, at: At, host: HostIx, truth: &Truth, found: &mut Found) {
        let Some(began) = self.began.remove(&host).filter(|_| !truth.any_clone(at)) else { return };
        let entries = &truth.entries;
        for (volume, _) in self.writers.iter().filter(|(_, writer)| **writer == host) {
            let Some(newest) = entries.last.get(&(host, volume.clone())) else { continue };
            let mut others =
                entries.last.iter().filter(|((other, of), _)| *other != host && of == volume);
            let is_copied = others.any(|(_, last)| entries.beyond(*newest, *last).is_some());
            let standby = self.received.iter().find(|((other, of), when)| {
                of == volume
                    && *other != host
                    && began.since(**when) <= FOLLOWS
                    && self.was_healthy((host, *other), began)
            });
            if let Some(((standby, _), _)) = standby.filter(|_| !is_copied) {
                let text = format!(
                    "{host} shuts down with the only copy of entry {newest} of {volume}, which {standby} could have had"
                );
                found.push(at, "shutdown", text);
            }
        }
    }
}

impl Check for Shutdowns {
    fn see(&mut self, at: At, seen: &Seen, truth: &Truth, found: &mut Found) {
        match seen {
            Seen::ShutdownBegan { host } => drop(self.began.insert(*host, at)),
            Seen::ShutdownEnded { host } => self.ended(at, *host, truth, found),
            Seen::Engine { host, well } => self.note(at, *host, "engine", *well),
            Seen::Strained { host, strained } => self.note(at, *host, "loop", !strained),
            Seen::Lossy(links) => {
                for (a, b) in std::mem::take(&mut self.lossy) {
                    self.troubled.extend([(a, at), (b, at)]);
                }
                self.lossy = links.iter().map(|(a, b, _)| (*a, *b)).collect();
            }
            Seen::Parts(parts)
                if !self.writers.is_empty() || parts.iter().flatten().count() < 100 =>
            {
                let pairs = parts.iter().flat_map(|part| {
                    part.iter().flat_map(|a| part.iter().filter(move |b| a < b).map(|b| (*a, *b)))
                });
                let since = |pair| (pair, self.together.get(&pair).copied().unwrap_or(at));
                self.together = pairs.map(since).collect();
            }
            Seen::Volume { host, volume, what: Data::Wrote { .. } } => {
                self.writers.insert(volume.clone(), *host);
            }
            Seen::Volume { host, volume, what: Data::Became { .. } } => {
                self.received.insert((*host, volume.clone()), at);
            }
            Seen::Container { task, what: Became::Interrupted, .. } => {
                self.interrupted.insert(*task);
            }
            Seen::Completed { task, .. } if !self.interrupted.contains(task) => {
                self.completed.extend(truth.tasks.get(task).map(|it| (it.place, it.template)));
            }
            // Unless another task has done the slot's work, which is then not run again.
            Seen::Completed { host, task }
                if truth
                    .tasks
                    .get(task)
                    .is_none_or(|it| !self.completed.contains(&(it.place, it.template))) =>
            {
                self.interrupted.remove(task);
                let text = format!(
                    "{host} takes {} for complete, which its engine stopped",
                    ShortTask(*task)
                );
                found.push(at, "interrupted", text);
            }
            _ => {}
        }
    }
}
