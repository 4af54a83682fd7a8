//! Decides when the connections to the addresses of an absent host are reset.
//!
//! A host that is down may only be cut off, and TCP survives that. Its addresses are therefore awaited at first. One is lost
//! when its task has been replaced or has ended, when its host has left, or when the host has been silent for a minute. A host
//! whose shoal is stopped is not silent.
//!
//! A host that reboots quickly is never down, so an address is also lost if a later process of its host no longer reports it. Any
//! other unknown address may belong to a new task whose fact is still on its way.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use membership::fact::FactKey;
use membership::id::{Incarnation, NetworkId, NodeId, TaskId};
use membership::time::{Instant, Millis};
use shoal_model::io::network::config::{Absence, Network};
use shoal_model::slot::SlotId;

use crate::env::Env;
use crate::network::build::{live_endpoints, may_serve};
use crate::view::networks::EndpointPhase;

/// How long a silent host keeps the connections of whatever has not been replaced.
const MAX_SILENCE: Millis = Millis(60_000);
/// How long an address stays lost after its fact is gone. It covers the network driver's attempts at a reset.
const RETENTION: Millis = Millis(30_000);

/// The network driver probes the connections of an address that is no longer awaited. This is its time to notice the address.
const REUSE_NOTICE: Millis = Millis(2_000);

/// The addresses of absent hosts on this host's networks.
#[derive(Debug, Default)]
pub(super) struct Absences {
    absent: BTreeMap<Ipv4Addr, AbsentAddress>,
    /// The other hosts' addresses at the last update, each with the process that has reported it.
    present: BTreeMap<Ipv4Addr, (Holder, Incarnation)>,
    /// Those that a rebooted host may already be using again, and until when they count as awaited.
    reused: BTreeMap<Ipv4Addr, Instant>,
}

#[derive(Debug)]
struct AbsentAddress {
    holder: Holder,
    /// Whether the host's facts still list it.
    is_listed: bool,
    /// The start of the wait that ends after `MAX_SILENCE`. `None` while the host does not count as silent.
    silent_since: Option<Instant>,
    /// When the address was given up, so that its connections are reset. `None` while it is still awaited.
    lost_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Holder {
    node: NodeId,
    /// `None` for the host's own address, and for a standalone container.
    task: Option<(SlotId, TaskId)>,
}

/// An address in a member's facts.
struct Listing {
    address: Ipv4Addr,
    holder: Holder,
    /// Whether its container can be assumed to run, which it cannot if the host is down or has been down since.
    is_present: bool,
    is_starting: bool,
    /// Identifies the shoal process that published the fact. A host's incarnation rises with each start.
    reporter: Incarnation,
}

impl Absences {
    /// Brings the addresses up to date with the view, and returns them for the network config.
    pub(super) fn update(
        &mut self,
        env: &Env,
        networks: &BTreeMap<NetworkId, Network>,
        at: Instant,
    ) -> BTreeMap<Ipv4Addr, Absence> {
        if networks.is_empty() {
            *self = Self::default();
            return BTreeMap::new();
        }
        let listings = Vec::from_iter(listings(env, networks));
        self.reused.retain(|_, until| at < *until);
        self.note_reboots(env, &listings, at);
        self.read_listings(&listings, networks, at);
        self.absent.retain(|address, _| networks.values().any(|one| one.subnet.contains(*address)));
        let replaced = replaced_slots(env, self.absent.values());
        for absent in self.absent.values_mut().filter(|absent| absent.lost_at.is_none()) {
            let node = absent.holder.node;
            let is_down = !env.view.members().holds_claims(node);
            // A host that responds again without its shoal may have rebooted.
            let is_silent = is_down && (absent.silent_since.is_some() || !env.view.aggregator().is_host_responding(node))
                // A slow engine delays the facts about networks beyond the initial sync.
                || absent.holder.task.is_none() && !absent.is_listed;
            absent.silent_since = is_silent.then(|| absent.silent_since.unwrap_or(at));
            let is_replaced = absent.holder.task.is_some_and(|(slot, _)| replaced.contains(&slot));
            if is_down && is_replaced
                || absent.silent_since.is_some_and(|since| at >= since + MAX_SILENCE)
                || has_ended(env, absent)
            {
                absent.lost_at = Some(at);
            }
        }
        self.absent.retain(|_, absent| absent.expiry().is_none_or(|expiry| at < expiry));
        let absence = |absent: &AbsentAddress| match absent.lost_at {
            Some(_) => Absence::Lost,
            None => Absence::Awaited,
        };
        let reused = self.reused.keys().map(|address| (*address, Absence::Awaited));
        reused
            .chain(self.absent.iter().map(|(address, absent)| (*address, absence(absent))))
            .collect()
    }

