//! Liveness of replicated volumes: after healing, each has one writer, its copies are in sync, and all conflict copies
//! are listed.

use membership::id::{NodeId, ServiceId};
use membership::record::Kind;
use serde::Deserialize;
use shoal_core::desired::writer_terms::WriterTerm;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::Mode;

use super::Run;
use super::eligible::parsed;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::volumes::VolumeMark;
use crate::world::host::Host;
use crate::world::observation::Observation;

/// How long copies may take to catch up once writes have stopped: enough to build a new copy and record it.
const SYNC_TIMEOUT: Span = Span::secs(120);
/// A former writer waits a minute to become a standby before it makes a conflict copy of a large volume.
const REUSE_WAIT: Span = Span::secs(75);

/// Rebalancing waits two minutes before a move, and may first have to build a standby copy.
const MOVE_PAUSE: Span = Span::secs(150);
const MAX_MOVES: usize = 6;

/// How long the `shutdown` check requires hosts to have been healthy.
const CALM_BEFORE_REBOOT: Span = Span::secs(31);
/// Longer than the timeout of a shutdown.
const REBOOT_TIMEOUT: Span = Span::secs(400);

/// The record that keeps the old host of a replaced member from overwriting the writer term.
#[derive(Deserialize)]
struct Generation {
    latest_term: WriterTerm,
}

impl Run {
    /// Reboots the writer of a volume in a healthy cluster. Few of the random shutdowns hit one.
    pub fn reboot_a_writer(&mut self) {
        if self.writer_terms().next().is_none() {
            return;
        }
        self.pass(CALM_BEFORE_REBOOT);
        let writer = self.writer_terms().filter(|term| !term.removed).find_map(|term| {
            self.world.active_hosts().find(|host| host.id == term.writer).map(|host| host.ix)
        });
        let Some(writer) = writer else { return };
        if !self.world.shut_down(writer, Span::secs(10)) {
            return;
        }
        self.note(Observation::Disturbed);
        // A host that does not come back fails the liveness checks.
        self.run_until(REBOOT_TIMEOUT, |run| !run.world.hosts[writer.i()].powered);
        self.run_until(REBOOT_TIMEOUT, |run| run.world.hosts[writer.i()].process.is_some());
    }

    /// The writer terms, as stored on the first active host.
    fn writer_terms(&self) -> impl Iterator<Item = WriterTerm> {
        let host = self.world.hosts.iter().find(|host| host.is_active());
        let records = host.into_iter().flat_map(|host| host.disk.content().records.values());
        let bodies = records
            .filter(|record| record.key.kind == Kind::Volume)
            .filter_map(|record| record.body.as_deref());
        let generations =
            bodies.clone().filter_map(|body| serde_json::from_slice::<Generation>(body).ok());
        let generations = Vec::from_iter(generations.map(|generation| generation.latest_term));
        bodies.filter_map(move |body| {
            let term: WriterTerm = serde_json::from_slice(body).ok()?;
            let later = generations
                .iter()
                .filter(|later| later.volume == term.volume && later.generation > term.generation);
            Some(later.max_by_key(|later| later.generation).cloned().unwrap_or(term))
        })
    }

    pub(super) fn writer_term(&self, volume: &str) -> Option<WriterTerm> {
        self.writer_terms().find(|term| term.volume == volume)
    }

    /// Checks that a volume without a task has a writer to maintain its copies, unless no standby has its data.
    fn check_idle_volume(&self, term: &WriterTerm) -> Result<(), String> {
        let hosts = || self.world.active_hosts();
        let has_copy = |host: &&Host| {
            term.bundle.iter().chain([&term.volume]).all(|name| {
                let is_recorded = |recorded: WriterTerm| {
                    recorded.epoch == term.epoch && recorded.in_sync.contains(&host.id)
                };
                let copy = host.volumes.local.get(name);
                self.writer_term(name).is_some_and(is_recorded)
                    && copy.is_some_and(|copy| copy.seal == Some(copy.fingerprint))
            })
        };
        match hosts().find(has_copy) {
            Some(host)
                if !term.removed && self.world.hosts.iter().all(|host| host.id != term.writer) =>
            {
                Err(format!(
                    "the writer of {} is gone, and {} has not succeeded it",
                    term.volume, host.ix
                ))
            }
            _ => Ok(()),
        }
    }

