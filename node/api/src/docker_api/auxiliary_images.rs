//! Pins the images of init containers and sidecars. The docker CLI pins only the main image, because the others are in labels.
//!
//! Each deploy resolves their tags again, even with `--resolve-image changed`. If a lookup fails, the deploy warns and
//! keeps the current digest.

use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::future::join_all;
use serde_json::Value;
use shoal_core::images::registry_of;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::template_id;

use crate::docker_api::distribution;
use crate::requests::updates::set_container_label;
use crate::state::Api;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Adds digests to the image labels if the main image has one, and returns warnings. A plan has no `headers`, and so no credentials.
pub(crate) async fn pin(
    api: &Api,
    spec: &mut Value,
    current: Option<&ServiceInfo>,
    headers: Option<&HeaderMap>,
) -> Vec<String> {
    let submitted = SubmittedSpec::of(spec);
    let main = submitted.container().image.split_once('@');
    let (Some(lifecycle), Some((main, main_digest))) = (&submitted.task_template.lifecycle, main)
    else {
        return Vec::new();
    };
    // Pinning must not replace the tasks in an update that would keep them.
    if current.is_some_and(|current| template_id(&current.spec) == template_id(spec)) {
        return Vec::new();
    }
    let mut unpinned = Vec::from_iter(lifecycle.image_labels());
    unpinned.retain(|(_, image)| !image.contains('@'));
    let lookups = Vec::from_iter(
        unpinned.iter().map(|(_, image)| resolve(api, image, (main, main_digest), headers)),
    );
    let digests = join_all(lookups).await;
    let mut warnings = Vec::new();
    for ((label, image), resolved) in unpinned.iter().zip(digests) {
        let stored =
            current.and_then(|current| current.spec.fields().container().labels.get(label));
        let running = stored.and_then(|stored| stored.strip_prefix(image)?.strip_prefix('@'));
        let is_doubtful = api.doubtful_lookups.take(image);
        let problem = match (&resolved, running) {
            // The image may be private. The write that follows the plan warns if its own lookup fails.
            (None, None) if headers.is_none() => None,
            (None, None) => {
                Some("could not be resolved to a digest, so hosts may run different versions of it")
            }
            (None, Some(_)) => Some("could not be resolved, so the service keeps its digest"),
            (Some(new), Some(old)) if new != old && is_doubtful => Some(
                "was updated to a host's image, which no registry has confirmed to be the latest",
            ),
            (Some(_), _) => None,
        };
        warnings.extend(
            problem.map(|problem| format!("label {label}: {} {problem}", image.escape_debug())),
        );
        if let Some(digest) = resolved.as_deref().or(running) {
            set_container_label(spec, label, format!("{image}@{digest}"));
        }
    }
    warnings
}

async fn resolve(
    api: &Api,
    image: &str,
    (main, main_digest): (&str, &str),
    headers: Option<&HeaderMap>,
) -> Option<String> {
    if image == main {
        return Some(main_digest.to_owned());
    }
    // The request's credentials are for the main image's registry.
    let anonymous = HeaderMap::new();
    let headers = headers.filter(|_| registry_of(image) == registry_of(main)).unwrap_or(&anonymous);
    let digest =
        tokio::time::timeout(LOOKUP_TIMEOUT, distribution::digest(api, image, headers)).await;
    api.failed_lookups.take(image);
    digest.ok().flatten()
}
