//! Reconciles the networks that this node has containers on: its address blocks and the engine's networks.
//!
//! Like the rest of the core this is level-triggered. The required networks follow from the node's slots, from
//! published ports, and from standalone containers being attached. For each required network the node chooses and
//! publishes a block, and asks the engine to create the network once the block is confirmed. Networks that are no
//! longer needed are removed and their blocks released.
//!
//! The engine's networks are listed first. After a restart of shoal, the engine is the source of truth for this host's
//! address on each network and for the networks that standalone containers are still attached to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::fact::FactKey;
use membership::id::{NetworkId, NodeId, TaskId};
use membership::time::{Instant, Millis, Now};
use membership::wire;
use shoal_model::collections::CollectMap;
use shoal_model::io::network::config::{DesiredNetworkConfig, Subnet};
use shoal_model::io::network::engine::{EngineNetwork, ObservedNetwork};
use shoal_model::io::runtime::{RuntimeAction, StandaloneContainer};
use shoal_model::io::{Effect, Notice};

use crate::desired::networks::Network;
use crate::env::Env;
use crate::network::absences::Absences;
use crate::network::blocks::{OwnBlock, PeerBlocks, choose, is_lost};
use crate::network::policy::identity::Identity;
use crate::peers::state::Peers;
use crate::tasks::engine_errors::engine_retry_delay;
use crate::tasks::own_slot::OwnSlot;
use crate::tasks::{PendingAction, Tasks};
use crate::view::View;
use crate::view::networks::{Block, Blocks};

/// How long a network is kept for an announced standalone container that may not exist yet.
const ATTACH_TIMEOUT: Millis = Millis(60_000);
/// How long a released address is not reused, so that all nodes learn of the release first.
const ADDRESS_COOLDOWN: Millis = Millis(10_000);
/// Another block is allocated when the free addresses drop below the block size divided by this.
const SPARE_DIVISOR: usize = 4;
/// Retry delay after a failed engine request. Also the initial interval for rechecking leftover networks, which doubles
/// each time because standalone containers may stay on a network for days.
const RETRY_DELAY: Millis = Millis(2_000);
const MAX_RETRY_DELAY: Millis = Millis(60_000);

/// The network state of a node.
#[derive(Debug, Default)]
pub(crate) struct Networking {
    /// This node's blocks. The first block of each network contains the node's own address.
    pub(super) own_blocks: BTreeMap<NetworkId, Vec<OwnBlock>>,
    /// The subnets that those blocks are part of.
    subnets: BTreeMap<NetworkId, Subnet>,
    /// Networks that a standalone container is about to be attached to, with the deadline for the attachment.
    announced: BTreeMap<NetworkId, Instant>,
    /// The networks that the engine last reported. `None` before the first report.
    pub(super) engine_networks: Option<BTreeMap<NetworkId, ObservedNetwork>>,
    /// Whether an engine request is in flight.
    request_in_flight: bool,
    /// Consecutive requests that the engine has not answered.
    failed_requests: u32,
    next_request_at: Instant,
    /// The networks that were last requested from the engine.
    requested: Option<Vec<EngineNetwork>>,
    /// Unneeded networks that the engine still had at the last check.
    leftover: BTreeSet<NetworkId>,
    /// The delay until the next check of `leftover`.
    backoff: Millis,
    /// Networks whose engine network was created for a block that this node lost. They must be removed and recreated.
    pub(super) recreating: BTreeSet<NetworkId>,
    /// Blocks that this process lost but in which tasks awaiting replacement still have addresses.
    lost: BTreeSet<(NetworkId, u32)>,
    /// The errors of the last engine request.
    failed: Vec<String>,
    /// Networks for which no block could be allocated, with the reason.
    pub(super) exhausted: BTreeMap<NetworkId, String>,
    /// Addresses used by tasks at the last check.
    pub(super) taken: BTreeSet<(NetworkId, Ipv4Addr)>,
    /// Released addresses, each with the end of its cooldown.
    pub(super) cooling: BTreeMap<(NetworkId, Ipv4Addr), Instant>,
    /// When each address was last released while the cluster had network policies. The oldest is reused first.
    pub(super) released: BTreeMap<(NetworkId, Ipv4Addr), Instant>,
    /// The tasks in the latest policy rules.
    pub(super) identities: BTreeMap<TaskId, Arc<Identity>>,
    pub(super) absences: Absences,
    /// The next timer deadline.
    pub(super) wake: Option<Instant>,
    pub(super) stale: bool,
    /// Whether the blocks of an earlier process have been recovered. A config from before that would lack their networks,
    /// and the driver would delete their devices.
    pub(super) is_synced: bool,
    /// The standalone containers that the engine last reported.
    pub(super) plain: Vec<StandaloneContainer>,
    pub(super) config: Arc<DesiredNetworkConfig>,
    pub(super) built_at: Instant,
}