    /// Adds the addresses whose holder has disappeared between two processes of its host.
    fn note_reboots(&mut self, env: &Env, listings: &[Listing], at: Instant) {
        let others = listings.iter().filter(|one| one.is_present && one.holder.node != env.me);
        let present: BTreeMap<_, _> =
            others.map(|one| (one.address, (one.holder, one.reporter))).collect();
        for (address, (holder, reporter)) in std::mem::replace(&mut self.present, present) {
            // The same process still runs there, so the host has not rebooted.
            if reporter >= env.view.incarnation_of(holder.node) {
                continue;
            }
            let current = self.present.get(&address);
            let is_kept = current.is_some_and(|(current, _)| *current == holder);
            if !is_kept {
                self.absent.entry(address).or_insert(AbsentAddress::new(holder));
            }
            // Without a task's id, nothing tells a reboot from a restart of shoal.
            if current.is_some_and(|(_, new)| !is_kept || holder.task.is_none() && *new != reporter)
            {
                self.reused.insert(address, at + REUSE_NOTICE);
            }
        }
    }

    /// Adds the addresses of absent hosts, and removes those that are in use again.
    fn read_listings(
        &mut self,
        listings: &[Listing],
        networks: &BTreeMap<NetworkId, Network>,
        at: Instant,
    ) {
        self.absent.values_mut().for_each(|absent| absent.is_listed = false);
        // A fact of a host's earlier process may list the same address for a task that has ended.
        let mut latest: BTreeMap<Ipv4Addr, &Listing> = BTreeMap::new();
        for listing in listings.iter().filter(|one| !one.is_present) {
            let other = latest.entry(listing.address).or_insert(listing);
            if listing.reporter > other.reporter {
                *other = listing;
            }
        }
        for &Listing { address, holder, .. } in latest.into_values() {
            let known = self.absent.entry(address).or_insert(AbsentAddress::new(holder));
            if known.holder != holder {
                // The task has ended out of this node's reach, and this node has had no connection to its successor.
                let lost_at = known.holder.task.map(|_| at);
                *known = AbsentAddress { lost_at, ..AbsentAddress::new(holder) };
            }
            known.is_listed = true;
        }
        for listing in listings.iter().filter(|listing| listing.is_present) {
            // A rebooted host gives the address to a new task, which cannot refuse the old connections before it runs.
            let is_successor = |known: &AbsentAddress| {
                listing.is_starting
                    && known.holder.node == listing.holder.node
                    && known.holder != listing.holder
            };
            if !self.absent.get(&listing.address).is_some_and(is_successor) {
                self.absent.remove(&listing.address);
            }
        }
        for network in networks.values() {
            self.absent.remove(&network.gateway);
        }
    }

    /// The next time at which [`Self::update`] has another result although the view is the same.
    pub(super) fn next_change(&self) -> Option<Instant> {
        let deadline = |absent: &AbsentAddress| match absent.lost_at {
            Some(_) => absent.expiry(),
            None => absent.silent_since.map(|since| since + MAX_SILENCE),
        };
        self.absent.values().filter_map(deadline).chain(self.reused.values().copied()).min()
    }
}

impl AbsentAddress {
    fn new(holder: Holder) -> Self {
        Self { holder, is_listed: false, silent_since: None, lost_at: None }
    }

