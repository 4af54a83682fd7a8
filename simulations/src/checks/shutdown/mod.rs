//! A graceful shutdown loses no writes.
//!
//! The rule: when a volume's writer powers off, another host has the final entry, provided that a standby was available.
//!
//! - The *writer* is the host whose task wrote last, until an operator takes the data from it.
//! - The *final entry* is the writer's last one, apart from edits by other programs after the handover.
//! - A standby is *available* if it was replicating when the shutdown began, and both hosts stayed healthy.
//!
//! The check also fires if an operator overwrites the standby's copy between its last inspection and the power-off,
//! which the writer cannot know of. The data is then still on the writer's disk, and the service waits for that host.

mod health;

use std::collections::BTreeMap;

use self::health::Health;
use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::models::volumes::Entry;
use crate::world::observation::{Observation, VolumeChange};

/// A standby that has received changes within this time before a shutdown is replicating.
const STANDBY_WINDOW: Span = Span::secs(10);
/// From this size, a cluster's pairs of hosts are tracked only once a volume has been written, because that is slow.
const LARGE_CLUSTER: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Shutdowns {
    began: BTreeMap<HostIx, At>,
    writers: BTreeMap<String, Writer>,
    standbys: BTreeMap<String, BTreeMap<HostIx, Standby>>,
    health: Health,
}

#[derive(Debug)]
struct Writer {
    host: HostIx,
    /// The latest write or edit on the host.
    latest: Entry,
    /// The latest entry at the handover: when another host began a term, or had everything during the shutdown. No node
    /// can prevent an edit after that, which stays on its host.
    handed_over: Option<Entry>,
}

#[derive(Debug)]
struct Standby {
    received: At,
    ended: Option<At>,
}

impl Standby {
    fn was_replicating(&self, began: At) -> bool {
        began.since(self.received) <= STANDBY_WINDOW
            && self.ended.is_none_or(|ended| ended >= began)
    }
}

/// Whether a host other than `host` has the entry.
fn is_copied(truth: &GroundTruth, host: HostIx, volume: &str, entry: Entry) -> bool {
    let entries = &truth.entries;
    let mut others = entries.last.iter().filter(|((other, of), _)| *other != host && of == volume);
    others.any(|(_, last)| entries.beyond(entry, *last).is_some())
}

/// The simulator's databases have a volume for their data, and may have one for their log.
fn bundle_of(volume: &str) -> &str {
    volume.trim_end_matches("-log")
}

impl Shutdowns {
    /// Applies the rule to the volumes of a host that powers off.
    fn judge(&mut self, at: At, host: HostIx, truth: &GroundTruth, findings: &mut Findings) {
        let Some(began) = self.began.remove(&host) else { return };
        for (volume, writer) in self.writers.iter().filter(|(_, writer)| writer.host == host) {
            let last = truth.entries.last.get(&(host, volume.clone())).copied();
            let Some(last) = last.filter(|last| !truth.entries.is_removed(*last)) else { continue };
            let final_entry = writer.handed_over.map_or(last, |entry| entry.min(last));
            let is_safe =
                [final_entry, last].into_iter().any(|entry| is_copied(truth, host, volume, entry));

            let available =
                self.standbys.get(volume).into_iter().flatten().find(|(other, standby)| {
                    **other != host
                        && standby.was_replicating(began)
                        && self.health.was_steady(host, **other, began)
                        && !truth.has_clone(at, host)
                        && !truth.has_clone(at, **other)
                });
            findings.applies(Invariant::GracefulShutdown, available.is_some());
            if let Some((standby, _)) = available
                && !is_safe
            {
                let text = format!(
                    "{host} shuts down with the only copy of entry {final_entry} of {volume}, which {standby} could have received"
                );
                findings.push(at, Invariant::GracefulShutdown, text);
            }
        }
    }

    fn track_writer(
        &mut self,
        host: HostIx,
        volume: &str,
        change: &VolumeChange,
        truth: &GroundTruth,
    ) {
        let is_shutting_down = self.began.contains_key(&host);
        match (change, self.writers.get_mut(volume)) {
            // The member of a group waits for its host, so it loses nothing by staying there.
            (VolumeChange::Wrote { task, .. }, _) if truth.is_member(*task) => {
                _ = self.writers.remove(volume)
            }
            (VolumeChange::Wrote { entry, .. }, _) => {
                self.writers
                    .insert(volume.to_owned(), Writer { host, latest: *entry, handed_over: None });
            }
            (VolumeChange::Edited { entry, .. }, Some(writer)) if writer.host == host => {
                if is_shutting_down && is_copied(truth, host, volume, writer.latest) {
                    writer.handed_over = Some(writer.latest);
                }
                writer.latest = *entry;
            }
            (VolumeChange::TermBegins { .. }, Some(writer)) if writer.host != host => {
                let last = truth.entries.last.get(&(writer.host, volume.to_owned()));
                writer.handed_over = writer.handed_over.or(last.copied());
            }
            (VolumeChange::TakenOver, _) => _ = self.writers.remove(volume),
            // A bundle is sent as a whole, so the rest of it cannot be handed over either.
            (VolumeChange::Deleted, _) if is_shutting_down => {
                self.writers.retain(|name, writer| {
                    writer.host != host || bundle_of(name) != bundle_of(volume)
                });
            }
            _ => {}
        }
    }

    fn track_standbys(&mut self, at: At, host: HostIx, volume: &str, change: &VolumeChange) {
        match change {
            VolumeChange::Received => {
                let standbys = self.standbys.entry(volume.to_owned()).or_default();
                standbys.insert(host, Standby { received: at, ended: None });
            }
            VolumeChange::StandbyEnded => {
                if let Some(standby) =
                    self.standbys.get_mut(volume).and_then(|all| all.get_mut(&host))
                {
                    standby.ended.get_or_insert(at);
                }
            }
            // They follow the new writer.
            VolumeChange::TakenOver => _ = self.standbys.remove(volume),
            _ => {}
        }
    }
}

impl Check for Shutdowns {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::ShutdownBegan { host } => _ = self.began.insert(*host, at),
            Observation::ShutdownEnded { host } => self.judge(at, *host, truth, findings),
            Observation::Volume { host, volume, change } => {
                self.track_writer(*host, volume, change, truth);
                self.track_standbys(at, *host, volume, change);
            }
            Observation::Partitions(parts)
                if self.writers.is_empty() && parts.iter().flatten().count() >= LARGE_CLUSTER => {}
            _ => self.health.observe(at, observation),
        }
    }
}
