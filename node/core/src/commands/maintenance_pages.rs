//! Commands that show and end the maintenance page of a stack. Repeating either changes nothing.

use membership::id::{NodeId, ServiceId};
use membership::record::Record;
use membership::time::Now;
use shoal_model::io::command::{CommandError, Outcome, Reply, conflict, invalid};
use shoal_model::io::maintenance_page::MaintenancePage;
use shoal_model::spec::routes::PORTS_LABEL;

use crate::commands::drafter::Drafter;
use crate::desired::maintenance_pages::{page_key, read_page, read_pages};
use crate::desired::releases::{read_releases, services_of};
use crate::desired::services::Service;
use crate::view::View;

const MAX_MESSAGE_BYTES: usize = 1_000;
/// In each namespace. An interrupted removal of a stack can leave its page behind, so the stacks do not bound their number.
const MAX_PAGES: usize = 256;

impl Drafter<'_> {
    pub(super) fn show_maintenance_page(
        &mut self,
        stack: String,
        message: String,
        now: Now,
    ) -> Outcome {
        let view = &self.env.view;
        if message.len() > MAX_MESSAGE_BYTES || message.contains(char::is_control) {
            return Err(invalid(format!(
                "the message must be one line of at most {MAX_MESSAGE_BYTES} bytes. Nothing was changed"
            )));
        }
        check_can_show(view, &stack)?;
        let warnings = describe_missed_hosts(view, &stack);
        // A new message keeps the time at which the page was first shown.
        let since = match read_page(view.registers(), &stack) {
            Some(shown) => shown.since,
            None => self.peers.schedule_time(self.env, now),
        };
        let write = page_key(&stack).write(&MaintenancePage { v: 1, stack, message, since })?;
        Ok((self.draft_all(vec![write], now)?, Reply::Done { warnings }))
    }

    pub(super) fn end_maintenance_page(&mut self, stack: &str, now: Now) -> Outcome {
        let view = &self.env.view;
        let mut warnings = describe_missed_hosts(view, stack);
        if read_page(view.registers(), stack).is_none() {
            require_services(view, stack)?;
            warnings.push(format!("stack {stack} had no maintenance page"));
        }
        Ok((Vec::from_iter(self.delete_maintenance_page(stack, now)?), Reply::Done { warnings }))
    }

    /// Deletes the page together with the stack's last service. During a release that is left to its end, because a deploy may
    /// remove a service before it creates the successor.
    pub(super) fn forget_maintenance_page_with(
        &mut self,
        removed: ServiceId,
        stack: &str,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (view, wall) = (&self.env.view, self.peers.schedule_time(self.env, now));
        if read_page(view.registers(), stack).is_none()
            || read_releases(view.registers(), stack).iter().any(|release| release.is_running(wall))
            || services_of(view.services(), stack).iter().any(|service| service.id != removed)
        {
            return Ok(None);
        }
        self.delete_maintenance_page(stack, now)
    }

    /// Returns `None` if the stack has no page.
    pub(super) fn delete_maintenance_page(
        &mut self,
        stack: &str,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (key, body) = page_key(stack).delete();
        self.draft(key.kind, key.id, body, now)
    }
}

fn require_services<'a>(view: &'a View, stack: &str) -> Result<Vec<&'a Service>, CommandError> {
    let services = services_of(view.services(), stack);
    if services.is_empty() {
        return Err(conflict(format!("stack {stack} has no services: see `shoal stack ls`")));
    }
    Ok(services)
}

/// Refuses a page that no visitor would see, because the operator would then rely on it.
fn check_can_show(view: &View, stack: &str) -> Result<(), CommandError> {
    let services = require_services(view, stack)?;
    let has_routes =
        services.iter().any(|service| service.active().is_some_and(|spec| !spec.routes.is_empty()));
    if !has_routes || serving_hosts(view, stack).is_empty() {
        return Err(conflict(format!(
            "shoal's ingress serves no HTTP route of stack {stack}, so it cannot show a page. To close published ports, scale their services to 0. Nothing was changed"
        )));
    }
    let namespace = view.services().namespace_of(stack);
    let mut others = read_pages(view.registers());
    others.retain(|page| {
        page.stack != stack && view.services().namespace_of(&page.stack) == namespace
    });
    if others.len() >= MAX_PAGES {
        return Err(conflict(format!(
            "{MAX_PAGES} stacks already show a maintenance page: end some of those that `shoal status` lists"
        )));
    }
    Ok(())
}

/// The hosts that may accept requests for the stack. The settings of one that has been down since this node started are unknown.
fn serving_hosts(view: &View, stack: &str) -> Vec<NodeId> {
    let services = services_of(view.services(), stack);
    let hosts = view.members().iter().filter(|(_, host)| {
        let pool = host.pool.as_deref();
        host.belongs()
            && host.profile.as_ref().is_none_or(|profile| profile.labels.contains_key(PORTS_LABEL))
            && (pool.is_none() || services.iter().any(|service| service.pool() == pool))
    });
    hosts.map(|(id, _)| id).collect()
}

/// Returns a warning for each host that may serve the stack and on which a change has no effect yet.
fn describe_missed_hosts(view: &View, stack: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    for id in serving_hosts(view, stack) {
        let name = view.node_name(id);
        if !view.members().holds_claims(id) {
            warnings.push(format!(
                "{name} is not reachable, and gets this change only when it returns"
            ));
        }
    }
    warnings
}
