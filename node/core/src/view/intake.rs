//! Applies records and members' facts to the view, and derives the member states from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use membership::detector::ReportAggregator;
use membership::fact::{FactKey, SignedFact};
use membership::id::{AssetId, Incarnation, NetworkId, NodeId, ServiceId};
use membership::member::{Health, Profile};
use membership::record::{Digest, Key, Kind, Record};
use membership::registers::Merge;
use membership::time::{Instant, Millis, Now, Wall};
use membership::wire::{self, Versioned, WireError};
use shoal_model::access::Access;
use shoal_model::io::pod::{PodPart, PodStatus};
use shoal_model::record_keys;
use shoal_model::slot::{Claim, History, Slot};
use shoal_model::spec::files::AssetKind;

use crate::desired::assets::Asset;
use crate::view::View;
use crate::view::members::StateChange;
use crate::view::networks::{Endpoint, Endpoints};
use crate::view::project_ports::project_of;

/// The time, in takeover delays, that a restarted member has to republish its claims on slots before those of its
/// previous incarnation (its previous process) expire. It starts when the member has synced with its peers, and allows
/// for a lost push and the gossip that repairs it.
const FACT_EXPIRY_DELAYS: u64 = 4;

/// The members that have completed an initial sync in a new incarnation, and when their earlier facts expire.
#[derive(Debug)]
pub(super) struct FactExpiries {
    delay: Millis,
    scheduled: BTreeMap<NodeId, (Incarnation, Instant)>,
}

impl FactExpiries {
    pub(super) fn new(takeover_delay: Millis) -> Self {
        Self { delay: takeover_delay * FACT_EXPIRY_DELAYS, scheduled: BTreeMap::new() }
    }

    /// Further calls for the same incarnation do not postpone the expiry.
    fn schedule(&mut self, owner: NodeId, incarnation: Incarnation, at: Instant) {
        if self.scheduled.get(&owner).is_none_or(|(scheduled, _)| *scheduled < incarnation) {
            self.scheduled.insert(owner, (incarnation, at + self.delay));
        }
    }

    fn take_due(&mut self, at: Instant) -> Vec<(NodeId, Incarnation)> {
        let mut due = Vec::new();
        self.scheduled.retain(|owner, (incarnation, expires_at)| {
            if *expires_at <= at {
                due.push((*owner, *incarnation));
            }
            *expires_at > at
        });
        due
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.scheduled.values().map(|(_, expires_at)| *expires_at).min()
    }
}

/// Decodes the value of a fact. A withdrawn fact has none.
pub(super) fn decode<T: Versioned>(value: Option<&[u8]>) -> Result<Option<T>, WireError> {
    value.map(wire::decode).transpose()
}

impl View {
    /// Applies a fact that [`crate::view::facts::Facts::keep_if_newer`] has accepted.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded. The member's previous value then stays in effect.
    pub(crate) fn apply_fact(&mut self, fact: &SignedFact, now: Now) -> Result<(), WireError> {
        self.membership.note_fact_owner(fact, &self.trust, now);
        if !self.takes_effect(fact) {
            return Ok(());
        }
        let owner = fact.owner;
        match (fact.key, fact.value.as_deref()) {
            (FactKey::Profile, Some(bytes)) => {
                self.membership.set_profile(owner, wire::decode(bytes)?, now);
                self.host_changed(owner);
            }
            (FactKey::Health, Some(bytes)) => {
                self.apply_health(owner, fact.incarnation, wire::decode(bytes)?, now);
            }
            (FactKey::Edges, value) => {
                self.membership.set_probe_report(owner, fact.incarnation, decode(value)?);
            }
            (key, value) => self.apply_value(owner, key, value)?,
        }
        Ok(())
    }

