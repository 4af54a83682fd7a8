//! Applies records and members' facts to the view, and derives the member states from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use membership::detector::{EdgeReport, ReportAggregator};
use membership::fact::{FactKey, SignedFact};
use membership::id::{AssetId, Incarnation, NetworkId, NodeId, ServiceId};
use membership::member::{Health, MemberState, Profile};
use membership::record::{Digest, Key, Kind, Record};
use membership::registers::Merge;
use membership::time::{Instant, Millis, Now, Wall};
use membership::wire::{self, WireError};
use shoal_model::access::Access;
use shoal_model::collections::CollectMap;
use shoal_model::record_keys;
use shoal_model::slot::{Claim, History, Slot};
use shoal_model::spec::files::AssetKind;

use crate::desired::assets::Asset;
use crate::view::View;
use crate::view::members::StateChange;

/// The time, in takeover delays, that a member has to republish its claims after its initial sync before those of its
/// previous incarnation expire. It allows for a lost push and the gossip that repairs it.
const FACT_EXPIRY_DELAYS: u64 = 4;
/// How long a peer without an admission or a profile is remembered.
const STRANGER_TIMEOUT: Millis = Millis(60_000);

impl View {
    /// Applies a fact that [`crate::view::facts::Facts::keep_if_newer`] has accepted.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded. The member's previous value then stays in effect.
    pub(crate) fn apply_fact(&mut self, fact: &SignedFact, now: Now) -> Result<(), WireError> {
        let owner = fact.owner;
        // A node's facts can be relayed without its admission record.
        let is_new = self.members.get(owner).is_none();
        let member = self.members.entry(owner, now);
        member.is_pending |= is_new && !self.trust.is_approved(owner);
        if fact.incarnation > member.incarnation {
            member.incarnation = fact.incarnation;
            self.member_list_changed = true;
        }
        if !self.takes_effect(fact) {
            return Ok(());
        }
        match (fact.key, fact.value.as_deref()) {
            (FactKey::Profile, Some(bytes)) => {
                let profile: Profile = wire::decode(bytes)?;
                self.members.entry(owner, now).profile = Some(profile);
                self.host_changed(owner);
                self.member_list_changed = true;
            }
            (FactKey::Health, Some(bytes)) => {
                let health = wire::decode(bytes)?;
                self.apply_health(owner, fact.incarnation, health, now);
            }
            (FactKey::Edges, Some(bytes)) => {
                let report = wire::decode::<EdgeReport>(bytes)?;
                self.aggregator.on_report(owner, fact.incarnation, report);
            }
            (FactKey::Edges, None) => self.aggregator.forget(owner),
            (FactKey::Addresses, value) => self.apply_candidacies(owner, value)?,
            (FactKey::Profile | FactKey::Health, None) => {}
            (FactKey::Claims { .. }, value) => self.apply_claims(owner, fact.key, value)?,
            (FactKey::History { service }, Some(bytes)) => {
                let history: History = wire::decode(bytes)?;
                self.histories.insert((service, owner), history.ended);
                // The rollout coordinator reads the history to learn why a task failed.
                self.mark_updated(service);
            }
            (FactKey::History { service }, None) => {
                self.histories.remove(&(service, owner));
            }
            (FactKey::Blocks { network }, value) => self.apply_blocks(owner, network, value)?,
            (FactKey::Endpoints { service, part }, value) => {
                self.apply_endpoints(owner, service, part, value)?;
            }
            (FactKey::Pods { service, part }, value) => {
                self.apply_pods(owner, service, part, value)?
            }
            (FactKey::Primaries { service }, value) => {
                self.apply_primaries(owner, service, value)?
            }
            (FactKey::Paths, value) => self.apply_paths(owner, value)?,
            (FactKey::Subnets, value) => self.apply_subnets(owner, value)?,
            (FactKey::Wireguard, value) => self.apply_wireguard(owner, value)?,
            (FactKey::Containers { network }, value) => {
                self.apply_containers(owner, network, value)?;
            }
        }
        Ok(())
    }

