//! `/shoal/v1/…`: shoal's extensions to Docker's API. JSON with lower-case keys, on the same socket.

pub(super) mod addresses;
pub(super) mod audit;
pub(super) mod backup;
pub(super) mod backup_targets;
pub(super) mod builder;
pub(super) mod cluster_backup;
pub(super) mod cluster_name;
pub(super) mod dashboard;
pub(super) mod events;
pub(super) mod image_copies;
pub(super) mod image_credentials;
pub(super) mod image_uploads;
pub(super) mod ipv6;
pub(super) mod jobs;
pub(super) mod leftovers;
pub(super) mod load_factor;
mod lost_images;
mod lost_volumes;
pub(super) mod maintenance;
pub(super) mod maintenance_pages;
pub(super) mod member_groups;
pub(super) mod namespaces;
pub(super) mod notifications;
pub(super) mod one_offs;
pub(super) mod operations;
mod peers;
pub(super) mod port_forward;
mod previous;
mod problems;
pub(super) mod project_ports;
pub(super) mod releases;
pub(super) mod shared_paths;
mod stack_room;
pub(super) mod stacks;
pub(super) mod timeline;
pub(super) mod trust;
pub(super) mod unprotected;
pub(super) mod users;
pub(super) mod volume_usage;
pub(super) mod volumes;
pub(super) mod what_if;
pub(super) mod what_if_json;

use axum::Json;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::response::Response;
use membership::id::NodeId;
use membership::member::{EngineState, MemberState};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_core::query::volumes::VolumeCatalog;
use shoal_engine::plugins;
use shoal_model::io::answers::{ConflictInfo, MemberInfo, ServiceInfo};
use shoal_model::io::command::Command;
use shoal_model::io::problem::texts;
use shoal_model::rfc3339::from_wall;

use crate::docker_events;
use crate::error::ApiError;
use crate::prometheus;
use crate::requests::lookup::{self, Named};
use crate::responses::node_json;
use crate::state::Api;
use crate::v1;

pub(crate) async fn status(api: Api) -> Json<v1::Status> {
    let (diagnosis, cluster, members) = tokio::join!(
        Box::pin(problems::Diagnosis::gather(&api)),
        api.backend.cluster(),
        api.backend.members(),
    );
    let name = api.backend.cluster_identity().await.name;
    let problems = diagnosis.list();
    let (status, catalog) = (diagnosis.status, &diagnosis.catalog);
    let certificates = status.certificates.into_iter().map(|certificate| v1::Certificate {
        name: certificate.name,
        expires: certificate.until.map(from_wall),
        ordered_by: name_of(&members, certificate.orderer),
        in_progress: certificate.in_progress,
        error: certificate.error,
    });
    Json(v1::Status {
        cluster: v1::Cluster {
            id: cluster.id.to_string(),
            name,
            created: from_wall(cluster.created),
        },
        node: v1::LocalNode {
            id: cluster.me.to_string(),
            name: status.name,
            addr: cluster.my_addr,
            shoal_version: status.shoal_version,
            started: from_wall(status.started),
            data_dir: status.data_dir.display().to_string(),
            profile: status.profile,
            runtime: status.runtime,
            engine: engine(&status.engine),
            engine_version: status.engine_version,
            cpus: status.cpus,
            memory_bytes: status.memory_bytes,
            failover_suspension: status.failover_suspension.map(|suspension| {
                v1::FailoverSuspension {
                    reason: suspension.reason,
                    at_most_ms: suspension.at_most.0,
                    since: from_wall(suspension.since),
                }
            }),
        },
        members: members.iter().map(member).collect(),
        services: totals(&diagnosis.services),
        conflicts: diagnosis.open_conflicts.iter().map(|copy| conflict(copy, catalog)).collect(),
        conflict_copies: volumes::conflict_copy_totals(catalog),
        volume_problems: texts(&diagnosis.replication),
        lost_writes: texts(&diagnosis.losses),
        certificates: certificates.collect(),
        outages: diagnosis.outages.iter().map(v1::Outage::from).collect(),
        warnings: texts(&diagnosis.warnings),
        maintenance: maintenance_pages::list(&api).await,
        hint: api.backend.protection_hint().await,
        problems,
    })
}

fn name_of(members: &[MemberInfo], id: Option<NodeId>) -> Option<String> {
    members.iter().find(|member| Some(member.id) == id).map(|member| member.name.clone())
}

/// Query of [`load`]. `hour` adds the last hour, minute by minute.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct LoadQuery {
    #[serde(default)]
    hour: bool,
}

/// Resource usage of hosts and their tasks, as counters.
pub(crate) async fn load(api: Api, Query(query): Query<LoadQuery>) -> Json<v1::Load> {
    let (loads, members) = tokio::join!(api.backend.loads(query.hour), api.backend.members());
    let mut response = v1::Load::default();
    for (id, load) in loads {
        let name = name_of(&members, Some(id));
        match load {
            Ok(load) => response.hosts.push(v1::NamedLoad { name, load }),
            Err(reason) => response.unresponsive.push(v1::UnresponsiveHost { name, reason }),
        }
    }
    Json(response)
}

