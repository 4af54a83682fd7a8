//! A node's view of the cluster: the records and facts it has received, and the state derived from them.
//!
//! A view is a function of its inputs (`intake`) alone. It does not depend on what its node runs or is waiting for, so
//! nodes that have received the same inputs can share a view (`cohort`). [`View::refresh`] incrementally updates the
//! derived state: the hosts that accept replicas, the owner of each slot, and the open slots. Inputs only mark state as
//! dirty, so a burst of changes is processed at once.

mod accessors;
pub(crate) mod affinity;
pub(crate) mod claims;
#[cfg(test)]
mod claims_tests;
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
mod network_changes;
pub mod networks;
pub(crate) mod occupancy;
pub(crate) mod paths;
pub(crate) mod plans;
mod pods;
mod pools;
pub mod preemption;
pub mod primaries;
pub mod quorum;
pub mod ranks;
pub(crate) mod relays;
pub(crate) mod removals;
pub(crate) mod removed;
mod returns;
mod sharing;
mod subnets;
pub(crate) mod to_placement;
pub(crate) mod volume_placement;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::detector::ReportAggregator;
use membership::id::{CellId, Incarnation, NetworkId, NodeId, ServiceId};
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Millis, Now};
use placement::{Cluster, Host};
use shoal_model::access::Access;
use shoal_model::io::floating::Candidacies;
use shoal_model::io::network::config::Wireguard;
use shoal_model::io::network::subnets::HostSubnets;
use shoal_model::io::paths::PathReport;
use shoal_model::io::pod::PodStatus;
use shoal_model::settings::Settings;
use shoal_model::slot::{SlotId, TaskStatus};
use shoal_model::timing::TimingProfile;

use crate::desired::assets::Assets;
use crate::desired::attached::{AttachmentIndex, IndexUpdate};
use crate::desired::networks::Networks;
use crate::desired::services::{Service, Services};
use crate::desired::trust::Trust;
use crate::desired::writer_terms::WriterTerms;
use crate::view::affinity::{Relations, is_dedicated};
use crate::view::claims::ClaimTable;
use crate::view::facts::Facts;
use crate::view::losses::RecentLosses;
use crate::view::members::Members;
use crate::view::networks::{Block, Endpoint, NamedContainer};
use crate::view::occupancy::Occupancy;
use crate::view::plans::CachedPlan;
use crate::view::ranks::Ranks;
use crate::view::sharing::PreemptionPlan;
use crate::view::to_placement::host;

