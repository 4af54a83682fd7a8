//! Keeps a stopped service from starting while `shoal run` runs the service's own program on its data.

use serde_json::Value;

use crate::error::ApiError;
use crate::state::Api;

/// Internal label: Marks a job of `shoal run` that runs the program of a stopped service on that service's data.
const LABEL: &str = "io.shoal.run.exclusive";

pub(crate) fn mark_exclusive(job: &mut Value) {
    job["Labels"][LABEL] = "true".into();
}

/// Fails while the service has such a container.
pub(crate) async fn check_free(api: &Api, service: &str) -> Result<(), ApiError> {
    let running = api.node.one_offs().await.into_iter().find(|job| {
        let spec = job.spec.fields();
        spec.one_off_origin() == Some(service) && spec.label(LABEL).is_some()
    });
    let Some(job) = running else { return Ok(()) };
    Err(ApiError::conflict(format!(
        "a one-off container of {service} runs its command on its data, which a second instance could corrupt. Wait for it, or end it with `shoal service rm {}`",
        job.name
    )))
}
