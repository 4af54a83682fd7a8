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
use serde_json::Value;
use shoal_core::desired::derived::Derived;
use shoal_kubernetes::names::OBJECT_LABEL;
use shoal_kubernetes::view::Workload;
use shoal_model::access::role::Role;
use shoal_model::io::answers::{DesiredState, MemberInfo, ServiceInfo, TaskInfo};
use shoal_model::io::problem::{Problem, ProblemKind, texts};
use shoal_model::reason::Reason;
use shoal_model::rfc3339;
use shoal_model::slot::TaskState;
use shoal_model::spec::schema::ResourceRequirements;

use crate::backend::{HostReport, TaskQuery};
use crate::extensions::{backup_targets, namespaces, problems, state_name, timeline, volumes};
use crate::incidents::{image_name, replica_name};
use crate::kubernetes::dashboard as workloads;
use crate::responses::{node_json, service_json};
use crate::state::Api;
use crate::v1;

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

/// A compact list of hosts, services and replicas.
///
/// Anyone with the dashboard's URL can read this, so it omits the commands, environments and labels of services.
pub(crate) async fn overview(api: Api, Query(query): Query<OverviewQuery>) -> Json<v1::Overview> {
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
    let conflicts = problems::conflicts(&conflicts, &catalog);
    let mut members: Vec<_> = members
        .into_iter()
        .filter(|member| member.state != membership::member::MemberState::Left)
        .collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let hosts: BTreeMap<NodeId, usize> =
        members.iter().enumerate().map(|(at, member)| (member.id, at)).collect();
    let mut services = services;
    services.sort_by(|a, b| a.name.cmp(&b.name));
    let known: BTreeMap<ServiceId, usize> =
        services.iter().enumerate().map(|(at, service)| (service.id, at)).collect();
    let present = |task: &&TaskInfo| {
        matches!(task.desired, DesiredState::Ready | DesiredState::Running)
            && !task.state().is_terminal()
    };
    let mut shown = BTreeSet::new();
    let replicas: Vec<_> = tasks
        .iter()
        .filter(present)
        .filter_map(|task| {
            let (host, service) = (hosts.get(&task.node?)?, known.get(&task.service)?);
            let slot = task.slot().to_string();
            // List a slot only once while one task replaces another.
            shown.insert((*host, *service, slot.clone())).then_some(())?;
            Some((*host, *service, slot, task.state().name().to_owned()))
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
        shown.parent = parent.map(|parent| parent.id.to_string());
        if parent.is_none() && api.caller.permissions.has_for(Role::Deployer, &info.name) {
            let offered = actions::offered(info, relative(Derived::Canary).is_some());
            shown.actions = offered.into_iter().map(str::to_owned).collect();
        }
        shown
    };
    let mut overview = v1::Overview {
        me: status.name,
        user: v1::OverviewUser {
            name: api.caller.name().to_owned(),
            grants: api.caller.permissions.grants().clone(),
        },
        hosts: members.iter().map(host).collect(),
        services: services.iter().map(describe).collect(),
        tasks: replicas,
        warnings: texts(&status.warnings),
        conflicts: texts(&conflicts),
        problems: conflicts.iter().chain(&status.warnings).filter_map(v1::Problem::of).collect(),
        details,
        ..v1::Overview::default()
    };
    if let Some(id) = query.service {
        let service = services.iter().find(|known| known.id.to_string() == id);
        let workload = match service {
            Some(service) => workloads::find(&api, service).await.unwrap_or_default(),
            None => None,
        };
        if let Some(workload) = &workload {
            overview.service_objects = Some(workloads::related_objects(&api, workload).await);
        }
        let id = service.map(|service| service.id);
        let tasks = tasks.iter().filter(|task| Some(task.service) == id);
        let repeats = tasks.clone().flat_map(|task| list.repeats_of(task)).take(MAX_REPEATS);
        let all = tasks.cloned().chain(repeats);
        overview.service_tasks =
            Some(all.map(|info| task(&info, &members, workload.as_ref())).collect());
    }
    Json(overview)
}

async fn details(api: &Api) -> v1::OverviewDetails {
    let (diagnosis, members, timeline, conflict_copies) = tokio::join!(
        Box::pin(problems::Diagnosis::gather(api)),
        api.backend.members(),
        timeline::if_allowed(api),
        volumes::conflict_copies(api.clone()),
    );
    let warnings =
        diagnosis.all_warnings().filter(|warning| warning.kind != ProblemKind::RepeatedLoss);
    let warnings = warnings.map(ToString::to_string).collect();
    let loss = |loss: &Problem| v1::OverviewLoss {
        subject: loss.subject.name().to_owned(),
        text: loss.to_string(),
    };
    v1::OverviewDetails {
        lost_writes: diagnosis.losses.iter().map(loss).collect(),
        outages: diagnosis.outages.iter().map(v1::Outage::from).collect(),
        warnings,
        disks: diagnosis
            .reports
            .iter()
            .map(|(host, report)| (host.clone(), disks(report)))
            .collect(),
        backups: backup_targets::series(api.clone()).await.0,
        members: members.iter().map(super::member).collect(),
        volumes: volumes::show(&diagnosis.replicated, &diagnosis.catalog),
        conflict_copies: conflict_copies.0,
        timeline,
        shares: namespaces::shares(api.clone()).await.0,
        problems: diagnosis.list(),
    }
}

fn disks(report: &HostReport) -> Vec<v1::OverviewDisk> {
    let disks = report.disk_usage.iter().map(|disk| v1::OverviewDisk {
        path: disk.path.clone(),
        used_bytes: disk.used_bytes,
        free_bytes: disk.free_bytes,
    });
    disks.collect()
}

fn host(member: &MemberInfo) -> v1::OverviewHost {
    v1::OverviewHost {
        id: member.id.to_string(),
        name: member.name.clone(),
        state: state_name(member.state).to_owned(),
        reason: member.reason.clone(),
        availability: node_json::availability(member.availability).to_owned(),
        zone: member.profile.as_ref().map(|profile| profile.zone.clone()),
    }
}

/// If a task's only problem is the output of its health check, its status message says what that means.
fn problem_kind(task: &TaskInfo) -> Option<&'static str> {
    let of_check = task.check_output.as_ref().map(|_| &task.status.message);
    task.status.problem().or(of_check).map(Reason::kind)
}