    /// When a lost address is forgotten. `None` while it is awaited, or while its host's facts still list it.
    fn expiry(&self) -> Option<Instant> {
        if self.is_listed { None } else { Some(self.lost_at? + RETENTION) }
    }
}

/// Whether the host has left the cluster, or has returned and reported its containers without the task.
fn has_ended(env: &Env, absent: &AbsentAddress) -> bool {
    env.view.members().get(absent.holder.node).is_none_or(|member| {
        let has_reported = member.state.holds_claims()
            && member.unsynced_since.is_none()
            && member.engine_down_since.is_none();
        !member.belongs() || has_reported && !absent.is_listed && absent.holder.task.is_some()
    })
}

/// The slots of the awaited tasks' services that have a task on a live host.
///
/// That task need not be ready, because it may be waiting for a lock that its predecessor's connection holds.
fn replaced_slots<'a>(
    env: &Env,
    absent: impl Iterator<Item = &'a AbsentAddress>,
) -> BTreeSet<SlotId> {
    let awaited = absent.filter(|absent| absent.lost_at.is_none());
    let services = awaited.filter_map(|absent| Some(absent.holder.task?.0.service));
    let slots = BTreeSet::from_iter(services).into_iter().flat_map(|service| {
        live_endpoints(env, service)
            .filter(|(_, endpoint)| endpoint.phase != EndpointPhase::Draining)
            .map(move |(_, endpoint)| SlotId { service, slot: endpoint.slot })
    });
    slots.collect()
}

/// The addresses of all tasks, standalone containers and hosts on the networks.
fn listings<'a>(
    env: &'a Env,
    networks: &'a BTreeMap<NetworkId, Network>,
) -> impl Iterator<Item = Listing> {
    let tasks = env.view.endpoints().iter().flat_map(move |(&(service, node, part), endpoints)| {
        let key = FactKey::Endpoints { service, part };
        let (is_present, reporter) = (may_serve(env, node, key), env.view.reporter_of(node, key));
        endpoints.iter().flat_map(move |endpoint| {
            let task = Some((SlotId { service, slot: endpoint.slot }, endpoint.task));
            let is_starting = endpoint.phase == EndpointPhase::Starting;
            let here = endpoint.addresses.iter().filter(|(id, _)| networks.contains_key(id));
            here.map(move |&(_, address)| Listing {
                address,
                holder: Holder { node, task },
                is_present,
                is_starting,
                reporter,
            })
        })
    });
    let without_task = move |node, key, address| Listing {
        address,
        holder: Holder { node, task: None },
        is_present: may_serve(env, node, key),
        is_starting: false,
        reporter: env.view.reporter_of(node, key),
    };
    let containers = env.view.containers().iter().filter(|((id, _), _)| networks.contains_key(id));
    let containers = containers.flat_map(move |(&(network, node), containers)| {
        let key = FactKey::Containers { network };
        containers.iter().map(move |container| without_task(node, key, container.address))
    });
    // The clients of a host's published ports and HTTP routes reach other hosts from its gateway address.
    let gateways = networks.keys().flat_map(move |&network| {
        let layout = env.view.networks().get(network).map(|network| network.layout);
        env.view.blocks().get(&network).into_iter().flatten().filter_map(move |(node, blocks)| {
            let first = blocks.first().filter(|block| block.since.is_some())?;
            Some(without_task(*node, FactKey::Blocks { network }, layout?.gateway(first.index)?))
        })
    });
    tasks.chain(containers).chain(gateways)
}

#[cfg(test)]
mod tests {
    use membership::id::ServiceId;
    use shoal_model::slot::Slot;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);

    fn listing(process: u64) -> Listing {
        let slot_id = SlotId { service: ServiceId(process.into()), slot: Slot::Index(1) };
        let holder = Holder { node: NodeId(1), task: Some((slot_id, TaskId(process.into()))) };
        let reporter = Incarnation(process);
        Listing { address: ADDRESS, holder, is_present: false, is_starting: false, reporter }
    }

    #[test]
    fn an_address_that_two_processes_of_a_host_list_belongs_to_the_later_one() {
        for processes in [[1, 2], [2, 1]] {
            let mut absences = Absences::default();
            absences.read_listings(&processes.map(listing), &BTreeMap::new(), Instant(0));
            assert_eq!(absences.absent[&ADDRESS].holder, listing(2).holder);
        }
    }

    #[test]
    fn an_address_is_lost_when_its_absent_host_gives_it_to_another_task() {
        let mut absences = Absences::default();
        absences.read_listings(&[listing(1)], &BTreeMap::new(), Instant(1));
        assert_eq!(absences.absent[&ADDRESS].lost_at, None);
        absences.read_listings(&[listing(2)], &BTreeMap::new(), Instant(2));
        assert_eq!(absences.absent[&ADDRESS].lost_at, Some(Instant(2)));
    }
}
