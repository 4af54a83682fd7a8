//! `/shoal/v1/operations`: clients report the operations that they perform in several steps. Only admins may, because
//! `shoal status` shows the text as advice.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use shoal_model::io::command::Command;
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_model::io::operations::{Ending, Operation, OperationChange};
use shoal_system::clock::wall_now;

use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

type ChangeResult = Result<StatusCode, ApiError>;

pub(crate) async fn begin(api: Api, body: Bytes) -> Result<Json<v1::StartedOperation>, ApiError> {
    let v1::NewOperation { run, operation } = read_typed(&body)?;
    operation.check().map_err(ApiError::bad_request)?;
    api.log.iter().for_each(|log| log.set_subject(&operation.name));
    let name = operation.name.clone();
    api.command(Command::Operation(OperationChange::Begin { run, operation })).await?;
    let record = api.backend.operation(name).await;
    let record = record.ok_or_else(|| ApiError::unavailable("this node is stopping"))?;
    record_event(&api, &record.operation, EventKind::OperationStarted, Level::Info, "began");
    Ok(Json(v1::StartedOperation {
        is_repeat: record.is_repeat,
        stopped: record.operation.stopped,
        earlier_copies: record.operation.earlier_copies,
    }))
}

pub(crate) async fn renew(api: Api, Path(name): Path<String>, body: Bytes) -> ChangeResult {
    let v1::OperationRenewal { run } = read_typed(&body)?;
    api.command(Command::Operation(OperationChange::Renew { name, run })).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn end(api: Api, Path(name): Path<String>, body: Bytes) -> ChangeResult {
    let v1::OperationEnd { run, ending } = read_typed(&body)?;
    let (level, predicate) = match ending {
        Ending::Finished => (Level::Ok, "finished"),
        Ending::Unchanged => (Level::Warning, "failed, and left no changes"),
        Ending::Unfinished => (Level::Error, "failed, and is unfinished"),
    };
    conclude(&api, OperationChange::End { name, run, ending }, level, predicate).await
}

pub(crate) async fn dismiss(api: Api, Path(name): Path<String>) -> ChangeResult {
    conclude(&api, OperationChange::Dismiss { name }, Level::Info, "was dismissed").await
}

pub(crate) async fn dismiss_hint(api: Api) -> ChangeResult {
    api.command(Command::DismissHint).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn conclude(
    api: &Api,
    change: OperationChange,
    level: Level,
    predicate: &str,
) -> ChangeResult {
    let before = api.backend.operation(change.name().to_owned()).await;
    api.command(Command::Operation(change)).await?;
    if let Some(record) = before {
        record_event(api, &record.operation, EventKind::OperationEnded, level, predicate);
    }
    Ok(StatusCode::NO_CONTENT)
}

fn record_event(api: &Api, operation: &Operation, kind: EventKind, level: Level, predicate: &str) {
    let (now, text) = (wall_now(), format!("{} {predicate}", operation.description));
    let access = api.access();
    api.history.record(Event {
        level,
        author: Some(api.caller.name().to_owned()),
        namespace: access.namespaces.owner(&operation.subject).map(|owner| owner.name.clone()),
        ..Event::new(format!("{} {text}", now.0), now, kind, &operation.subject, &text)
    });
}