impl Networking {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    /// Whether there is any network state to reconcile.
    fn has_networks(&self, view: &View, peers: &Peers) -> bool {
        // The engine's networks are listed at least once, and until none are left: networks outlive this process, and
        // their last container may exit after its service and the network itself were removed.
        let left = self.engine_networks.as_ref().is_none_or(|found| !found.is_empty());
        // Some runtimes do not support networks.
        peers.profile().has_networks()
            && (left
                || !view.attached().is_empty()
                || view.networks().iter().nth(1).is_some()
                || view.access().namespaces.confined().next().is_some()
                || !self.config.confinement.namespaces.is_empty()
                || !self.own_blocks.is_empty())
    }

    /// Reconciles this node's blocks and the engine's networks with the required networks.
    pub(crate) fn advance(
        &mut self,
        env: &mut Env,
        tasks: &mut Tasks,
        peers: &mut Peers,
        now: Now,
    ) {
        env.view.refresh_attached();
        if !self.has_networks(&env.view, peers) {
            // Clear the timer: an expired deadline would wake this node forever.
            self.wake = None;
            if !self.is_synced && !peers.in_initial_sync() {
                (self.is_synced, self.stale) = (true, true);
            }
            // The ingress applies routes and their middlewares even without a network.
            let has_routes = !self.config.routes.is_empty()
                || !env.view.attached().routed.is_empty()
                || env.view.documents().routing().next().is_some();
            self.stale |= has_routes && env.view.take_network_changed();
            return;
        }
        let due = self.wake.is_some_and(|at| at <= now.at);
        let changed = env.view.take_network_changed();
        if !due && !changed && !self.stale && !tasks.is_dirty() {
            return;
        }
        self.stale = true;
        self.wake = None;
        self.track_addresses(env, tasks, now.at);
        if self.engine_networks.is_none() {
            self.send_networks_request(tasks, None, now.at);
            return;
        }
        // Policy rules that lack the containers of an earlier process would leave them open.
        if peers.in_initial_sync() || !tasks.has_listed() && env.view.has_network_policies() {
            return;
        }
        self.is_synced = true;
        let needed = self.needed_networks(&env.view, tasks, now.at);
        let mut keep = needed.clone();
        let found = self.engine_networks.iter().flatten();
        keep.extend(found.filter(|(_, found)| found.used).map(|(id, _)| *id));
        self.drop_networks(env, peers, &keep);
        for id in &keep {
            self.reconcile_blocks(env, tasks, peers, *id, now);
        }
        self.request_networks(&env.view, tasks, &needed, now.at);
    }