    /// Whether every disk with this slot's data is lost, so that the slot unavoidably waits forever.
    pub(super) fn waits_for_data(&self, spec: &str, slot_id: SlotId) -> bool {
        let has_lost_data = |spec: &str| self.has_lost_data(spec, slot_id);
        has_lost_data(spec) || self.specs_bundled_with(spec).iter().any(|spec| has_lost_data(spec))
    }

    fn has_lost_data(&self, spec: &str, slot_id: SlotId) -> bool {
        let Slot::Index(slot) = slot_id.slot else { return false };
        let replicated = parsed(spec).and_then(|spec| spec.replication);
        let never_fails_over =
            replicated.as_ref().is_some_and(|replicated| replicated.policy.never_fails_over);
        let volumes =
            replicated.and_then(|replicated| replicated.volumes(slot).ok()).unwrap_or_default();
        // Some of a bundle's records may have been lost with their disks.
        let Some(writer_term) = volumes.iter().find_map(|volume| self.writer_term(volume)) else {
            return false;
        };
        let is_candidate = |host: &&Host| !never_fails_over || host.id == writer_term.writer;
        let hosts = || self.world.active_hosts().filter(is_candidate);
        let may_take =
            |host: &Host| writer_term.writer == host.id || writer_term.in_sync.contains(&host.id);
        // A member's latest term may have been written by a clone of its host, whose disk is gone.
        let was_cloned =
            never_fails_over && self.checks.truth.cloned.contains_key(&writer_term.writer);
        let oldest_usable = if was_cloned { writer_term.epoch } else { 0 };
        // An operator may have deleted or changed all of it.
        let has = |host: &Host| {
            host.volumes.local.get(&writer_term.volume).is_some_and(|volume| {
                let wrote = writer_term.writer == host.id
                    && matches!(volume.mark, Some(VolumeMark::Written { epoch }) if epoch >= oldest_usable);
                wrote || volume.seal == Some(volume.fingerprint)
            })
        };
        !hosts().any(may_take) || !hosts().any(has)
    }

    /// Whether the service's predeploy job cannot run, because every disk with the data to migrate is lost.
    pub(super) fn migration_waits_for_data(&self, service: ServiceId) -> bool {
        let slot_id = SlotId { service, slot: Slot::Index(1) };
        self.services()
            .iter()
            .any(|view| view.id == service && self.waits_for_data(&view.spec.to_string(), slot_id))
    }

    /// Checks that every replicated volume has its copies and that they are in sync.
    fn check_copies_in_sync(&self) -> Result<(), String> {
        let (assets, networks) = (self.agreed_assets()?, self.agreed_networks()?);
        let mut used = Vec::new();
        for (service, (desired, mode, text)) in self.agreed()? {
            let Some(replicated) = parsed(&text).and_then(|spec| spec.replication) else {
                continue;
            };
            if mode != Mode::Replicated {
                continue;
            }
            let cannot_start =
                Self::waits_for_files(&text, &assets) || Self::waits_for_networks(&text, &networks);
            for slot in self.slots_of(service, desired) {
                let slot_id = SlotId { service, slot: Slot::Index(slot) };
                used.extend(replicated.volumes(slot).unwrap_or_default());
                // A service that has not joined its bundle yet runs even if the bundle's data is lost.
                let is_blocked = (cannot_start || self.waits_for_data(&text, slot_id))
                    && self.checks.truth.holders(slot_id).is_empty();
                if !is_blocked && !self.has_lost_data(&text, slot_id) {
                    for volume in replicated.volumes(slot).map_err(|error| error.to_string())? {
                        self.check_volume_copies(
                            &volume,
                            replicated.copies,
                            &self.eligible(&text).nodes,
                        )?;
                    }
                }
            }
        }
        let mut idle = self.writer_terms().filter(|term| !used.contains(&term.volume));
        idle.try_for_each(|term| self.check_idle_volume(&term))
    }

