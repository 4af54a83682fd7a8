//! Promise 3: a slot may run twice while views differ, but not for longer than it takes the two to hear
//! of each other, decide, and stop one.

use std::collections::{BTreeMap, BTreeSet};

use node::slot::Place;

use super::{Check, Found, Truth};
use crate::links::HostIx;
use crate::seen::Seen;
use crate::time::{At, Span};
use crate::world::tell::ShortPlace;

/// How long two ready holders may last in one part in which nothing has gone wrong since: detection or
/// its withdrawal (10 s), news (2 s), a stop with its grace (10 s), twice.
const BOUND: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct Twins {
    since: BTreeMap<Place, At>,
    reported: BTreeSet<Place>,
    /// Hosts whose engine does not answer: what it runs nobody can stop.
    silent: BTreeSet<HostIx>,
}

impl Check for Twins {
    fn see(&mut self, _: At, seen: &Seen, _: &Truth, _: &mut Found) {
        match seen {
            Seen::Engine { host, well: true } => _ = self.silent.remove(host),
            Seen::Engine { host, well: false } => _ = self.silent.insert(*host),
            _ => {}
        }
    }

    fn second(&mut self, at: At, truth: &Truth, found: &mut Found) {
        let doubled: BTreeSet<Place> = truth
            .ready
            .iter()
            .filter(|(_, tasks)| tasks.len() > 1)
            .map(|(place, _)| *place)
            .filter(|place| {
                let holders = truth.holders(*place);
                // Two hosts that bear one key are one node to all others: nobody can tell them apart
                // until the copy is gone.
                let mut nodes = BTreeMap::new();
                // What either says of its slots the others take back when the other one speaks, for as long as a turn.
                let apart =
                    |host: &&HostIx| !truth.has_clone(at, **host) && !self.silent.contains(*host);
                for host in holders.iter().filter(apart) {
                    if let (Some(part), Some(id)) =
                        (truth.part.get(host), truth.processes.get(host))
                    {
                        nodes.entry(*part).or_insert_with(BTreeSet::new).insert(*id);
                    }
                }
                nodes.values().any(|nodes| nodes.len() > 1)
            })
            .collect();
        self.since.retain(|place, _| doubled.contains(place));
        self.reported.retain(|place| doubled.contains(place));
        for place in doubled {
            let since = *self.since.entry(place).or_insert(at);
            let calm_since = since.max(truth.disturbed).max(truth.parts_since);
            if at.since(calm_since) > BOUND && self.reported.insert(place) {
                let hosts = truth.holders(place);
                found.push(
                    at,
                    "twins",
                    format!(
                        "{} has been ready on {hosts:?} for {}",
                        ShortPlace(place),
                        at.since(since)
                    ),
                );
            }
        }
    }
}
