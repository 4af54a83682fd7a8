//! `/shoal/v1/backup-targets` and `/backup-series`: the configuration and the state of scheduled backups.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use serde::Deserialize;
use shoal_backups::{Error, Identity, Listing, Location, Manifest, Repository, S3Update, Target};
use shoal_core::backups::{BackupTarget, CLUSTER_SERIES};
use shoal_core::query::coverage::UncoveredVolume;
use shoal_model::io::backups::{SeriesInfo, SeriesState, TargetChange, VolumeSeries};
use shoal_model::io::command::{Command, Reply};
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::files::RedactedBytes;

use crate::backup_repository::{
    decrypt_target, deletion_recorder, encrypt_target, identity_of, stored_series_name,
};
use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

type ChangeResult = Result<Json<v1::Warnings>, ApiError>;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct TakeoverOptions {
    /// Uses the target although another cluster writes to it.
    force: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RunOptions {
    /// Requests only the series of this stack, and the cluster state.
    stack: Option<String>,
}

pub(crate) async fn list(api: Api) -> Json<Vec<v1::BackupTarget>> {
    let restores = api.backend.lineage().await.restores;
    let show = |target: BackupTarget| v1::BackupTarget {
        settings: target.settings,
        location: target.location,
        paused: target.is_paused,
        restores: restores.clone(),
    };
    Json(api.backend.backup_targets().await.into_iter().map(show).collect())
}

pub(crate) async fn series(api: Api) -> Json<Vec<v1::BackupSeries>> {
    let show = |info: SeriesInfo| v1::BackupSeries {
        target: info.target,
        series: info.series,
        state: info.state.name().to_owned(),
        last: info.last.map(|last| v1::LastBackup {
            started: with_seconds(last.started),
            host: last.host,
            bytes: last.bytes,
        }),
        due: info.due.map(with_seconds),
        problem: info.problem.map(|problem| problem.to_string()),
        surplus: info.surplus,
    };
    Json(api.backend.backup_series().await.into_iter().map(show).collect())
}

pub(crate) async fn uncovered(api: Api) -> Json<Vec<v1::UncoveredVolume>> {
    let show = |UncoveredVolume { name, services, reason }| v1::UncoveredVolume {
        name,
        services: services.into_iter().collect(),
        reason,
    };
    Json(api.backend.uncovered_volumes().await.into_iter().map(show).collect())
}

/// The commands that list, verify and restore backups read the targets themselves.
pub(crate) async fn credentials(api: Api) -> Result<Json<BTreeMap<String, Target>>, ApiError> {
    Ok(Json(read_repositories(&api).await?))
}

/// Reads a target for a client over ssh, which has neither this host's directories nor its network.
pub(crate) async fn read_objects(body: Bytes) -> Result<(StatusCode, Vec<u8>), ApiError> {
    match read_typed::<shoal_backups::ReadRequest>(&body)?.execute().await {
        Ok(Some(object)) => Ok((StatusCode::OK, object)),
        Ok(None) => Ok((StatusCode::NO_CONTENT, Vec::new())),
        Err(error) => Err(ApiError::new(StatusCode::BAD_GATEWAY, error.to_string())),
    }
}

async fn read_repositories(api: &Api) -> Result<BTreeMap<String, Target>, ApiError> {
    let mut repositories = BTreeMap::new();
    for target in api.backend.backup_targets().await {
        let (name, stored) = (target.settings.name, RedactedBytes::new(target.credentials));
        let repository = decrypt_target(api.backend.vault(), &name, &stored);
        repositories.insert(name, repository.map_err(ApiError::unavailable)?);
    }
    Ok(repositories)
}

async fn find_repository(api: &Api, name: &str) -> Result<Target, ApiError> {
    read_repositories(api).await?.remove(name).ok_or_else(|| {
        ApiError::new(
            StatusCode::NOT_FOUND,
            format!("there is no backup target {name:?}: `shoal backup target ls` lists them"),
        )
    })
}

/// Says whether the backups to a target are waiting for a lock.
pub(crate) async fn lock(api: Api, Path(name): Path<String>) -> ChangeResult {
    let target = find_repository(&api, &name).await?;
    let lock = Box::pin(Repository::describe_lock(&target)).await;
    let lock = lock.map_err(|error| ApiError::new(StatusCode::BAD_GATEWAY, error.to_string()))?;
    Ok(Json(v1::Warnings { warnings: Vec::from_iter(lock) }))
}

async fn read_identity(api: &Api) -> Result<Identity, ApiError> {
    let state = api.backend.as_admin()?.cluster_state().await;
    Ok(identity_of(&state.ok_or_else(|| ApiError::unavailable("this node is stopping"))?))
}

async fn check_unused(api: &Api, name: &str, target: &Target) -> Result<(), ApiError> {
    let mut others = read_repositories(api).await?;
    others.remove(name);
    for (other, used) in others {
        // A target that has failed must not prevent its replacement, and the caller tests the new one.
        if is_same(&used.location, &target.location)
            || Box::pin(Repository::is_shared(target, &used)).await.unwrap_or(false)
        {
            return Err(ApiError::conflict(format!(
                "backup target {other} already uses {}, and each would delete the other's backups: choose another path",
                target.location
            )));
        }
    }
    Ok(())
}

/// Keeps a restore drill from writing to the target of the cluster that is still running.
async fn check_no_other_writer(
    api: &Api,
    identity: &Identity,
    listing: &Listing,
) -> Result<(), ApiError> {
    let restored = api.backend.lineage().await.restored;
    match listing.find_other_writer(&identity.restores, restored) {
        Some(backup) => Err(ApiError::conflict(format!(
            "another cluster, {}, is using this target: its latest backup is from {}. Nothing was changed. A restore drill needs no backups. If that cluster has been shut down for good, add --force",
            backup.cluster(),
            with_seconds(backup.taken)
        ))),
        None => Ok(()),
    }
}

/// The backups of a half-restored cluster would become the latest ones on the target.
async fn check_restore_finished(api: &Api) -> Result<(), ApiError> {
    let Some(record) = api.backend.operation(v1::CLUSTER_RESTORE.to_owned()).await else {
        return Ok(());
    };
    let operation = record.operation;
    Err(ApiError::conflict(format!(
        "{} has not finished, so this cluster may lack data. Nothing was changed. {}. If you have dealt with it otherwise, run `shoal status --dismiss {}`",
        operation.description, operation.remedy, operation.name
    )))
}

pub(crate) async fn add(
    api: Api,
    Query(options): Query<TakeoverOptions>,
    body: Bytes,
) -> ChangeResult {
    let v1::NewBackupTarget::<Target> { settings, repository } = read_typed(&body)?;
    settings.check().map_err(ApiError::bad_request)?;
    api.log.iter().for_each(|log| log.set_subject(&settings.name));
    // A refused target must not leave a repository behind.
    api.command(Command::BackupTarget(TargetChange::Validate(settings.clone()))).await?;
    let mode = if repository.location.is_append_only() { " (append-only)" } else { "" };
    let location = format!("{}{mode}", repository.location);
    check_unused(&api, &settings.name, &repository).await?;
    let identity = read_identity(&api).await?;
    let opening = async {
        let created = Repository::create(&repository, &identity).await?;
        created.list().await.map(|listing| (listing, created.versioning_warning()))
    };
    let (listing, versioning) = Box::pin(opening).await.map_err(|error| {
        // The client prints a new key unless the request is refused.
        let keeps_key = matches!(error, Error::AfterCreation(_));
        let status = if keeps_key { StatusCode::BAD_GATEWAY } else { StatusCode::BAD_REQUEST };
        ApiError::new(status, format!("the target was not added: {error}"))
    })?;
    if !listing.backups.is_empty() {
        check_restore_finished(&api).await?;
    }
    if !options.force {
        check_no_other_writer(&api, &identity, &listing).await?;
    }
    let continuation = (!listing.backups.is_empty()).then(|| {
        format!(
            "the target already has {} backups, and its history is not shortened until you run `shoal backup prune {}`. It now has the schedule {:?} and keeps {}",
            listing.backups.len(),
            settings.name,
            settings.schedule,
            settings.keep
        )
    });

    let credentials = encrypt_target(api.backend.vault(), &settings.name, &repository)
        .map_err(ApiError::unavailable)?;
    let mut response = change(&api, TargetChange::Add { settings, location, credentials }).await?;
    response.warnings.extend(continuation);
    response.warnings.extend(versioning);
    if repository.location.directory().is_some() && api.backend.members().await.len() > 1 {
        response.warnings.push(format!(
            "only this host was tested: every host needs the same share at {}",
            repository.location
        ));
    }
    Ok(response)
}

pub(crate) async fn update(api: Api, Path(name): Path<String>, body: Bytes) -> ChangeResult {
    let v1::BackupTargetUpdate::<S3Update> { settings, s3 } = read_typed(&body)?;
    let credentials = match s3 {
        Some(s3) => Some(Box::pin(test_access(&api, &name, s3)).await?),
        None => None,
    };
    change(&api, TargetChange::Update { name, settings, credentials }).await
}

/// Returns the new credentials, once they have been shown to reach the target's existing repository.
async fn test_access(api: &Api, name: &str, update: S3Update) -> Result<RedactedBytes, ApiError> {
    let Target { location, key } = find_repository(api, name).await?;
    let Some(location) = update.apply_to(location) else {
        let text = format!("backup target {name} is not a bucket, so it takes no S3 options");
        return Err(ApiError::bad_request(text));
    };
    let target = Target { location, key };
    check_unused(api, name, &target).await?;
    let refuse = |error| ApiError::bad_request(format!("the target was not changed: {error}"));
    // `create` alone would start a new history on a wrong server.
    Repository::open(&target).await.map_err(refuse)?;
    Repository::create(&target, &read_identity(api).await?).await.map_err(refuse)?;
    encrypt_target(api.backend.vault(), name, &target).map_err(ApiError::unavailable)
}

/// Returns the backups that the current policy does not keep. If their number is confirmed, it also deletes them.
pub(crate) async fn prune(
    api: Api,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Json<Vec<v1::PrunedBackup>>, ApiError> {
    let request: v1::BackupPruning = read_typed(&body)?;
    let (target, identity) = (find_repository(&api, &name).await?, read_identity(&api).await?);
    if target.location.is_append_only() && !request.accept_size {
        return Err(ApiError::conflict(format!(
            "backup target {name} is append-only: delete its backups with `restic forget`"
        )));
    }
    let selected = select_series(&api, &name, &request).await?;
    let failed = |error| ApiError::unavailable(format!("cannot prune {name}: {error}"));
    let repository = Repository::open(&target).await.map_err(failed)?;
    let (mut plans, mut released) = (Vec::new(), Vec::new());
    for info @ SeriesInfo { series, rules, .. } in &selected {
        let stored = stored_series_name(series);
        let planning = repository.plan_pruning(&identity, stored, rules, request.accept_size);
        let mut plan = Box::pin(planning).await.map_err(failed)?;
        if !request.other_clusters {
            plan.spare_other_clusters();
        }
        released.extend(plan.released().map(|backup| describe_pruned(backup, series)));
        plans.push((info, plan));
        // The job of the cluster state prunes the ended series too, and reports their surplus as its own.
        if series == CLUSTER_SERIES {
            let current = list_volume_series(&api, &name).await;
            let planning =
                repository.plan_pruning_of_ended(&identity, &current, request.accept_size);
            for plan in Box::pin(planning).await.map_err(failed)? {
                released
                    .extend(plan.released().map(|backup| describe_pruned(backup, &backup.series)));
                plans.push((info, plan));
            }
        }
    }
    let Some(confirmed) = request.confirm else { return Ok(Json(released)) };
    if confirmed != released.len() {
        return Err(ApiError::conflict(format!(
            "the number of backups to delete is {}, not {confirmed}. Nothing was deleted",
            released.len()
        )));
    }
    for (info, plan) in plans {
        let cause = "by `shoal backup prune`";
        let record = deletion_recorder(api.backend.as_admin()?, &name, &info.subject, cause).await;
        Box::pin(plan.execute(&record)).await.map_err(failed)?;
    }
    let series = selected.into_iter().map(|info| info.series).collect();
    let pruned = TargetChange::Pruned { name, series, accepts_size: request.accept_size };
    api.command(Command::BackupTarget(pruned)).await?;
    Ok(Json(released))
}

fn describe_pruned(backup: &Manifest, series: &str) -> v1::PrunedBackup {
    v1::PrunedBackup {
        id: backup.id.to_string(),
        series: series.to_owned(),
        taken: with_seconds(backup.taken),
        bytes: backup.bytes(),
        cluster: backup.cluster().to_owned(),
    }
}

async fn list_volume_series(api: &Api, target: &str) -> Vec<VolumeSeries> {
    let mut all = api.backend.backup_series().await;
    all.retain(|info| info.target == target && !info.volumes.is_empty());
    let convert =
        |SeriesInfo { series, volumes, rules, .. }| VolumeSeries { name: series, volumes, rules };
    all.into_iter().map(convert).collect()
}

async fn select_series(
    api: &Api,
    target: &str,
    request: &v1::BackupPruning,
) -> Result<Vec<SeriesInfo>, ApiError> {
    if request.accept_size && request.series.is_none() {
        return Err(ApiError::bad_request("a new size is accepted for one series: name it"));
    }
    let mut all = api.backend.backup_series().await;
    all.retain(|info| {
        info.target == target && request.series.as_ref().is_none_or(|name| *name == info.series)
    });
    match all.first().map(|info| info.state) {
        None => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("backup target {target} has no such series: `shoal backup status` lists them"),
        )),
        Some(SeriesState::Paused) => Err(ApiError::conflict(format!(
            "backup target {target} is paused, so none of its backups is deleted"
        ))),
        Some(_) => Ok(all),
    }
}

