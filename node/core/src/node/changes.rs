//! Drives record writes and, once records are on disk, propagates the changes to all modules.

use std::collections::BTreeMap;

use membership::id::{AssetId, NetworkId, NodeId, ServiceId};
use membership::record::{Key, Kind, Record};
use membership::time::Now;
use shoal_model::io::command::Reply;
use shoal_model::io::{
    AssetChange, Effect, NetworkChange, NodeChange, Notice, PersistId, ServiceChange,
};
use shoal_model::record_keys::{IPV6_INGRESS, PROVISIONED_HOSTS};
use shoal_model::spec::files::AssetKind;

use crate::desired::assets::users;
use crate::desired::services::Service;
use crate::node::Node;
use crate::node::events::Baseline;
use crate::records::queue::{Batch, Unconfirmed, Write};
use crate::slots::jobs::has_restricted_completions;
use crate::view::members::NodeSettings;
use crate::view::removals;

impl Node {
    pub(super) fn advance_writes(&mut self, now: Now) {
        self.store.resend_unconfirmed(&mut self.env, &self.peers, now);
        self.write_next(now);
        self.expire_unconfirmed(now);
    }

    /// Issues the next disk write. If there is nothing to write, executes the queued commands.
    fn write_next(&mut self, now: Now) {
        loop {
            match self.store.next_write(self.env.view.registers(), now.at) {
                Some((id, Write::Upsert(records))) if records.is_empty() => {
                    self.on_persisted(id, Ok(()), now)
                }
                Some((id, Write::Upsert(records))) => {
                    return self.env.out.push(Effect::Persist { id, records });
                }
                Some((id, Write::Rewrite(records))) => {
                    return self.env.out.push(Effect::Rewrite { id, records });
                }
                None => {
                    if self.store.busy() {
                        return;
                    }
                    self.env.agenda.on_store_idle();
                    if !self.executor().execute_next(now) {
                        return;
                    }
                }
            }
        }
    }

    pub(super) fn on_persisted(&mut self, id: PersistId, result: Result<(), String>, now: Now) {
        let is_stored = result.is_ok();
        match self.store.on_write_finished(&mut self.env, id, result, now) {
            Ok(batches) => batches.into_iter().for_each(|batch| self.merge_batch(batch, now)),
            // The write has failed, but these records take effect nevertheless.
            Err(applied) => self.records_changed(&applied, now),
        }
        // A new member's admission record waits for its other writes, and it grants no new lease until that record
        // makes it a voter. So it is tried as soon as the disk is free.
        let me = self.env.view.members().get(self.env.me);
        if is_stored && me.is_some_and(|me| me.admission.is_none() || me.is_learner()) {
            self.store.ensure_admitted(&mut self.env, &self.peers, now);
        }
    }

    /// Answers the commands that need no longer wait for a second node to store their records.
    pub(super) fn expire_unconfirmed(&mut self, now: Now) {
        let durable = self.store.resolve_unconfirmed(&mut self.env, now);
        self.acknowledge(durable);
    }

    /// Applies records that have reached the disk to the view, reports what they change, and passes them on to peers.
    fn merge_batch(&mut self, batch: Batch, now: Now) {
        let mut changed = Vec::new();
        let mut conflicts = Vec::new();
        let baseline = Baseline::take(&self.env, &batch);
        let revives = batch.records.iter().any(|record| self.revives(record));
        for record in &batch.records {
            let merge = self.env.view.merge(record.clone());
            // The conflict record is already on disk: it was written together with the record that caused it. A
            // restricted host receives only some versions of a record, so what looks concurrent to it is no real
            // conflict.
            if let Some(conflict) = merge.conflict
                && self.env.view.own_pool().is_none()
            {
                self.report_conflict(&conflict);
                changed.push(conflict.key);
                conflicts.push(conflict);
            }
            if merge.changed {
                changed.push(record.key);
            }
        }
        self.records_changed(&changed, now);
        baseline.record_changes(&mut self.env, &batch.origin, now.wall);
        if revives {
            // This node may have dropped the other nodes' facts about the revived object, so it asks for them again.
            self.restart_initial_sync(now);
        }
        if !conflicts.is_empty() {
            let (confirm, except) = (false, None);
            self.peers.push_records(&mut self.env, &conflicts, confirm, except);
        }
        self.store.forward_batch(&mut self.env, &self.peers, batch, !changed.is_empty(), now);
    }

    /// Replies to commands whose records are durable. The record of a volume's new writer can still get an error here.
    pub(super) fn acknowledge(&mut self, durable: Vec<Unconfirmed>) {
        for waiting in durable {
            let result =
                match &waiting.reply {
                    Reply::WriterTerm { volumes, epoch, task, .. } => self
                        .volumes
                        .on_term_confirmed(&mut self.env, &self.tasks, volumes, *epoch, *task),
                    _ => Ok(()),
                };
            self.env
                .out
                .push(Effect::Reply { id: waiting.id, result: result.map(|()| waiting.reply) });
        }
    }

