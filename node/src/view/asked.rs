//! What other rooms read of a view. They change it only by giving it news (`intake`). The fields of [`View`] say what each is.

use std::collections::{BTreeMap, BTreeSet};

use membership::detector::Jury;
use membership::id::{NetworkId, NodeId, ServiceId};
use membership::registers::Registers;
use membership::time::Instant;
use placement::Cluster;

use crate::desired::assets::Assets;
use crate::desired::attached::Attached;
use crate::desired::networks::Networks;
use crate::desired::services::Services;
use crate::io::network::picture::Wireguard;
use crate::slot::{Place, TaskStatus};
use crate::view::View;
use crate::view::claims::ClaimTable;
use crate::view::facts::Facts;
use crate::view::losses::Losses;
use crate::view::members::Members;
use crate::view::networks::{Block, Endpoint, Named};

impl View {
    pub(crate) fn registers(&self) -> &Registers {
        &self.registers
    }

    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    pub(crate) fn assets(&self) -> &Assets {
        &self.assets
    }

    pub(crate) fn networks(&self) -> &Networks {
        &self.networks
    }

    pub(crate) fn attached(&self) -> &Attached {
        &self.attached
    }

    pub(crate) fn blocks(&self) -> &BTreeMap<NetworkId, BTreeMap<NodeId, Vec<Block>>> {
        &self.blocks
    }

    pub(crate) fn wireguards(&self) -> &BTreeMap<NodeId, Wireguard> {
        &self.wireguards
    }

    pub(crate) fn containers(&self) -> &BTreeMap<(NetworkId, NodeId), Vec<Named>> {
        &self.containers
    }

    pub(crate) fn endpoints(&self) -> &BTreeMap<(ServiceId, NodeId, u16), Vec<Endpoint>> {
        &self.endpoints
    }

    pub(crate) fn members(&self) -> &Members {
        &self.members
    }

    pub(crate) fn jury(&self) -> &Jury {
        &self.jury
    }

    pub(crate) fn facts(&self) -> &Facts {
        &self.facts
    }

    pub(crate) fn claims(&self) -> &ClaimTable {
        &self.claims
    }

    pub(crate) fn histories(&self) -> &BTreeMap<(ServiceId, NodeId), Vec<TaskStatus>> {
        &self.histories
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn losses(&self) -> &Losses {
        &self.losses
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn members_turned(&self) -> Instant {
        self.members_turned
    }

    pub(crate) fn minority_since(&self) -> Option<Instant> {
        self.minority_since
    }

    pub(crate) fn had_majority(&self) -> bool {
        self.had_majority
    }

    pub(crate) fn members_moved(&self) -> bool {
        self.members_moved
    }

    pub(crate) fn next_forgetting(&self) -> Option<Instant> {
        self.forgetting.values().map(|(_, at)| *at).min()
    }

    /// True once after something about networks has changed.
    pub(crate) fn take_network_news(&mut self) -> bool {
        std::mem::take(&mut self.network_news)
    }

    pub(crate) fn take_disputes(&mut self) -> BTreeSet<Place> {
        std::mem::take(&mut self.disputes)
    }
}
