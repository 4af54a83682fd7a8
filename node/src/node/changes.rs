//! What follows in all rooms when records have reached the disk.

use std::collections::BTreeMap;

use membership::id::{AssetId, NetworkId, NodeId, ServiceId};
use membership::record::{Key, Kind, Record};
use membership::time::Now;

use crate::desired::assets::{asset_of, users};
use crate::desired::services::Service;
use crate::desired::volumes;
use crate::io::command::Reply;
use crate::io::{AssetChange, Effect, NetworkChange, NodeChange, Notice, PersistId, ServiceChange};
use crate::node::Node;
use crate::records::queue::{Batch, Unconfirmed, Write};
use crate::spec::files::AssetKind;
use crate::view::members::NodeSettings;
use crate::view::removals;

impl Node {
    pub(super) fn advance_writes(&mut self, now: Now) {
        self.offer_again(now);
        self.write_next(now);
        self.settle_unconfirmed(now);
    }

    /// Gives the disk its next write. While it has none, the commands that wait take their turns.
    fn write_next(&mut self, now: Now) {
        loop {
            match self.records.next_write(self.view.registers(), now.at) {
                Some((id, Write::These(records))) if records.is_empty() => {
                    self.on_persisted(id, Ok(()), now)
                }
                Some((id, Write::These(records))) => {
                    return self.out.push(Effect::Persist { id, records });
                }
                Some((id, Write::All(records))) => {
                    return self.out.push(Effect::Rewrite { id, records });
                }
                None => {
                    if self.records.busy() || !self.execute_next(now) {
                        return;
                    }
                }
            }
        }
    }

    pub(super) fn on_persisted(&mut self, id: PersistId, result: Result<(), String>, now: Now) {
        for batch in self.written(id, result, now) {
            self.merge_batch(batch, now);
        }
    }

    pub(super) fn settle_unconfirmed(&mut self, now: Now) {
        let safe = self.end_waiting(now);
        self.acknowledge(safe);
    }

    fn merge_batch(&mut self, batch: Batch, now: Now) {
        let mut changed = Vec::new();
        let mut conflicts = Vec::new();
        let revives = batch.records.iter().any(|record| self.revives(record));
        for record in &batch.records {
            let merge = self.view.merge(record.clone());
            // On the disk already: it was written with what made it.
            if let Some(conflict) = merge.conflict {
                self.conflict_found(&conflict);
                changed.push(conflict.key);
                conflicts.push(conflict);
            }
            if merge.changed {
                changed.push(record.key);
            }
        }
        self.records_changed(&changed, now);
        if revives {
            // What the others run of it was forgotten here.
            self.settle_again(now);
        }
        if !conflicts.is_empty() {
            self.spread_records(&conflicts, false, None);
        }
        self.pass_on(batch, !changed.is_empty(), now);
    }

    pub(super) fn acknowledge(&mut self, safe: Vec<Unconfirmed>) {
        for waiting in safe {
            if let Reply::Tenure { volumes, epoch, task } = &waiting.reply {
                self.tenure_begun(volumes, *epoch, *task);
            }
            self.out.push(Effect::Reply { id: waiting.id, result: Ok(waiting.reply) });
        }
    }

    /// A service comes back: its removal has lost against an edit that was made at the same time.
    fn revives(&self, record: &Record) -> bool {
        let gone = |old: &Record| old.is_tombstone() && old.order() < record.order();
        record.key.kind == Kind::Service
            && !record.is_tombstone()
            && self.view.registers().get(&record.key).is_some_and(gone)
    }

    fn conflict_found(&mut self, conflict: &Record) {
        let shown = self.conflicts().into_iter().find(|c| c.id == conflict.key.id);
        if let Some(shown) = shown {
            self.out.push(Effect::Notice(Notice::Conflict { text: shown.text }));
        }
    }

    /// Brings everything that is derived from records in step with those that changed.
    fn records_changed(&mut self, keys: &[Key], now: Now) {
        let (mut members, mut has_conflicts) = (false, false);
        let mut services: BTreeMap<ServiceId, Kind> = BTreeMap::new();
        // Routes ask for certificates.
        let about = |key: &Key| matches!(key.kind, Kind::Certificate | Kind::Service);
        if keys.iter().any(about) {
            self.issuing.note_change();
        }
        if keys.iter().any(|key| key.kind == Kind::Service) {
            self.scaling.note_change();
        }
        for key in keys {
            match key.kind {
                Kind::Service | Kind::Scale | Kind::Rollout => {
                    let kind = services.entry(ServiceId(key.id)).or_insert(key.kind);
                    *kind = (*kind).min(key.kind);
                }
                Kind::Admission | Kind::NodeSettings => members = true,
                Kind::Conflict => has_conflicts = true,
                // Below: with these a service may have changed, too, and what of it is told by its own records.
                Kind::Completions => {}
                Kind::Network => self.network_changed(key),
                Kind::Cluster => self.retention_changed(),
                Kind::Hosts => self.hosts_changed(),
                Kind::Entry => self.tell_entry(),
                Kind::Volume => self.volumes_changed(),
                _ => {
                    if let Some((kind, id)) = asset_of(key) {
                        self.asset_changed(kind, id);
                    }
                }
            }
        }
        for (id, kind) in services {
            self.service_changed(id, kind);
        }
        for key in keys.iter().filter(|key| key.kind == Kind::Completions) {
            if self.view.completions_changed(key) {
                self.missed_an_execution(now);
            }
        }
        if members || has_conflicts && !removals::overwritten(self.view.registers()).is_empty() {
            let before = self.set_on(keys);
            self.view.read_members(now);
            self.tell_of_nodes(before);
            self.members_changed(now);
            self.look_at_all();
            self.publish_health(now);
        }
    }

