//! The web dashboard: its files, login and actions, and in this file the overview that it polls.
//!
//! The page loads no external resources. It follows the last 200 lines of each task's log, up to 2,000 lines in all,
//! and its search covers the latest 1,000 stored events. Green is healthy, blue is in progress, amber needs attention,
//! red is an outage, and grey is idle. Tab and Enter reach everything, `/` focuses the search field, and Escape closes
//! a panel.

pub(crate) mod actions;
pub(crate) mod files;
pub(crate) mod login;
pub(crate) mod plans;

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::Query;
use membership::id::{NodeId, ServiceId};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_core::desired::derived::Derived;
use shoal_core::query::volumes::LostWrites;
use shoal_kubernetes::names::OBJECT_LABEL;
use shoal_kubernetes::view::Workload;
use shoal_model::access::role::Role;
use shoal_model::collections::{CollectMap, IndirectSort};
use shoal_model::io::answers::{DesiredState, MemberInfo, ServiceInfo, TaskInfo};
use shoal_model::rfc3339;
use shoal_model::slot::TaskState;
use shoal_model::spec::schema::ResourceRequirements;

use crate::backend::TaskQuery;
use crate::extensions::{backup_targets, namespaces, problems, state_name, timeline, volumes};
use crate::incidents::{image_name, replica_name};
use crate::kubernetes::dashboard as workloads;
use crate::responses::{node_json, service_json};
use crate::state::Api;

/// The most tasks in `service_tasks` that only repeat another for a further slot, as pending ones do.
const MAX_REPEATS: usize = 1_000;

/// The optional parts of [`overview`].
#[derive(Debug, Default, Deserialize)]
pub(crate) struct OverviewQuery {
    /// Adds the key `details`, which needs requests to other hosts and can therefore be slow.
    #[serde(default)]
    details: bool,
    /// Adds the key `service_tasks`: the current and past tasks of the service with this id.
    service: Option<String>,
}

