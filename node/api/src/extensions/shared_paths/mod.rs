//! Reports a service that writes a host's directory, unless all hosts that may run it see the same one.
//!
//! The hosts are asked for each status and each plan, and nothing is stored. A host that has joined, or has lost its mount,
//! therefore shows at once. [`shoal_volumes::host_paths`] explains what they compare.

mod findings;

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use membership::id::{NodeId, ServiceId};
use shoal_compose::data::paths_to_share;
use shoal_core::what_if::{Snapshot, WhatIfPlan};
use shoal_model::io::answers::{Availability, MemberInfo, ServiceInfo};
use shoal_model::io::problem::{Problem, ProblemKind, texts};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_volumes::host_paths::{PathState, examine};

use self::findings::Findings;
use super::peers;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::Api;

pub(crate) const LOCAL_PATH: &str = "/shoal/v1/host-paths/local";
/// A directory that changes between the lookups of two hosts is compared again, up to this many times in all.
const MAX_ATTEMPTS: usize = 3;

/// By path.
type PathStates = BTreeMap<String, PathState>;
/// The names of hosts, by their ids.
type Hosts = BTreeMap<NodeId, String>;

/// A path at which a service has to find the same data on several hosts.
pub(super) struct Requirement {
    service: String,
    path: String,
    hosts: Hosts,
}

impl Requirement {
    fn all_on(spec: &SubmittedSpec, hosts: &Hosts) -> Vec<Self> {
        let paths = if hosts.len() > 1 { paths_to_share(spec) } else { BTreeSet::new() };
        let require = |path: &str| Self {
            service: spec.name.clone(),
            path: path.to_owned(),
            hosts: hosts.clone(),
        };
        paths.into_iter().map(require).collect()
    }

    /// Covers the hosts that have one of the service's tasks, and the active ones that satisfy its constraints.
    pub(super) fn all_of(spec: &SubmittedSpec, id: ServiceId, snapshot: &Snapshot) -> Vec<Self> {
        let Some(service) = snapshot.services.get(&id) else { return Vec::new() };
        let Some(desired) = service.desired.as_ref() else { return Vec::new() };
        if paths_to_share(spec).is_empty() {
            return Vec::new();
        }
        let holders =
            BTreeSet::from_iter(service.claims.values().flatten().map(|claim| claim.node));
        let members = snapshot.members.iter().filter(|(id, member)| {
            let is_suited = member.host.as_ref().is_none_or(|host| {
                desired.request.constraints.iter().all(|constraint| constraint.holds(host))
            });
            let is_open = is_suited && member.availability == Availability::Active;
            member.belongs && (is_open || holders.contains(id))
        });
        Self::all_on(spec, &members.map(|(id, member)| (*id, member.name.clone())).collect())
    }
}

/// The parameter `paths` is a JSON array.
pub(crate) async fn of_this_node(params: Params) -> Result<Json<PathStates>, ApiError> {
    let paths: BTreeSet<String> = serde_json::from_str(params.get("paths").unwrap_or_default())
        .map_err(|error| ApiError::bad_request(format!("paths: {error}")))?;
    Ok(Json(examine_all(&paths).await))
}

async fn examine_all(paths: &BTreeSet<String>) -> PathStates {
    let states = join_all(paths.iter().map(|path| examine(path))).await;
    paths.iter().cloned().zip(states).collect()
}

/// The warnings of `shoal status`.
pub(super) async fn of_services(api: &Api, services: &[ServiceInfo]) -> Vec<Problem> {
    let has_paths = |service: &ServiceInfo| !paths_to_share(service.spec.fields()).is_empty();
    // A restricted host may not call its peers.
    if api.backend.pool().is_some() || !services.iter().any(has_paths) {
        return Vec::new();
    }
    let Some(snapshot) = api.backend.snapshot().await else { return Vec::new() };
    let of_service =
        |service: &ServiceInfo| Requirement::all_of(service.spec.fields(), service.id, &snapshot);
    check(api, services.iter().flat_map(of_service).collect()).await
}