/// A service's usage per minute over the last hour, summed over all hosts, oldest first.
pub(crate) async fn hour(api: Api, Path(service): Path<String>) -> Json<Value> {
    let hours = api.backend.service_hour(&service).await;
    // Ignore usage by an earlier service with the same name.
    let age_minutes = api.service(&service).await.map_or(usize::MAX, |view| {
        let age_minutes = docker_events::now_wall().since(view.created).0.div_ceil(60_000);
        usize::try_from(age_minutes).unwrap_or(usize::MAX)
    });
    let longest = hours.iter().map(|hour| hour.0.len().min(age_minutes)).max().unwrap_or(0);
    let minute = |ago: usize| {
        let all = hours.iter().filter_map(|hour| hour.0.iter().rev().nth(ago));
        all.fold((0, 0), |sum, minute| (sum.0 + minute.cpu_us, sum.1 + minute.requests))
    };
    let minutes = (0..longest).rev().map(minute);
    let to_json = |(cpu_us, requests)| json!({ "cpu_us": cpu_us, "requests": requests });
    Json(json!({ "minutes": minutes.map(to_json).collect::<Vec<Value>>() }))
}

/// Metrics in the Prometheus text format.
pub(crate) async fn metrics(api: Api) -> Response {
    prometheus::respond(&api.backend).await
}

fn engine(engine: &EngineState) -> v1::Engine {
    let (state, since, reason) = match engine.clone() {
        EngineState::Ok => ("ok", None, None),
        EngineState::Unavailable { since, reason } => ("unavailable", Some(since), Some(reason)),
    };
    v1::Engine { state: state.into(), since: since.map(from_wall), reason }
}

pub(crate) fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Unstable => "unstable",
        MemberState::Down => "down",
        MemberState::Draining => "draining",
        MemberState::Left => "left",
    }
}

fn member(member: &MemberInfo) -> v1::Member {
    let (profile, health) = (member.profile.as_ref(), member.health.as_ref());
    let host_labels = profile.map(|profile| profile.labels.clone().into_iter());
    v1::Member {
        id: member.id.to_string(),
        name: member.name.clone(),
        is_me: member.is_me,
        state: if member.is_pending { "pending" } else { state_name(member.state) }.into(),
        reason: member.reason.clone(),
        since: from_wall(member.since),
        addr: member.addr.clone(),
        role: node_json::role(member).into(),
        pool: member.pool.clone(),
        availability: node_json::availability(member.availability).into(),
        labels: member.labels.clone(),
        replicas: member.replicas,
        zone: profile.map(|profile| profile.zone.clone()),
        host_labels: host_labels.map(|all| all.filter(|(key, _)| key != plugins::LABEL).collect()),
        runtime: profile.map(|profile| profile.runtime.clone()),
        engine_version: profile.map(|profile| profile.engine_version.clone()),
        shoal_version: profile.map(|profile| profile.shoal_version.clone()),
        protocol_version: profile.map(|profile| profile.protocol_version),
        placement_version: profile.map(|profile| profile.placement_version),
        platform: profile.map(|profile| format!("{}/{}", profile.os, profile.arch)),
        started: profile.map(|profile| from_wall(profile.started)),
        capacity: profile.map(|profile| profile.capacity),
        reserved: health.map(|health| health.reserved),
        engine: health.map(|health| engine(&health.engine)),
        leaving: health.is_some_and(|health| health.leaving),
        initial_sync: health.is_some_and(|health| health.settling),
    }
}

fn totals(services: &[ServiceInfo]) -> v1::ServiceTotals {
    let shadowed = services.iter().filter_map(|service| {
        let shadowed_by = service.shadowed_by?.to_string();
        Some(v1::ShadowedService {
            id: service.id.to_string(),
            name: service.name.clone(),
            shadowed_by,
        })
    });
    v1::ServiceTotals {
        count: services.len(),
        running: services.iter().map(|service| service.running).fold(0, u64::saturating_add),
        // A job that is complete or waits for its schedule lacks nothing.
        desired: services
            .iter()
            .map(|service| if service.job.is_some() { service.running } else { service.desired })
            .fold(0, u64::saturating_add),
        shadowed: shadowed.collect(),
    }
}

pub(crate) async fn members(api: Api) -> Json<Vec<v1::Member>> {
    Json(api.backend.members().await.iter().map(member).collect())
}

pub(crate) async fn paths(api: Api) -> Json<Vec<v1::MemberPath>> {
    Json(api.backend.paths().await)
}

pub(crate) async fn inspect_member(
    api: Api,
    Path(reference): Path<String>,
) -> Result<Json<v1::Member>, ApiError> {
    Ok(Json(member(&api.member(&reference).await?)))
}