    /// Applies the value of a fact about a member's tasks or networks. `None` withdraws it.
    fn apply_value(
        &mut self,
        owner: NodeId,
        key: FactKey,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        let (network_facts, changes) = (&mut self.network_facts, &mut self.network_changes);
        match key {
            // These describe the member itself, and its last known values stay in effect.
            FactKey::Profile | FactKey::Health | FactKey::Edges => {}
            FactKey::Claims { .. } => self.apply_claims(owner, key, value)?,
            FactKey::History { service } => {
                let ended = decode::<History>(value)?.map(|history| history.ended);
                self.task_facts.set_history(owner, service, ended);
                if value.is_some() {
                    // The rollout coordinator reads the history to learn why a task failed.
                    self.tasks_changed(service);
                }
            }
            FactKey::Pods { service, part } => {
                let pods = decode::<PodPart>(value)?.unwrap_or_default().pods;
                self.set_pods(owner, service, part, pods);
                self.tasks_changed(service);
            }
            FactKey::Primaries { service } => self.set_primaries(owner, service, decode(value)?),
            FactKey::Endpoints { service, part } => {
                let endpoints = decode::<Endpoints>(value)?.unwrap_or_default().endpoints;
                self.set_endpoints(owner, service, part, endpoints);
            }
            FactKey::Blocks { network } => {
                network_facts.set_blocks(owner, network, decode(value)?, changes);
            }
            FactKey::Containers { network } => {
                network_facts.set_containers(owner, network, decode(value)?, changes);
            }
            FactKey::Wireguard => network_facts.set_wireguard(owner, decode(value)?, changes),
            FactKey::Subnets => network_facts.set_subnets(owner, decode(value)?),
            FactKey::Paths => self.set_path_report(owner, decode(value)?.unwrap_or_default()),
            FactKey::Addresses => self.apply_candidacies(owner, value)?,
        }
        Ok(())
    }

    pub(super) fn withdraw_fact(&mut self, owner: NodeId, key: FactKey) {
        // Cannot fail, because there is no value to decode.
        let _ = self.apply_value(owner, key, None);
    }

    fn apply_health(&mut self, owner: NodeId, incarnation: Incarnation, health: Health, now: Now) {
        // Once a restarted member has synced with its peers, the facts of its earlier process are due to expire.
        let is_synced = !health.settling;
        if self.membership.set_health(owner, health, now) {
            self.host_changed(owner);
            self.changes.report_all_services();
        }
        if is_synced && self.facts.accepts_earlier(owner, incarnation) {
            self.fact_expiries.schedule(owner, incarnation, now.at);
        }
    }

    pub(crate) fn set_pods(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        part: u16,
        pods: Vec<PodStatus>,
    ) {
        self.task_facts.set_pods(owner, service, part, pods);
    }

    pub(crate) fn set_endpoints(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        part: u16,
        endpoints: Vec<Endpoint>,
    ) {
        self.network_facts.set_endpoints(
            owner,
            service,
            part,
            endpoints,
            &mut self.network_changes,
        );
    }

    /// Applies the part of a member's claims that it published under `key`.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded. The member's previous value then stays in effect.
    pub(crate) fn apply_claims(
        &mut self,
        owner: NodeId,
        key: FactKey,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        let slot_ids = self.claims.apply(owner, key, value)?;
        if let FactKey::Claims { service, .. } = key {
            self.tasks_changed(service);
        }
        self.changes.invalidate_slots(slot_ids);
        Ok(())
    }

    /// Sets all of a member's claims on a service, that is, its statements of which slots it runs.
    pub(crate) fn set_claims(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        claims: &BTreeMap<Slot, Claim>,
    ) {
        let slot_ids = self.claims.set_own(owner, service, claims);
        self.tasks_changed(service);
        self.changes.invalidate_slots(slot_ids);
    }

    /// Expires facts from members' earlier incarnations that were not republished. This is delayed because the small
    /// health fact that ends the initial sync overtakes the larger claims, and a member whose claims are briefly
    /// missing appears to have lost all its tasks.
    pub(crate) fn expire_earlier_facts(&mut self, at: Instant) {
        if self.membership.settle_returns(at) {
            self.network_changes.request_full_config();
        }
        for (owner, incarnation) in self.fact_expiries.take_due(at) {
            for key in self.facts.expire_earlier(owner, incarnation) {
                self.withdraw_fact(owner, key);
            }
        }
    }

