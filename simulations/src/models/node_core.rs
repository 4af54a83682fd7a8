//! The state machine that a simulated process runs: the real [`shoal_core::Node`] or a test double.
//!
//! The world drives it through the same two calls as the daemon and reads it through the same views as the API. Mutants
//! (see [`crate::checks::mutants`]) wrap it to show that the checks detect bugs.

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::id::{Incarnation, NodeId, ServiceId};
use membership::member::Profile;
use membership::record::Record;
use membership::time::{Instant, Now, Wall};
use shoal_core::Node;
use shoal_core::images::backup::ImageCatalog;
use shoal_core::query::deploy::{DeployPreview, ServiceDraft};
use shoal_core::query::networks::NetworkInfo;
use shoal_core::what_if::Snapshot;
use shoal_model::io::answers::{AssetInfo, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo};
use shoal_model::io::command::Maintenance;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::notifications::AlertSnapshot;
use shoal_model::io::releases::Release;
use shoal_model::io::{Effect, Input};
use shoal_model::slot::SlotId;
use shoal_model::spec::files::AssetKind;

use crate::models::links::HostIx;

/// The arguments for constructing the core of a starting process.
#[derive(Debug)]
pub struct StartArgs {
    pub host: HostIx,
    pub id: NodeId,
    pub incarnation: Incarnation,
    pub profile: Profile,
    pub records: Vec<Record>,
    /// Whether the operator has told it to join through another host.
    pub has_seeds: bool,
    pub seed: u64,
    pub now: Now,
}

/// Constructs cores. Tests supply their own factories.
pub type CoreFactory = Box<dyn Fn(StartArgs) -> (Box<dyn Core>, Vec<Effect>)>;

/// A node, possibly wrapped. Each query defaults to the node's own result.
pub trait Core: std::fmt::Debug {
    fn node(&self) -> &Node;

    fn handle(&mut self, now: Now, input: Input) -> Vec<Effect>;

    /// Handles a batch of inputs that queued up while the process was not reading.
    fn handle_all(&mut self, now: Now, inputs: Vec<Input>) -> Vec<Effect> {
        inputs.into_iter().flat_map(|input| self.handle(now, input)).collect()
    }

    fn next_wake(&self) -> Instant {
        self.node().next_wake()
    }

    fn services(&self) -> Vec<ServiceInfo> {
        self.node().services()
    }

    fn members(&self) -> Vec<MemberInfo> {
        self.node().members()
    }

    fn tasks(&self) -> Vec<TaskInfo> {
        self.node().tasks()
    }

    fn conflicts(&self) -> Vec<ConflictInfo> {
        self.node().conflicts()
    }

    /// Secrets, then configs.
    fn assets(&self) -> Vec<AssetInfo> {
        let kinds = [AssetKind::Secret, AssetKind::Config];
        kinds.into_iter().flat_map(|kind| self.node().assets(kind)).collect()
    }

    fn snapshot(&self) -> Snapshot {
        self.node().snapshot()
    }

    fn preview_deploy(
        &self,
        drafts: Vec<ServiceDraft>,
        removed: &[ServiceId],
        wall: Wall,
    ) -> DeployPreview {
        self.node().preview_deploy(drafts, removed, wall)
    }

    /// Its answer to a member that has claimed the stack.
    fn releases(&self, stack: &str) -> Vec<Release> {
        self.node().releases(stack)
    }

    fn excluded_slots(&self) -> BTreeSet<SlotId> {
        self.node().avoided_slots()
    }

    fn networks(&self) -> Vec<NetworkInfo> {
        self.node().networks()
    }

    fn network_config(&self) -> Arc<DesiredNetworkConfig> {
        self.node().network_config()
    }

    /// The peers that it requests images from.
    fn image_sources(&self) -> Vec<NodeId> {
        self.node().image_peers().into_iter().map(|peer| peer.id).collect()
    }

    /// The input for choosing the hosts that back up each image.
    fn image_catalog(&self) -> Option<ImageCatalog> {
        self.node().image_catalog()
    }

    fn alert_snapshot(&self, now: Now) -> Option<AlertSnapshot> {
        self.node().alert_snapshot(now)
    }

    fn pending(&self, maintenance: Maintenance) -> Vec<String> {
        self.node().pending(maintenance)
    }
}

impl Core for Node {
    fn node(&self) -> &Node {
        self
    }

    fn handle(&mut self, now: Now, input: Input) -> Vec<Effect> {
        Self::handle(self, now, input)
    }

    fn handle_all(&mut self, now: Now, inputs: Vec<Input>) -> Vec<Effect> {
        Self::handle_all(self, now, inputs)
    }
}