/// A compact list of hosts, services and replicas. A replica is its host index, service index, slot and state.
///
/// Anyone with the dashboard's URL can read this, so it omits the commands, environments and labels of services.
pub(crate) async fn overview(api: Api, Query(query): Query<OverviewQuery>) -> Json<Value> {
    let details = if query.details { Some(details(&api).await) } else { None };
    let (status, members, services, list, conflicts, catalog) = tokio::join!(
        api.backend.status(),
        api.backend.members(),
        api.backend.services(),
        api.backend.task_list(TaskQuery::All),
        api.backend.conflicts(),
        api.backend.volume_catalog(),
    );
    let tasks = &list.distinct;
    let edits = conflicts.iter().filter(|conflict| !catalog.is_conflict_copy(conflict.id));
    let copies = volumes::conflict_copy_totals(&catalog).map(|total| total.text);
    let conflicts: Vec<String> =
        edits.map(|conflict| conflict.text.clone()).chain(copies).collect();
    let mut members: Vec<_> = members
        .into_iter()
        .filter(|member| member.state != membership::member::MemberState::Left)
        .collect();
    members.sort_indirect_by(|a, b| a.name.cmp(&b.name));
    let hosts: BTreeMap<NodeId, usize> =
        members.iter().enumerate().map(|(at, member)| (member.id, at)).collect_map();
    let mut services = services;
    services.sort_indirect_by(|a, b| a.name.cmp(&b.name));
    let known: BTreeMap<ServiceId, usize> =
        services.iter().enumerate().map(|(at, service)| (service.id, at)).collect_map();
    let present = |task: &&TaskInfo| {
        matches!(task.desired, DesiredState::Ready | DesiredState::Running)
            && !task.state().is_terminal()
    };
    let mut shown = BTreeSet::new();
    let replicas: Vec<Value> = tasks
        .iter()
        .filter(present)
        .filter_map(|task| {
            let (host, service) = (hosts.get(&task.node?)?, known.get(&task.service)?);
            let slot = task.slot().to_string();
            // List a slot only once while one task replaces another.
            shown.insert((*host, *service, slot.clone())).then_some(())?;
            Some(json!([host, service, slot, task.state().name()]))
        })
        .collect();
    let errors = latest_errors(tasks);
    let mut updated: BTreeMap<ServiceId, u64> = BTreeMap::new();
    for task in tasks.iter().filter(present) {
        let is_updated = task.up_to_date && task.state() == TaskState::Running;
        *updated.entry(task.service).or_default() += u64::from(is_updated);
    }
    let describe = |info: &ServiceInfo| {
        let mut shown = service(info, &errors, &updated);
        let relative = |kind: Derived| known.get(&kind.id(info.id)).map(|at| &services[*at]);
        let parent = Derived::all()
            .find_map(|kind| relative(kind).filter(|parent| kind.name(&parent.name) == info.name));
        shown["parent"] = json!(parent.map(|parent| parent.id.to_string()));
        let mut offered = Vec::new();
        if parent.is_none() && api.caller.permissions.has_for(Role::Deployer, &info.name) {
            offered = actions::offered(info, relative(Derived::Canary).is_some());
        }
        shown["actions"] = json!(offered);
        shown
    };
    let mut overview = json!({
        "me": status.name,
        "user": { "name": api.caller.name(), "grants": api.caller.permissions.grants() },
        "hosts": members.iter().map(|member| json!({
            "id": member.id.to_string(),
            "name": member.name,
            "state": state_name(member.state),
            "reason": member.reason,
            "availability": node_json::availability(member.availability),
            "zone": member.profile.as_ref().map(|profile| &profile.zone),
        })).collect::<Vec<_>>(),
        "services": services.iter().map(describe).collect::<Vec<_>>(),
        "tasks": replicas,
        "warnings": status.warnings,
        "conflicts": conflicts,
    });
    if let Some(details) = details {
        overview["details"] = details;
    }
    if let Some(id) = query.service {
        let service = services.iter().find(|known| known.id.to_string() == id);
        let workload = match service {
            Some(service) => workloads::find(&api, service).await.unwrap_or_default(),
            None => None,
        };
        if let Some(workload) = &workload {
            overview["service_objects"] = json!(workloads::related_objects(&api, workload).await);
        }
        let id = service.map(|service| service.id);
        let tasks = tasks.iter().filter(|task| Some(task.service) == id);
        let repeats = tasks.clone().flat_map(|task| list.repeats_of(task)).take(MAX_REPEATS);
        overview["service_tasks"] = tasks
            .cloned()
            .chain(repeats)
            .map(|info| task(&info, &members, workload.as_ref()))
            .collect();
    }
    Json(overview)
}

async fn details(api: &Api) -> Value {
    let backend = &api.backend;
    let (status, members, services, mut outages, reports, timeline, replicated, conflict_copies) = tokio::join!(
        backend.status(),
        backend.members(),
        backend.services(),
        backend.outages(),
        backend.host_reports(),
        timeline::if_allowed(api),
        backend.replicated_volumes(),
        volumes::conflict_copies(api.clone()),
    );
    outages.extend(super::unprotected::outages(&replicated));
    outages.extend(super::unprotected::image_outages(&replicated));
    let catalog = backend.volume_catalog().await;
    let mut warnings = volumes::problems(&replicated, &catalog);
    warnings.extend(status.certificates.iter().filter_map(|certificate| certificate.error.clone()));
    warnings.extend(Box::pin(super::shared_paths::of_services(api, &services)).await);
    warnings.extend(problems::warnings(&status.warnings, &services, &reports));
    let lost_writes = backend.lost_writes().await;
    // The new writer has a warning about the same loss.
    warnings.retain(|warning| !lost_writes.iter().any(|lost| warning.contains(&lost.summary)));
    let describe = |lost: &LostWrites| json!({ "subject": lost.volume, "text": lost.to_string() });
    let disks = reports.iter().map(|(host, report)| (host, &report.disk_usage)).collect_map();
    json!({
        "lost_writes": lost_writes.iter().map(describe).collect::<Vec<_>>(),
        "outages": problems::outages(outages, &reports),
        "warnings": warnings,
        "disks": disks,
        "backups": backup_targets::series(api.clone()).await.0,
        "members": members.iter().map(super::member).collect::<Vec<_>>(),
        "volumes": volumes::show(&replicated, &catalog),
        "conflict_copies": conflict_copies.0,
        "timeline": timeline,
        "shares": namespaces::shares(api.clone()).await.0,
    })
}

