//! `/shoal/v1/backup-targets` and `/backup-series`: the configuration and the state of scheduled backups.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use shoal_backups::{Location, Repository, Target};
use shoal_core::backups::BackupTarget;
use shoal_model::io::backups::{SeriesInfo, TargetChange};
use shoal_model::io::command::{Command, Reply};
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::files::RedactedBytes;

use crate::backup_repository::{decrypt_target, encrypt_target, identity_of};
use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

type ChangeResult = Result<Json<v1::Warnings>, ApiError>;

pub(crate) async fn list(api: Api) -> Json<Vec<v1::BackupTarget>> {
    let show = |target: BackupTarget| v1::BackupTarget {
        settings: target.settings,
        location: target.location,
        paused: target.is_paused,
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
        problem: info.problem,
    };
    Json(api.backend.backup_series().await.into_iter().map(show).collect())
}

/// The commands that list, verify and restore backups read the targets themselves.
pub(crate) async fn credentials(api: Api) -> Result<Json<BTreeMap<String, Target>>, ApiError> {
    Ok(Json(read_repositories(&api).await?))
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

pub(crate) async fn add(api: Api, body: Bytes) -> ChangeResult {
    let v1::NewBackupTarget { settings, repository } = read_typed(&body)?;
    settings.check().map_err(ApiError::bad_request)?;
    api.log.iter().for_each(|log| log.set_subject(&settings.name));
    // A refused target must not leave a repository behind.
    api.command(Command::BackupTarget(TargetChange::Validate(settings.clone()))).await?;
    let location = repository.location.to_string();
    let others = read_repositories(&api).await?;
    if let Some((other, _)) =
        others.iter().find(|(_, other)| is_same(&other.location, &repository.location))
    {
        return Err(ApiError::conflict(format!(
            "backup target {other} already uses {location}, and each would delete the other's backups: choose another path"
        )));
    }
    let state = api.backend.as_admin()?.cluster_state().await;
    let identity =
        identity_of(&state.ok_or_else(|| ApiError::unavailable("this node is stopping"))?);
    let created = Box::pin(Repository::create(&repository, &identity)).await;
    created.map_err(|error| ApiError::bad_request(format!("the target was not added: {error}")))?;

    let credentials = encrypt_target(api.backend.vault(), &settings.name, &repository)
        .map_err(ApiError::unavailable)?;
    let mut response = change(&api, TargetChange::Add { settings, location, credentials }).await?;
    if matches!(repository.location, Location::Directory(_))
        && api.backend.members().await.len() > 1
    {
        response.warnings.push(format!(
            "only this host was tested: every host needs the same share at {}",
            repository.location
        ));
    }
    Ok(response)
}

fn is_same(one: &Location, other: &Location) -> bool {
    match (one, other) {
        (Location::S3(a), Location::S3(b)) => {
            (&a.endpoint, &a.bucket, &a.prefix) == (&b.endpoint, &b.bucket, &b.prefix)
        }
        _ => one == other,
    }
}

pub(crate) async fn remove(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, TargetChange::Remove { name }).await
}

pub(crate) async fn pause(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, TargetChange::SetPaused { name, is_paused: true }).await
}

pub(crate) async fn resume(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, TargetChange::SetPaused { name, is_paused: false }).await
}

pub(crate) async fn run(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, TargetChange::Run { name }).await
}

async fn change(api: &Api, change: TargetChange) -> ChangeResult {
    Ok(Json(match api.command(Command::BackupTarget(change)).await? {
        Reply::Done { warnings } => v1::Warnings { warnings },
        _ => v1::Warnings::default(),
    }))
}
