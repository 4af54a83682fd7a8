//! Warnings about stored specs. `docker stack deploy` does not print them when it creates a service, so `shoal status` lists them for
//! as long as they apply.

use membership::time::{Millis, Wall};
use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_model::reason::{Reason, Remark};
use shoal_model::spec::deployment::Deployment;
use shoal_model::spec::lifecycle::Lifecycle;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::volumes::{COPIES, is_writable};
use shoal_model::spec::{
    ServiceSpec, labels, member_group, rebalance, scale, schedule, start_order,
};

use std::collections::BTreeSet;

use crate::commands::limits::limit_warnings;
use crate::commands::namespaces::violation_warnings;
use crate::desired::services::{Service, Services};
use crate::desired::start_order::Dependencies;
use crate::desired::{inactive, volumes};
use crate::network::routed::route_errors;
use crate::network::zones::missing_zone_warning;
use crate::network::{confinement, policy};
use crate::node::Node;
use crate::query::member_groups::crowding_warning;
use crate::slots::gates::describe_gate;
use crate::view::View;

/// How long a new stack is suspected of being a renamed one. It may be unrelated, so the warning has to end.
const RENAME_WARNING_PERIOD: Millis = Millis::from_secs(24 * 3_600);

impl Node {
    pub fn spec_warnings(&self, wall: Wall) -> Vec<Problem> {
        let mut services: Vec<&Service> =
            self.env.view.services().iter().filter(|service| service.origin.is_none()).collect();
        services.sort_by_key(|service| service.name());
        let mut warnings = Vec::new();
        for service in &services {
            let spec = &service.submitted;
            let of_spec =
                |text: String| Problem::of_service(ProblemKind::Spec, service.name(), text);
            let found = labels::warnings(spec).into_iter().chain(scale::warning(spec));
            let found = found.chain(route_errors(&self.env.view, spec));
            let found = found.chain(start_condition_warnings(self.env.view.services(), service));
            warnings.extend(found.map(of_spec));
            // An update that waits for an operator is easily forgotten.
            let gate = if service.predeploy.is_none() {
                describe_gate(&self.env.view, &self.traffic, service)
            } else {
                None
            };
            warnings.extend(gate.map(|gate| {
                let kind = if gate.awaits_promotion() {
                    ProblemKind::Promotion
                } else {
                    ProblemKind::Release
                };
                Problem::of_service(kind, service.name(), gate.to_string())
            }));
            let found = endpoint_warnings(&self.env.view, service).into_iter();
            let found =
                found.chain(service.active().and_then(ServiceSpec::ended_replication_warning));
            let found = found.chain(stale_files_warning(&self.env.view, service));
            let found = found.chain(
                service.active().and_then(|spec| missing_zone_warning(&self.env.view, spec)),
            );
            let schedule = service.active().and_then(|spec| spec.schedule.as_ref());
            let found =
                found.chain(schedule.and_then(|schedule| schedule.outdated_zone_warning(wall)));
            let found = found.chain(self.sharing_warnings(service));
            let found = found.chain(self.env.view.budget_warning(service));
            let found = found.chain(crowding_warning(&self.env.view, service));
            warnings.extend(found.map(of_spec));
        }
        warnings.extend(violation_warnings(&self.env.view));
        warnings.extend(ProblemKind::Namespace.of_cluster(limit_warnings(&self.env.view)));
        warnings.extend(confinement::warnings(&self.env.view));
        warnings.extend(policy::warnings(&self.env.view));
        warnings
            .extend(ProblemKind::Spec.of_cluster(inactive::warnings(self.env.view.documents())));
        warnings.extend(ProblemKind::Member.of_cluster(self.drain_turn_warnings(wall)));
        warnings.extend(ProblemKind::Storage.of_cluster(self.renamed_stack_warnings(wall)));
        let exposed: Vec<String> =
            services.iter().filter_map(|service| self.local_data(service)).collect();
        if !exposed.is_empty() && self.env.view.members().count() > 1 {
            let text = format!(
                "these services find empty volumes if they move to another host: {}. Give each volume the label {COPIES}=1 in the stack file or --mount, or {COPIES}=0 to accept that",
                exposed.join(", ")
            );
            warnings.push(Problem::of_cluster(ProblemKind::Storage, text));
        }
        warnings
    }

