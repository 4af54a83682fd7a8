//! Decides which public ports of a Compose project a host opens to other machines.
//!
//! Compose opens a port on one host, whose firewall may protect it. Any other host therefore serves it only on loopback, until
//! someone has [confirmed](crate::desired::confirmed_ports) it for that host. A host that joined before protocol 23 opens all
//! ports, and so does every host for the services of the Swarm API.
//!
//! The ports of a service on the host's network are unknown and cannot be closed, so it is not placed on such a host.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId};
use membership::record::{Kind, Record};
use placement::{Constraint, Request};
use shoal_model::io::releases::Release;
use shoal_model::record_keys::{LINEAGE, RELEASE_IDS};
use shoal_model::slot::PortStatus;
use shoal_model::spec::public_ports::PublicPort;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::update::WATCH_LABEL;

use crate::desired::confirmed_ports::{ConfirmedPorts, Membership};
use crate::desired::releases::read_releases;
use crate::desired::services::Service;
use crate::desired::typed_keys::decode;
use crate::view::View;

/// Whether the release shows that `shoal deploy` has deployed its stack.
pub(crate) fn is_of_project(release: &Release) -> bool {
    release.is_deploy_or_rollback() && release.contents.is_some()
}

/// The stack that a record shows to be a Compose project, if it is a release.
pub(crate) fn project_of(record: &Record) -> Option<String> {
    if record.key.kind != Kind::Hosts || !RELEASE_IDS.contains(&record.key.id) {
        return None;
    }
    decode(record).filter(is_of_project).map(|release| release.stack)
}

impl View {
    /// The confirmations that apply to a service. `None` unless it belongs to a Compose project. One that was deployed
    /// before protocol 23 has no record, and is recognised by its label or its releases.
    pub(crate) fn confirmations_for(&self, spec: &SubmittedSpec) -> Option<ConfirmedPorts> {
        let stack = spec.stack()?;
        // Anyone can set the stack's label, so a service of another namespace does not count.
        if self.services().namespace_of(&spec.name) != self.services().namespace_of(stack) {
            return None;
        }
        ConfirmedPorts::read(self.registers(), stack).or_else(|| {
            let is_project = spec.label(WATCH_LABEL).is_some()
                || read_releases(self.registers(), stack).iter().any(is_of_project);
            is_project.then(|| ConfirmedPorts::none(stack))
        })
    }

    /// `None` if the host opens all ports, because it joined before protocol 23.
    pub(crate) fn membership_to_confirm(&self, host: NodeId) -> Option<Membership> {
        let member = self.members().get(host);
        match member.and_then(|member| member.admission.as_ref()) {
            Some(admission) if !admission.needs_confirmed_ports => None,
            admission => Some((host, admission.map(|admission| admission.since_ms))),
        }
    }

    /// Whether the host serves a public port of the service only on loopback.
    pub(crate) fn is_port_closed(
        &self,
        service: &Service,
        port: &PortStatus,
        host: NodeId,
    ) -> bool {
        let Some(membership) = self.membership_to_confirm(host) else { return false };
        // A canary has the ports of its origin.
        let origin = service.origin.and_then(|(origin, _)| self.services().get(origin));
        let spec: &SubmittedSpec = &origin.unwrap_or(service).submitted;
        self.confirmations_for(spec).is_some_and(|confirmed| {
            !confirmed.open_on(membership).any(|open| open.describes(&spec.name, port))
        })
    }

    /// The hosts that must not run a service, because it would listen on their network. A restore has to start it without a
    /// confirmation, so the hosts that are older than the service may run it, and so may the one that has restored the cluster.
    pub(crate) fn hosts_closed_to(&self, id: ServiceId) -> Vec<NodeId> {
        if !self.services().index().on_host_network.contains(&id) {
            return Vec::new();
        }
        let Some(service) = self.services().get(id) else { return Vec::new() };
        let origin = service.origin.and_then(|(origin, _)| self.services().get(origin));
        let service = origin.unwrap_or(service);
        let Some(confirmed) = self.confirmations_for(&service.submitted) else { return Vec::new() };
        let ports = BTreeSet::from([PublicPort::all_of(service.name())]);
        let restorer = self.registers().get(&LINEAGE).map(|record| record.writer);
        let is_later = |host: NodeId| {
            let member = self.members().get(host);
            Some(host) != restorer
                && member.is_none_or(|one| one.admitted_ms() > service.created.ms)
        };
        let later = self.hosts_serving(service.pool()).filter(|host| is_later(*host));
        later.filter(|host| !self.closed_among(&ports, &confirmed, *host).is_empty()).collect()
    }

    /// Keeps a request off the [hosts that are closed](Self::hosts_closed_to) to its service.
    pub(crate) fn without_closed_hosts(&self, mut request: Request) -> Request {
        for host in self.hosts_closed_to(request.service) {
            request.constraints.extend(Constraint::parse(&format!("node.id!={host}")));
        }
        request
    }

    /// Call after the members or the confirmations have changed.
    pub(super) fn invalidate_services_on_host_network(&mut self) {
        self.changes.invalidate_and_report(self.services.index().on_host_network.iter().copied());
    }

    /// The hosts that serve the ports of a service in this pool.
    pub(crate) fn hosts_serving(&self, pool: Option<&str>) -> impl Iterator<Item = NodeId> {
        let hosts = self.members().iter().filter(move |(_, host)| {
            host.belongs() && (host.pool.is_none() || host.pool.as_deref() == pool)
        });
        hosts.map(|(id, _)| id)
    }

    /// Those of the `ports` that the host serves only on loopback.
    pub(crate) fn closed_among(
        &self,
        ports: &BTreeSet<PublicPort>,
        confirmed: &ConfirmedPorts,
        host: NodeId,
    ) -> BTreeSet<PublicPort> {
        let mut closed = BTreeSet::new();
        if let Some(membership) = self.membership_to_confirm(host) {
            let is_open =
                |port: &PublicPort| confirmed.open_on(membership).any(|open| open == port);
            closed.extend(ports.iter().filter(|port| !is_open(port)).cloned());
        }
        closed
    }
}
