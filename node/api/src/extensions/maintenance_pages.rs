//! `/shoal/v1/stacks/{name}/maintenance`: shows and ends the maintenance page of a stack.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::maintenance_page::MaintenancePage;
use shoal_model::rfc3339;

use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

type ChangeResult = Result<Json<v1::Warnings>, ApiError>;

pub(crate) async fn show(api: Api, Path(stack): Path<String>, body: Bytes) -> ChangeResult {
    api.claim(&stack)?;
    let v1::NewMaintenancePage { message } = read_typed(&body)?;
    change(&api, Command::ShowMaintenancePage { stack, message }).await
}

pub(crate) async fn end(api: Api, Path(stack): Path<String>) -> ChangeResult {
    api.claim(&stack)?;
    change(&api, Command::EndMaintenancePage { stack }).await
}

async fn change(api: &Api, command: Command) -> ChangeResult {
    let warnings = match api.command(command).await? {
        Reply::Done { warnings } => warnings,
        _ => Vec::new(),
    };
    Ok(Json(v1::Warnings { warnings }))
}

/// The pages of the stacks that the caller may see, for the status.
pub(super) async fn list(api: &Api) -> Vec<v1::MaintenancePage> {
    let convert = |page: MaintenancePage| v1::MaintenancePage {
        stack: page.stack,
        message: page.message,
        since: rfc3339::from_wall(page.since),
    };
    api.backend.maintenance_pages().await.into_iter().map(convert).collect()
}