    /// Returns all networks that are required on this host.
    fn needed_networks(&mut self, view: &View, tasks: &Tasks, at: Instant) -> BTreeSet<NetworkId> {
        self.announced.retain(|_, until| *until > at);
        let mut needed: BTreeSet<NetworkId> = self.announced.keys().copied().collect();
        self.wake_at(self.announced.values().copied().min());
        if view.attached().uses_routing_mesh() {
            needed.extend(view.networks().ingress().map(|network| network.id));
        }
        needed.extend(&view.attached().exposed);
        for (slot_id, own_slot) in tasks.slots().iter() {
            let service = view.services().get(slot_id.service);
            let spec = service.and_then(|service| service.active());
            needed.extend(spec.iter().flat_map(|spec| &spec.networks).map(|a| a.network));
            needed.extend(own_slot.runs().flat_map(|run| &run.addresses).map(|(id, _)| *id));
            // A task of the previous version may need others.
            for task_spec in
                own_slot.runs().filter(|run| run.is_unstarted()).map(|run| &run.task_spec)
            {
                let ingress = if task_spec.published { view.networks().ingress() } else { None };
                needed.extend(
                    task_spec.networks.iter().copied().chain(ingress.map(|network| network.id)),
                );
            }
        }
        let leaving = tasks.stopping().values().flat_map(|leaving| &leaving.addresses);
        needed.extend(leaving.map(|(id, _)| *id));
        needed.retain(|id| view.networks().get(*id).is_some_and(|n| n.unusable.is_none()));
        needed
    }

    pub(super) fn wake_at(&mut self, at: Option<Instant>) {
        let all = [self.wake, at];
        self.wake = all.into_iter().flatten().min();
    }

    fn drop_networks(&mut self, env: &mut Env, peers: &mut Peers, keep: &BTreeSet<NetworkId>) {
        let gone: Vec<NetworkId> =
            self.own_blocks.keys().filter(|id| !keep.contains(id)).copied().collect();
        self.exhausted.retain(|id, _| keep.contains(id));
        self.subnets.retain(|id, _| keep.contains(id));
        for id in gone {
            self.own_blocks.remove(&id);
            self.lost.retain(|(of, _)| *of != id);
            self.released.retain(|(of, _), _| *of != id);
            self.recreating.remove(&id);
            self.publish_blocks(env, peers, id);
        }
    }

    /// Chooses, confirms and releases the blocks of one network.
    fn reconcile_blocks(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        peers: &mut Peers,
        id: NetworkId,
        now: Now,
    ) {
        let Some(network) = env.view.networks().get(id).cloned() else { return };
        let mut own = self.own_blocks.get(&id).cloned().unwrap_or_default();
        let before = own.clone();
        // After a restart, only the engine knows the previous subnet.
        let in_engine = self.engine_networks.as_ref().and_then(|all| Some(all.get(&id)?.subnet));
        let previous = self.subnets.insert(id, network.subnet).or(in_engine);
        if previous.is_some_and(|old| old != network.subnet) {
            // The ingress network got its subnet from a member that did not know that it was in use here.
            own.clear();
            self.recreating.insert(id);
        }
        if own.is_empty() {
            own.extend(self.recover_engine_block(env, &network, now));
        }
        self.recover_task_blocks(env, &network, &mut own, now);
        self.release_lost_blocks(env, &network, &mut own);
        let confirm_delay = env.settings.takeover_delay.0 / 2;
        let mut confirm_at = None;
        for block in own.iter_mut().filter(|block| !block.is_confirmed()) {
            let at = block.chosen_at + Millis(confirm_delay);
            if now.at >= at {
                block.since = Some(now.wall);
            } else {
                confirm_at = Some(at);
            }
        }
        self.wake_at(confirm_at);
        if own.is_empty() || self.needs_another_block(&network, &own) {
            match choose_block(env, &network, &own) {
                Some(index) => {
                    own.push(OwnBlock { index, chosen_at: now.at, since: None });
                    self.exhausted.remove(&id);
                    self.wake_at(Some(now.at + Millis(confirm_delay)));
                }
                None => {
                    let reason = format!(
                        "network {} has no more addresses for this node: all blocks of {} are taken; create a network with a larger --subnet",
                        network.name, network.subnet
                    );
                    if self.exhausted.insert(id, reason).is_none() {
                        mark_network_users_dirty(env, tasks, id);
                    }
                }
            }
        } else {
            self.exhausted.remove(&id);
        }
        if own != before {
            self.own_blocks.insert(id, own);
            self.publish_blocks(env, peers, id);
            // Retry tasks that wait for an address, and replace tasks whose address was lost.
            mark_network_users_dirty(env, tasks, id);
        }
    }