    /// Whether the record revives a service or network whose removal lost against a concurrent edit.
    fn revives(&self, record: &Record) -> bool {
        let gone = |old: &Record| old.is_tombstone() && old.order() < record.order();
        matches!(record.key.kind, Kind::Service | Kind::Network)
            && !record.is_tombstone()
            && self.env.view.registers().get(&record.key).is_some_and(gone)
    }

    fn report_conflict(&mut self, conflict: &Record) {
        let shown = self.conflicts().into_iter().find(|c| c.id == conflict.key.id);
        if let Some(shown) = shown {
            self.env.out.push(Effect::Notice(Notice::Conflict { text: shown.text }));
        }
    }

    /// The periodic work for restricted hosts, on a member or on such a host.
    pub(super) fn maintain_pools(&mut self, now: Now) {
        if !self.env.view.has_pools() {
            return;
        }
        // Tombstones expire without a change of the records.
        self.pool_records.mark_stale();
        // The coordinator may have changed.
        let jobs =
            self.env.view.services().iter().filter(|service| has_restricted_completions(service));
        self.env.agenda.mark_dirty(jobs.map(|service| service.id));
        if self.store.busy() || self.peers.in_initial_sync() {
            return;
        }
        let dropped = self.env.view.drop_unneeded_records();
        if !dropped.is_empty() {
            self.records_changed(&Vec::from_iter(dropped.iter().map(|record| record.key)), now);
            self.env.out.push(Effect::Forget(dropped));
        }
    }

    /// Updates all state derived from the changed records. This is the only place that dispatches changes by record kind.
    fn records_changed(&mut self, keys: &[Key], now: Now) {
        self.pool_records.mark_stale();
        let mut services: BTreeMap<ServiceId, Kind> = BTreeMap::new();
        // A service's spec, replica count and rollout are separate records. It is reloaded once, and reported as a
        // change of the lowest kind.
        let mut note_service = |key: &Key| {
            let kind = services.entry(ServiceId(key.id)).or_insert(key.kind);
            *kind = (*kind).min(key.kind);
        };
        let (mut nodes, mut completions, mut has_conflicts) = (Vec::new(), Vec::new(), false);
        let mut has_entries = false;
        for key in keys {
            match key.kind {
                Kind::Service => {
                    // Its routes may need certificates.
                    self.issuing.note_change();
                    self.scaling.note_change();
                    note_service(key);
                }
                Kind::Scale | Kind::Rollout => note_service(key),
                Kind::Admission | Kind::NodeSettings => nodes.push(NodeId(key.id)),
                Kind::Conflict => has_conflicts = true,
                // Handled after the services, which may have changed in the same batch.
                Kind::Completions => completions.push(key),
                Kind::Network => self.network_changed(key),
                Kind::Cluster if *key == IPV6_INGRESS => self.networking.invalidate_config(),
                Kind::Cluster => {
                    self.tasks.retention_changed(&self.env);
                    self.backups.note_change(now.at);
                }
                // Several features share this kind of record, and backups are among them.
                Kind::Hosts if *key != PROVISIONED_HOSTS => self.backups.note_change(now.at),
                Kind::Hosts => self.provisioning.hosts_changed(&mut self.env),
                Kind::Entry => has_entries = true,
                Kind::Volume => {
                    self.volumes.note_change();
                    self.env.view.volume_changed(key);
                }
                Kind::Secret => self.asset_changed(AssetKind::Secret, AssetId(key.id)),
                Kind::Config => {
                    self.asset_changed(AssetKind::Config, AssetId(key.id));
                    self.document_changed(key);
                }
                Kind::Certificate => self.issuing.note_change(),
            }
        }
        for (id, kind) in services {
            self.service_changed(id, kind);
        }
        // Users and namespaces are read from these records.
        if has_entries || keys.iter().any(|key| key.kind == Kind::Cluster && key.id != 0) {
            self.env.view.read_access();
            // Allowances decide which names a wildcard certificate serves.
            self.issuing.note_change();
        }
        for key in completions {
            if self.env.view.completions_changed(key) {
                self.store.missed_an_execution(&mut self.env, &self.peers, now);
            }
        }
        if has_entries {
            self.env.view.read_trust();
            nodes.extend(self.env.view.trust().revoked());
        }
        if !nodes.is_empty()
            || has_entries
            || has_conflicts && !removals::overwritten(self.env.view.registers()).is_empty()
        {
            nodes.sort_unstable();
            nodes.dedup();
            let before = self.node_settings_for(&nodes);
            self.env.view.read_members(&nodes, now);
            self.report_node_changes(before);
            self.members_changed(now);
            self.tasks.mark_all_dirty(&mut self.env);
            self.peers.refresh_health(&mut self.env, &self.tasks, now);
        }
    }

