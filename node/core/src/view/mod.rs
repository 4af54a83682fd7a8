//! A node's view of the cluster: the records and facts it has received, and the state derived from them.
//!
//! A view is a function of its inputs (`intake`) alone. It does not depend on what its node runs or is waiting for, so
//! nodes that have received the same inputs can share a view (`cohort`). [`View::refresh`] incrementally updates the
//! derived state: the hosts that accept replicas, the owner of each slot, and the open slots. Inputs only mark state as
//! stale, so a burst of changes is processed at once.

mod accessors;
pub(crate) mod affinity;
pub(crate) mod bundles;
mod changes;
pub(crate) mod claims;
#[cfg(test)]
mod claims_tests;
mod cluster_membership;
pub(crate) mod completions;
mod cut_off;
mod disruption;
pub mod drain_turns;
pub(crate) mod facts;
mod fencing;
pub(crate) mod floating;
mod gates;
pub(crate) mod intake;
mod jobs;
pub(crate) mod losses;
pub(crate) mod member_groups;
pub(crate) mod member_state;
pub(crate) mod members;
mod move_targets;
pub(crate) mod network_changes;
mod network_facts;
pub mod networks;
pub(crate) mod occupancy;
pub(crate) mod operations;
pub(crate) mod paths;
mod placement_state;
pub(crate) mod plans;
mod pools;
pub mod preemption;
pub mod primaries;
pub(crate) mod project_ports;
pub mod quorum;
pub mod ranks;
pub(crate) mod relays;
pub(crate) mod removals;
pub(crate) mod removed;
mod returns;
mod sharing;
mod subnets;
mod task_facts;
pub(crate) mod to_placement;
pub(crate) mod volume_placement;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{CellId, NodeId, ServiceId};
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Millis, Now};
use placement::Host;
use shoal_model::access::Access;
use shoal_model::settings::Settings;
use shoal_model::slot::SlotId;

use crate::desired::assets::Assets;
use crate::desired::attached::{AttachmentIndex, IndexUpdate};
use crate::desired::networks::Networks;
use crate::desired::services::{Service, Services};
use crate::desired::trust::Trust;
use crate::desired::writer_terms::WriterTerms;
use crate::view::affinity::{Affinities, is_dedicated};
use crate::view::changes::Changes;
use crate::view::claims::ClaimTable;
use crate::view::cluster_membership::Membership;
use crate::view::facts::Facts;
use crate::view::intake::FactExpiries;
use crate::view::network_changes::NetworkChanges;
use crate::view::network_facts::NetworkFacts;
use crate::view::occupancy::DesiredSlots;
use crate::view::placement_state::PlacementState;
use crate::view::plans::PlanCache;
use crate::view::removed::RecentlyRemoved;
use crate::view::sharing::PreemptionPlan;
use crate::view::task_facts::TaskFacts;
use crate::view::to_placement::host;

/// A node's view of the cluster.
///
/// Each part keeps its own invariants. The view's methods carry a change from one part to those that depend on it, and answer
/// the questions that need several parts.
#[derive(Debug)]
pub(crate) struct View {
    /// The node that owns the view; `None` if several nodes share it, which happens only in the simulator.
    owner: Option<NodeId>,

    // The records, and the desired state that is parsed from them.
    registers: Registers,
    services: Services,
    assets: Assets,
    networks: Networks,
    writer_terms: WriterTerms,
    trust: Trust,
    access: Arc<Access>,
    /// The attachments of services to networks, as of [`Self::refresh_attached`].
    attached: AttachmentIndex,
    recently_removed: RecentlyRemoved,

    // The signed facts, and the observed state that is decoded from them.
    facts: Facts,
    fact_expiries: FactExpiries,
    membership: Membership,
    claims: ClaimTable,
    task_facts: TaskFacts,
    network_facts: NetworkFacts,

    // The state that is derived from both, as of the last refresh.
    placement: PlacementState,
    affinities: Affinities,
    plans: PlanCache,
    preemptions: PreemptionPlan,

    // What must be derived, reconciled or configured again.
    changes: Changes,
    network_changes: NetworkChanges,
}

/// Reads the rotations of the join token and the approvals of hosts.
fn read_trust(registers: &Registers) -> Trust {
    Trust::read(registers.live(Kind::Entry).map(|(_, record)| record))
}

