//! The use of a shared cluster: the reservations of namespaces, the hosts that wait to drain, and affinities without effect.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use membership::time::Wall;
use shoal_model::io::status::NamespaceUsage;
use shoal_model::slot::Slot;
use shoal_model::spec::sharing::parse_priority;

use crate::desired::services::Service;
use crate::node::Node;
use crate::view::drain_turns::DrainTurn;
use crate::view::members::MemberEntry;
use crate::view::preemption::preemption_reason;

impl Node {
    /// Empty unless a namespace has a weight, a quota or a priority limit.
    pub fn namespace_usage(&self) -> Vec<NamespaceUsage> {
        self.env.view.namespace_usage()
    }

    /// The slots whose last ended task was preempted, with its host and the reason.
    pub(super) fn preempted_slots(&self, id: ServiceId) -> BTreeMap<Slot, (NodeId, String)> {
        let mut ended = Vec::from_iter(self.ended_tasks(id));
        ended.sort_by_key(|(_, task)| task.created);
        let last: BTreeMap<_, _> =
            ended.into_iter().map(|(node, task)| (task.slot, (node, task))).collect();
        last.into_iter()
            .filter_map(|(slot, (node, task))| {
                Some((slot, (node, preemption_reason(task)?.to_string())))
            })
            .collect()
    }

    /// Describes the hosts that are queued to drain, and those whose turn has begun and which an operator must
    /// reactivate.
    pub(super) fn drain_turn_warnings(&self, wall: Wall) -> Vec<String> {
        let members = self.env.view.members().iter().filter(|(_, member)| member.is_member());
        let obstacle = self.drain_obstacles(wall);
        let describe = |(id, member): (_, &MemberEntry)| {
            let name = member.name();
            Some(match DrainTurn::of(&member.settings)? {
                DrainTurn::Queued => {
                    format!("{name} waits for its turn to drain: {}", obstacle(id)?)
                }
                DrainTurn::Begun => format!(
                    "it is the turn of {name}. End it with `shoal node update --availability active {name}`"
                ),
            })
        };
        members.filter_map(describe).collect()
    }

    pub(super) fn sharing_warnings(&self, service: &Service) -> Vec<String> {
        let invalid =
            parse_priority(&service.submitted).err().map(|error| format!("ignoring {error}"));
        let unmatched = self.env.view.unmatched_affinities(service).map(|affinity| format!("the constraint {affinity} has no effect: it names no other service in its namespace, or closes a cycle"));
        invalid.into_iter().chain(unmatched).chain(self.global_quota_warning(service)).collect()
    }

    /// A global service has no pending tasks that could show the reason.
    fn global_quota_warning(&self, service: &Service) -> Option<String> {
        let (ranks, namespace) = (self.env.view.ranks(), &service.namespace.as_ref()?.name);
        if ranks.tolerated.contains(&service.id) {
            return Some(format!(
                "it runs beyond the quota of namespace {namespace}, which an earlier version stored. Set the quota again with `shoal namespace share {namespace}` to stop the excess tasks"
            ));
        }
        let count = ranks.excess_hosts(service.id).count();
        (count > 0).then(|| {
            format!("the quota of namespace {namespace} keeps it off {count} of its hosts")
        })
    }
}