    /// Passes the current member list to the report aggregator.
    pub(crate) fn update_aggregator_members(&mut self) {
        self.membership.update_aggregator_members();
    }

    /// Derives member states from verdicts, facts and records. Returns `None` if there is no new verdict and no state
    /// changed.
    pub(crate) fn update_member_states(&mut self, now: Now) -> Option<Vec<StateChange>> {
        let changes = self.membership.update_states(now)?;
        changes.iter().for_each(|change| self.host_changed(change.id));
        Some(changes)
    }

    /// Sets the member that is suspected ahead of a verdict. Returns whether it changed.
    pub(crate) fn set_suspect(&mut self, suspect: Option<NodeId>) -> bool {
        let has_changed = self.membership.set_suspect(suspect);
        if has_changed {
            self.network_changes.request_full_config();
        }
        has_changed
    }

    /// Stores the fact if it is newer than the known one, and returns whether it was.
    pub(crate) fn keep_if_newer(&mut self, fact: &SignedFact) -> bool {
        // `predates_outage` reads the fact's incarnation even if its value is not applied.
        if let FactKey::Endpoints { service, .. } = fact.key {
            self.network_changes.invalidate_entry(service);
        }
        self.facts.keep_if_newer(fact)
    }

    /// Records the sequence numbers (epochs) of the claims that an earlier process of this node published, so that its
    /// new claims get higher ones.
    pub(crate) fn remember_epochs(&mut self, fact: &SignedFact) {
        self.claims.remember_epochs(fact.key, fact.value.as_deref());
    }

    pub(crate) fn forget_claims(&mut self, service: ServiceId) {
        self.claims.forget_service(service);
    }

    /// For the failure detector, which adds this node's own report to those of the others.
    pub(crate) fn aggregator_mut(&mut self) -> &mut ReportAggregator {
        self.membership.aggregator_mut()
    }

    /// Records the address that a peer is connected from. Returns whether the address changed.
    pub(crate) fn set_peer_addr(&mut self, peer: NodeId, addr: SocketAddr, now: Now) -> bool {
        let has_moved = self.membership.set_peer_addr(peer, addr, now);
        if has_moved {
            self.host_changed(peer);
        }
        has_moved
    }

    /// Forgets the peers that were lost before they had sent their admission or profile. Members that have never heard
    /// of such a peer do not accuse it, so it would stay unstable for ever and count against the majority.
    pub(crate) fn forget_strangers(&mut self, connected: &BTreeSet<NodeId>, at: Instant) {
        for id in self.membership.lost_strangers(connected, at) {
            for key in self.facts.forget_owner(id) {
                self.withdraw_fact(id, key);
            }
            self.membership.forget(id);
            self.changes.report_all_services();
            self.host_changed(id);
        }
    }

    /// Applies this node's own profile. A shared view receives it as a fact instead.
    pub(crate) fn apply_own_profile(
        &mut self,
        profile: &Profile,
        incarnation: Incarnation,
        now: Now,
    ) {
        let Some(me) = self.owner else { return };
        self.membership.set_own_profile(me, profile, incarnation, now);
        self.host_changed(me);
    }

    pub(crate) fn apply_own_health(&mut self, health: &Health, now: Now) {
        let Some(me) = self.owner else { return };
        if self.membership.set_own_health(me, health, now) {
            self.host_changed(me);
        }
    }

    /// Merges a stored record. State that depends on several records is updated after the entire batch is merged.
    pub(crate) fn merge(&mut self, record: Record) -> Merge {
        let key = record.key;
        let project = self.registers.get(&key).and_then(project_of);
        let merge = self.registers.merge(record);
        if merge.changed && key.kind == Kind::Volume {
            self.writer_terms.refresh(key.id, &self.registers);
        }
        // These decide which ports of Compose projects are open.
        let affects_ports = matches!(key.kind, Kind::Cluster | Kind::Admission)
            || project != self.registers.get(&key).and_then(project_of);
        if merge.changed && affects_ports {
            self.invalidate_services_on_host_network();
        }
        if merge.changed && (affects_ports || record_keys::is_maintenance_page(key)) {
            self.network_changes.request_full_config();
        }
        merge
    }