/// Returns the join token. An admin can already run anything on the cluster, so the token grants nothing more.
pub(crate) async fn token(api: Api) -> Result<Json<v1::JoinToken>, ApiError> {
    let join = api.backend.cluster().await.my_addr;
    let token = api.backend.as_admin()?.token();
    let process = api.backend.as_admin()?.process_status();
    let (settings, advertise) = (Some(process.shared_settings), process.advertised_network);
    Ok(Json(v1::JoinToken { token, join, minutes: None, settings, advertise }))
}

/// Rotates the join token and returns the new one.
pub(crate) async fn rotate_token(api: Api) -> Result<Json<v1::JoinToken>, ApiError> {
    crate::docker_api::swarm::rotate_token(&api).await?;
    token(api).await
}

/// Creates a single-use join token for one host.
pub(crate) async fn single_use_token(api: Api) -> Result<Json<v1::JoinToken>, ApiError> {
    issue_ticket(&api, None).await
}

/// Creates a single-use join token for one restricted host.
pub(crate) async fn pool_token(
    api: Api,
    Path(pool): Path<String>,
) -> Result<Json<v1::JoinToken>, ApiError> {
    shoal_model::spec::pool::check_name(&pool).map_err(ApiError::bad_request)?;
    issue_ticket(&api, Some(pool)).await
}

async fn issue_ticket(api: &Api, pool: Option<String>) -> Result<Json<v1::JoinToken>, ApiError> {
    let token = api.backend.as_admin()?.ticket(pool).map_err(ApiError::unavailable)?;
    let minutes = Some(gossip::trust::ticket::TICKET_TTL.as_secs() / 60);
    Ok(Json(v1::JoinToken {
        token,
        join: api.backend.cluster().await.my_addr,
        minutes,
        settings: None,
        advertise: None,
    }))
}

/// Runs the checks of `shoal doctor` on this host.
pub(crate) async fn doctor(api: Api) -> Result<Json<Vec<v1::Check>>, ApiError> {
    Ok(Json(api.backend.as_admin()?.diagnose().await))
}

/// The automatically provisioned hosts.
pub(crate) async fn hosts(api: Api) -> Json<v1::Provisioning> {
    let (info, members) = tokio::join!(api.backend.provisioned_hosts(), api.backend.members());
    let hosts = info.hosts.into_iter().map(|host| {
        let (state, since) = (host.state.into(), from_wall(host.since));
        v1::ProvisionedHost { name: host.name, state, since, reason: host.reason }
    });
    let (provisioner, hosts) = (name_of(&members, info.provisioner), hosts.collect());
    Json(v1::Provisioning { provisioner, range: info.range, error: info.error, hosts })
}

fn conflict(conflict: &ConflictInfo, catalog: &VolumeCatalog) -> v1::Conflict {
    v1::Conflict {
        id: conflict.id_text(),
        text: conflict.text.clone(),
        service: conflict.service.map(|id| id.to_string()),
        writer: conflict.writer.to_string(),
        when: from_wall(conflict.when),
        body: conflict.body.clone(),
        conflict_copy: catalog.is_conflict_copy(conflict.id),
    }
}

pub(crate) async fn conflicts(api: Api) -> Json<Vec<v1::Conflict>> {
    let (conflicts, catalog) = tokio::join!(api.backend.conflicts(), api.backend.volume_catalog());
    Json(conflicts.iter().map(|copy| conflict(copy, &catalog)).collect())
}

pub(crate) async fn inspect_conflict(
    api: Api,
    Path(reference): Path<String>,
) -> Result<Json<v1::Conflict>, ApiError> {
    let (conflicts, catalog) = tokio::join!(api.backend.conflicts(), api.backend.volume_catalog());
    Ok(Json(conflict(lookup::find(&conflicts, &reference)?, &catalog)))
}

pub(crate) async fn dismiss_conflict(
    api: Api,
    Path(reference): Path<String>,
) -> Result<StatusCode, ApiError> {
    let id = lookup::find(&api.backend.conflicts().await, &reference)?.id;
    api.command(Command::DismissConflict { id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Tells this node to hand over its tasks and leave. The response is sent once its departure is recorded.
pub(crate) async fn leave(api: Api) -> Result<StatusCode, ApiError> {
    // The task continues if the client disconnects.
    let left = shoal_system::task::spawn_task(rotate_and_leave(api)).await;
    left.map_err(|error| ApiError::unavailable(error.to_string()))??;
    Ok(StatusCode::ACCEPTED)
}

/// The host's settings may keep the join token, so that is replaced first. The node erases the new one with its records.
async fn rotate_and_leave(api: Api) -> Result<(), ApiError> {
    let members = api.backend.members().await;
    let has_successor = members
        .iter()
        .any(|member| !member.is_me && member.pool.is_none() && member.state.holds_claims());
    if has_successor && api.node.pool().is_none() && !api.access().is_removed {
        crate::docker_api::swarm::rotate_token(&api).await?;
    }
    api.command(Command::Leave { force: false }).await.map(drop)
}
