//! `/shoal/v1/…`: shoal's extensions to Docker's API. JSON with lower-case keys, on the same socket.

pub(super) mod backup;
pub(super) mod dashboard;
pub(super) mod load_factor;
mod lost_images;
mod lost_volumes;
pub(super) mod maintenance;
mod problems;
pub(super) mod timeline;
pub(super) mod volumes;
pub(super) mod what_if;
pub(super) mod what_if_json;

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use membership::member::{EngineState, MemberState};
use node::io::answers::{ConflictInfo, MemberInfo, ServiceInfo};
use node::io::certificates::CertificateInfo;
use node::io::command::Command;
use node::io::hosts::ProvisionedHostInfo;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::backend::StatusInfo;
use crate::api::error::ApiError;
use crate::api::event_log;
use crate::api::prometheus;
use crate::api::state::Api;
use crate::plugins;
use crate::rfc3339;

pub(crate) async fn status(State(api): State<Api>) -> Json<Value> {
    let (status, cluster, members, services, conflicts, replicated, catalog, outages, reports) = tokio::join!(
        api.backend.status(),
        api.backend.cluster(),
        api.backend.members(),
        api.backend.services(),
        api.backend.conflicts(),
        api.backend.replicated_volumes(),
        api.backend.volume_catalog(),
        api.backend.outages(),
        api.backend.host_reports(),
    );
    let conflict = |view: &ConflictInfo| {
        let mut shown = conflict(view);
        shown["conflict_copy"] = catalog.is_conflict_copy(view.id).into();
        shown
    };
    Json(json!({
        "cluster": {
            "id": cluster.id.to_string(),
            "created": rfc3339::from_wall(cluster.created),
        },
        "node": this_node(&status, &cluster.me.to_string(), &cluster.my_addr),
        "members": members.iter().map(member).collect::<Vec<_>>(),
        "services": totals(&services),
        "conflicts": conflicts.iter().map(conflict).collect::<Vec<_>>(),
        "conflict_copies": volumes::conflict_copy_summary(&catalog),
        "volume_problems": volumes::problems(&replicated, &catalog),
        "certificates": status.certificates.iter().map(|cert| certificate(cert, &members)).collect::<Vec<_>>(),
        "outages": problems::outages(outages, &reports),
        "warnings": problems::warnings(&status.warnings, &services, &reports),
    }))
}

/// Query of [`load`]. `hour` adds the last hour, minute by minute.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct LoadQuery {
    #[serde(default)]
    hour: bool,
}

/// Resource usage of hosts and their tasks, as counters.
pub(crate) async fn load(State(api): State<Api>, Query(query): Query<LoadQuery>) -> Json<Value> {
    let (loads, members) = tokio::join!(api.backend.loads(query.hour), api.backend.members());
    let name = |id| members.iter().find(|member| member.id == id).map(|member| &member.name);
    let (mut hosts, mut unresponsive) = (Vec::new(), Vec::new());
    for (id, load) in &loads {
        match load {
            Ok(load) => hosts.push(json!({ "name": name(*id), "load": load })),
            Err(why) => unresponsive.push(json!({ "name": name(*id), "why": why })),
        }
    }
    Json(json!({ "hosts": hosts, "silent": unresponsive }))
}