impl View {
    /// Creates a view from the stored records, without any facts. `owner` is `None` for a shared view.
    pub(crate) fn new(
        owner: Option<NodeId>,
        cell: CellId,
        records: Vec<Record>,
        settings: &Settings,
        now: Now,
    ) -> Self {
        let mut registers = Registers::load(cell, records);
        registers.expire(now.wall);
        let mut membership = Membership::new(owner, settings, now);
        let recorded_members =
            Vec::from_iter(registers.live(Kind::Admission).map(|(id, _)| NodeId(id)));
        membership.read_records(&recorded_members, &registers, &read_trust(&registers), now);
        let mut view =
            Self::from_parts(owner, cell, registers, membership, settings.takeover_delay);
        if let Some(me) = owner {
            view.host_changed(me);
        }
        view.note_pools();
        view
    }

    fn from_parts(
        owner: Option<NodeId>,
        cell: CellId,
        registers: Registers,
        membership: Membership,
        takeover_delay: Millis,
    ) -> Self {
        let mut services = Services::read(&registers);
        let assets = Assets::read(&registers);
        let autoscaled_services = services.set_autoscalers(assets.documents().autoscalers());
        services.refresh(&autoscaled_services, &registers);
        let mut changes = Changes::default();
        changes.invalidate_and_report(services.ids());
        Self {
            owner,
            services,
            assets,
            networks: Networks::read(&registers),
            writer_terms: WriterTerms::read(&registers),
            trust: read_trust(&registers),
            access: Arc::new(Access::read(&registers, membership.members().is_owner_removed())),
            attached: AttachmentIndex::default(),
            recently_removed: RecentlyRemoved::default(),
            registers,
            facts: Facts::new(cell),
            fact_expiries: FactExpiries::new(takeover_delay),
            membership,
            claims: ClaimTable::default(),
            task_facts: TaskFacts::default(),
            network_facts: NetworkFacts::default(),
            placement: PlacementState::default(),
            affinities: Affinities::default(),
            plans: PlanCache::new(takeover_delay),
            preemptions: PreemptionPlan::default(),
            changes,
            network_changes: NetworkChanges::at_start(),
        }
    }

    /// Notes a change to a member that is relevant to placement: its profile, settings, state or address.
    pub(crate) fn host_changed(&mut self, id: NodeId) {
        self.network_changes.request_full_config();
        self.changes.invalidate_host(id);
    }

    /// Reloads services whose registers changed.
    pub(crate) fn services_changed(&mut self, ids: &[ServiceId]) {
        ids.iter().for_each(|id| self.note_removal(Key { kind: Kind::Service, id: id.0 }));
        // Confinement is the part of the network config that isolates namespaces. This is checked before and after the
        // reload, because either version of a service may affect it.
        let affected_confinement = ids.iter().any(|id| self.affects_confinement(*id));
        // This includes the services that gain or lose a name, and with it their attachments.
        let mut changed_ids = self.services.refresh(ids, &self.registers);
        for id in &changed_ids {
            self.update_attachments(*id);
            self.network_changes.invalidate_entry(*id);
        }
        if affected_confinement || changed_ids.iter().any(|id| self.affects_confinement(*id)) {
            self.network_changes.request_config();
        }
        // Services that share a replicated volume run on one host, which is chosen by the constraints of all of them. A
        // change of one therefore concerns the others.
        let bundles =
            ids.iter().filter_map(|id| self.services.get(*id)).map(|service| &service.bundles);
        let bundles = bundles.flat_map(|bundles| bundles.values());
        changed_ids.extend(bundles.flat_map(|bundle| {
            bundle.labelled.as_ref().map_or(&bundle.services, |labelled| &labelled.services)
        }));
        self.changes.invalidate_and_report(changed_ids);
    }

    fn update_attachments(&mut self, id: ServiceId) {
        // The whole index will be rebuilt, so updates of single services would be wasted.
        if self.network_changes.has_stale_attachments() {
            return;
        }
        match self.attached.update(id, &self.services, &self.networks) {
            IndexUpdate::Unaffected => {}
            IndexUpdate::Applied => self.network_changes.request_config(),
            IndexUpdate::NeedsRebuild => self.network_changes.invalidate_attachments(),
        }
    }