    /// A stack prefixes its volumes with its name, so after a rename it starts with empty ones. The text has no remedy, because a
    /// similar name does not show that the old volume has this stack's data.
    fn renamed_stack_warnings(&self, wall: Wall) -> BTreeSet<String> {
        let mounts = self.service_mounts();
        let terms = self.env.view.writer_terms().iter();
        let sources = BTreeSet::from_iter(mounts.iter().map(|mount| &mount.source));
        // Each term records the writer of one replicated volume. These are the volumes that no service mounts.
        let unused = terms.filter(|term| {
            !sources.contains(&term.volume) && !mounts.iter().any(|mount| mount.names(&term.volume))
        });
        let mut warnings = BTreeSet::new();
        for term in unused {
            let services = self.env.view.services();
            let namespace = services.namespace_of(&term.volume);
            for service in services
                .volume_users()
                .filter(|service| services.namespace_of(service.name()) == namespace)
            {
                let Some(stack) = service.submitted.label(STACK_LABEL) else { continue };
                let (old, created) = (&term.volume, service.created.ms);
                if created < term.since_ms || wall.since(Wall(created)) > RENAME_WARNING_PERIOD {
                    continue;
                }
                let replacements = service.task_template.volume_names().filter(|name| {
                    name.strip_prefix(stack)
                        .is_some_and(|key| key.starts_with('_') && old.ends_with(key))
                });
                warnings.extend(replacements.map(|new| format!(
                    "no service mounts volume {old}, and stack {stack} uses {new}. They are separate volumes, and the data of both is kept"
                )));
            }
        }
        warnings
    }

    /// The service's name, with the volumes that it writes and would leave behind.
    fn local_data(&self, service: &Service) -> Option<String> {
        // Plain volumes beside replicated ones have a warning of their own.
        let spec = service.active().filter(|spec| spec.replication.is_none())?;
        spec.volume_warning()?;
        let task = &service.submitted.task_template;
        let mut names = spec.plain_volumes();
        names.retain(|name| {
            is_writable(task, name)
                && !spec.has_copies_label(name)
                && volumes::read(self.env.view.registers(), name).is_none()
        });
        (!names.is_empty()).then(|| format!("{} ({})", service.name(), names.join(", ")))
    }
}

/// Passes on a live host's report that it could not bring the files of a running task up to date.
fn stale_files_warning(view: &View, service: &Service) -> Option<String> {
    let claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
    claims.filter(|(node, _)| view.members().holds_claims(*node)).find_map(|(node, claim)| {
        let Some(Reason::Remark(error @ Remark::StaleFiles { .. })) = &claim.task.error else {
            return None;
        };
        Some(format!("on {}, {error}", view.node_name(*node)))
    })
}

/// Labels that are ignored, because an earlier release stored them or concurrent edits made a cycle.
fn start_condition_warnings(services: &Services, service: &Service) -> Vec<String> {
    let Some(spec) = service.active() else { return Vec::new() };
    let errors = [
        start_order::parse(&spec.submitted).err(),
        rebalance::parse(&spec.submitted).err(),
        member_group::check(spec).err(),
        schedule::parse(&spec.submitted).err(),
        Deployment::parse(&spec.submitted).err(),
        Lifecycle::parse(&spec.submitted.container().labels).err(),
    ];
    let mut warnings =
        Vec::from_iter(errors.iter().flatten().map(|error| format!("ignoring {error}")));
    for name in &spec.after {
        let cycle = Dependencies::of(services).ignored_cycle(service, name);
        warnings.extend(cycle.map(|cycle| {
            format!(
                "does not wait for {name}, because of the dependency cycle {}",
                cycle.join(" -> ")
            )
        }));
    }
    if service.body.gates.is_none() && (spec.predeploy().is_some() || spec.canary().is_some()) {
        warnings
            .push("its predeploy command and canary take effect with its next update".to_owned());
    }
    if spec.schedule.is_some() && service.schedule().is_none() {
        warnings.push(format!(
            "its schedule has no effect, because an older shoal stored it. Run `shoal service update --force {}`, which also runs the job once",
            spec.name
        ));
    }
    warnings
}

/// Endpoints that lead nowhere, and definitions that an older service overrides.
fn endpoint_warnings(view: &View, service: &Service) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    let Some(spec) = service.active() else { return warnings };
    for (endpoint, network) in spec
        .endpoints()
        .iter()
        .flat_map(|endpoint| spec.networks.iter().map(move |on| (endpoint, on.network)))
    {
        let name = &endpoint.name;
        let definer = view.attached().endpoints_on(network).find(|(other, _)| other == name);
        let definer = definer.and_then(|(_, id)| view.services().get(id)?.active());
        if let Some(older) = definer.filter(|definer| !definer.endpoints().contains(endpoint)) {
            warnings.insert(format!(
                "endpoint {name} follows the different labels of the older service {}",
                older.name
            ));
        }
        let on = spec
            .networks
            .iter()
            .filter_map(|attachment| view.attached().by_network.get(&attachment.network))
            .flatten();
        if !on
            .filter_map(|id| view.services().get(*id))
            .any(|other| endpoint.selects(&other.submitted.labels))
        {
            warnings.insert(format!("endpoint {name} selects no service on its networks"));
        }
    }
    warnings
}
