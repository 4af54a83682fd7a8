//! `/shoal/v1/notifications`: targets and silences. Only admins use them, because a target makes the nodes send requests.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use membership::time::Millis;
use shoal_model::io::command::Command;
use shoal_model::io::notifications::NotificationChange;
use shoal_model::rfc3339::with_seconds;
use shoal_notifications::Message;
use shoal_secrets::vault::notification_target_name;
use shoal_system::clock::wall_now;

use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;
use crate::webhook::{self, Endpoint};

type ChangeResult = Result<StatusCode, ApiError>;

pub(crate) async fn list(api: Api) -> Json<v1::Notifications> {
    let (targets, silences) =
        tokio::join!(api.backend.notification_targets(), api.backend.silences());
    let targets = targets.into_iter().map(|(target, log)| v1::NotificationTarget {
        format: target.settings.format.name().to_owned(),
        settings: target.settings,
        origin: target.origin,
        deploys: target.deploys_since.is_some(),
        paused: target.is_paused,
        last_message: log.entries.iter().map(|entry| entry.at).max().map(with_seconds),
        error: log.failure.map(|failure| format!("on {}: {}", failure.host, failure.error)),
    });
    let silences = silences.into_iter().map(|silence| v1::Silence {
        subject: silence.subject,
        until: with_seconds(silence.until),
    });
    Json(v1::Notifications { targets: targets.collect(), silences: silences.collect() })
}

pub(crate) async fn add(api: Api, body: Bytes) -> ChangeResult {
    let v1::NewNotificationTarget { settings, url, deploys } = read_typed(&body)?;
    settings.check().map_err(ApiError::bad_request)?;
    api.log.iter().for_each(|log| log.set_subject(&settings.name));
    let origin = Endpoint::parse(&url, settings.format).map_err(ApiError::bad_request)?.origin;
    let url =
        api.backend.vault().encrypt(&notification_target_name(&settings.name), url.as_bytes());
    let url = url.map_err(|error| ApiError::unavailable(error.to_string()))?;
    change(&api, NotificationChange::Add { settings, origin, url, deploys }).await
}

/// The receiver's refusal is no error of this request, which keeps its response out of the audit log.
pub(crate) async fn test(
    api: Api,
    Path(name): Path<String>,
) -> Result<Json<v1::NotificationTest>, ApiError> {
    let mut targets = api.backend.notification_targets().await.into_iter();
    let Some((target, _)) = targets.find(|(target, _)| target.settings.name == name) else {
        return Err(ApiError::not_found("notification target", &name));
    };
    api.begin_change().await?;
    let message = Message {
        id: format!("{:016x}", rand::random::<u64>()),
        cluster: api.backend.cluster().await.id,
        sender: api.backend.status().await.name,
        time: wall_now(),
        is_test: true,
        ..Message::default()
    };
    let content = target.settings.heartbeat_secs.is_none().then_some(&message);
    let failure = webhook::send(api.backend.vault(), &target, content).await.err();
    let error = failure.map(|failure| match failure.response.as_str() {
        "" => failure.error.reason,
        response => format!("{}: {response}", failure.error.reason),
    });
    Ok(Json(v1::NotificationTest { sender: message.sender, error }))
}

pub(crate) async fn remove(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, NotificationChange::Remove { name }).await
}

pub(crate) async fn pause(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, NotificationChange::SetPaused { name, is_paused: true }).await
}

pub(crate) async fn resume(api: Api, Path(name): Path<String>) -> ChangeResult {
    change(&api, NotificationChange::SetPaused { name, is_paused: false }).await
}

pub(crate) async fn silence(api: Api, Path(subject): Path<String>, body: Bytes) -> ChangeResult {
    let v1::NewSilence { seconds } = read_typed(&body)?;
    change(&api, NotificationChange::Silence { subject, duration: Millis::from_secs(seconds) })
        .await
}

pub(crate) async fn unsilence(api: Api, Path(subject): Path<String>) -> ChangeResult {
    change(&api, NotificationChange::Unsilence { subject }).await
}

async fn change(api: &Api, change: NotificationChange) -> ChangeResult {
    api.command(Command::Notification(change)).await?;
    Ok(StatusCode::NO_CONTENT)
}