    /// What operators have said of the nodes that these records are about.
    fn set_on(&self, keys: &[Key]) -> Vec<(NodeId, NodeSettings, bool)> {
        let about = |key: &&Key| matches!(key.kind, Kind::NodeSettings | Kind::Admission);
        let known = |key: &Key| {
            let known = self.view.members().get(NodeId(key.id))?;
            Some((NodeId(key.id), known.settings.clone(), known.is_removed()))
        };
        keys.iter().filter(about).filter_map(known).collect()
    }

    fn tell_of_nodes(&mut self, before: Vec<(NodeId, NodeSettings, bool)>) {
        for (id, old, was_removed) in before {
            let Some(known) = self.view.members().get(id) else { continue };
            let new = &known.settings;
            let what = if known.is_removed() && !was_removed {
                NodeChange::Removed
            } else if *new != old {
                NodeChange::Updated {
                    availability: (new.availability != old.availability)
                        .then_some((old.availability, new.availability)),
                    role: (new.role != old.role).then(|| (old.role, new.role.clone())),
                }
            } else {
                continue;
            };
            let name = self.node_name(id);
            self.out.push(Effect::Notice(Notice::Node { id, name, what }));
        }
    }

    fn service_changed(&mut self, id: ServiceId, kind: Kind) {
        let before = self.view.services().get(id).cloned();
        self.view.services_changed(&[id]);
        let after = self.view.services().get(id);
        let what = match (&before, after) {
            (None, Some(_)) => ServiceChange::Created,
            (Some(_), None) => ServiceChange::Removed,
            (None, None) => return,
            (Some(old), Some(new)) => {
                let count = |s: &Service| s.active().map_or(0, |s| u64::from(s.replicas));
                let state = |s: &Service| {
                    s.rollout.as_ref().map(|r| r.state.name().to_owned()).unwrap_or_default()
                };
                if kind == Kind::Rollout && new.taken == old.taken {
                    if state(old) == state(new) {
                        return;
                    }
                    ServiceChange::Rollout { from: state(old), to: state(new) }
                } else if kind == Kind::Scale && count(old) != count(new) {
                    ServiceChange::Scaled { from: count(old), to: count(new) }
                } else {
                    ServiceChange::Updated
                }
            }
        };
        let name = after.or(before.as_ref()).map(|s| s.name().to_owned()).unwrap_or_default();
        self.out.push(Effect::Notice(Notice::Service { id, name, what }));
    }

    /// A register of a secret or config changed: says so, and has those planned anew who use it.
    fn asset_changed(&mut self, kind: AssetKind, id: AssetId) {
        let before = self.view.read_asset(kind, id);
        let after = self.view.assets().get(kind, id);
        let what = match (&before, after) {
            (None, Some(_)) => AssetChange::Created,
            (Some(_), Some(_)) => AssetChange::Updated,
            (Some(_), None) => AssetChange::Removed,
            (None, None) => return,
        };
        let name = after.or(before.as_ref()).map(|a| a.name().to_owned()).unwrap_or_default();
        self.out.push(Effect::Notice(Notice::Asset { kind, id, name, what }));
        let ids: Vec<ServiceId> = users(self.view.services(), kind, id).map(|(id, _)| id).collect();
        self.agenda.now(ids);
        self.slots.note_change();
    }

    /// A network's register changed: says so, and has those planned anew who are on it.
    fn network_changed(&mut self, key: &Key) {
        let id = NetworkId(key.id);
        let before = self.view.networks().name_of(id).map(str::to_owned);
        self.view.read_network(key);
        let after = self.view.networks().name_of(id).map(str::to_owned);
        let what = match (&before, &after) {
            (None, Some(_)) => NetworkChange::Created,
            (Some(_), None) => NetworkChange::Removed,
            _ => return,
        };
        let name = after.or(before).unwrap_or_default();
        self.out.push(Effect::Notice(Notice::Network { id, name, what }));
        let on = self.view.attached().on.get(&id).into_iter().flatten().copied();
        self.agenda.now(on);
        self.slots.note_change();
    }

    /// Every service that mounts a volume is read anew: what it mounts may be another one now.
    fn volumes_changed(&mut self) {
        self.volumes.note_change();
        let mounts =
            |service: &&Service| volumes::mounted(&service.shown["TaskTemplate"]).next().is_some();
        let users: Vec<_> =
            self.view.services().iter().filter(mounts).map(|service| service.id).collect();
        self.view.services_changed(&users);
    }
}
