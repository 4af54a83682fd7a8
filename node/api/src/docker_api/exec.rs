//! Starts an exec between two freezes. The engine refuses an exec in a container that replication or an export has frozen,
//! so a backup job that runs a dump tool would fail at random.

use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use shoal_system::task::spawn_task;
use tokio::time::{sleep, timeout};

use crate::docker_api::passthrough;
use crate::state::Api;

/// How long one exec may postpone a freeze.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn start(api: Api, id: String, request: Request) -> Response {
    if let Some(admin) = api.backend.volume_admin()
        && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        && let Some(postponed) = admin.freezer.postpone().await
    {
        // The engine responds before it starts the process.
        let api = api.clone();
        spawn_task(async move {
            let _ = timeout(MAX_POSTPONEMENT, wait_for_start(&api, &id)).await;
            drop(postponed);
        });
    }
    passthrough::forward_or_refuse(api, request).await
}

/// Returns once the exec has a process, has failed, or cannot be inspected.
async fn wait_for_start(api: &Api, id: &str) {
    while let Ok(Some(exec)) = api.engine.find(&format!("/exec/{id}/json")).await
        && exec["Pid"] == 0
        && exec["ExitCode"].is_null()
    {
        sleep(POLL_INTERVAL).await;
    }
}