fn is_same(one: &Location, other: &Location) -> bool {
    match (one.bucket(), other.bucket()) {
        (Some(a), Some(b)) => {
            (&a.endpoint, &a.bucket, &a.prefix) == (&b.endpoint, &b.bucket, &b.prefix)
        }
        _ if one.directory().is_some() => one.directory() == other.directory(),
        _ => one.to_string() == other.to_string(),
    }
}

pub(crate) async fn remove(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, TargetChange::Remove { name }).await
}

pub(crate) async fn pause(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, TargetChange::SetPaused { name, is_paused: true }).await
}

pub(crate) async fn resume(
    api: Api,
    Path(name): Path<String>,
    Query(options): Query<TakeoverOptions>,
) -> ChangeResult {
    check_restore_finished(&api).await?;
    if !options.force && !api.backend.lineage().await.restores.is_empty() {
        let target = find_repository(&api, &name).await?;
        let reading = async { Repository::open(&target).await?.list().await };
        let listing = Box::pin(reading).await.map_err(|error| {
            ApiError::conflict(format!(
                "cannot tell whether another cluster is using this target: {error}. To resume it regardless, add --force"
            ))
        })?;
        check_no_other_writer(&api, &read_identity(&api).await?, &listing).await?;
    }
    change(&api, TargetChange::SetPaused { name, is_paused: false }).await
}

pub(crate) async fn run(
    api: Api,
    Path(name): Path<String>,
    Query(options): Query<RunOptions>,
) -> Result<Json<v1::RequestedBackups>, ApiError> {
    let Some(stack) = options.stack else {
        let Json(v1::Warnings { warnings }) = change(&api, TargetChange::Run { name }).await?;
        return Ok(Json(v1::RequestedBackups { warnings, series: None }));
    };
    let mut all = api.backend.backup_series().await;
    all.retain(|info| {
        info.target == name && (info.stacks.contains(&stack) || info.series == CLUSTER_SERIES)
    });
    let series = Vec::from_iter(all.into_iter().map(|info| info.series));
    let request = TargetChange::RunSeries { name, series: series.clone() };
    let Json(v1::Warnings { warnings }) = change(&api, request).await?;
    Ok(Json(v1::RequestedBackups { warnings, series: Some(series) }))
}

async fn change(api: &Api, change: TargetChange) -> ChangeResult {
    Ok(Json(match api.command(Command::BackupTarget(change)).await? {
        Reply::Done { warnings } => v1::Warnings { warnings },
        _ => v1::Warnings::default(),
    }))
}
