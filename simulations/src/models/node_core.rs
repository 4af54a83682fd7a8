//! The state machine that a simulated process runs: the real [`node::Node`] or a test double.
//!
//! The world drives it through the same two calls as the daemon and reads it through the same views as the API. Mutants
//! (see [`crate::checks::mutants`]) wrap it to show that the checks detect bugs.

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::id::{Incarnation, NodeId};
use membership::member::Profile;
use membership::record::Record;
use membership::time::{Instant, Now};
use node::Node;
use node::images::backup::ImageCatalog;
use node::io::answers::{AssetInfo, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo};
use node::io::command::Maintenance;
use node::io::network::config::DesiredNetworkConfig;
use node::io::{Effect, Input};
use node::query::networks::NetworkInfo;
use node::slot::SlotId;
use node::spec::files::AssetKind;
use node::what_if::Snapshot;

use crate::models::links::HostIx;

/// The arguments for constructing the core of a starting process.
#[derive(Debug)]
pub struct StartArgs {
    pub host: HostIx,
    pub id: NodeId,
    pub incarnation: Incarnation,
    pub profile: Profile,
    pub records: Vec<Record>,
    pub seed: u64,
    pub now: Now,
}

/// Constructs cores. Tests supply their own factories.
pub type CoreFactory = Box<dyn Fn(StartArgs) -> (Box<dyn Core>, Vec<Effect>)>;

pub trait Core: std::fmt::Debug {
    fn handle(&mut self, now: Now, input: Input) -> Vec<Effect>;
    /// Handles a batch of inputs that queued up while the process was not reading.
    fn handle_all(&mut self, now: Now, inputs: Vec<Input>) -> Vec<Effect> {
        inputs.into_iter().flat_map(|input| self.handle(now, input)).collect()
    }
    fn next_wake(&self) -> Instant;
    fn services(&self) -> Vec<ServiceInfo>;
    fn members(&self) -> Vec<MemberInfo>;
    fn tasks(&self) -> Vec<TaskInfo>;
    fn conflicts(&self) -> Vec<ConflictInfo>;
    /// Secrets, then configs.
    fn assets(&self) -> Vec<AssetInfo>;
    fn snapshot(&self) -> Snapshot;
    fn excluded_slots(&self) -> BTreeSet<SlotId>;
    fn networks(&self) -> Vec<NetworkInfo>;
    fn network_config(&self) -> Arc<DesiredNetworkConfig>;
    /// The peers that it requests images from.
    fn image_sources(&self) -> Vec<NodeId>;
    /// The input for choosing the hosts that back up each image.
    fn image_catalog(&self) -> Option<ImageCatalog> {
        None
    }
    fn pending(&self, maintenance: Maintenance) -> Vec<String>;
}

impl Core for Node {
    fn handle(&mut self, now: Now, input: Input) -> Vec<Effect> {
        Self::handle(self, now, input)
    }

    fn handle_all(&mut self, now: Now, inputs: Vec<Input>) -> Vec<Effect> {
        Self::handle_all(self, now, inputs)
    }

    fn next_wake(&self) -> Instant {
        Self::next_wake(self)
    }

    fn services(&self) -> Vec<ServiceInfo> {
        Self::services(self)
    }

    fn members(&self) -> Vec<MemberInfo> {
        Self::members(self)
    }

    fn tasks(&self) -> Vec<TaskInfo> {
        Self::tasks(self)
    }

    fn conflicts(&self) -> Vec<ConflictInfo> {
        Self::conflicts(self)
    }

    fn assets(&self) -> Vec<AssetInfo> {
        let kinds = [AssetKind::Secret, AssetKind::Config];
        kinds.into_iter().flat_map(|kind| Self::assets(self, kind)).collect()
    }

    fn snapshot(&self) -> Snapshot {
        Self::snapshot(self)
    }

    fn excluded_slots(&self) -> BTreeSet<SlotId> {
        Self::avoided_slots(self)
    }

    fn networks(&self) -> Vec<NetworkInfo> {
        Self::networks(self)
    }

    fn network_config(&self) -> Arc<DesiredNetworkConfig> {
        Self::network_config(self)
    }

    fn pending(&self, maintenance: Maintenance) -> Vec<String> {
        Self::pending(self, maintenance)
    }

    fn image_catalog(&self) -> Option<ImageCatalog> {
        Self::image_catalog(self)
    }

    fn image_sources(&self) -> Vec<NodeId> {
        Self::image_peers(self).into_iter().map(|giver| giver.id).collect()
    }
}
