//! The queries about releases. They fail while the node is stopping, because an empty result would look like a removed stack.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use serde_json::Value;
use shoal_core::Node;
use shoal_core::query::project_ports::ClosedPorts;
use shoal_handle::node_stopping;
use shoal_model::io::command::{CommandError, forbidden};
use shoal_model::io::maintenance_page::MaintenancePage;
use shoal_model::io::progress::ServiceProgress;
use shoal_model::io::releases::{History, Release};
use shoal_model::spec::ServiceSpec;
use shoal_system::clock::wall_now;

use super::NodeView;

impl NodeView {
    async fn read_stack<T: Send + 'static>(
        &self,
        stack: &str,
        query: impl FnOnce(&Node, &str) -> T + Send + 'static,
    ) -> Result<T, CommandError> {
        if !self.scope.shows(stack) {
            return Err(forbidden(format!("permission denied: you have no such role for {stack}")));
        }
        let stack = stack.to_owned();
        self.handles.core.read(move |node| query(node, &stack)).await.ok_or_else(node_stopping)
    }

    pub(crate) async fn released_stacks(&self) -> BTreeSet<String> {
        let mut stacks = self.read(Node::released_stacks).await;
        stacks.retain(|stack| self.scope.shows(stack));
        stacks
    }

    pub(crate) async fn maintenance_pages(&self) -> Vec<MaintenancePage> {
        let mut pages = self.read(Node::maintenance_pages).await;
        pages.retain(|page| self.scope.shows(&page.stack));
        pages
    }

    pub(crate) async fn closed_ports(&self) -> Result<Vec<ClosedPorts>, CommandError> {
        self.require_admin()?;
        self.handles.core.read(Node::closed_ports).await.ok_or_else(node_stopping)
    }

    pub(crate) async fn ports_to_confirm(
        &self,
        stack: &str,
        specs: Vec<ServiceSpec>,
    ) -> Result<Vec<ClosedPorts>, CommandError> {
        self.read_stack(stack, move |node, stack| node.ports_to_confirm(stack, &specs)).await
    }

    pub(crate) async fn releases(&self, stack: &str) -> Result<Vec<Release>, CommandError> {
        self.read_stack(stack, Node::releases).await
    }

    pub(crate) async fn release_history(&self, stack: &str) -> Result<History, CommandError> {
        let mut history = self.read_stack(stack, Node::release_history).await?;
        history.serving.retain(|serving| self.scope.shows(&serving.service));
        Ok(history)
    }

    pub(crate) async fn release_specs(
        &self,
        stack: &str,
        id: u32,
    ) -> Result<Option<Vec<Value>>, CommandError> {
        if !self.scope.shows_private(stack) {
            self.require_admin()?;
        }
        self.read_stack(stack, move |node, stack| node.release_specs(stack, id)).await
    }

    pub(crate) async fn check_release(&self, stack: &str, id: u32) -> Result<(), CommandError> {
        self.read_stack(stack, move |node, stack| node.check_release(stack, id, wall_now())).await?
    }

    pub(crate) async fn stack_services(&self, stack: &str) -> Result<Vec<ServiceId>, CommandError> {
        self.read_stack(stack, Node::stack_services).await
    }

    pub(crate) async fn progress(
        &self,
        services: Vec<ServiceId>,
    ) -> Result<Vec<ServiceProgress>, CommandError> {
        let count_tasks = |service: &ServiceProgress| (service.ready + service.outdated) as usize;
        let all = self.read_in_batches(services, Node::progress, count_tasks).await;
        let mut all = all.ok_or_else(node_stopping)?;
        all.retain(|service| self.scope.shows(&service.name));
        Ok(all)
    }
}