    /// Rebuilds the attachments of services to networks if they are stale.
    pub(crate) fn refresh_attached(&mut self) {
        if self.network_changes.has_stale_attachments() {
            self.attached =
                AttachmentIndex::of(&self.services, &self.networks, self.assets.documents());
            self.network_changes.note_rebuilt_attachments();
        }
    }

    /// Reloads the services that depend on a changed volume record, which either defines a volume or names its writer.
    pub(crate) fn volume_changed(&mut self, key: &Key) {
        let Some(volumes) = self.writer_terms.dependents(key.id) else {
            // The record names no writer. It may be a definition, after which any mount may refer to a different
            // volume.
            let mounts_volumes =
                |service: &&Service| service.task_template.volume_names().next().is_some();
            let users = Vec::from_iter(
                self.services.iter().filter(mounts_volumes).map(|service| service.id),
            );
            self.services_changed(&users);
            return;
        };
        let index = &self.services.index().volumes;
        let users = Vec::from_iter(volumes.into_iter().flat_map(|id| index.possible_users(id)));
        self.services_changed(&users);
    }

    pub(crate) fn has_host_ports(&self, id: ServiceId) -> bool {
        self.services.active_spec(id).is_some_and(|spec| !spec.host_ports.is_empty())
    }

    /// Whether the confinement depends on the service, even if it has no network.
    fn affects_confinement(&self, id: ServiceId) -> bool {
        let has_namespace =
            self.services.get(id).is_some_and(|service| service.namespace.is_some());
        (has_namespace || self.has_host_ports(id))
            && self.access.namespaces.confined().next().is_some()
    }

    pub(crate) fn has_network_policies(&self) -> bool {
        !self.services.index().with_allow_from.is_empty()
            || self.documents().network_policies().next().is_some()
    }

    /// Notes that a member has published something new about its tasks of a service.
    fn tasks_changed(&mut self, id: ServiceId) {
        self.network_changes.invalidate_entry(id);
        let has_confined_ports = self.has_host_ports(id) && self.affects_confinement(id);
        // During an update, a task's claim tells which version's labels it has.
        let is_updating = self.services.get(id).is_some_and(|service| service.fallback.is_some());
        if has_confined_ports || is_updating && self.has_network_policies() {
            self.network_changes.request_config();
        }
        self.changes.report_services([id]);
    }

    /// Whether several nodes share this view. A node's own changes then reach the view as facts, like those of any
    /// other node.
    pub(crate) fn is_shared_in_simulation(&self) -> bool {
        self.owner.is_none()
    }

    /// Updates the derived state. Each step can invalidate inputs of the later ones: hosts affect the ranks and the services'
    /// desired slots, and those affect the slots.
    pub(crate) fn refresh(&mut self, at: Instant) {
        let has_changed_inputs =
            self.changes.has_stale_hosts_or_services() || self.has_changed_ranking_claims();
        if !has_changed_inputs && self.changes.stale_slots().is_empty() {
            return;
        }
        self.placement.begin_refresh();
        self.refresh_hosts();
        if has_changed_inputs {
            let changed_ids = self.affinities.resolve(&self.services);
            self.changes.invalidate_and_report(changed_ids);
            self.refresh_ranks();
        }
        // This becomes true if a replica may have released capacity that another service is waiting for.
        let mut has_freed = false;
        for id in self.changes.take_stale_services() {
            let desired = self.services.get(id).and_then(|service| self.desired_slots(service));
            has_freed |= self.refresh_service(id, desired, at);
        }
        let reserves = |slot_id: &SlotId| {
            self.occupancy(slot_id.service).is_some_and(|slots| slots.desired.reserves_anything())
        };
        let concerns_room = has_changed_inputs || self.changes.stale_slots().iter().any(reserves);
        // This must be decided first, because refreshing the slots empties the set of stale ones.
        let is_related = |slot_id: &SlotId| self.affinities.is_related(slot_id.service);
        let concerns_neighbors = self.affinities.has_relations()
            && (has_changed_inputs || self.changes.stale_slots().iter().any(is_related));
        has_freed |= self.refresh_slots(at);
        if concerns_neighbors {
            // A neighbor that has come or gone can make other slots misplaced, which needs a second pass.
            self.refresh_neighbors();
            has_freed |= self.refresh_slots(at);
        }
        if concerns_room {
            // The hosts that have room for a bundle, and so its standbys, follow from the loads, which are known only now.
            for (id, desired) in self.slots_that_need_room() {
                has_freed |= self.refresh_service(id, desired, at);
                self.changes.report_services([id]);
            }
            has_freed |= self.refresh_slots(at);
        }
        if has_freed {
            // Pending replicas may fit now, or have better candidates.
            self.discard_plans();
        }
    }