/// A node's view of the cluster.
#[derive(Debug)]
pub(crate) struct View {
    /// The node that owns the view; `None` if several nodes share it.
    owner: Option<NodeId>,
    registers: Registers,
    services: Services,
    assets: Assets,
    networks: Networks,
    writer_terms: WriterTerms,
    trust: Trust,
    access: Arc<Access>,
    /// The attachments of services to networks.
    attached: AttachmentIndex,
    /// Whether `attached` must be rebuilt.
    attached_changed: bool,
    /// The address blocks that members have published.
    blocks: BTreeMap<NetworkId, BTreeMap<NodeId, Vec<Block>>>,
    /// The WireGuard keys and ports that members have published.
    wireguards: BTreeMap<NodeId, Wireguard>,
    /// The subnets that members have reported, including this node's own.
    host_subnets: BTreeMap<NodeId, HostSubnets>,
    /// The published path reports, including this node's own.
    path_reports: BTreeMap<NodeId, PathReport>,
    /// The peers to which this process has had a path.
    reached: BTreeSet<NodeId>,
    /// The published standalone containers, by network and node.
    containers: BTreeMap<(NetworkId, NodeId), Vec<NamedContainer>>,
    /// The task addresses that members have published.
    endpoints: BTreeMap<(ServiceId, NodeId, u16), Vec<Endpoint>>,
    /// Whether network state that may concern any service has changed since the last check.
    network_changed: bool,
    service_entries: network_changes::ServiceEntries,
    members: Members,
    /// Whether any known host is or was restricted.
    has_pools: bool,
    /// All members' probe reports, and the verdicts derived from them.
    aggregator: ReportAggregator,
    /// The version of the verdicts that the member states were derived from.
    verdicts_version: u64,
    facts: Facts,
    /// Members that completed an initial sync in a new incarnation, and when their earlier facts expire.
    fact_expiries: BTreeMap<NodeId, (Incarnation, Instant)>,
    returns: returns::Returns,
    claims: ClaimTable,
    /// Recently removed services and networks, with the number of housekeeping rounds until their facts are dropped.
    removed: BTreeMap<Key, u32>,
    /// The ended tasks that other nodes have published.
    histories: BTreeMap<(ServiceId, NodeId), Vec<TaskStatus>>,
    pods: BTreeMap<(ServiceId, NodeId, u16), Vec<PodStatus>>,
    primaries: BTreeMap<(ServiceId, NodeId), primaries::Primaries>,
    /// The members' candidacies for floating addresses.
    candidacies: BTreeMap<NodeId, Candidacies>,
    /// Hosts and loads, as placement sees them.
    cluster: Cluster,
    /// Recently lost members.
    losses: RecentLosses,
    occupancies: BTreeMap<ServiceId, Occupancy>,
    /// Services that may affect nodes that own none of their slots.
    unconverged: BTreeSet<ServiceId>,
    /// Services with open or starting slots. They are planned together.
    moving: BTreeSet<ServiceId>,
    /// Cached plans, valid while the claims follow them.
    plans: BTreeMap<ServiceId, CachedPlan>,
    /// The services that have or are named in constraints on other services, and their hosts.
    relations: BTreeMap<ServiceId, Relations>,
    neighbors: BTreeSet<(NodeId, ServiceId)>,
    has_dedicated_hosts: bool,
    ranks: Ranks,
    preemptions: PreemptionPlan,
    /// Incremented when hosts are added, or start or stop accepting replicas.
    hosts_version: u64,
    /// Incremented on every change that may affect placement.
    version: u64,
    /// When a member's state last changed.
    member_state_changed_at: Instant,
    /// When a member last began or ended an initial sync, or its health changed otherwise.
    member_health_changed_at: Instant,
    /// The member that is suspected ahead of a verdict.
    suspect: Option<NodeId>,
    majority: fencing::MajorityTimes,
    /// This node's own profile.
    timing_profile: TimingProfile,
    /// Whether this node was told to join through another host.
    has_seeds: bool,
    /// The takeover delay between two ranks: [`crate::Settings::takeover_delay`].
    takeover_delay: Millis,
    /// Whether members joined, left, changed address or raised their incarnation.
    member_list_changed: bool,
    /// Whether an input of the member states has changed.
    members_dirty: bool,
    all_dirty: bool,
    changed_hosts: BTreeSet<NodeId>,
    changed_services: BTreeSet<ServiceId>,
    dirty_slots: BTreeSet<SlotId>,
    /// Changed slots that several nodes claim. Tracked only in a shared view.
    contested_slots: BTreeSet<SlotId>,
    /// The services that have changed since the last check.
    updated_services: BTreeSet<ServiceId>,
}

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
        let mut members = Members::new(owner, settings.engine_grace, settings.takeover_delay);
        if let Some(me) = owner {
            members.entry(me, now).pool.clone_from(&settings.restricted_to);
        }
        let recorded_members =
            Vec::from_iter(registers.live(Kind::Admission).map(|(id, _)| NodeId(id)));
        members.read_records(&recorded_members, &registers, &read_trust(&registers), now);
        let aggregator = ReportAggregator::new(owner, &settings.timing);
        let mut view =
            Self::from_parts(owner, cell, registers, members, aggregator, settings.takeover_delay);
        view.timing_profile = settings.profile;
        view.member_state_changed_at = now.at;
        view.changed_hosts.extend(owner);
        view.note_pools();
        view
    }

    fn from_parts(
        owner: Option<NodeId>,
        cell: CellId,
        registers: Registers,
        members: Members,
        aggregator: ReportAggregator,
        takeover_delay: Millis,
    ) -> Self {
        let mut services = Services::read(&registers);
        let assets = Assets::read(&registers);
        let autoscaled_services = services.set_autoscalers(assets.documents().autoscalers());
        services.refresh(&autoscaled_services, &registers);
        let ids: BTreeSet<ServiceId> = services.ids().collect();
        Self {
            owner,
            assets,
            networks: Networks::read(&registers),
            writer_terms: WriterTerms::read(&registers),
            trust: read_trust(&registers),
            access: Arc::new(Access::read(&registers, members.is_owner_removed())),
            attached: AttachmentIndex::default(),
            attached_changed: true,
            blocks: BTreeMap::new(),
            wireguards: BTreeMap::new(),
            host_subnets: BTreeMap::new(),
            path_reports: BTreeMap::new(),
            reached: BTreeSet::new(),
            containers: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            network_changed: true,
            service_entries: Default::default(),
            registers,
            services,
            members,
            has_pools: false,
            aggregator,
            verdicts_version: 0,
            facts: Facts::new(cell),
            fact_expiries: BTreeMap::new(),
            returns: returns::Returns::default(),
            claims: ClaimTable::default(),
            removed: BTreeMap::new(),
            histories: BTreeMap::new(),
            pods: BTreeMap::new(),
            primaries: BTreeMap::new(),
            candidacies: BTreeMap::new(),
            cluster: Cluster::default(),
            losses: RecentLosses::default(),
            occupancies: BTreeMap::new(),
            unconverged: BTreeSet::new(),
            moving: BTreeSet::new(),
            plans: BTreeMap::new(),
            relations: BTreeMap::new(),
            neighbors: BTreeSet::new(),
            has_dedicated_hosts: false,
            ranks: Ranks::default(),
            preemptions: PreemptionPlan::default(),
            hosts_version: 0,
            version: 0,
            member_state_changed_at: Instant::default(),
            member_health_changed_at: Instant::default(),
            suspect: None,
            majority: fencing::MajorityTimes::default(),
            timing_profile: TimingProfile::default(),
            has_seeds: false,
            takeover_delay,
            member_list_changed: true,
            members_dirty: true,
            all_dirty: false,
            contested_slots: BTreeSet::new(),
            changed_hosts: BTreeSet::new(),
            changed_services: ids.clone(),
            dirty_slots: BTreeSet::new(),
            updated_services: ids,
        }
    }

    /// Notes a change to a member that is relevant to placement: its profile, settings, state or address.
    pub(crate) fn host_changed(&mut self, id: NodeId) {
        self.network_changed = true;
        self.changed_hosts.insert(id);
    }

    /// Reloads services whose registers changed.
    pub(crate) fn services_changed(&mut self, ids: &[ServiceId]) {
        ids.iter().for_each(|id| self.note_removal(Key { kind: Kind::Service, id: id.0 }));
        // This is checked before and after the refresh, because either version may affect the confinement.
        self.service_entries.needs_config |= ids.iter().any(|id| self.affects_confinement(*id));
        // This includes the services that gain or lose a name, and with it their attachments.
        let mut changed_ids = self.services.refresh(ids, &self.registers);
        for id in &changed_ids {
            // The whole index will be rebuilt, so updates of single services would be wasted.
            if self.attached_changed {
                break;
            }
            match self.attached.update(*id, &self.services, &self.networks) {
                IndexUpdate::Unaffected => {}
                IndexUpdate::Applied => self.service_entries.needs_config = true,
                IndexUpdate::NeedsRebuild => self.attached_changed = true,
            }
        }
        changed_ids.iter().for_each(|id| self.service_entries.invalidate(*id));
        self.service_entries.needs_config |=
            changed_ids.iter().any(|id| self.affects_confinement(*id));
        // An owner is placed by the constraints of its companions.
        let groups =
            ids.iter().filter_map(|id| self.services.get(*id)).map(|service| &service.groups);
        changed_ids
            .extend(groups.flat_map(|groups| groups.values()).flat_map(|group| &group.services));
        self.updated_services.extend(changed_ids.iter().copied());
        self.changed_services.extend(changed_ids);
    }

    /// Reloads the services that depend on a volume's register.
    pub(crate) fn volume_changed(&mut self, key: &Key) {
        let Some(volumes) = self.writer_terms.dependents(key.id) else {
            // It may be a definition, after which a mount refers to a different volume.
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

    /// Marks a service as changed.
    pub(crate) fn mark_updated(&mut self, id: ServiceId) {
        self.service_entries.invalidate(id);
        self.service_entries.needs_config |=
            self.has_host_ports(id) && self.affects_confinement(id);
        // During an update, a task's claim tells which version's labels it has.
        let is_updating = self.services.get(id).is_some_and(|service| service.fallback.is_some());
        self.service_entries.needs_config |= is_updating && self.has_network_policies();
        self.updated_services.insert(id);
    }

    /// Returns whether something that may affect any service has changed since the last call.
    pub(crate) fn take_all_dirty(&mut self) -> bool {
        std::mem::take(&mut self.all_dirty)
    }

    /// Whether several nodes share this view. A node's own changes then reach the view as facts, like those of any
    /// other node.
    pub(crate) fn is_shared(&self) -> bool {
        self.owner.is_none()
    }

    /// Updates the derived state.
    pub(crate) fn refresh(&mut self, at: Instant) {
        let has_changed_inputs = !self.changed_hosts.is_empty()
            || !self.changed_services.is_empty()
            || self.has_changed_ranking_claims();
        if !has_changed_inputs && self.dirty_slots.is_empty() {
            return;
        }
        self.version += 1;
        self.refresh_hosts();
        if has_changed_inputs {
            self.refresh_relations();
            self.refresh_ranks();
        }
        let mut has_freed = false;
        for id in std::mem::take(&mut self.changed_services) {
            has_freed |= self.refresh_service(id, at);
        }
        // This must be decided first, because refreshing the slots empties the set of dirty ones.
        let is_related = |slot_id: &SlotId| self.relations.contains_key(&slot_id.service);
        let concerns_neighbors = !self.relations.is_empty()
            && (has_changed_inputs || self.dirty_slots.iter().any(is_related));
        has_freed |= self.refresh_slots(at);
        if concerns_neighbors {
            // A neighbor that has come or gone can make other slots misplaced, which needs a second pass.
            self.refresh_neighbors();
            has_freed |= self.refresh_slots(at);
        }
        if has_freed {
            // Pending replicas may fit now, or have better candidates.
            self.plans.clear();
            self.updated_services.extend(&self.unconverged);
        }
    }

    /// Returns whether a reservation was released.
    fn refresh_slots(&mut self, at: Instant) -> bool {
        let mut has_freed = false;
        for slot_id in std::mem::take(&mut self.dirty_slots) {
            let Some(occupancy) = self.occupancies.get_mut(&slot_id.service) else { continue };
            let holders = self.claims.on(slot_id);
            has_freed |=
                occupancy.update_slot(slot_id, holders, &self.members, &mut self.cluster, at);
            self.updated_services.insert(slot_id.service);
            if self.owner.is_none() && occupancy.is_contested(slot_id.slot) {
                self.contested_slots.insert(slot_id);
            }
            set_included(&mut self.unconverged, slot_id.service, occupancy.is_unconverged());
            set_included(&mut self.moving, slot_id.service, occupancy.is_moving());
        }
        has_freed
    }

    fn refresh_hosts(&mut self) {
        let changed_ids = std::mem::take(&mut self.changed_hosts);
        let hosts: Vec<Host> =
            changed_ids.iter().filter_map(|id| host(*id, self.members.get(*id)?)).collect();
        if hosts.iter().any(|host| self.cluster.host(host.id) != Some(host)) {
            // The hosts that a replication group may use depend on which hosts exist and are available.
            let grouped_services =
                self.services.volume_users().filter(|service| !service.groups.is_empty());
            self.changed_services.extend(grouped_services.map(|service| service.id));
        }
        if !changed_ids.is_empty() {
            // A job is released from the host of its local volumes when that host is lost or drained.
            let jobs = self.services.volume_users().filter(|service| service.job.is_some());
            self.changed_services.extend(jobs.map(|service| service.id));
        }
        for host in &hosts {
            let old_host = self.cluster.host(host.id);
            if old_host != Some(host) {
                self.hosts_version += 1;
            }
            // The roster counts slots by zone, so only a change of zone requires counting them again.
            if old_host.is_none_or(|old_host| old_host.zone == host.zone) {
                continue;
            }
            // Include slots that the host has just released, because they are still counted.
            for slot_id in self.claims.slots_of(host.id).chain(self.dirty_slots.iter().copied()) {
                if let Some(occupancy) = self.occupancies.get_mut(&slot_id.service) {
                    occupancy.uncount(slot_id.slot, host.id);
                }
            }
        }
        let is_any_dedicated = hosts.iter().any(is_dedicated);
        self.cluster.put(hosts);
        if !changed_ids.is_empty() {
            self.refresh_dedicated_hosts(is_any_dedicated);
        }
        for node in changed_ids {
            self.dirty_slots.extend(self.claims.slots_of(node));
        }
    }

    /// Returns whether the service may now reserve less than before.
    fn refresh_service(&mut self, id: ServiceId, at: Instant) -> bool {
        let desired = self.services.get(id).and_then(|service| self.desired_slots(service));
        let old_occupancy = self.occupancies.get(&id);
        match (old_occupancy, &desired) {
            (None, None) => return false,
            (Some(old_occupancy), Some(desired)) if old_occupancy.desired == *desired => {
                return false;
            }
            _ => {}
        }
        let old_occupancy = self.occupancies.remove(&id);
        self.unconverged.remove(&id);
        self.moving.remove(&id);
        if let Some(old_occupancy) = &old_occupancy {
            old_occupancy.unload(&mut self.cluster);
        }
        let has_freed = old_occupancy
            .as_ref()
            .is_some_and(|old_occupancy| old_occupancy.desired.reserves_anything());
        let Some(desired) = desired else { return has_freed };
        let mut occupancy = Occupancy::new(desired, at);
        // A change of the service must not restart the takeover delays of its open slots.
        if let Some(old_occupancy) = &old_occupancy {
            occupancy.inherit_open_times(old_occupancy);
        }
        set_included(&mut self.unconverged, id, occupancy.is_unconverged());
        set_included(&mut self.moving, id, occupancy.is_moving());
        self.occupancies.insert(id, occupancy);
        // The new occupancy has no claims, so all of them are applied again.
        self.dirty_slots
            .extend(self.claims.slots(id).map(|(slot, _)| SlotId { service: id, slot }));
        has_freed
    }

    /// The slot occupancy of a service; `None` if the service is not active.
    pub(crate) fn occupancy(&self, id: ServiceId) -> Option<&Occupancy> {
        self.occupancies.get(&id)
    }

    /// The services that may affect nodes that own none of their slots: those with open slots, with a rollout in
    /// progress, or in global mode.
    pub(crate) fn unconverged(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.unconverged.iter().copied()
    }

    pub(crate) fn is_unconverged(&self, id: ServiceId) -> bool {
        self.unconverged.contains(&id)
    }

    /// Returns the services that have changed since the last call.
    pub(crate) fn take_updated_services(&mut self) -> BTreeSet<ServiceId> {
        std::mem::take(&mut self.updated_services)
    }
}

fn set_included(set: &mut BTreeSet<ServiceId>, id: ServiceId, is_included: bool) {
    if is_included {
        set.insert(id);
    } else {
        set.remove(&id);
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod volume_tests;
