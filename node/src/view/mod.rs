//! What a node believes: all that it has read in records and heard in facts, and what follows from it.
//!
//! A view is a function of the news that went into it (`intake`) and of nothing else: not of what its node
//! runs, wants or is waiting for. Nodes that have heard the same may therefore share one (`cohort`). What follows (which hosts take replicas, who holds which slot, which slots
//! need somebody) is brought up to date by [`View::refresh`], which costs what has changed: changes are
//! only noted when they come in, so that a burst of them is looked at once.

pub(crate) mod affinity;
mod asked;
pub(crate) mod claims;
#[cfg(test)]
mod claims_tests;
pub(crate) mod ends;
pub(crate) mod facts;
pub(crate) mod intake;
pub(crate) mod losses;
pub(crate) mod members;
pub mod networks;
pub(crate) mod plans;
pub(crate) mod removals;
pub(crate) mod removed;
pub(crate) mod standing;
pub(crate) mod to_placement;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use membership::detector::Jury;
use membership::id::{CellId, Incarnation, NetworkId, NodeId, ServiceId};
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Millis, Now};
use placement::{Cluster, Host};

use crate::desired::assets::Assets;
use crate::desired::attached::Attached;
use crate::desired::networks::Networks;
use crate::desired::services::Services;
use crate::io::network::picture::Wireguard;
use crate::settings::Settings;
use crate::slot::{Place, TaskStatus};
use crate::view::claims::ClaimTable;
use crate::view::facts::Facts;
use crate::view::losses::Losses;
use crate::view::members::Members;
use crate::view::networks::{Block, Endpoint, Named};
use crate::view::plans::KeptPlan;
use crate::view::standing::Standing;
use crate::view::to_placement::host;

/// What a node believes.
#[derive(Debug)]
pub(crate) struct View {
    /// The node that believes this; `None` when several share it.
    whose: Option<NodeId>,
    registers: Registers,
    services: Services,
    assets: Assets,
    networks: Networks,
    /// What services and networks have to do with each other; brought up to date when it is asked for.
    attached: Attached,
    attached_changed: bool,
    /// Which blocks of addresses members have, as they tell.
    blocks: BTreeMap<NetworkId, BTreeMap<NodeId, Vec<Block>>>,
    /// The members whose kernels have WireGuard, as they tell.
    wireguards: BTreeMap<NodeId, Wireguard>,
    /// Containers that no service started, as their nodes say; by network and node.
    containers: BTreeMap<(NetworkId, NodeId), Vec<Named>>,
    /// The addresses of members' tasks, as they tell.
    endpoints: BTreeMap<(ServiceId, NodeId, u16), Vec<Endpoint>>,
    /// Something about networks changed since somebody looked.
    network_news: bool,
    members: Members,
    /// What everybody reports about the others, and the verdicts.
    jury: Jury,
    /// The verdicts that member states were made from.
    judged: u64,
    facts: Facts,
    /// Members that have settled anew, and when what they said before is forgotten.
    forgetting: BTreeMap<NodeId, (Incarnation, Instant)>,
    claims: ClaimTable,
    /// Services and networks that were removed a short while ago, and for how long what is said of them is kept.
    removed: BTreeMap<Key, u32>,
    /// Ended tasks of other nodes, as they tell.
    histories: BTreeMap<(ServiceId, NodeId), Vec<TaskStatus>>,
    /// Hosts and loads, as placement sees them.
    cluster: Cluster,
    /// Members that were lost lately.
    losses: Losses,
    standings: BTreeMap<ServiceId, Standing>,
    /// Services that may concern nodes that hold nothing of them.
    restless: BTreeSet<ServiceId>,
    /// Services with slots that are open or about to be served: what is planned together.
    moving: BTreeSet<ServiceId>,
    /// Plans that are kept while claims follow them.
    plans: BTreeMap<ServiceId, KeptPlan>,
    /// Rises when hosts come, open or close.
    hosts_version: u64,
    /// Rises with everything that placement may answer differently after.
    version: u64,
    /// When a member's state last changed.
    members_turned: Instant,
    /// Since when less than a majority of the members could be reached.
    minority_since: Option<Instant>,
    /// More than half of the members were there at some time in the life of this process.
    had_majority: bool,
    /// Delay between two ranks: [`crate::Settings::stagger`].
    stagger: Millis,
    /// Members came, went, moved, or raised their incarnation.
    members_moved: bool,
    /// Something that member states are made from changed.
    members_dirty: bool,
    look_everywhere: bool,
    moved_hosts: BTreeSet<NodeId>,
    changed_services: BTreeSet<ServiceId>,
    touched: BTreeSet<Place>,
    /// Places that several claim and about which there is news; kept for a view that is shared.
    disputes: BTreeSet<Place>,
    /// Services about which something has changed since somebody looked.
    news: BTreeSet<ServiceId>,
}

