//! The decider that a simulated process runs: the real [`node::Node`], or a test's stand-in.
//!
//! The world drives it through the same two calls as the daemon and reads it through the same views
//! as the API. Mutants (see [`crate::mutants`]) wrap it to show that the checks catch what they should.

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::id::NodeId;
use membership::time::{Instant, Now};
use node::Node;
use node::foresight::Snapshot;
use node::io::answers::{AssetInfo, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo};
use node::io::command::Maintenance;
use node::io::network::picture::Picture as NetworkPicture;
use node::io::{Effect, Input};
use node::query::networks::NetworkInfo;
use node::slot::Place;
use node::spec::files::AssetKind;

pub trait Core: std::fmt::Debug {
    fn handle(&mut self, now: Now, input: Input) -> Vec<Effect>;
    /// What peers said while nobody listened comes together.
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
    fn kept_away(&self) -> BTreeSet<Place>;
    fn networks(&self) -> Vec<NetworkInfo>;
    fn network_picture(&self) -> Arc<NetworkPicture>;
    /// Whom it asks for images.
    fn givers(&self) -> Vec<NodeId>;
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

    fn kept_away(&self) -> BTreeSet<Place> {
        Self::kept_away(self)
    }

    fn networks(&self) -> Vec<NetworkInfo> {
        Self::networks(self)
    }

    fn network_picture(&self) -> Arc<NetworkPicture> {
        Self::network_picture(self)
    }

    fn pending(&self, maintenance: Maintenance) -> Vec<String> {
        Self::pending(self, maintenance)
    }

    fn givers(&self) -> Vec<NodeId> {
        Self::givers(self).into_iter().map(|giver| giver.id).collect()
    }
}
