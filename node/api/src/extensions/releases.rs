//! `/shoal/v1/stacks/{name}/releases`: the history of a stack, its lock, and the progress of its services.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::HeaderMap;
use membership::time::Wall;
use serde_json::Value;
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_model::io::progress::ServiceProgress;
use shoal_model::io::releases::{
    History, Release, ReleaseChange, ReleaseKind, ReleaseOutcome, ReleaseStep, find_rival,
};
use shoal_model::rfc3339;
use shoal_model::spec::json::name_of;
use shoal_system::clock::wall_now;

use super::{peers, previous};
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::{Api, read_typed};
use crate::v1;

pub(crate) const LOCAL_PATH: &str = "/shoal/v1/local-releases";

pub(crate) async fn stacks(api: Api) -> Json<BTreeSet<String>> {
    Json(api.backend.released_stacks().await)
}

pub(crate) async fn of_this_node(api: Api, params: Params) -> Result<Json<Vec<Release>>, ApiError> {
    let mut releases = api.backend.releases(params.get("stack").unwrap_or_default()).await?;
    releases.iter_mut().for_each(|release| release.contents = None);
    Ok(Json(releases))
}

pub(crate) async fn list(
    api: Api,
    Path(stack): Path<String>,
) -> Result<Json<v1::ReleaseHistory>, ApiError> {
    Ok(Json(show_history(&api.backend.release_history(&stack).await?, wall_now())))
}