    /// Reloads the token rotations and approvals. Call [`Self::read_members`] afterwards.
    pub(crate) fn read_trust(&mut self) {
        self.trust = super::read_trust(&self.registers);
    }

    /// Reloads users and namespaces, and the services whose namespace has changed.
    pub(crate) fn read_access(&mut self) {
        let access = Access::read(&self.registers, self.access.is_removed);
        let has_changed_confinement = access.namespaces != self.access.namespaces
            || access.addresses != self.access.addresses;
        self.access = Arc::new(access);
        let affected_services = self.services.set_namespaces(self.access.namespaces.clone());
        if has_changed_confinement
            || !affected_services.is_empty()
            || self.documents().defining().next().is_some()
        {
            self.network_changes.request_full_config();
        }
        // A weight concerns the other namespaces too, and may belong to one without services. Any stale service makes the
        // next refresh compute all ranks again.
        self.changes.invalidate_services(self.services.ids().next());
        self.services_changed(&affected_services);
    }

    /// Updates the members after the records of `nodes`, the conflicts or the token rotations have changed.
    pub(crate) fn read_members(&mut self, nodes: &[NodeId], now: Now) {
        for id in self.membership.read_records(nodes, &self.registers, &self.trust, now) {
            self.host_changed(id);
        }
        // Only admitted members get traffic.
        self.invalidate_service_entries();
        self.note_pools();
        if self.members().is_owner_removed() && !self.access.is_removed {
            self.access = Arc::new(Access::read(&self.registers, true));
        }
    }

    /// Applies a peer's record of node settings that the disk has refused. Returns whether the members must be read again.
    pub(crate) fn keep_unstored_settings(&mut self, record: &Record) -> bool {
        record.key.kind == Kind::NodeSettings && self.membership.keep_unstored_settings(record)
    }

    /// Reloads a secret or config and returns its previous value.
    pub(crate) fn read_asset(&mut self, kind: AssetKind, id: AssetId) -> Option<Asset> {
        self.assets.refresh(kind, id, &self.registers)
    }

    /// Reloads the document, an object stored for another API, that a config's record may hold. Returns its name, if
    /// there is or was one.
    pub(crate) fn read_document(&mut self, key: &Key) -> Option<String> {
        let versions = self.assets.refresh_document(key, &self.registers);
        if versions.iter().flatten().any(|document| document.definition.is_some()) {
            self.network_changes.invalidate_attachments();
            let affected_services =
                self.services.set_autoscalers(self.assets.documents().autoscalers());
            self.services_changed(&affected_services);
        }
        // Network policies can select namespaces by their labels.
        let mut paths = versions.iter().flatten().filter_map(|document| document.object_path());
        if paths.any(|(_, plural, _)| plural == "namespaces") && self.has_network_policies() {
            self.network_changes.request_full_config();
        }
        let name = versions.into_iter().flatten().next()?.name.clone();
        if self.documents().is_password_file(&name) {
            self.network_changes.request_full_config();
        }
        Some(name)
    }

    pub(crate) fn read_network(&mut self, key: &Key) {
        self.networks.refresh(NetworkId(key.id), &self.registers);
        self.note_removal(*key);
        self.network_changes.invalidate_attachments();
    }

    /// Excludes old tombstones from record comparisons.
    pub(crate) fn expire(&mut self, wall: Wall) {
        self.registers.expire(wall);
    }

    /// Drops the expired records of deletions that all members are known to have. `roots` are digests of all records,
    /// as the members have reported them.
    pub(crate) fn collect_garbage(
        &mut self,
        wall: Wall,
        roots: Vec<(Digest, Wall)>,
    ) -> Vec<Record> {
        self.registers.collect_garbage(wall, roots)
    }
}