fn task(task: &TaskInfo, members: &[MemberInfo], workload: Option<&Workload>) -> v1::OverviewTask {
    v1::OverviewTask {
        id: task.id().to_string(),
        replica: replica_name(task, members),
        pod: workload.and_then(|workload| workload.pod_of(task)),
        host: super::name_of(members, task.node),
        state: task.state().name().to_owned(),
        desired: task.desired.name().to_owned(),
        since: rfc3339::from_wall(task.status.since),
        up_to_date: task.up_to_date,
        error: task.describe_problem(),
        kind: problem_kind(task).map(str::to_owned),
    }
}

/// `updated` counts each service's running replicas that have its current spec.
fn service(
    service: &ServiceInfo,
    errors: &BTreeMap<ServiceId, String>,
    updated: &BTreeMap<ServiceId, u64>,
) -> v1::OverviewService {
    let spec = service.spec.fields();
    let ResourceRequirements { limits, reservations, .. } = &spec.task_template.resources;
    let amount = |nano_cpus: i64, memory_bytes: i64| v1::OverviewResources {
        cpu_milli: (nano_cpus > 0).then_some(nano_cpus / 1_000_000),
        memory_bytes: (memory_bytes > 0).then_some(memory_bytes),
    };
    let port = |port: &Value| v1::OverviewPort {
        published: port["PublishedPort"].clone(),
        target: port["TargetPort"].clone(),
        protocol: port["Protocol"].clone(),
        mode: port["PublishMode"].clone(),
    };
    let converged = service.running + service.completed >= service.desired;
    let update =
        service.update_status.as_ref().filter(|update| !update.state.ends_with("completed"));
    v1::OverviewService {
        id: service.id.to_string(),
        name: service.name.clone(),
        running: service.running,
        desired: service.desired,
        completed: service.completed,
        update: update.map(|update| update.message.clone()),
        why: if converged { None } else { errors.get(&service.id).cloned() },
        stack: spec.label("com.docker.stack.namespace").map(str::to_owned),
        job: super::jobs::show(service),
        object: spec.label(OBJECT_LABEL).map(str::to_owned),
        mode: spec.mode.kind().name().to_owned(),
        image: image_name(&service.spec).to_owned(),
        ports: service_json::ports(service).iter().map(port).collect(),
        limits: amount(limits.nano_cpus, limits.memory_bytes),
        reservations: amount(reservations.nano_cpus, reservations.memory_bytes),
        rollout: update.map(|update| v1::OverviewRollout {
            state: update.state.clone(),
            updated: updated.get(&service.id).copied().unwrap_or(0),
            previous_image: service.previous_spec.as_ref().map(|spec| image_name(spec).to_owned()),
        }),
        parent: None,
        actions: Vec::new(),
    }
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
    latest.into_iter().filter_map(|(id, task)| Some((id, task.describe_problem()?))).collect()
}