impl View {
    /// What is on a node's disk, and nothing heard yet. `whose`: `None` for several nodes.
    pub(crate) fn new(
        whose: Option<NodeId>,
        cell: CellId,
        records: Vec<Record>,
        settings: &Settings,
        now: Now,
    ) -> Self {
        let mut registers = Registers::load(cell, records);
        registers.expire(now.wall);
        let mut members = Members::new(whose, settings.engine_grace, settings.stagger);
        if let Some(me) = whose {
            members.entry(me, now);
        }
        members.read_records(&registers, now);
        let jury = Jury::new(whose, &settings.timing);
        let mut view = Self::of(whose, cell, registers, members, jury, settings.stagger);
        view.members_turned = now.at;
        view.moved_hosts.extend(whose);
        view
    }

    fn of(
        whose: Option<NodeId>,
        cell: CellId,
        registers: Registers,
        members: Members,
        jury: Jury,
        stagger: Millis,
    ) -> Self {
        let services = Services::read(&registers);
        let ids: BTreeSet<ServiceId> = services.ids().collect();
        Self {
            whose,
            assets: Assets::read(&registers),
            networks: Networks::read(&registers),
            attached: Attached::default(),
            attached_changed: true,
            blocks: BTreeMap::new(),
            wireguards: BTreeMap::new(),
            containers: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            network_news: true,
            registers,
            services,
            members,
            jury,
            judged: 0,
            facts: Facts::new(cell),
            forgetting: BTreeMap::new(),
            claims: ClaimTable::default(),
            removed: BTreeMap::new(),
            histories: BTreeMap::new(),
            cluster: Cluster::default(),
            losses: Losses::default(),
            standings: BTreeMap::new(),
            restless: BTreeSet::new(),
            moving: BTreeSet::new(),
            plans: BTreeMap::new(),
            hosts_version: 0,
            version: 0,
            members_turned: Instant::default(),
            minority_since: None,
            had_majority: false,
            stagger,
            members_moved: true,
            members_dirty: true,
            look_everywhere: false,
            disputes: BTreeSet::new(),
            moved_hosts: BTreeSet::new(),
            changed_services: ids.clone(),
            touched: BTreeSet::new(),
            news: ids,
        }
    }

    /// Something changed about a member that placement asks: its profile, settings, state or address.
    pub(crate) fn host_changed(&mut self, id: NodeId) {
        self.network_news = true;
        self.moved_hosts.insert(id);
    }

    /// The registers of these services changed.
    pub(crate) fn services_changed(&mut self, ids: &[ServiceId]) {
        let on_networks = |services: &Services| {
            let mut specs = ids.iter().filter_map(|id| services.get(*id)?.spec.as_ref().ok());
            // What it defines for routes may be what another service's route waits for.
            specs.any(|spec| {
                let defines = !spec.middlewares.is_empty();
                defines || !spec.networks.is_empty() || spec.is_reached_by_all()
            })
        };
        let before = on_networks(&self.services);
        ids.iter().for_each(|id| self.note_removal(Key { kind: Kind::Service, id: id.0 }));
        let mut changed = self.services.refresh(ids, &self.registers);
        // A name that falls to another service changes who runs at all.
        self.attached_changed |= before || on_networks(&self.services) || changed.len() > ids.len();
        // An owner is placed by the constraints of its companions.
        let groups = ids.iter().filter_map(|id| self.services.get(*id)).map(|it| &it.groups);
        changed.extend(groups.flat_map(|all| all.values()).flat_map(|group| &group.services));
        self.news.extend(changed.iter().copied());
        self.changed_services.extend(changed);
    }

    /// Something is to be said about a service.
    pub(crate) fn note_news(&mut self, id: ServiceId) {
        self.news.insert(id);
    }