/// The notes of a what-if plan, about the services that it starts on another host.
pub(super) async fn of_moves(api: &Api, plan: &WhatIfPlan) -> Vec<String> {
    let (services, mut requirements) = (api.backend.services().await, Vec::new());
    for forecast in plan.services.iter().filter(|forecast| !forecast.moves.is_empty()) {
        let Some(service) = services.iter().find(|service| service.id == forecast.id) else {
            continue;
        };
        let mut involved = BTreeSet::from_iter(forecast.spread[0].keys().copied());
        involved.extend(
            forecast.moves.iter().flat_map(|planned| planned.from.into_iter().chain([planned.to])),
        );
        let hosts = plan.hosts.iter().filter(|host| involved.contains(&host.id));
        let hosts: BTreeMap<_, _> = hosts.map(|host| (host.id, host.name.clone())).collect();
        requirements.extend(Requirement::all_on(service.spec.fields(), &hosts));
    }
    texts(&check(api, requirements).await)
}

/// Returns a warning for each requirement that is not known to be met.
async fn check(api: &Api, requirements: Vec<Requirement>) -> Vec<Problem> {
    let Verdict { unshared, unconfirmed } = judge(api, requirements).await;
    unshared.into_iter().chain(unconfirmed).collect()
}

#[derive(Default)]
pub(super) struct Verdict {
    /// The paths that are known not to be shared.
    pub(super) unshared: Vec<Problem>,
    /// The paths about which some host could not tell.
    pub(super) unconfirmed: Vec<Problem>,
}

pub(super) async fn judge(api: &Api, mut requirements: Vec<Requirement>) -> Verdict {
    let mut verdict = Verdict::default();
    for attempt in 1..=MAX_ATTEMPTS {
        if requirements.is_empty() {
            break;
        }
        let responses = ask_hosts(api, &requirements).await;
        requirements.retain(|Requirement { service, path, hosts }| {
            let state_on = |id| match responses.get(id) {
                Some(Ok(states)) => states.get(path).cloned().unwrap_or_else(|| {
                    PathState::Unknown("it was left out of the response".to_owned())
                }),
                Some(Err(reason)) => PathState::Unknown((*reason).to_owned()),
                None => PathState::Unknown("the host is not a member yet".to_owned()),
            };
            let findings =
                Findings::of(hosts.iter().map(|(id, name)| (name.as_str(), state_on(id))));
            let is_repeated = findings.is_inconclusive() && attempt < MAX_ATTEMPTS;
            if !is_repeated {
                let problem = |text| Problem::of_service(ProblemKind::Storage, service, text);
                let list = if findings.is_unshared() {
                    &mut verdict.unshared
                } else {
                    &mut verdict.unconfirmed
                };
                list.extend(findings.describe(path).map(problem));
            }
            is_repeated
        });
    }
    verdict
}

/// Asks each host only for the paths that it needs, because a lookup can trigger an automount.
async fn ask_hosts(
    api: &Api,
    requirements: &[Requirement],
) -> BTreeMap<NodeId, Result<PathStates, &'static str>> {
    let mut questions = Vec::new();
    for member in api.backend.members().await {
        let own =
            requirements.iter().filter(|requirement| requirement.hosts.contains_key(&member.id));
        let paths = BTreeSet::from_iter(own.map(|requirement| requirement.path.clone()));
        if !paths.is_empty() {
            questions.push(ask_host(api, member, paths));
        }
    }
    stream::iter(questions).buffer_unordered(peers::MAX_CONCURRENT).collect().await
}

async fn ask_host(
    api: &Api,
    member: MemberInfo,
    paths: BTreeSet<String>,
) -> (NodeId, Result<PathStates, &'static str>) {
    let states = if member.is_me {
        Ok(examine_all(&paths).await)
    } else if member.state.holds_claims() {
        let query = serde_urlencoded::to_string([("paths", serde_json::json!(paths).to_string())]);
        let url = format!("{LOCAL_PATH}?{}", query.unwrap_or_default());
        peers::get(api, member.id, &url).await.ok_or("the node has not responded")
    } else {
        Err("the host is down")
    };
    (member.id, states)
}