    /// Recovers the block for which an earlier process created the engine's network.
    fn recover_engine_block(&self, env: &Env, network: &Network, now: Now) -> Option<OwnBlock> {
        let found = self.engine_networks.as_ref()?.get(&network.id)?;
        if self.recreating.contains(&network.id) {
            return None;
        }
        let index = network.layout.block_of(found.gateway)?;
        let fits = network.layout.gateway(index) == Some(found.gateway);
        fits.then_some(OwnBlock {
            index,
            chosen_at: now.at,
            since: Some(env.started.wall.min(now.wall)),
        })
    }

    /// Recovers the blocks in which tasks of an earlier process have addresses.
    fn recover_task_blocks(
        &mut self,
        env: &Env,
        network: &Network,
        own: &mut Vec<OwnBlock>,
        now: Now,
    ) {
        if own.is_empty() {
            return;
        }
        let addresses = self.taken.range(all_of(network.id)).map(|(_, address)| *address);
        let blocks: BTreeSet<u32> = addresses
            .filter_map(|address| network.layout.block_of(address))
            .filter(|index| network.layout.block(*index).is_some())
            .collect();
        self.lost.retain(|(id, index)| *id != network.id || blocks.contains(index));
        for index in blocks {
            // Do not recover a block that was lost to a node with higher priority.
            if self.lost.contains(&(network.id, index)) {
                continue;
            }
            let known = own.iter().any(|block| block.index == index);
            if !known && !self.recreating.contains(&network.id) {
                let since = Some(env.started.wall.min(now.wall));
                let block = OwnBlock { index, chosen_at: now.at, since };
                if !is_lost(env.me, &block, &blocks_of_others(env, network.id)) {
                    own.push(block);
                }
            }
        }
    }

    fn release_lost_blocks(&mut self, env: &mut Env, network: &Network, own: &mut Vec<OwnBlock>) {
        let others = blocks_of_others(env, network.id);
        let lost: Vec<OwnBlock> =
            own.iter().filter(|block| is_lost(env.me, block, &others)).copied().collect();
        for block in lost {
            let was_first = own.first().is_some_and(|first| first.index == block.index);
            own.retain(|one| one.index != block.index);
            if !block.is_confirmed() {
                continue;
            }
            self.lost.insert((network.id, block.index));
            let text = format!(
                "network {}: the addresses of {} are also used by another node, which allocated them earlier: this node allocates new addresses and replaces the affected containers",
                network.name,
                network
                    .layout
                    .block(block.index)
                    .map(|block| block.to_string())
                    .unwrap_or_default()
            );
            env.warn(text);
            if was_first {
                // The first block holds the gateway, so the engine's network and all its containers must be recreated.
                own.clear();
                self.recreating.insert(network.id);
                return;
            }
        }
    }

    /// Whether to allocate another block before the addresses run out.
    fn needs_another_block(&self, network: &Network, own: &[OwnBlock]) -> bool {
        let all = own
            .iter()
            .enumerate()
            .flat_map(|(n, block)| network.layout.task_addresses(block.index, n == 0));
        let free = all.filter(|address| self.is_free(network.id, *address));
        let block = network.layout.block(own.last().map_or(0, |block| block.index));
        let size = block.map_or(0, |block| usize::try_from(block.size()).unwrap_or(0));
        let spare = size / SPARE_DIVISOR;
        free.take(spare).count() < spare
    }

    pub(crate) fn is_free(&self, network: NetworkId, address: Ipv4Addr) -> bool {
        let key = (network, address);
        !self.taken.contains(&key) && !self.cooling.contains_key(&key)
    }