    /// The current settings and removal state of these nodes.
    fn node_settings_for(&self, nodes: &[NodeId]) -> Vec<(NodeId, NodeSettings, bool)> {
        let members = nodes.iter().filter_map(|id| Some((*id, self.env.view.members().get(*id)?)));
        members.map(|(id, member)| (id, member.settings.clone(), member.is_removed())).collect()
    }

    fn report_node_changes(&mut self, before: Vec<(NodeId, NodeSettings, bool)>) {
        for (id, old, was_removed) in before {
            let Some(member) = self.env.view.members().get(id) else { continue };
            let new = &member.settings;
            let change = if member.is_removed() && !was_removed {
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
            let name = self.env.view.node_name(id);
            self.env.out.push(Effect::Notice(Notice::Node { id, name, change }));
        }
    }

    fn service_changed(&mut self, id: ServiceId, kind: Kind) {
        let before = self.env.view.services().snapshot(id);
        self.env.view.services_changed(&[id]);
        let after = self.env.view.services().get(id);
        if after.and_then(Service::schedule).is_some() {
            self.slots.note_schedule_change();
        }
        let change = match (&before, after) {
            (None, Some(_)) => ServiceChange::Created,
            (Some(_), None) => ServiceChange::Removed,
            (None, None) => return,
            // A job's scale record is rewritten at each scheduled run, which is no change to the service.
            (Some(_), Some(new)) if kind == Kind::Scale && new.job.is_some() => return,
            (Some(old), Some(new)) => {
                let count = |s: &Service| s.active().map_or(0, |s| u64::from(s.replicas));
                let state = |s: &Service| {
                    s.rollout.as_ref().map(|r| r.state.name().to_owned()).unwrap_or_default()
                };
                // An update that changes nothing is stamped in the rollout record, and is reported as an update.
                if kind == Kind::Rollout && new.noop_update == old.noop_update {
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
        let name = after.or(before.as_deref()).map(|s| s.name().to_owned()).unwrap_or_default();
        self.env.out.push(Effect::Notice(Notice::Service { id, name, change }));
    }

    /// Handles a changed secret or config: emits a notice and marks the services that use it as dirty.
    fn asset_changed(&mut self, kind: AssetKind, id: AssetId) {
        let before = self.env.view.read_asset(kind, id);
        let after = self.env.view.assets().get(kind, id);
        let change = match (&before, after) {
            (None, Some(_)) => AssetChange::Created,
            (Some(_), Some(_)) => AssetChange::Updated,
            (Some(_), None) => AssetChange::Removed,
            (None, None) => return,
        };
        let name = after.or(before.as_ref()).map(|a| a.name().to_owned()).unwrap_or_default();
        self.env.out.push(Effect::Notice(Notice::Asset { kind, id, name, change }));
        let ids: Vec<ServiceId> =
            users(self.env.view.services(), kind, id).map(|(id, _)| id).collect();
        self.env.agenda.mark_dirty(ids);
        self.slots.note_change();
    }

    /// Marks the services that use a changed document, an object stored for another API, as dirty.
    fn document_changed(&mut self, key: &Key) {
        let Some(name) = self.env.view.read_document(key) else { return };
        let uses = |service: &Service| {
            let composition = service.task_template.composition().unwrap_or_default();
            composition
                .is_some_and(|composition| composition.documents().any(|(used, _)| used == name))
        };
        let users = self.env.view.services().iter();
        let users =
            users.filter(|service| uses(service) || service.fallback.as_deref().is_some_and(uses));
        self.env.agenda.mark_dirty(users.map(|service| service.id));
        self.slots.note_change();
        self.issuing.note_change();
        self.scaling.note_change();
    }

    /// Handles a changed network: emits a notice and marks the attached services as dirty.
    fn network_changed(&mut self, key: &Key) {
        let id = NetworkId(key.id);
        let before = self.env.view.networks().name_of(id).map(str::to_owned);
        self.env.view.read_network(key);
        let after = self.env.view.networks().name_of(id).map(str::to_owned);
        let change = match (&before, &after) {
            (None, Some(_)) => NetworkChange::Created,
            (Some(_), None) => NetworkChange::Removed,
            _ => return,
        };
        let name = after.or(before).unwrap_or_default();
        self.env.out.push(Effect::Notice(Notice::Network { id, name, change }));
        let on = self.env.view.attached().by_network.get(&id).into_iter().flatten().copied();
        self.env.agenda.mark_dirty(on);
        self.slots.note_change();
    }
}
