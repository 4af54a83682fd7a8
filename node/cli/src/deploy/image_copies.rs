//! Brings each new image to a second host before a spec names it, so that the loss of the build host cannot stall the rollout.

use std::collections::BTreeSet;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::json;
use shoal_api::v1::ImageCopyRequest;
use shoal_model::spec::schema::SubmittedSpec;
use tokio::time::timeout;

use super::plan::Plan;
use super::release::stack_path;
use crate::client::{Client, ClientError};
use crate::escape;
use crate::output::note;

/// Most images need no copy, and get no line.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// A failure does not stop the deploy, which may be urgent: a replica whose new image is unavailable keeps its old version.
pub(super) async fn secure_all(client: &Client, plan: &Plan) {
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
        let mut copying = Box::pin(client.post_and_wait(&path, &body));
        let result = match timeout(NOTICE_DELAY, &mut copying).await {
            Ok(result) => result,
            Err(_) => {
                note(format!("copying the image {tag} to a second host"));
                copying.await
            }
        };
        match result {
            Ok(_) => {}
            // An older node takes the path for one of its engine, which only an admin may use.
            Err(ClientError::Refused {
                status: StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED | StatusCode::FORBIDDEN,
                ..
            }) => {}
            Err(error) => note(escape::line(&format!(
                "warning: the rollout may depend on the one host that has the image {tag}: {error}"
            ))),
        }
    }
}