    fn publish_blocks(&self, env: &mut Env, peers: &mut Peers, id: NetworkId) {
        let blocks: Vec<Block> =
            self.own_blocks.get(&id).into_iter().flatten().map(OwnBlock::published).collect();
        let value = if blocks.is_empty() { None } else { wire::encode(&Blocks { blocks }).ok() };
        peers.publish_bytes(env, FactKey::Blocks { network: id }, value);
    }

    /// Updates the set of addresses in use and starts the cooldown of released addresses.
    fn track_addresses(&mut self, env: &mut Env, tasks: &Tasks, at: Instant) {
        let in_use = tasks.slots().values().flat_map(OwnSlot::runs).flat_map(|run| &run.addresses);
        let leaving = tasks.stopping().values().flat_map(|leaving| &leaving.addresses);
        let taken: BTreeSet<(NetworkId, Ipv4Addr)> = in_use.chain(leaving).copied().collect();
        let cooling = self.cooling.len();
        self.cooling.retain(|_, until| *until > at);
        let cooldown_ended = self.cooling.len() < cooling;
        for released in self.taken.difference(&taken) {
            self.cooling.insert(*released, at + ADDRESS_COOLDOWN);
            if self.config.policies.is_some() {
                self.released.insert(*released, at);
            }
        }
        self.taken = taken;
        if cooldown_ended {
            // A task may be waiting for an address.
            tasks.mark_all_dirty(env);
        }
        self.wake_at(self.cooling.values().copied().min());
    }

    /// The desired engine network, or `None` until its first block is confirmed.
    pub(crate) fn engine_network(&self, view: &View, id: NetworkId) -> Option<EngineNetwork> {
        let network = view.networks().get(id)?;
        let first = self.own_blocks.get(&id)?.first().filter(|block| block.is_confirmed())?;
        Some(EngineNetwork {
            id,
            name: network.name.clone(),
            subnet: network.subnet,
            gateway: network.layout.gateway(first.index)?,
            standalone_range: network.layout.engine_range(first.index)?,
            internal: network.spec.fields().internal,
            attachable: network.spec.fields().attachable,
            ingress: network.is_ingress(),
            encrypted: network.encrypted,
            mtu: network.mtu,
        })
    }

    fn request_networks(
        &mut self,
        view: &View,
        tasks: &mut Tasks,
        needed: &BTreeSet<NetworkId>,
        at: Instant,
    ) {
        let recreating = &self.recreating;
        let desired = needed.iter().filter(|id| !recreating.contains(id));
        let desired: Vec<EngineNetwork> =
            desired.filter_map(|id| self.engine_network(view, *id)).collect();
        if self.requested.as_ref() != Some(&desired) {
            self.send_networks_request(tasks, Some(desired), at);
        } else if !self.recreating.is_empty() {
            // Retry until no container is attached to it.
            self.schedule_networks_request(at + RETRY_DELAY);
        } else if !self.request_in_flight {
            self.retry_leftover_networks(needed, at);
        }
    }

    /// Retries, with backoff, the removal of unneeded networks that still had containers attached.
    fn retry_leftover_networks(&mut self, needed: &BTreeSet<NetworkId>, at: Instant) {
        let found = self.engine_networks.iter().flatten().map(|(id, _)| *id);
        let leftover: BTreeSet<NetworkId> = found.filter(|id| !needed.contains(id)).collect();
        let same = leftover == self.leftover;
        self.backoff = match self.backoff {
            Millis(waited) if same => {
                Millis(waited.saturating_mul(2)).clamp(RETRY_DELAY, MAX_RETRY_DELAY)
            }
            _ => RETRY_DELAY,
        };
        self.leftover = leftover;
        if !self.leftover.is_empty() {
            let again = at + self.backoff;
            self.schedule_networks_request(again);
        }
    }

