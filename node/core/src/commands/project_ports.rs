//! Commands that confirm the [public ports of a Compose project](crate::view::project_ports) for hosts.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId};
use membership::record::Record;
use membership::time::Now;
use shoal_model::io::command::{CommandError, Outcome, conflict, done};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::public_ports::PublicPort;

use crate::commands::drafter::Drafter;
use crate::desired::confirmed_ports::{self, ConfirmedPorts};
use crate::desired::releases::{read_releases, services_of};
use crate::desired::services::Service;

impl Drafter<'_> {
    pub(super) fn confirm_ports(
        &mut self,
        stack: &str,
        ports: &BTreeSet<PublicPort>,
        hosts: &BTreeSet<NodeId>,
        now: Now,
    ) -> Outcome {
        let view = &self.env.view;
        // Nothing would delete the record of a stack that does not exist.
        if services_of(view.services(), stack).is_empty()
            && read_releases(view.registers(), stack).is_empty()
            && view.list_restores_of(stack, now.wall).is_empty()
        {
            return Err(conflict(format!("stack {stack} has no services: see `shoal stack ls`")));
        }
        let stored = ConfirmedPorts::read(view.registers(), stack);
        let record = stored.unwrap_or_else(|| ConfirmedPorts::none(stack));
        Ok((self.draft_confirmation(record, ports, hosts, now)?, done()))
    }

    /// A port that no plan has listed comes from a command such as `service update --publish-add`. As in Swarm, that opens it
    /// on the present hosts.
    pub(super) fn confirm_unplanned_ports(
        &mut self,
        stored: Option<&Service>,
        spec: &ServiceSpec,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let view = &self.env.view;
        let Some(record) = view.confirmations_for(&spec.submitted) else { return Ok(Vec::new()) };
        let before = stored.map(|service| service.submitted.public_ports()).unwrap_or_default();
        let mut added = spec.submitted.public_ports();
        added.retain(|port| !before.contains(port) && !record.has_listed(port));
        if added.is_empty() {
            return Ok(Vec::new());
        }
        let hosts = view.hosts_serving(spec.submitted.pool()).collect();
        self.draft_confirmation(record, &added, &hosts, now)
    }

    fn draft_confirmation(
        &mut self,
        mut record: ConfirmedPorts,
        ports: &BTreeSet<PublicPort>,
        hosts: &BTreeSet<NodeId>,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let view = &self.env.view;
        let members = view.members().iter().filter(|(_, member)| member.belongs());
        record.confirm(ports, hosts, members.filter_map(|(id, _)| view.membership_to_confirm(id)));
        self.draft_all(vec![record.write()?], now)
    }

    /// Deletes the confirmations together with the stack's last service. During a release that is left to its end, because a
    /// deploy may remove a service before it creates the successor.
    pub(super) fn forget_confirmed_ports_with(
        &mut self,
        removed: ServiceId,
        stack: &str,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let (view, wall) = (&self.env.view, self.peers.schedule_time(self.env, now));
        if read_releases(view.registers(), stack).iter().any(|release| release.is_running(wall))
            || services_of(view.services(), stack).iter().any(|service| service.id != removed)
        {
            return Ok(Vec::new());
        }
        self.draft_all(vec![confirmed_ports::delete(stack)], now)
    }
}