/// A service's usage per minute over the last hour, summed over all hosts, oldest first.
pub(crate) async fn hour(State(api): State<Api>, Path(service): Path<String>) -> Json<Value> {
    let hours = api.backend.service_hour(&service).await;
    // Ignore usage by an earlier service with the same name.
    let age_minutes = api.service(&service).await.map_or(usize::MAX, |view| {
        let age_minutes = event_log::now_wall().since(view.created).0.div_ceil(60_000);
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
pub(crate) async fn metrics(State(api): State<Api>) -> Response {
    prometheus::respond(&*api.backend).await
}

fn certificate(view: &CertificateInfo, members: &[MemberInfo]) -> Value {
    let owner = members.iter().find(|member| Some(member.id) == view.orderer);
    json!({
        "name": view.name,
        "until": view.until.map(rfc3339::from_wall),
        "orders": owner.map(|member| &member.name),
        "under_way": view.in_progress,
        "trouble": view.error,
    })
}

fn this_node(status: &StatusInfo, id: &str, addr: &str) -> Value {
    json!({
        "id": id,
        "name": status.name,
        "addr": addr,
        "shoal_version": status.shoal_version,
        "started": rfc3339::from_wall(status.started),
        "data_dir": status.data_dir,
        "profile": status.profile,
        "runtime": status.runtime,
        "engine": engine(&status.engine),
        "engine_version": status.engine_version,
        "cpus": status.cpus,
        "memory_bytes": status.memory_bytes,
        "holding_back": status.failover_suspension.as_ref().map(|suspension| json!({
            "reason": suspension.reason,
            "at_most_ms": suspension.at_most.0,
            "since": rfc3339::from_wall(suspension.since),
        })),
    })
}

fn engine(engine: &EngineState) -> Value {
    match engine {
        EngineState::Ok => json!({ "state": "ok" }),
        EngineState::Unavailable { since, reason } => json!({
            "state": "unavailable",
            "since": rfc3339::from_wall(*since),
            "reason": reason,
        }),
    }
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

fn member(view: &MemberInfo) -> Value {
    let profile = view.profile.as_ref();
    let health = view.health.as_ref();
    json!({
        "id": view.id.to_string(),
        "name": view.name,
        "is_me": view.is_me,
        "state": state_name(view.state),
        "reason": view.reason,
        "since": rfc3339::from_wall(view.since),
        "addr": view.addr,
        "role": crate::api::show::node_json::role(view),
        "availability": crate::api::show::node_json::availability(view.availability),
        "labels": view.labels,
        "replicas": view.replicas,
        "zone": profile.map(|p| &p.zone),
        "host_labels": profile.map(|p| {
            let own = p.labels.iter().filter(|(key, _)| *key != plugins::LABEL);
            own.collect::<BTreeMap<_, _>>()
        }),
        "runtime": profile.map(|p| &p.runtime),
        "engine_version": profile.map(|p| &p.engine_version),
        "shoal_version": profile.map(|p| &p.shoal_version),
        "protocol_version": profile.map(|p| p.protocol_version),
        "placement_version": profile.map(|p| p.placement_version),
        "started": profile.map(|p| rfc3339::from_wall(p.started)),
        "capacity": profile.map(|p| p.capacity),
        "reserved": health.map(|h| h.reserved),
        "engine": health.map(|h| engine(&h.engine)),
        "leaving": health.is_some_and(|h| h.leaving),
        "settling": health.is_some_and(|h| h.settling),
    })
}

fn totals(services: &[ServiceInfo]) -> Value {
    let sum =
        |count: fn(&ServiceInfo) -> u64| services.iter().map(count).fold(0, u64::saturating_add);
    json!({
        "count": services.len(),
        "running": sum(|service| service.running),
        "desired": sum(|service| service.desired),
        "shadowed": services
            .iter()
            .filter_map(|service| service.shadowed_by.map(|by| json!({
                "id": service.id.to_string(),
                "name": service.name,
                "shadowed_by": by.to_string(),
            })))
            .collect::<Vec<_>>(),
    })
}

pub(crate) async fn members(State(api): State<Api>) -> Json<Vec<Value>> {
    Json(api.backend.members().await.iter().map(member).collect())
}

pub(crate) async fn inspect_member(
    State(api): State<Api>,
    Path(reference): Path<String>,
) -> Result<Json<Value>, ApiError> {
    api.member(&reference).await.map(|view| Json(member(&view)))
}

/// Returns the join token. A client with socket access can already run anything on the cluster, so the token grants it
/// nothing more.
pub(crate) async fn token(State(api): State<Api>) -> Json<Value> {
    let cluster = api.backend.cluster().await;
    Json(json!({ "token": api.backend.token(), "join": cluster.my_addr }))
}

/// Rotates the join token and returns the new one.
pub(crate) async fn rotate_token(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    crate::api::endpoints::swarm::rotate_token(&api).await?;
    Ok(token(State(api)).await)
}

/// Creates a single-use join token for one host.
pub(crate) async fn ticket(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let ticket = api.backend.ticket().map_err(ApiError::unavailable)?;
    let cluster = api.backend.cluster().await;
    let minutes = gossip::trust::ticket::TICKET_TTL.as_secs() / 60;
    Ok(Json(json!({ "ticket": ticket, "join": cluster.my_addr, "minutes": minutes })))
}

fn conflict(view: &ConflictInfo) -> Value {
    json!({
        "id": conflict_id(view),
        "text": view.text,
        "service": view.service.map(|id| id.to_string()),
        "writer": view.writer.to_string(),
        "when": rfc3339::from_wall(view.when),
        "body": view.body,
    })
}

fn conflict_id(view: &ConflictInfo) -> String {
    format!("{:032x}", view.id)
}

/// The automatically provisioned hosts.
pub(crate) async fn hosts(State(api): State<Api>) -> Json<Value> {
    let (view, members) = tokio::join!(api.backend.provisioned_hosts(), api.backend.members());
    let provisioner = members.iter().find(|member| Some(member.id) == view.provisioner);
    let host = |host: &ProvisionedHostInfo| {
        let since = rfc3339::from_wall(host.since);
        json!({ "name": host.name, "state": host.state, "since": since, "why": host.why })
    };
    Json(json!({
        "keeper": provisioner.map(|member| &member.name),
        "range": view.range,
        "trouble": view.error,
        "hosts": view.hosts.iter().map(host).collect::<Vec<_>>(),
    }))
}

pub(crate) async fn conflicts(State(api): State<Api>) -> Json<Vec<Value>> {
    Json(api.backend.conflicts().await.iter().map(conflict).collect())
}

/// Finds a conflict by id or id prefix.
async fn find_conflict(api: &Api, reference: &str) -> Result<ConflictInfo, ApiError> {
    let mut found = api.backend.conflicts().await;
    found.retain(|view| !reference.is_empty() && conflict_id(view).starts_with(reference));
    match found.len() {
        0 => Err(ApiError::not_found("conflict", reference)),
        1 => Ok(found.remove(0)),
        several => Err(ApiError::bad_request(format!(
            "conflict {reference} is ambiguous ({several} matches found)"
        ))),
    }
}

pub(crate) async fn inspect_conflict(
    State(api): State<Api>,
    Path(reference): Path<String>,
) -> Result<Json<Value>, ApiError> {
    find_conflict(&api, &reference).await.map(|view| Json(conflict(&view)))
}

pub(crate) async fn dismiss_conflict(
    State(api): State<Api>,
    Path(reference): Path<String>,
) -> Result<StatusCode, ApiError> {
    let view = find_conflict(&api, &reference).await?;
    api.backend.command(Command::DismissConflict { id: view.id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Tells this node to hand over its tasks and leave. The response is sent once its departure is recorded.
pub(crate) async fn leave(State(api): State<Api>) -> Result<StatusCode, ApiError> {
    api.backend.command(Command::Leave).await?;
    Ok(StatusCode::ACCEPTED)
}
