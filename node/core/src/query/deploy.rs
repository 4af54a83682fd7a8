//! The preview of a deploy: several services are created, updated and removed together. Nothing is stored.

use membership::clock::Stamp;
use membership::id::ServiceId;
use membership::record::Digest;
use membership::time::Wall;
use serde_json::Value;
use shoal_model::io::command::CommandError;
use shoal_model::slot::Slot;
use shoal_model::spec::json::name_of;
use shoal_model::spec::{ServiceSpec, is_equivalent, with_replicas};

use crate::commands::admission::{Admitted, Operation, check};
use crate::commands::autoscaled::keep_range;
use crate::commands::bundle_label::keep_bundle;
use crate::commands::gates::{has_failed_predeploy, require_original};
use crate::commands::holds::follow_hold_label;
use crate::commands::predeploy::runs_predeploy;
use crate::desired::services::{Service, ServiceBody};
use crate::images::architecture::go_arch;
use crate::network::routed::closed_route_warnings;
use crate::node::Node;
use crate::view::View;
use crate::view::occupancy::is_desired;
use crate::view::volume_placement::suits;
use crate::what_if::{Snapshot, snapshot_draft};

#[derive(Clone, Debug)]
pub struct ServiceDraft {
    pub spec: Value,
    /// `spec` without the parts that admission can accept only after the earlier steps of the deploy, such as a new secret.
    pub admissible: Value,
}

#[derive(Clone, Debug)]
pub struct ServicePreview {
    /// A placeholder for a new service.
    pub id: ServiceId,
    /// The spec that would be stored.
    pub after: Value,
    pub spec: ServiceSpec,
    /// The slots whose tasks have another template. Empty for a job.
    pub outdated: Vec<Slot>,
    /// The last update or rollback has paused, so submitting the same spec retries it.
    pub is_paused: bool,
    pub runs_predeploy: bool,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct DeployPreview {
    /// One result for each draft.
    pub services: Vec<Result<ServicePreview, CommandError>>,
    pub before: Snapshot,
    pub after: Snapshot,
}

impl Node {
    pub fn preview_deploy(
        &self,
        drafts: Vec<ServiceDraft>,
        removed: &[ServiceId],
        wall: Wall,
    ) -> DeployPreview {
        let before = self.snapshot();
        let mut after = before.clone();
        after.services.retain(|id, _| !removed.contains(id));
        let mut services: Vec<Result<ServicePreview, CommandError>> =
            drafts.into_iter().map(|draft| self.preview_draft(draft, &mut after, wall)).collect();
        // Admission sees one service at a time, but a route may use the middlewares of the others.
        let specs = Vec::from_iter(services.iter().flatten().map(|preview| preview.spec.clone()));
        let view = &self.env.view;
        let removed =
            Vec::from_iter(removed.iter().filter_map(|id| Some(view.services().get(*id)?.name())));
        for preview in services.iter_mut().flatten() {
            let alone = closed_route_warnings(view, &[], &[], &preview.spec);
            preview.warnings.retain(|warning| !alone.contains(warning));
            preview.warnings.extend(closed_route_warnings(view, &specs, &removed, &preview.spec));
        }
        DeployPreview { services, before, after }
    }

    /// Admits a draft, and puts it into `snapshot`.
    fn preview_draft(
        &self,
        mut draft: ServiceDraft,
        snapshot: &mut Snapshot,
        wall: Wall,
    ) -> Result<ServicePreview, CommandError> {
        let view = &self.env.view;
        let name = name_of(&draft.spec).unwrap_or_default();
        let old = view.services().named(name);
        let id = old.map_or(ServiceId(Digest::of_bytes(name.as_bytes()).0), |old| old.id);
        old.map_or(Ok(()), |old| require_original(view, old))?;
        if let Some(old) = old {
            keep_bundle(&mut draft.spec, old);
            keep_bundle(&mut draft.admissible, old);
        }
        if let Some(current) = old.and_then(Service::active) {
            keep_range(&mut draft.spec, current);
            keep_range(&mut draft.admissible, current);
        }
        let operation = old.map_or(Operation::Create(id), Operation::Update);
        let Admitted { parsed, partition, mut warnings, .. } =
            check(view, operation, &draft.admissible, wall)?;
        if follow_hold_label(old, &parsed.submitted).is_some() {
            warnings.extend(old.and_then(Service::describe_hold));
        }
        let after = with_replicas(&draft.spec, parsed.replicas);
        let mut spec = ServiceSpec::parse(&after)?;
        if let Some(current) = old.and_then(Service::active) {
            spec.gaps = current.gaps.resized(current.replicas, spec.replicas);
        }
        warnings.extend(lone_host_warning(view, id, &spec));
        // An unchanged service is already in the snapshot.
        if old.is_none_or(|old| !is_equivalent(&old.api_spec.parse(), &after)) {
            let created = old.map_or(Stamp { ms: wall.0, counter: 0 }, |old| old.created);
            let body = ServiceBody { partition, ..ServiceBody::new(created, (&after).into()) };
            let services = view.services().with_draft(id, body, spec.replicas, view.registers());
            if let Some(service) = services.get(id) {
                let service = view.services().confine(service.clone());
                snapshot_draft(&self.env, &self.peers, &self.store, &service, snapshot);
            }
        }
        // The slots in which a live host runs a task of another version, which the deploy would replace.
        let outdated = view.claims().slots(id).filter(|(slot, holders)| {
            !spec.mode.is_job()
                && is_desired(&spec, *slot)
                && holders.iter().any(|(node, claim)| {
                    view.members().holds_claims(*node) && claim.task.template != spec.template
                })
        });
        let outdated = outdated.map(|(slot, _)| slot).collect();
        let is_paused = old.is_some_and(|old| {
            has_failed_predeploy(old)
                || old.rollout.as_ref().is_some_and(|rollout| rollout.state.is_paused())
        });
        let runs_predeploy = runs_predeploy(old, &spec);
        Ok(ServicePreview { id, after, spec, outdated, is_paused, runs_predeploy, warnings })
    }
}

/// Warns if the constraints of a service allow several hosts, but its platforms only one of them.
fn lone_host_warning(view: &View, id: ServiceId, spec: &ServiceSpec) -> Option<String> {
    if spec.platforms.is_empty() || spec.mode.is_global() || spec.mode.is_job() {
        return None;
    }
    let (cluster, mut request) = (view.cluster(), view.request(id, spec));
    let platforms = std::mem::take(&mut request.platforms);
    let mut allowed = Vec::from_iter(cluster.hosts());
    allowed.retain(|host| {
        view.members().get(host.id).is_some_and(|member| member.belongs())
            && suits(cluster, &request, host.id)
    });
    // A member that has been down since this node started has an unknown architecture.
    let mut able = allowed.iter().filter(|host| {
        host.arch.is_empty() || platforms.iter().any(|platform| platform.fits(host))
    });
    let (Some(host), None) = (able.next(), able.next()) else { return None };
    if allowed.len() == 1 || host.arch.is_empty() {
        return None;
    }
    Some(format!(
        "cannot fail over: only {} can run its image, which is for {}. Add a host of that architecture, or use an image from a registry that has it for the others too",
        host.name,
        go_arch(&host.arch)
    ))
}
