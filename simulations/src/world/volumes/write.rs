//! Containers' writes to replicated volumes: one entry at start, one every second, and one at exit.

use std::collections::BTreeMap;

use membership::id::{ServiceId, TaskId};
use membership::record::{Key, Kind};
use serde_json::Value;
use shoal_model::spec::PARTITION_LABEL;

use super::keeper::Keeper;
use super::{VolumeBug, World};
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::models::volumes::{Entry, mounted};
use crate::world::observation::{Observation, VolumeChange, WritePolicy};

/// The state of all volume writes in a run.
#[derive(Debug, Default)]
pub struct Writes {
    entries: Entry,
    fingerprints: u64,
    policies: BTreeMap<ServiceId, WritePolicy>,
    pub(super) keepers: BTreeMap<HostIx, Keeper>,
    /// Some container has a replicated volume.
    pub any: bool,
    /// Writes have stopped, so replication must catch up and go idle.
    pub ended: bool,
}

impl Writes {
    pub(super) fn next_entry(&mut self) -> Entry {
        self.entries += 1;
        self.entries
    }

    /// A fingerprint that no volume has had.
    pub(super) fn next_fingerprint(&mut self) -> u64 {
        self.fingerprints += 1;
        self.fingerprints
    }
}

/// A container that writes: its volumes, its task and its service.
pub type Writer = (Vec<String>, TaskId, ServiceId);

impl World {
    /// Returns the host's writing containers, by container ID.
    pub fn writers(&self, ix: HostIx) -> BTreeMap<String, Writer> {
        if !self.writes.any {
            return BTreeMap::new();
        }
        let running = self.hosts[ix.i()].engine.running();
        let writing = running.filter(|container| !container.volumes.is_empty());
        writing
            .map(|container| {
                (
                    container.id.clone(),
                    (container.volumes.clone(), container.task, container.service),
                )
            })
            .collect()
    }

    /// Whether a running container on this host uses the volume.
    pub(super) fn is_used(&self, ix: HostIx, name: &str) -> bool {
        let mut containers = self.hosts[ix.i()].engine.containers();
        containers.any(|container| {
            container.is_running() && container.volumes.iter().any(|mounted| mounted == name)
        }) || self.has_second_writer(ix, name)
    }

    pub(super) fn has_second_writer(&self, ix: HostIx, name: &str) -> bool {
        self.hosts[ix.i()].volumes.second_writers.get(name).is_some_and(|until| self.now < *until)
    }

    /// Whether the host's node knows another service with the same replicated mount, or in the same bundle.
    pub(in crate::world) fn is_shared(&self, ix: HostIx, service: ServiceId) -> bool {
        let services = self.hosts[ix.i()].core().map(|core| core.services()).unwrap_or_default();
        let (own, others): (Vec<_>, Vec<_>) = services.iter().partition(|info| info.id == service);
        let sources = own
            .first()
            .map(|service| mounted(&service.spec.fields().task_template))
            .unwrap_or_default();
        let mut theirs =
            others.iter().flat_map(|service| mounted(&service.spec.fields().task_template));
        theirs.any(|source| sources.contains(&source))
            || sources.iter().any(|source| !self.bundled_with(ix, source).is_empty())
    }

    /// Writes an entry for each container on the host that has started or exited since `before`.
    pub(crate) fn writers_changed(&mut self, ix: HostIx, before: &BTreeMap<String, Writer>) {
        let now = self.writers(ix);
        let began = now.iter().filter(|(id, _)| !before.contains_key(*id));
        // A container that loses power cannot flush.
        let powered = self.hosts[ix.i()].powered;
        let ended = before.iter().filter(|(id, _)| powered && !now.contains_key(*id));
        // The keeper's state at the time of an exit decides whether the container could flush.
        ended.for_each(|(_, writer)| self.write_entries(ix, writer));
        if !powered {
            self.writes.keepers.remove(&ix);
        } else if now != *before {
            self.enforce_leases(ix);
        }
        began.for_each(|(_, writer)| self.write_entries(ix, writer));
    }

    /// Writes an entry for every running writer. Called once per virtual second.
    pub fn write_volumes(&mut self) {
        if !self.writes.any || self.writes.ended {
            return;
        }
        for ix in self.hosts.iter().map(|host| host.ix).collect::<Vec<_>>() {
            let writers = self.writers(ix);
            writers.values().for_each(|writer| self.write_entries(ix, writer));
            self.observe_light_load(ix);
        }
    }

    /// One entry in each volume, unless the container is frozen for an expired lease.
    fn write_entries(&mut self, ix: HostIx, (volumes, task, service): &Writer) {
        let keeper = self.writes.keepers.get(&ix);
        if !keeper.is_some_and(|keeper| keeper.prevents_writes(*task))
            || self.volume_bug == Some(VolumeBug::WritesAfterLeaseExpiry)
        {
            let policy = self.write_policy(*service);
            volumes.iter().for_each(|name| self.write_entry(ix, name, *task, policy));
        } else {
            self.note_disturbance(ix, Span::ZERO);
        }
    }

    fn write_entry(&mut self, ix: HostIx, name: &str, task: TaskId, policy: WritePolicy) {
        let entry = self.writes.next_entry();
        let fingerprint = self.writes.next_fingerprint();
        let volume = self.hosts[ix.i()].volumes.local.entry(name.to_owned()).or_default();
        if self.now >= volume.in_flight_until {
            volume.fingerprint = fingerprint;
        }
        let after = std::mem::replace(&mut volume.last, entry);
        let change = VolumeChange::Wrote { task, entry, after, policy };
        self.observations.push(Observation::Volume { host: ix, volume: name.to_owned(), change });
        self.observe_bundled_write(ix, name);
    }

    /// The policy of the service, by its label or as chosen at its creation.
    fn write_policy(&mut self, service: ServiceId) -> WritePolicy {
        if let Some(known) = self.writes.policies.get(&service) {
            return *known;
        }
        let views = Vec::from_iter(self.processes().flat_map(|process| process.core.services()));
        let Some(view) = views.iter().find(|view| view.id == service) else {
            return WritePolicy::BothSides;
        };
        let key = Key { kind: Kind::Service, id: service.0 };
        let mut disks = self.hosts.iter().map(|host| host.disk.content());
        let record = disks.find_map(|disk| disk.records.get(&key)?.body.clone());
        let body: Value = serde_json::from_slice(&record.unwrap_or_default()).unwrap_or_default();
        let label = view.spec["Labels"][PARTITION_LABEL].as_str();
        let policy = match label.or(body["partition"].as_str()) {
            Some("fenced") => WritePolicy::Fenced,
            Some(_) if label.is_none() => WritePolicy::Default,
            _ => WritePolicy::BothSides,
        };
        self.writes.policies.insert(service, policy);
        policy
    }
}
