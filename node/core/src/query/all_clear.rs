//! The warnings of all subsystems, and their work in progress.

use membership::id::NodeId;
use membership::time::Wall;
use shoal_model::io::problem::{Problem, ProblemKind};

use crate::network::exposure;
use crate::node::Node;
use crate::subsystem::{Subsystem, work_in_progress_on};

impl Node {
    /// The warnings that last for as long as their cause does, apart from those about certificates.
    pub fn warnings(&self, wall: Wall) -> Vec<Problem> {
        Subsystem::ALL.iter().flat_map(|subsystem| subsystem.warnings(self, wall)).collect()
    }

    /// Describes the work that a restart of the host's node would interrupt.
    pub fn work_in_progress(&self, host: NodeId, wall: Wall) -> Vec<String> {
        work_in_progress_on(&self.env.view, host, wall)
    }
}

impl Subsystem {
    #[allow(clippy::match_same_arms, reason = "the arms have different reasons")]
    fn warnings(self, node: &Node, wall: Wall) -> Vec<Problem> {
        match self {
            Self::Operations => node.operation_warnings(wall),
            Self::Releases => node.release_warnings(wall),
            Self::Routes => ProblemKind::Route.of_cluster(node.closed_routes()).collect(),
            Self::Networks => {
                let mut remarks = node.network_remarks();
                remarks.extend(exposure::warning(&node.env.view));
                ProblemKind::Network
                    .of_cluster(remarks)
                    .chain(node.closed_port_warnings())
                    .collect()
            }
            Self::Volumes => node.active_warnings(),
            Self::Notifications => node.notification_warnings(),
            Self::Addresses => node.address_warnings(),
            Self::Services => node.spec_warnings(wall),
            Self::MemberGroups => node.member_group_warnings(wall),
            // An expired one leaves a warning of its operation or release, or has its container removed.
            Self::ClientLeases => Vec::new(),
            // They are among the active warnings.
            Self::Relays => Vec::new(),
            // See `Node::outages`.
            Self::Backups => Vec::new(),
            // See `Node::certificates`, which not every caller may read.
            Self::Certificates => Vec::new(),
        }
    }
}
