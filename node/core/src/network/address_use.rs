//! Tracks which of this node's task addresses may be given to a new task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use membership::id::NetworkId;
use membership::time::{Instant, Millis};

use crate::tasks::Tasks;
use crate::tasks::own_slot::OwnSlot;

/// How long a released address is not reused, so that all nodes learn of the release first.
const COOLDOWN: Millis = Millis(10_000);

/// Cooldowns end at multiples of this, so that a node whose tasks keep failing does not wake for each of their addresses.
const COOLDOWN_STEP_MS: u64 = 250;

type Address = (NetworkId, Ipv4Addr);

/// The addresses that are not free, as of the last [`Self::update`].
///
/// An address is *taken* while a running or stopping task has it, is then *cooling* for [`COOLDOWN`], and is free after that.
#[derive(Debug, Default)]
pub(super) struct AddressUse {
    taken: BTreeSet<Address>,
    /// Released addresses, each with the end of its cooldown.
    cooling: BTreeMap<Address, Instant>,
    /// When each address was last released while the cluster had network policies.
    released_at: BTreeMap<Address, Instant>,
}

impl AddressUse {
    /// Reads the tasks' addresses, and starts the cooldown of those that were released. Returns whether a cooldown has ended.
    pub(super) fn update(&mut self, tasks: &Tasks, has_policies: bool, at: Instant) -> bool {
        let in_use = tasks.slots().values().flat_map(OwnSlot::runs).flat_map(|run| &run.addresses);
        let leaving = tasks.stopping().values().flat_map(|leaving| &leaving.addresses);
        let taken: BTreeSet<Address> = in_use.chain(leaving).copied().collect();
        let cooling_count = self.cooling.len();
        self.cooling.retain(|_, until| *until > at);
        let has_cooldown_ended = self.cooling.len() < cooling_count;
        let until = Instant((at + COOLDOWN).0.next_multiple_of(COOLDOWN_STEP_MS));
        for released in self.taken.difference(&taken) {
            self.cooling.insert(*released, until);
            if has_policies {
                self.released_at.insert(*released, at);
            }
        }
        self.taken = taken;
        has_cooldown_ended
    }

    pub(super) fn forget_releases(&mut self, network: NetworkId) {
        self.released_at.retain(|(of, _), _| *of != network);
    }

    pub(super) fn is_free(&self, network: NetworkId, address: Ipv4Addr) -> bool {
        let key = (network, address);
        !self.taken.contains(&key) && !self.cooling.contains_key(&key)
    }

    pub(super) fn is_any_taken(&self) -> bool {
        !self.taken.is_empty()
    }

    pub(super) fn taken_in(&self, network: NetworkId) -> impl Iterator<Item = Ipv4Addr> {
        let all = (network, Ipv4Addr::UNSPECIFIED)..=(network, Ipv4Addr::BROADCAST);
        self.taken.range(all).map(|(_, address)| *address)
    }

    /// The cooling addresses of all networks.
    pub(super) fn cooling(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.cooling.keys().map(|(_, address)| *address)
    }

    pub(super) fn next_cooldown_end(&self) -> Option<Instant> {
        self.cooling.values().copied().min()
    }

    /// When the address was last released while the cluster had network policies.
    pub(super) fn released_at(&self, network: NetworkId, address: Ipv4Addr) -> Option<Instant> {
        self.released_at.get(&(network, address)).copied()
    }
}