    fn check_volume_copies(
        &self,
        volume: &str,
        copies: u32,
        eligible: &[NodeId],
    ) -> Result<(), String> {
        let hosts = || self.world.active_hosts();
        let writes = |host: &&Host| {
            let mut running = host.engine.running();
            running.any(|container| container.volumes.iter().any(|mounted| mounted == volume))
        };
        let writers: Vec<&Host> = hosts().filter(writes).collect();
        let [writer] = writers[..] else {
            let all: Vec<_> = writers.iter().map(|host| host.ix).collect();
            return Err(format!("{volume} is written on {all:?}"));
        };
        let writer_term =
            self.writer_term(volume).ok_or_else(|| format!("{volume} has no writer term"))?;
        let original = writer.volumes.local.get(volume).map(|there| there.last);
        if writer_term.writer != writer.id {
            return Err(format!(
                "{} writes {volume}, but the writer term is {writer_term:?}",
                writer.ix
            ));
        }
        let expected =
            (copies as usize).min(eligible.iter().filter(|id| **id != writer.id).count());
        // An ineligible host keeps its copy while there are too few eligible hosts.
        let on_eligible = writer_term.copies.iter().filter(|id| eligible.contains(id)).count();
        if on_eligible != expected
            || writer_term.copies.len() > copies as usize
            || writer_term.in_sync != writer_term.copies
        {
            return Err(format!("{volume} should have {expected} copies, but has {writer_term:?}"));
        }
        for host in hosts().filter(|host| writer_term.copies.contains(&host.id)) {
            let there = host.volumes.local.get(volume);
            let equal = there.is_some_and(|there| {
                Some(there.last) == original && matches!(there.mark, Some(VolumeMark::Copy(_)))
            });
            if !equal {
                let ix = host.ix;
                return Err(format!(
                    "{volume} ends with {original:?}, but the copy on {ix} is {there:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that every node lists every conflict copy.
    fn check_conflict_copies_listed(&self) -> Result<(), String> {
        let hosts = || self.world.active_hosts();
        for host in hosts() {
            let listed = host.process.iter().flat_map(|process| process.core.conflicts());
            let listed: Vec<String> = listed.map(|conflict| conflict.text).collect();
            for other in hosts() {
                let names = other.volumes.conflict_copies.iter().filter(|(_, copy)| copy.listed);
                if let Some(name) = names.map(|(name, _)| name).find(|name| {
                    !listed.iter().any(|text| text.contains(&format!("VOLUME {name}:")))
                }) {
                    return Err(format!(
                        "{} has the conflict copy {name}, but {} does not list it",
                        other.ix, host.ix
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that rebalancing terminates. It moves one database at a time, with a pause before each.
    pub(super) fn require_moves_to_end(&mut self) {
        if !self.world.writes.any
            || self
                .services()
                .iter()
                .all(|service| service.spec["Labels"]["shoal.rebalance"].is_null())
        {
            return;
        }
        let writers = |run: &Self| -> Vec<_> {
            run.world.hosts.iter().map(|host| run.world.writers(host.ix)).collect()
        };
        for _ in 0..MAX_MOVES {
            let before = writers(self);
            self.pass(MOVE_PAUSE);
            if writers(self) == before {
                return;
            }
        }
        self.checks.findings.push(self.world.now, Invariant::Quiescence, "databases keep moving");
    }

    pub(super) fn require_copies_in_sync(&mut self) {
        if !self.world.writes.any {
            return;
        }
        self.world.writes.ended = true;
        self.run_until(SYNC_TIMEOUT, |run| run.check_copies_in_sync().is_ok());
        if self.world.reuses_data {
            self.pass(REUSE_WAIT);
        }
        self.verify(Invariant::CopiesInSync, self.check_copies_in_sync());
        self.verify(Invariant::KeptData, self.check_conflict_copies_listed());
    }
}
