//! Where the services of a [bundle](crate::desired::bundle_label) run: on a host that has room for all of them, and for a part that is
//! still joining, on the host of its anchor.
//!
//! Both are preferences. A bundle that fits nowhere still fails over, and its services start as far as there is room.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId};
use placement::{Cluster, Load, Refusal, Request, eligible};
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::slot::Slot;
use shoal_model::spec::{Mode, ServiceSpec};

use crate::desired::bundle_label::Anchor;
use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::view::View;
use crate::view::occupancy::DesiredSlots;
use crate::view::to_placement::request;
use crate::view::volume_placement::{prefer, suits};

/// Whether a host has room for all these further replicas. Each request comes with its number of replicas. A closed host has no
/// load to speak of, and passes.
pub(crate) fn has_room<'r>(
    cluster: &Cluster,
    node: NodeId,
    replicas: impl IntoIterator<Item = (&'r Request, usize)>,
) -> bool {
    let mut load = Load::default();
    let mut last = None;
    for (request, count) in replicas {
        (0..count).for_each(|_| load.add(request));
        last = Some(request);
    }
    let Some(last) = last else { return true };
    let total = Request {
        resources: load.reserved,
        generic: load.generic,
        host_ports: load.host_ports.into_keys().collect(),
        constraints: Vec::new(),
        ..last.clone()
    };
    !matches!(
        eligible(cluster, &total, node),
        Err(Refusal::Cpu { .. }
            | Refusal::Memory { .. }
            | Refusal::Generic { .. }
            | Refusal::HostPort(_))
    )
}

/// Whether a bundle needs lasting room for the service. It does not move for the sake of a job.
pub(crate) fn needs_room(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated && !spec.runs_once()
}

impl View {
    /// Whether the host has room for those replicas of the bundle's services that it does not run yet, and that have not finished.
    pub(crate) fn has_room_for(&self, bundle: &Bundle, node: NodeId) -> bool {
        let missing = |service: &Service| {
            let spec = service.active().filter(|spec| needs_room(spec))?;
            let occupancy = self.occupancy(service.id)?;
            if !occupancy.desired.reserves_anything() {
                return None;
            }
            let is_missing = |slot: Slot| {
                !service.finished.contains(slot) && !occupancy.loaded().any(|it| it == (slot, node))
            };
            let slots = service.slots_with_bundles().filter(|(index, own)| {
                // A service with volumes per slot may have its other slots in other bundles.
                (own.volumes == bundle.volumes || own.anchor().is_some())
                    && is_missing(Slot::Index(*index))
            });
            Some((request(service.id, spec), slots.count()))
        };
        let services = bundle.hosted_services().iter().filter_map(|id| self.services.get(*id));
        let replicas = Vec::from_iter(services.filter_map(missing));
        has_room(self.cluster(), node, replicas.iter().map(|(request, count)| (request, *count)))
    }

    /// Restricts the slot of a bundle's owner to the hosts that suit the other services, as far as one of them can take it.
    pub(super) fn prefer_common_hosts(&self, bundle: &Bundle, request: &mut Request, slot: u32) {
        let (cluster, companions) = (self.cluster(), self.companion_requests(bundle));
        for companion in &companions {
            prefer(cluster, request, slot, |id| suits(cluster, companion, id));
        }
        prefer(cluster, request, slot, |id| self.has_room_for(bundle, id));
        if let Some(writer) = bundle.anchor().and_then(|anchor| anchor.writer)
            && self.can_host(bundle, writer)
        {
            prefer(cluster, request, slot, |id| id == writer);
        }
    }

    /// Whether the host suits all services of the bundle, and has room for them.
    fn can_host(&self, bundle: &Bundle, node: NodeId) -> bool {
        self.suits_all(bundle.hosted_services(), node) && self.has_room_for(bundle, node)
    }

    /// Whether the host satisfies the constraints of all these services.
    pub(crate) fn suits_all(&self, services: &BTreeSet<ServiceId>, node: NodeId) -> bool {
        let mut specs =
            services.iter().filter_map(|id| Some((*id, self.services.active_spec(*id)?)));
        specs.all(|(id, spec)| suits(self.cluster(), &self.request(id, spec), node))
    }

    /// The desired slots of the owners whose choice of hosts depends on the hosts' loads.
    pub(super) fn slots_that_need_room(&self) -> Vec<(ServiceId, Option<DesiredSlots>)> {
        let reserves = |id: &ServiceId| {
            self.occupancy(*id).is_some_and(|occupancy| occupancy.desired.reserves_anything())
        };
        let owners = self.services.volume_users().filter(|service| {
            service.bundles.values().any(|bundle| {
                bundle.owner.is_some_and(|owner| owner.service == service.id)
                    && bundle.has_partners()
                    && bundle.hosted_services().iter().any(reserves)
            })
        });
        owners.map(|service| (service.id, self.desired_slots(service))).collect()
    }

    /// Warns that the service's volumes are not yet in the bundle that its label asks for.
    pub(super) fn bundle_warning(&self, service: &Service) -> Option<Problem> {
        let bundle = service.bundles.values().find(|bundle| bundle.labelled.is_some())?;
        let anchor = bundle.anchor()?;
        let text = format!(
            "volume {} of service {} has not joined the bundle of {} yet, so a crash can leave them at different moments: {}",
            bundle.name(),
            service.name(),
            anchor.name,
            self.describe_join(bundle, anchor)
        );
        Some(Problem::new(ProblemKind::Storage, Subject::Service(service.name().to_owned()), text))
    }

    /// Says what a bundle that is joining waits for.
    fn describe_join(&self, bundle: &Bundle, anchor: &Anchor) -> String {
        let (Some(writer), Some(_)) = (anchor.writer, bundle.owner) else {
            return "it moves only while its service and the bundle are running".to_owned();
        };
        let host = self.node_name(writer);
        if let Some(absent) = anchor.absent.first().copied().or(bundle.absent_hosts().next()) {
            format!(
                "the bundle is not fenced, so it waits until {} is back, or is removed with `shoal node rm`",
                self.node_name(absent)
            )
        } else if bundle.is_written_by(writer) {
            "it needs a standby copy on the same host as the bundle's".to_owned()
        } else if !self.suits_all(&bundle.services, writer) {
            format!("{host} does not satisfy its constraints")
        } else if !self.has_room_for(bundle, writer) {
            format!("{host} has no room for it")
        } else {
            format!("it is copied to {host}, and then moves there")
        }
    }
}
