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
use std::sync::Arc;

use membership::fact::FactKey;
use membership::id::{NetworkId, NodeId, TaskId};
use membership::time::{Instant, Millis, Now};
use membership::wire;
use shoal_model::io::network::config::{DesiredNetworkConfig, Subnet};
use shoal_model::io::network::engine::{EngineNetwork, ObservedNetwork};
use shoal_model::io::runtime::StandaloneContainer;

use crate::desired::networks::Network;
use crate::env::Env;
use crate::network::absences::Absences;
use crate::network::address_use::AddressUse;
use crate::network::blocks::{OwnBlock, PeerBlocks, choose, is_lost};
use crate::network::engine_requests::{EngineRequests, RETRY_DELAY};
use crate::network::host_mode;
use crate::network::policy::identity::Identity;
use crate::peers::state::Peers;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::networks::{Block, Blocks};

/// How long a network is kept for an announced standalone container that may not exist yet.
const ATTACH_TIMEOUT: Millis = Millis(60_000);
/// Another block is allocated when the free addresses drop below the block size divided by this.
const SPARE_DIVISOR: usize = 4;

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
    /// Paces the requests that create, remove and list the engine's networks.
    requests: EngineRequests,
    /// Networks whose engine network was created for a block that this node lost. They must be removed and recreated.
    pub(super) recreating: BTreeSet<NetworkId>,
    /// Blocks that this process lost but in which tasks awaiting replacement still have addresses.
    lost: BTreeSet<(NetworkId, u32)>,
    /// Networks for which no block could be allocated, with the reason.
    pub(super) exhausted: BTreeMap<NetworkId, String>,
    pub(super) addresses: AddressUse,
    /// The tasks in the latest policy rules.
    pub(super) identities: BTreeMap<TaskId, Arc<Identity>>,
    pub(super) absences: Absences,
    /// The next timer deadline.
    pub(super) wake: Option<Instant>,
    /// Whether the networks must be reconciled and the config rebuilt. Only building a config clears it.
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
            self.advance_without_networks(&mut env.view, tasks, peers);
            return;
        }
        let due = self.wake.is_some_and(|at| at <= now.at);
        let changed = env.view.take_network_changed();
        if !due && !changed && !self.stale && !tasks.is_dirty() {
            return;
        }
        self.stale = true;
        self.wake = None;
        if self.addresses.update(tasks, self.config.policies.is_some(), now.at) {
            // A task may be waiting for an address whose cooldown has ended.
            tasks.mark_all_dirty(env);
        }
        self.wake_at(self.addresses.next_cooldown_end());
        if self.engine_networks.is_none() {
            // Nothing is decided before the first listing, which shows the blocks of an earlier process.
            self.send_networks_request(tasks, None, now.at);
            return;
        }
        // Policy rules that lack the containers of an earlier process would leave them open.
        if peers.in_initial_sync() || !tasks.has_listed() && env.view.has_network_policies() {
            return;
        }
        self.is_synced = true;
        let needed = self.needed_networks(&env.view, tasks, now.at);
        // A network that no task needs keeps its blocks for as long as the engine reports it as used.
        let mut keep = needed.clone();
        let found = self.engine_networks.iter().flatten();
        keep.extend(found.filter(|(_, found)| found.used).map(|(id, _)| *id));
        self.drop_networks(env, peers, &keep);
        for id in &keep {
            self.reconcile_blocks(env, tasks, peers, *id, now);
        }
        self.request_networks(&env.view, tasks, &needed, now.at);
    }

    /// Without networks there are no blocks to recover, but the ingress still needs a config.
    fn advance_without_networks(&mut self, view: &mut View, tasks: &Tasks, peers: &Peers) {
        // Clear the timer: an expired deadline would wake this node forever.
        self.wake = None;
        if !self.is_synced && !peers.in_initial_sync() {
            (self.is_synced, self.stale) = (true, true);
        }
        // The ingress applies routes and their middlewares even without a network.
        let has_routes = !self.config.routes.is_empty()
            || !view.attached().routed.is_empty()
            || view.documents().routing().next().is_some();
        self.stale |= has_routes && view.take_network_changed();
        if tasks.is_dirty()
            || !self.config.host_mode_tasks.is_empty() && view.take_network_changed()
        {
            self.stale |= host_mode::is_in_use(tasks, &self.config);
        }
    }

    /// Returns all networks that are required on this host.
    fn needed_networks(&mut self, view: &View, tasks: &Tasks, at: Instant) -> BTreeSet<NetworkId> {
        self.announced.retain(|_, until| *until > at);
        let mut needed: BTreeSet<NetworkId> = self.announced.keys().copied().collect();
        self.wake_at(self.announced.values().copied().min());
        if view.attached().uses_routing_mesh() {
            needed.extend(view.networks().ingress().map(|network| network.id));
        }
        // Every host needs the networks to which Kubernetes objects publish ports or routes, even without a task there.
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

    /// Releases this node's blocks of all networks but those in `keep`, and tells the other nodes.
    fn drop_networks(&mut self, env: &mut Env, peers: &mut Peers, keep: &BTreeSet<NetworkId>) {
        let gone: Vec<NetworkId> =
            self.own_blocks.keys().filter(|id| !keep.contains(id)).copied().collect();
        self.exhausted.retain(|id, _| keep.contains(id));
        self.subnets.retain(|id, _| keep.contains(id));
        for id in gone {
            self.own_blocks.remove(&id);
            self.lost.retain(|(of, _)| *of != id);
            self.addresses.forget_releases(id);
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
        if self.note_subnet(&network) {
            // The ingress network got its subnet from a member that did not know that it was in use here.
            own.clear();
            self.recreating.insert(id);
        }
        if own.is_empty() {
            own.extend(self.recover_engine_block(env, &network, now));
        }
        self.recover_task_blocks(env, &network, &mut own, now);
        self.release_lost_blocks(env, &network, &mut own);
        self.confirm_blocks(env, &mut own, now);
        if own.is_empty() || self.needs_another_block(&network, &own) {
            own.extend(self.allocate_block(env, tasks, &network, &own, now.at));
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

    /// Returns whether the network had another subnet before.
    fn note_subnet(&mut self, network: &Network) -> bool {
        // After a restart, only the engine knows the previous subnet.
        let in_engine = self.engine_networks.as_ref().and_then(|all| all.get(&network.id));
        let previous =
            self.subnets.insert(network.id, network.subnet).or(in_engine.map(|found| found.subnet));
        previous.is_some_and(|previous| previous != network.subnet)
    }

    /// Starts to use the blocks that no other node has contested for the confirmation delay.
    fn confirm_blocks(&mut self, env: &Env, own: &mut [OwnBlock], now: Now) {
        let mut wake = None;
        for block in own.iter_mut().filter(|block| !block.is_confirmed()) {
            let due = block.chosen_at + confirmation_delay(env);
            if now.at >= due {
                block.since = Some(now.wall);
            } else {
                wake = Some(due);
            }
        }
        self.wake_at(wake);
    }

    /// Chooses a new, unconfirmed block, or notes that the network is exhausted.
    fn allocate_block(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        network: &Network,
        own: &[OwnBlock],
        at: Instant,
    ) -> Option<OwnBlock> {
        let Some(index) = choose_block(env, network, own) else {
            let reason = format!(
                "network {} has no more addresses for this node: all blocks of {} are taken; create a network with a larger --subnet",
                network.name, network.subnet
            );
            if self.exhausted.insert(network.id, reason).is_none() {
                mark_network_users_dirty(env, tasks, network.id);
            }
            return None;
        };
        self.exhausted.remove(&network.id);
        self.wake_at(Some(at + confirmation_delay(env)));
        Some(OwnBlock { index, chosen_at: at, since: None })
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
        // The first block must be the one with this node's own address, which a task's address does not reveal.
        if own.is_empty() {
            return;
        }
        let addresses = self.addresses.taken_in(network.id);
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
            // No task has an address in an unconfirmed block, so there is nothing to replace.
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
        let free = all.filter(|address| self.addresses.is_free(network.id, *address));
        let block = network.layout.block(own.last().map_or(0, |block| block.index));
        let size = block.map_or(0, |block| usize::try_from(block.size()).unwrap_or(0));
        let spare = size / SPARE_DIVISOR;
        free.take(spare).count() < spare
    }

    fn publish_blocks(&self, env: &mut Env, peers: &mut Peers, id: NetworkId) {
        let blocks: Vec<Block> =
            self.own_blocks.get(&id).into_iter().flatten().map(OwnBlock::published).collect();
        let value = if blocks.is_empty() { None } else { wire::encode(&Blocks { blocks }).ok() };
        peers.publish_bytes(env, FactKey::Blocks { network: id }, value);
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

    /// Asks the engine for the needed networks. One that must be recreated is left out until the engine has removed it.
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
        if !self.requests.has_requested(&desired) {
            self.send_networks_request(tasks, Some(desired), at);
        } else if !self.recreating.is_empty() {
            // Retry until no container is attached to it.
            self.schedule_networks_request(at + RETRY_DELAY);
        } else if !self.requests.is_in_flight() {
            self.retry_leftover_networks(needed, at);
        }
    }

    /// Retries, with backoff, the removal of unneeded networks that still had containers attached.
    fn retry_leftover_networks(&mut self, needed: &BTreeSet<NetworkId>, at: Instant) {
        let found = self.engine_networks.iter().flatten().map(|(id, _)| *id);
        let leftover: BTreeSet<NetworkId> = found.filter(|id| !needed.contains(id)).collect();
        if let Some(delay) = self.requests.note_leftover(leftover) {
            self.schedule_networks_request(at + delay);
        }
    }

    fn send_networks_request(
        &mut self,
        tasks: &mut Tasks,
        desired: Option<Vec<EngineNetwork>>,
        at: Instant,
    ) {
        let retry_at = self.requests.try_send(tasks, desired, at);
        self.wake_at(retry_at);
    }

    /// Handles the engine's response to a networks request.
    pub(crate) fn on_networks_result(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        result: Result<(Vec<ObservedNetwork>, Vec<String>), String>,
        now: Now,
    ) {
        // Every resync leads here, so no entry of the config is copied forever.
        env.view.invalidate_service_entries();
        self.stale = true;
        self.wake = Some(now.at);
        match result {
            Ok((found, failed)) => {
                let found: BTreeMap<NetworkId, ObservedNetwork> =
                    found.into_iter().map(|found| (found.id, found)).collect();
                self.recreating.retain(|id| found.contains_key(id));
                self.engine_networks = Some(found);
                self.requests.on_response(env, failed);
            }
            Err(error) => {
                let delay = self.requests.on_failure(env, error);
                self.schedule_networks_request(now.at + delay);
            }
        }
        tasks.mark_all_dirty(env);
    }

    /// Schedules another networks request, because the engine's state may have changed externally.
    pub(crate) fn schedule_networks_request(&mut self, at: Instant) {
        if self.requests.allow_repeat(at) || self.engine_networks.is_none() {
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

/// Picks a free block, and avoids the first choices of the other hosts in this node's pool. `None` if all are taken.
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

/// Includes the blocks of members that are down, because their containers may still use the addresses.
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

/// How long a chosen block stays unused, so that a competing claim can arrive.
fn confirmation_delay(env: &Env) -> Millis {
    Millis(env.settings.takeover_delay.0 / 2)
}