    /// Has every unconverged service planned and reconciled again.
    fn discard_plans(&mut self) {
        self.plans.clear();
        self.changes.report_services(self.placement.unconverged().iter().copied());
    }

    /// Passes the stale hosts to placement, and invalidates the services and slots that depend on them.
    fn refresh_hosts(&mut self) {
        let stale_ids = self.changes.take_stale_hosts();
        let hosts: Vec<Host> =
            stale_ids.iter().filter_map(|id| host(*id, self.members().get(*id)?)).collect();
        if hosts.iter().any(|host| self.placement.is_changed(host)) {
            // The hosts that a service with replicated volumes may use depend on which hosts exist and are available.
            let services_with_bundles =
                self.services.volume_users().filter(|service| !service.bundles.is_empty());
            self.changes.invalidate_services(services_with_bundles.map(|service| service.id));
        }
        let is_any_dedicated = hosts.iter().any(is_dedicated);
        self.placement.put_hosts(hosts, &self.claims, self.changes.stale_slots());
        if stale_ids.is_empty() {
            return;
        }
        self.invalidate_services_on_host_network();
        // A job is released from the host of its local volumes when that host is lost or drained.
        let jobs = self.services.volume_users().filter(|service| service.job.is_some());
        self.changes.invalidate_services(jobs.map(|service| service.id));
        if self.affinities.update_dedicated_hosts(is_any_dedicated, self.placement.cluster()) {
            self.changes.invalidate_and_report(self.services.ids());
        }
        for node in stale_ids {
            self.changes.invalidate_slots(self.claims.slots_of(node));
        }
    }

    /// Sets a service's desired slots. Returns whether the service may now reserve less than before.
    fn refresh_service(
        &mut self,
        id: ServiceId,
        desired: Option<DesiredSlots>,
        at: Instant,
    ) -> bool {
        if self.occupancy(id).map(|occupancy| &occupancy.desired) == desired.as_ref() {
            return false;
        }
        if desired.is_some() {
            // The reset below forgets which nodes run the service's slots, so all their claims are applied again.
            let claimed_slots = self.claims.slots(id).map(|(slot, _)| SlotId { service: id, slot });
            self.changes.invalidate_slots(claimed_slots);
        }
        self.placement.reset_occupancy(id, desired, at)
    }

    /// Applies the claims on the stale slots. Returns whether a reservation was released.
    fn refresh_slots(&mut self, at: Instant) -> bool {
        let mut has_freed = false;
        for slot_id in self.changes.take_stale_slots() {
            has_freed |=
                self.placement.update_slot(slot_id, &self.claims, self.membership.members(), at);
            let Some(occupancy) = self.placement.occupancy(slot_id.service) else { continue };
            self.changes.report_services([slot_id.service]);
            if self.is_shared_in_simulation() && occupancy.is_contested(slot_id.slot) {
                self.changes.report_contested(slot_id);
            }
        }
        has_freed
    }

    /// Returns whether something that may affect any service has changed since the last call.
    pub(crate) fn take_all_dirty(&mut self) -> bool {
        self.changes.take_report_of_all_services()
    }

    /// Returns the services that have changed since the last call.
    pub(crate) fn take_updated_services(&mut self) -> BTreeSet<ServiceId> {
        self.changes.take_reported_services()
    }

    /// Returns the slots that have changed since the last call, and that several nodes claim. Only a shared view tracks them.
    pub(crate) fn take_contested_slots(&mut self) -> BTreeSet<SlotId> {
        self.changes.take_contested_slots()
    }
}

fn set_or_remove<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod volume_tests;
