//! Brings each new image to a second host before a spec names it, so that the loss of the build host cannot stall the rollout.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_release::Timeout;
use shoal_wire::v1::ImageCopyRequest;
use tokio::time::timeout;

use super::plan::Plan;
use super::release::stack_path;
use crate::client::{Client, ClientError, Refusal};
use crate::output::note;
use crate::{escape, interrupt};

/// Most images need no copy, and get no line.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// A failure does not stop the deploy, which may be urgent: a replica whose new image is unavailable keeps its old version.
pub(super) async fn secure_all(client: &Client, plan: &Plan, limit: Timeout) {
    let path = format!("{}/image-copies", stack_path(&plan.stack.name));
    let mut seen = BTreeSet::new();
    for (service, _) in plan.changed() {
        let image = service.fields().container().image.clone();
        let stored = SubmittedSpec::of(plan.cluster.spec_of(&service.name));
        // A service that is pinned to the build host causes no copy, so its request does not stand for the others.
        let pin = shoal_compose::data::pinned_host(&service.fields());
        if image == stored.container().image || !seen.insert((image.clone(), pin)) {
            continue;
        }
        let tag = image.split('@').next().unwrap_or_default();
        let body =
            json!(ImageCopyRequest { spec: service.spec.clone(), is_built: service.is_built });
        match interrupt::cancellable(request_copy(client, &path, &body, tag, limit)).await {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => note(escape::line(&format!(
                "warning: the rollout may depend on the one host that has the image {tag}: {reason}"
            ))),
            // The deploy fails at its next request.
            Err(_) => return,
        }
    }
}

/// Returns the reason if the image may still be on only one host.
async fn request_copy(
    client: &Client,
    path: &str,
    body: &Value,
    tag: &str,
    limit: Timeout,
) -> Result<(), String> {
    let mut copying = Box::pin(client.post_and_wait(path, body));
    let result = match timeout(NOTICE_DELAY, &mut copying).await {
        Ok(result) => result,
        Err(_) => {
            note(format!("copying the image {tag} to a second host"));
            match limit {
                Timeout::Total(limit) => timeout(Duration::from_millis(limit.0), copying)
                    .await
                    .map_err(|_| format!("it was not copied within {limit}"))?,
                // The node ends a transfer that makes no progress.
                Timeout::WithoutProgress(_) => copying.await,
            }
        }
    };
    match result {
        Ok(_) | Err(ClientError::Cancelled) => Ok(()),
        // The service's own request reports that.
        Err(ClientError::Refused {
            reason: Refusal::Forbidden | Refusal::ImageForbidden, ..
        }) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