fn task(task: &TaskInfo, members: &[MemberInfo], workload: Option<&Workload>) -> Value {
    json!({
        "id": task.id().to_string(),
        "replica": replica_name(task, members),
        "pod": workload.and_then(|workload| workload.pod_of(task)),
        "host": super::name_of(members, task.node),
        "state": task.state().name(),
        "desired": task.desired.name(),
        "since": rfc3339::from_wall(task.status.since),
        "up_to_date": task.up_to_date,
        "error": task.describe_problem(),
    })
}

/// `updated` counts each service's running replicas that have its current spec.
fn service(
    service: &ServiceInfo,
    errors: &BTreeMap<ServiceId, String>,
    updated: &BTreeMap<ServiceId, u64>,
) -> Value {
    let ResourceRequirements { limits, reservations, .. } =
        &service.spec.fields().task_template.resources;
    let amount = |nano_cpus: i64, memory_bytes: i64| {
        json!({
            "cpu_milli": (nano_cpus > 0).then_some(nano_cpus / 1_000_000),
            "memory_bytes": (memory_bytes > 0).then_some(memory_bytes),
        })
    };
    let port = |port: &Value| {
        json!({
            "published": port["PublishedPort"],
            "target": port["TargetPort"],
            "protocol": port["Protocol"],
            "mode": port["PublishMode"],
        })
    };
    let converged = service.running + service.completed >= service.desired;
    let update =
        service.update_status.as_ref().filter(|update| !update.state.ends_with("completed"));
    json!({
        "id": service.id.to_string(),
        "name": service.name,
        "running": service.running,
        "desired": service.desired,
        "completed": service.completed,
        "update": update.map(|update| &update.message),
        "why": if converged { None } else { errors.get(&service.id) },
        "stack": service.spec.fields().label("com.docker.stack.namespace"),
        "job": super::jobs::show(service),
        "object": service.spec.fields().label(OBJECT_LABEL),
        "mode": service.spec.fields().mode.kind().name(),
        "image": image_name(&service.spec),
        "ports": service_json::ports(service).iter().map(port).collect::<Vec<_>>(),
        "limits": amount(limits.nano_cpus, limits.memory_bytes),
        "reservations": amount(reservations.nano_cpus, reservations.memory_bytes),
        "rollout": update.map(|update| json!({
            "state": update.state,
            "updated": updated.get(&service.id).unwrap_or(&0),
            "previous_image": service.previous_spec.as_ref().map(image_name),
        })),
    })
}

/// For each service, the error of its most recent task that is not running.
fn latest_errors(tasks: &[TaskInfo]) -> BTreeMap<ServiceId, String> {
    let mut latest: BTreeMap<ServiceId, &TaskInfo> = BTreeMap::new();
    let has_error = |task: &&TaskInfo| {
        task.state() != TaskState::Running
            && (task.status.error.is_some() || task.check_output.is_some())
    };
    for task in tasks.iter().filter(has_error) {
        let known = latest.entry(task.service).or_insert(task);
        if known.status.since < task.status.since {
            *known = task;
        }
    }
    latest.into_iter().filter_map(|(id, task)| Some((id, task.describe_problem()?))).collect_map()
}