    /// True once after something that any service may depend on has changed.
    pub(crate) fn take_look_everywhere(&mut self) -> bool {
        std::mem::take(&mut self.look_everywhere)
    }

    /// Whether several nodes that have heard the same share it. What one of them does, the others have not
    /// heard of yet: it comes in as a fact, like everybody's.
    pub(crate) fn is_shared(&self) -> bool {
        self.whose.is_none()
    }

    /// Brings what follows from the news up to date.
    pub(crate) fn refresh(&mut self, at: Instant) {
        let nothing = self.moved_hosts.is_empty() && self.changed_services.is_empty();
        if nothing && self.touched.is_empty() {
            return;
        }
        self.version += 1;
        self.refresh_hosts();
        for id in std::mem::take(&mut self.changed_services) {
            self.refresh_service(id, at);
        }
        for place in std::mem::take(&mut self.touched) {
            let Some(standing) = self.standings.get_mut(&place.service) else { continue };
            let holders = self.claims.on(place);
            standing.touch(place, holders, &self.members, &mut self.cluster, at);
            self.news.insert(place.service);
            if self.whose.is_none() && standing.is_contested(place.slot) {
                self.disputes.insert(place);
            }
            belongs(&mut self.restless, place.service, standing.is_restless());
            belongs(&mut self.moving, place.service, standing.is_moving());
        }
    }

    fn refresh_hosts(&mut self) {
        let moved = std::mem::take(&mut self.moved_hosts);
        let hosts: Vec<Host> =
            moved.iter().filter_map(|id| host(*id, self.members.get(*id)?)).collect();
        if hosts.iter().any(|host| self.cluster.host(host.id) != Some(host)) {
            // The hosts that a replication group may use depend on which hosts exist and are available.
            let grouped = self.services.iter().filter(|service| !service.groups.is_empty());
            self.changed_services.extend(grouped.map(|service| service.id));
        }
        for host in &hosts {
            let known = self.cluster.host(host.id);
            if known != Some(host) {
                self.hosts_version += 1;
            }
            if known.is_none_or(|known| known.zone == host.zone) {
                continue;
            }
            // Those included that it has given up a moment ago: they are still counted.
            for place in self.claims.places_of(host.id).chain(self.touched.iter().copied()) {
                if let Some(standing) = self.standings.get_mut(&place.service) {
                    standing.uncount(place.slot, host.id);
                }
            }
        }
        self.cluster.put(hosts);
        for node in moved {
            self.touched.extend(self.claims.places_of(node));
        }
    }

    fn refresh_service(&mut self, id: ServiceId, at: Instant) {
        let wanted = self.services.get(id).and_then(|service| self.wanted(service));
        let before = self.standings.get(&id);
        match (before, &wanted) {
            (None, None) => return,
            (Some(before), Some(wanted)) if before.wanted == *wanted => return,
            _ => {}
        }
        let before = self.standings.remove(&id);
        self.restless.remove(&id);
        self.moving.remove(&id);
        if let Some(before) = &before {
            before.unload(&mut self.cluster);
        }
        let Some(wanted) = wanted else { return };
        let mut standing = Standing::new(wanted, at);
        if let Some(before) = &before {
            standing.remember_needs(before);
        }
        belongs(&mut self.restless, id, standing.is_restless());
        belongs(&mut self.moving, id, standing.is_moving());
        self.standings.insert(id, standing);
        self.touched.extend(self.claims.slots(id).map(|(slot, _)| Place { service: id, slot }));
    }

    /// How a service stands; `None` for one that is not to run.
    pub(crate) fn standing(&self, id: ServiceId) -> Option<&Standing> {
        self.standings.get(&id)
    }

    /// Services that may concern nodes that hold nothing of them: slots are open, a rollout is under way,
    /// or every node runs one.
    pub(crate) fn restless(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.restless.iter().copied()
    }

    pub(crate) fn is_restless(&self, id: ServiceId) -> bool {
        self.restless.contains(&id)
    }

    /// The services about which something has changed since this was last called.
    pub(crate) fn take_news(&mut self) -> BTreeSet<ServiceId> {
        std::mem::take(&mut self.news)
    }
}

fn belongs(set: &mut BTreeSet<ServiceId>, id: ServiceId, belongs: bool) {
    if belongs {
        set.insert(id);
    } else {
        set.remove(&id);
    }
}

#[cfg(test)]
mod tests;