/// Stores the claim before it asks the other members for theirs, and withdraws it if one has a rival.
pub(crate) async fn begin(
    api: Api,
    Path(stack): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<v1::StartedRelease>, ApiError> {
    api.claim(&stack)?;
    let v1::NewRelease { after, origin, returns_to } = read_typed(&body)?;
    previous::check_release(&api, &headers, &stack, &origin).await?;
    let (id, author) = (rand::random(), api.caller.name().to_owned());
    let kind = returns_to.map_or(ReleaseKind::Deploy, ReleaseKind::Rollback);
    change(&api, &stack, id, ReleaseStep::Begin { after, kind, author, origin }).await?;
    let query = serde_urlencoded::to_string([("stack", &stack)]).unwrap_or_default();
    let responses =
        peers::get_from_all::<Vec<Release>>(&api, &format!("{LOCAL_PATH}?{query}")).await;
    let down = responses.iter().filter(|(member, _)| !member.state.holds_claims()).count();
    let warnings = Vec::from_iter((2 * down > responses.len()).then(|| {
        format!(
            "this node cannot reach {down} of the {} members. If they are running, they get this release only when the partition ends, and may run their own",
            responses.len() + 1
        )
    }));
    let known = api.backend.releases(&stack).await?;
    let mut theirs = known.clone();
    theirs.extend(responses.into_iter().filter_map(|(_, releases)| releases).flatten());
    let own = find(&known, id)?;
    if let Some(rival) = find_rival(own, &known, &theirs, wall_now()) {
        change(&api, &stack, id, ReleaseStep::Withdraw).await?;
        return Err(ApiError::conflict(format!("{} has begun at the same time", rival.describe())));
    }
    record_event(&api, own, EventKind::OperationStarted, Level::Info, "began");
    Ok(Json(v1::StartedRelease { release: show_release(own, wall_now()), warnings }))
}

pub(crate) async fn update(
    api: Api,
    Path((stack, id)): Path<(String, String)>,
    body: Bytes,
) -> Result<Json<v1::ReleaseWarnings>, ApiError> {
    api.claim(&stack)?;
    let id = parse_id(&id)?;
    let (step, outcome) = match read_typed(&body)? {
        v1::ReleaseUpdate::Renew => (ReleaseStep::Renew, None),
        v1::ReleaseUpdate::Fail { reason } => (ReleaseStep::Fail { reason }, None),
        v1::ReleaseUpdate::End { outcome } => (ReleaseStep::End { outcome }, Some(outcome)),
    };
    let before = api.backend.releases(&stack).await?;
    let warnings = change(&api, &stack, id, step).await?;
    if let (Some(outcome), Ok(release)) = (outcome, find(&before, id)) {
        let (level, predicate) = match outcome {
            ReleaseOutcome::Succeeded => (Level::Ok, "succeeded".to_owned()),
            ReleaseOutcome::Unverified => (Level::Info, "was stored".to_owned()),
            _ => (Level::Warning, format!("failed: {}", release.reason)),
        };
        record_event(&api, release, EventKind::OperationEnded, level, &predicate);
    }
    Ok(Json(v1::ReleaseWarnings { warnings }))
}

pub(crate) async fn specs(
    api: Api,
    Path((stack, id)): Path<(String, String)>,
) -> Result<Json<v1::ReleaseSpecs>, ApiError> {
    let (id, releases) = (parse_id(&id)?, api.backend.releases(&stack).await?);
    let release = find(&releases, id)?;
    let (Some(contents), Some(specs)) =
        (&release.contents, api.backend.release_specs(&stack, id).await?)
    else {
        let text = format!("release {} of stack {stack} no longer has its specs", release.number);
        return Err(ApiError::conflict(text));
    };
    let is_restorable =
        |spec: &Value| contents.versions.contains_key(name_of(spec).unwrap_or_default());
    let (services, jobs) = specs.into_iter().partition(is_restorable);
    Ok(Json(v1::ReleaseSpecs { services, jobs }))
}

/// With `release`, it fails if that release may not go on.
pub(crate) async fn progress_of_stack(
    api: Api,
    Path(stack): Path<String>,
    params: Params,
) -> Result<Json<Vec<ServiceProgress>>, ApiError> {
    let progress = api.backend.progress(api.backend.stack_services(&stack).await?).await?;
    if let Some(id) = params.get("release") {
        api.backend.check_release(&stack, parse_id(id)?).await?;
    }
    Ok(Json(progress))
}

pub(crate) async fn progress_of_service(
    api: Api,
    Path(reference): Path<String>,
) -> Result<Json<Vec<ServiceProgress>>, ApiError> {
    Ok(Json(api.backend.progress(vec![api.service(&reference).await?.id]).await?))
}

async fn change(
    api: &Api,
    stack: &str,
    id: u32,
    step: ReleaseStep,
) -> Result<Vec<String>, ApiError> {
    match api.command(Command::Release(ReleaseChange { stack: stack.to_owned(), id, step })).await?
    {
        Reply::Done { warnings } => Ok(warnings),
        _ => Ok(Vec::new()),
    }
}

fn parse_id(text: &str) -> Result<u32, ApiError> {
    text.parse().map_err(|_| ApiError::not_found("release", text))
}

fn find(releases: &[Release], id: u32) -> Result<&Release, ApiError> {
    let found = releases.iter().find(|release| release.id == id);
    found.ok_or_else(|| ApiError::not_found("release", &id.to_string()))
}

fn show_history(history: &History, now: Wall) -> v1::ReleaseHistory {
    let mut services = Vec::new();
    for serving in &history.serving {
        let mut replicas = BTreeMap::new();
        for (version, count) in &serving.versions {
            let release = history.release_of(&serving.service, *version);
            *replicas.entry(release.map_or(0, |release| release.number)).or_default() += count;
        }
        let (name, desired) = (serving.service.clone(), serving.desired);
        services.push(v1::ServingService { name, desired, replicas });
    }
    services.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    v1::ReleaseHistory {
        releases: history.releases.iter().map(|release| show_release(release, now)).collect(),
        current: history.current().map(|release| release.number),
        is_edited: history
            .current()
            .is_some_and(|release| release.digest() != Some(history.digest)),
        rollback_target: history.rollback_target().map(|release| release.id),
        services,
    }
}

fn show_release(release: &Release, now: Wall) -> v1::Release {
    let state = match release.outcome {
        None if release.is_running(now) => "running",
        Some(ReleaseOutcome::Succeeded) => "succeeded",
        Some(ReleaseOutcome::Unverified) => "unverified",
        Some(ReleaseOutcome::Failed) => "failed",
        None | Some(ReleaseOutcome::Abandoned) => "abandoned",
    };
    let (kind, returns_to) = match release.kind {
        ReleaseKind::Deploy => ("deploy", None),
        ReleaseKind::Rollback(target) => ("rollback", Some(target)),
        ReleaseKind::Found => ("found", None),
    };
    let contents = release.contents.clone().unwrap_or_default();
    v1::Release {
        id: release.id,
        number: release.number,
        state: state.to_owned(),
        kind: kind.to_owned(),
        returns_to,
        author: release.author.clone(),
        origin: release.origin.clone(),
        started: rfc3339::from_wall(release.started),
        reason: release.reason.clone(),
        is_kept: release.contents.is_some(),
        images: contents.images,
        assets: contents.assets,
    }
}

fn record_event(api: &Api, release: &Release, kind: EventKind, level: Level, predicate: &str) {
    let (now, stack) = (wall_now(), &release.stack);
    let text = format!("release {} of stack {stack} {predicate}", release.number);
    api.history.record(Event {
        level,
        author: Some(api.caller.name().to_owned()),
        namespace: api.access().namespaces.owner(stack).map(|owner| owner.name.clone()),
        ..Event::new(format!("{} {text}", now.0), now, kind, stack, &text)
    });
}
