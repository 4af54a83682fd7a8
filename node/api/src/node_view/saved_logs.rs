//! Finds the saved logs of ended tasks on the members, as far as the caller may read them.
//!
//! There is no index: a reader asks the task's host, and then all members.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use membership::id::{NodeId, TaskId};
use membership::member::MemberState;
use shoal_model::io::answers::MemberInfo;
use shoal_model::spec::pool::POOL_LABEL;
use shoal_runtime::archive::{EndedTask, Output};

use super::NodeView;

const MAX_CONCURRENT: usize = 16;

/// The saved logs of the services that have had one name.
#[derive(Debug, Default)]
pub(crate) struct LogCatalog {
    /// Each task with the nodes that have its log. Its own host comes first, because a copy has only the tail.
    pub(crate) tasks: BTreeMap<TaskId, (EndedTask, Vec<NodeId>)>,
    /// A sentence about each member whose logs may be missing.
    pub(crate) gaps: Vec<String>,
}

impl NodeView {
    pub(crate) async fn log_catalog(&self, service: &str) -> LogCatalog {
        let mut catalog = LogCatalog::default();
        if !self.scope.shows(service) {
            return catalog;
        }
        let current = self.find_service(service).await;
        let pool = current.as_ref().and_then(|current| current.spec.fields().label(POOL_LABEL));
        let mut members = self.members().await;
        // A restricted host is asked only about the services of its pool.
        members.retain(|member| {
            member.state != MemberState::Left
                && (member.pool.is_none() || member.pool.as_deref() == pool)
        });
        let ask = |member: MemberInfo| async move {
            let is_up = member.is_me || member.state.holds_claims();
            (if is_up { self.backend.ended_tasks(member.id, service).await } else { None }, member)
        };
        let mut responses = stream::iter(members).map(ask).buffered(MAX_CONCURRENT);
        while let Some((tasks, member)) = responses.next().await {
            let Some(tasks) = tasks else {
                catalog.gaps.push(format!("{} did not respond", member.name));
                continue;
            };
            for task in tasks {
                let is_original = task.node == member.id;
                // A namespace does not inherit the logs of a service that was removed before it existed.
                let is_visible = self.scope.shows_texts()
                    || current.as_ref().is_some_and(|current| current.id == task.service)
                    || task.namespace.as_ref().is_some_and(|namespace| self.scope.shows(namespace));
                if is_visible
                    && task.service_name == service
                    && (is_original || member.pool.is_none())
                {
                    let (_, holders) = catalog.tasks.entry(task.id).or_insert((task, Vec::new()));
                    holders.insert(if is_original { 0 } else { holders.len() }, member.id);
                }
            }
        }
        catalog
    }

    /// Reads a log from the first node that has it. Handlers ask only for tasks that the caller may see.
    pub(crate) async fn saved_output(&self, task: TaskId, holders: &[NodeId]) -> Option<Output> {
        for node in holders {
            if let Some(output) =
                self.backend.saved_log(*node, task).await.and_then(|log| log.output().ok())
            {
                return Some(output);
            }
        }
        None
    }
}