    fn apply_health(&mut self, owner: NodeId, incarnation: Incarnation, health: Health, now: Now) {
        let is_synced = !health.settling;
        let member = self.members.entry(owner, now);
        let relevant_fields =
            |health: &Health| (health.engine.clone(), health.leaving, health.settling);
        let has_changed =
            member.health.as_ref().map(relevant_fields) != Some(relevant_fields(&health));
        member.health = Some(health);
        if has_changed {
            self.members_dirty = true;
            self.host_changed(owner);
            self.all_dirty = true;
            // The failures of a host in another pool must delay nothing here.
            if !self.is_foreign(owner) {
                self.member_health_changed_at = now.at;
            }
        }
        if is_synced && self.facts.accepts_earlier(owner, incarnation) {
            let at = now.at + self.takeover_delay * FACT_EXPIRY_DELAYS;
            let expiry = self.fact_expiries.entry(owner).or_insert((incarnation, at));
            // Further reports of the same incarnation must not postpone the expiry.
            let (scheduled_incarnation, _) = *expiry;
            if scheduled_incarnation < incarnation {
                *expiry = (incarnation, at);
            }
        }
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
            self.mark_updated(service);
        }
        self.mark_slots_dirty(slot_ids);
        Ok(())
    }

    /// Sets all of a member's claims on a service.
    pub(crate) fn set_claims(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        claims: &BTreeMap<Slot, Claim>,
    ) {
        let slot_ids = self.claims.set_own(owner, service, claims);
        self.mark_updated(service);
        self.mark_slots_dirty(slot_ids);
    }

    /// Expires facts from members' earlier incarnations that were not republished. This is delayed because the small
    /// health fact that ends the initial sync overtakes the larger claims, and a member whose claims are briefly
    /// missing appears to have lost all its tasks.
    pub(crate) fn expire_earlier_facts(&mut self, at: Instant) {
        self.settle_returns(at);
        let due_owners: Vec<NodeId> = self
            .fact_expiries
            .iter()
            .filter(|(_, (_, due))| *due <= at)
            .map(|(id, _)| *id)
            .collect();
        for owner in due_owners {
            let Some((incarnation, _)) = self.fact_expiries.remove(&owner) else { continue };
            for key in self.facts.expire_earlier(owner, incarnation) {
                self.withdraw_fact(owner, key);
            }
        }
    }

    fn withdraw_fact(&mut self, owner: NodeId, key: FactKey) {
        // Cannot fail, because there is no value to decode.
        let _ = match key {
            FactKey::Addresses => self.apply_candidacies(owner, None),
            FactKey::Blocks { network } => self.apply_blocks(owner, network, None),
            FactKey::Endpoints { service, part } => {
                self.apply_endpoints(owner, service, part, None)
            }
            FactKey::Pods { service, part } => self.apply_pods(owner, service, part, None),
            FactKey::Primaries { service } => self.apply_primaries(owner, service, None),
            FactKey::Paths => self.apply_paths(owner, None),
            FactKey::Subnets => self.apply_subnets(owner, None),
            FactKey::Wireguard => self.apply_wireguard(owner, None),
            FactKey::Containers { network } => self.apply_containers(owner, network, None),
            _ => self.apply_claims(owner, key, None),
        };
        if let FactKey::History { service } = key {
            self.histories.remove(&(service, owner));
        }
    }

    /// Passes the current member list to the report aggregator.
    pub(crate) fn update_aggregator_members(&mut self) {
        self.member_list_changed = false;
        self.members_dirty = true;
        let incarnations: BTreeMap<NodeId, Incarnation> = self
            .members
            .iter()
            .filter(|(_, member)| member.belongs())
            .map(|(id, member)| (id, member.incarnation))
            .collect_map();
        self.aggregator.set_members(&incarnations);
        // A restricted host is probed, but observes no member.
        let restricted_hosts = self.members.iter().filter(|(_, member)| member.pool.is_some());
        self.aggregator.set_passive(restricted_hosts.map(|(id, _)| id));
    }

    /// Derives member states from verdicts, facts and records. Returns `None` if there is no new verdict and no state
    /// changed.
    pub(crate) fn update_member_states(&mut self, now: Now) -> Option<Vec<StateChange>> {
        self.aggregator.judge(now.at);
        let has_new_verdicts = self.aggregator.version() != self.verdicts_version;
        // The grace period of an engine ends by time alone, without any input.
        let may_have_changed =
            has_new_verdicts || self.members_dirty || self.members.engine_grace_running();
        if !may_have_changed {
            return None;
        }
        self.verdicts_version = self.aggregator.version();
        self.members_dirty = false;
        let changes = self.members.update_states(self.aggregator.verdicts(), now);
        self.track_majority(now.at);
        for change in &changes {
            self.host_changed(change.id);
            self.track_return(change, now.at);
            // The loss of a host in another pool must neither postpone rebalancing nor throttle takeovers.
            if self.is_foreign(change.id) {
                continue;
            }
            self.member_state_changed_at = now.at;
            if change.to == MemberState::Down {
                self.losses.note(now.at);
            }
        }
        (has_new_verdicts || !changes.is_empty()).then_some(changes)
    }

    /// Sets the member that is suspected ahead of a verdict. Returns whether it changed.
    pub(crate) fn set_suspect(&mut self, suspect: Option<NodeId>) -> bool {
        let has_changed = std::mem::replace(&mut self.suspect, suspect) != suspect;
        self.network_changed |= has_changed;
        has_changed
    }

    /// Marks slots whose claims changed as dirty.
    fn mark_slots_dirty(&mut self, slot_ids: BTreeSet<shoal_model::slot::SlotId>) {
        self.dirty_slots.extend(slot_ids);
    }

    /// Stores the fact if it is newer than the known one, and returns whether it was.
    pub(crate) fn keep_if_newer(&mut self, fact: &SignedFact) -> bool {
        // `predates_outage` reads the fact's incarnation even if its value is not applied.
        if let FactKey::Endpoints { service, .. } = fact.key {
            self.service_entries.invalidate(service);
        }
        self.facts.keep_if_newer(fact)
    }

    /// Records the epochs that an earlier incarnation of this node claimed.
    pub(crate) fn remember_epochs(&mut self, fact: &SignedFact) {
        self.claims.remember_epochs(fact.key, fact.value.as_deref());
    }

    pub(crate) fn forget_claims(&mut self, service: ServiceId) {
        self.claims.forget_service(service);
    }

    /// For the failure detector, which adds this node's own report to those of the others.
    pub(crate) fn aggregator_mut(&mut self) -> &mut ReportAggregator {
        &mut self.aggregator
    }

    /// Records the address that a peer is connected from. Returns whether the address changed.
    pub(crate) fn set_peer_addr(&mut self, peer: NodeId, addr: SocketAddr, now: Now) -> bool {
        let member = self.members.entry(peer, now);
        let has_moved = member.addr() != Some(addr);
        member.seen_at = Some(addr);
        if has_moved {
            if let Some(profile) = &mut member.profile {
                profile.addr = addr;
            }
            self.host_changed(peer);
        }
        has_moved
    }

    /// Forgets the peers that were lost before they had sent their admission or profile. Members that have never heard
    /// of such a peer do not accuse it, so it would stay unstable for ever and count against the majority.
    pub(crate) fn forget_strangers(&mut self, connected: &BTreeSet<NodeId>, at: Instant) {
        let strangers = self.members.iter().filter(|(id, member)| {
            let is_unknown = member.admission.is_none() && member.profile.is_none();
            let is_lost = member.state == MemberState::Unstable && !connected.contains(id);
            is_unknown
                && is_lost
                && Some(*id) != self.owner
                && at >= member.since + STRANGER_TIMEOUT
        });
        for id in strangers.map(|(id, _)| id).collect::<Vec<_>>() {
            for key in self.facts.forget_owner(id) {
                self.withdraw_fact(id, key);
            }
            self.aggregator.forget(id);
            self.members.remove(id);
            self.member_list_changed = true;
            self.all_dirty = true;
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
        let member = self.members.entry(me, now);
        member.profile = Some(profile.clone());
        member.incarnation = incarnation;
        self.host_changed(me);
    }

    pub(crate) fn apply_own_health(&mut self, health: &Health, now: Now) {
        let Some(me) = self.owner else { return };
        let member = self.members.entry(me, now);
        let old_health = member.health.replace(health.clone());
        // Every record changes the root, and nothing in the view is derived from it.
        if old_health.is_none_or(|old_health| *health != Health { root: health.root, ..old_health })
        {
            self.members_dirty = true;
            self.host_changed(me);
        }
    }

    /// Merges a stored record. State that depends on several records is updated after the entire batch is merged.
    pub(crate) fn merge(&mut self, record: Record) -> Merge {
        let key = record.key;
        let merge = self.registers.merge(record);
        if merge.changed && key.kind == Kind::Volume {
            self.writer_terms.refresh(key.id, &self.registers);
        }
        self.network_changed |= merge.changed && record_keys::is_maintenance_page(key);
        merge
    }

    /// Reloads the token rotations and approvals. Call [`Self::read_members`] afterwards.
    pub(crate) fn read_trust(&mut self) {
        self.trust = super::read_trust(&self.registers);
    }

    /// Reloads users and namespaces, and the services whose namespace has changed.
    pub(crate) fn read_access(&mut self) {
        let access = Access::read(&self.registers, self.access.is_removed);
        self.network_changed |= access.namespaces != self.access.namespaces;
        self.network_changed |= access.addresses != self.access.addresses;
        self.access = Arc::new(access);
        let affected_services = self.services.set_namespaces(self.access.namespaces.clone());
        self.network_changed |=
            !affected_services.is_empty() || self.documents().defining().next().is_some();
        // A weight concerns the other namespaces too, and may belong to one without services.
        self.changed_services.extend(self.services.ids().next());
        self.services_changed(&affected_services);
    }

    /// Updates the members after the records of `nodes`, the conflicts or the token rotations have changed.
    pub(crate) fn read_members(&mut self, nodes: &[NodeId], now: Now) {
        for id in self.members.read_records(nodes, &self.registers, &self.trust, now) {
            self.host_changed(id);
        }
        // Only admitted members get traffic.
        self.invalidate_service_entries();
        self.note_pools();
        if self.members.is_owner_removed() && !self.access.is_removed {
            self.access = Arc::new(Access::read(&self.registers, true));
        }
    }

    /// Applies a peer's record of node settings that the disk has refused. Returns whether the members must be read again.
    pub(crate) fn keep_unstored_settings(&mut self, record: &Record) -> bool {
        record.key.kind == Kind::NodeSettings && self.members.keep_unstored_settings(record)
    }

    /// Reloads a secret or config and returns its previous value.
    pub(crate) fn read_asset(&mut self, kind: AssetKind, id: AssetId) -> Option<Asset> {
        self.assets.refresh(kind, id, &self.registers)
    }

    /// Reloads the document that a config's register may hold. Returns its name, if there is or was one.
    pub(crate) fn read_document(&mut self, key: &Key) -> Option<String> {
        let versions = self.assets.refresh_document(key, &self.registers);
        if versions.iter().flatten().any(|document| document.definition.is_some()) {
            self.attached_changed = true;
            let affected_services =
                self.services.set_autoscalers(self.assets.documents().autoscalers());
            self.services_changed(&affected_services);
        }
        let mut paths = versions.iter().flatten().filter_map(|document| document.object_path());
        self.network_changed |=
            paths.any(|(_, plural, _)| plural == "namespaces") && self.has_network_policies();
        let name = versions.into_iter().flatten().next()?.name.clone();
        self.network_changed |= self.documents().is_password_file(&name);
        Some(name)
    }

    pub(crate) fn read_network(&mut self, key: &Key) {
        self.networks.refresh(NetworkId(key.id), &self.registers);
        self.note_removal(*key);
        self.attached_changed = true;
    }

    /// Excludes old tombstones from record comparisons.
    pub(crate) fn expire(&mut self, wall: Wall) {
        self.registers.expire(wall);
    }

    /// Drops the expired tombstones that all members are known to have.
    pub(crate) fn collect_garbage(
        &mut self,
        wall: Wall,
        roots: Vec<(Digest, Wall)>,
    ) -> Vec<Record> {
        self.registers.collect_garbage(wall, roots)
    }
}