    fn send_networks_request(
        &mut self,
        tasks: &mut Tasks,
        desired: Option<Vec<EngineNetwork>>,
        at: Instant,
    ) {
        if self.request_in_flight || !tasks.engine_ok() {
            return;
        }
        if at < self.next_request_at {
            self.wake_at(Some(self.next_request_at));
            return;
        }
        self.request_in_flight = true;
        self.requested.clone_from(&desired);
        tasks.send_action(PendingAction::Networks, RuntimeAction::Networks { desired });
    }

    /// Handles the engine's response to a networks request.
    pub(crate) fn on_networks_result(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        result: Result<(Vec<ObservedNetwork>, Vec<String>), String>,
        now: Now,
    ) {
        self.request_in_flight = false;
        // Every resync leads here, so no entry of the config is copied forever.
        env.view.invalidate_service_entries();
        self.stale = true;
        self.wake = Some(now.at);
        match result {
            Ok((found, failed)) => {
                let found: BTreeMap<NetworkId, ObservedNetwork> =
                    found.into_iter().map(|found| (found.id, found)).collect_map();
                self.recreating.retain(|id| found.contains_key(id));
                self.engine_networks = Some(found);
                self.failed_requests = 0;
                // Failures are retried on each start and each resync, but reported only once.
                self.report_network_errors(env, failed);
            }
            Err(text) => {
                self.report_network_errors(env, vec![text]);
                self.failed_requests = self.failed_requests.saturating_add(1);
                let delay = engine_retry_delay(RETRY_DELAY, self.failed_requests);
                self.schedule_networks_request(now.at + delay);
            }
        }
        tasks.mark_all_dirty(env);
    }

    /// Reports the engine's current network errors if they changed.
    fn report_network_errors(&mut self, env: &mut Env, texts: Vec<String>) {
        if self.failed != texts {
            self.failed.clone_from(&texts);
            let about = "networks of the container engine".to_owned();
            env.out.push(Effect::Notice(Notice::Problems { about, texts }));
        }
    }

    /// Schedules another networks request, because the engine's state may have changed externally.
    pub(crate) fn schedule_networks_request(&mut self, at: Instant) {
        self.next_request_at = at;
        if self.requested.take().is_some() || self.engine_networks.is_none() {
            self.stale = true;
            self.wake_at(Some(at));
        }
    }

    /// Notes that a standalone container is about to be attached to the network.
    pub(crate) fn announce_network(&mut self, id: NetworkId, at: Instant) {
        self.announced.insert(id, at + ATTACH_TIMEOUT);
        self.stale = true;
        self.wake = Some(at);
    }
}

fn mark_network_users_dirty(env: &mut Env, tasks: &Tasks, network: NetworkId) {
    let on = env.view.attached().by_network.get(&network);
    let on = on.into_iter().flatten().filter(|service| tasks.owns_any(**service));
    env.agenda.mark_dirty(on.copied());
}

fn choose_block(env: &Env, network: &Network, own: &[OwnBlock]) -> Option<u32> {
    let members: BTreeSet<NodeId> = env
        .view
        .members()
        .iter()
        .filter(|(id, known)| {
            known.belongs() && known.pool.as_deref() == env.view.own_pool() || *id == env.me
        })
        .map(|(id, _)| id)
        .collect();
    let others = blocks_of_others(env, network.id);
    choose(network.layout, network.id, env.me, own, &others, &members)
}

fn blocks_of_others(env: &Env, network: NetworkId) -> Vec<PeerBlocks<'_>> {
    let blocks_by_node = env.view.blocks().get(&network).into_iter().flatten();
    blocks_by_node
        .filter(|(node, _)| **node != env.me)
        .filter(|(node, _)| env.view.members().get(**node).is_some_and(|k| k.belongs()))
        .map(|(node, blocks)| PeerBlocks {
            node: *node,
            blocks,
            alive: env.view.members().holds_claims(*node),
        })
        .collect()
}

fn all_of(network: NetworkId) -> std::ops::RangeInclusive<(NetworkId, Ipv4Addr)> {
    (network, Ipv4Addr::UNSPECIFIED)..=(network, Ipv4Addr::BROADCAST)
}
