//! What was removed stays removed: once faults are over and news has travelled, nothing of a removed
//! service is started any more, and at the end nothing of it runs.
//!
//! Nor does the removal itself start anything: while nothing is wrong, nobody takes a slot that another one has let go of for
//! it.
//!
//! With two exceptions, both of promise 2. A removal that lost against a concurrent edit brings the
//! service back, if it is kept and shown as a conflict wherever it lost. And a removal that is on no
//! surviving disk any more, neither as what stands nor as a conflict, is known to nobody.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::record::{Key, Kind};
use node::slot::{Epoch, Place};

use super::{Check, Found, Truth};
use crate::links::HostIx;
use crate::seen::{RecordName, Seen};
use crate::time::{At, Span};
use crate::world::tell::ShortPlace;

const NEWS: Span = Span::secs(30);

#[derive(Debug, Default)]
pub(super) struct Removed {
    /// With the tombstone.
    removed: BTreeMap<ServiceId, RecordName>,
    /// Slots that a host stopped because it did not know of their service any more.
    let_go: BTreeMap<Place, (HostIx, At)>,
    /// When a node decided to run a slot.
    decided: BTreeMap<(HostIx, Place), (Epoch, At)>,
    /// Starts of what another host had just let go of. They are for a removal if one is acknowledged: a host may also have
    /// forgotten a service with its disk.
    suspects: Vec<(At, ServiceId, String)>,
}

fn key_of(service: ServiceId) -> Key {
    Key { kind: Kind::Service, id: service.0 }
}

/// Whether a disk knows of the removal: a tombstone at least as late stands there, or it lost to what
/// stands there and is kept.
fn known_on(truth: &Truth, host: HostIx, tombstone: &RecordName) -> bool {
    let (key, stamp, writer) = *tombstone;
    let standing = truth.disks.get(&host).and_then(|disk| disk.get(&key));
    standing.is_some_and(|(now, by)| {
        (*now, *by) >= (stamp, writer) && truth.tombstones.contains(&(key, *now, *by))
    }) || lost_on(truth, host, tombstone)
}

fn lost_on(truth: &Truth, host: HostIx, tombstone: &RecordName) -> bool {
    truth.lost_edits.get(&host).is_some_and(|kept| kept.contains(tombstone))
}

impl Removed {
    /// Who let go of a slot for its service's removal before this host decided to run it, and when that was. The decision counts, and
    /// not the start: what was taken while something was wrong is started anew for an update an hour later.
    fn taken_from(&self, host: HostIx, place: Place, epoch: Epoch) -> Option<(HostIx, At)> {
        let (other, when) = self.let_go.get(&place).copied()?;
        let (of, decided) = self.decided.get(&(host, place)).copied()?;
        let soon = decided > when && decided.since(when) <= NEWS;
        (other != host && of == epoch && soon).then_some((other, decided))
    }

    /// The host ought to know that the service is gone for good.
    fn forbids(&self, truth: &Truth, host: HostIx, service: ServiceId) -> bool {
        self.removed.get(&service).is_some_and(|tombstone| !lost_on(truth, host, tombstone))
    }
}

impl Check for Removed {
    fn see(&mut self, at: At, seen: &Seen, truth: &Truth, found: &mut Found) {
        match seen {
            Seen::Removed { service } => {
                let key = key_of(*service);
                let written = truth.tombstones.iter().filter(|(of, ..)| *of == key);
                let never = (key, Default::default(), membership::id::NodeId(0));
                self.removed.insert(*service, written.max().copied().unwrap_or(never));
                for (when, of, text) in std::mem::take(&mut self.suspects) {
                    if of == *service && at.since(when) <= NEWS {
                        found.push(when, "removed", text);
                    } else if at.since(when) <= NEWS {
                        self.suspects.push((when, of, text));
                    }
                }
            }
            // With the last disk that knew of it, nobody can.
            Seen::DiskLost { .. } => self.removed.retain(|_, tombstone| {
                truth.disks.keys().any(|host| known_on(truth, *host, tombstone))
            }),
            Seen::Claim { host, place, epoch, .. } => {
                let decided = self.decided.entry((*host, *place)).or_insert((*epoch, at));
                if decided.0 != *epoch {
                    *decided = (*epoch, at);
                }
            }
            Seen::Stop { host, place, view: None, .. } => {
                self.let_go.insert(*place, (*host, at));
            }
            Seen::Start { host, place, epoch, .. }
                if self.taken_from(*host, *place, *epoch).is_some_and(|(other, decided)| {
                    decided.since(truth.disturbed.max(truth.parts_since)) > NEWS
                        && truth.part.get(&other) == truth.part.get(host)
                        // Of two hosts with one key the one is taken to have heard what the other has.
                        && !truth.has_clone(at, *host)
                }) =>
            {
                let text = format!(
                    "{host} starts {}, which was let go of because its service is removed",
                    ShortPlace(*place)
                );
                if self.forbids(truth, *host, place.service) {
                    found.push(at, "removed", text);
                } else if !self.removed.contains_key(&place.service) {
                    self.suspects.push((at, place.service, text));
                }
            }
            Seen::Start { host, place, .. }
                if self.forbids(truth, *host, place.service)
                    && truth.healed.is_some_and(|healed| at.since(healed) > NEWS) =>
            {
                let text = format!("{host} starts {} of a removed service", ShortPlace(*place));
                found.push(at, "removed", text);
            }
            _ => {}
        }
    }

    fn end(&mut self, at: At, truth: &Truth, found: &mut Found) {
        let left = truth
            .tasks
            .values()
            .filter(|task| task.running && self.forbids(truth, task.host, task.place.service));
        for task in left {
            found.push(
                at,
                "removed",
                format!("{} still runs {:?} of a removed service", task.host, task.place),
            );
        }
    }
}
