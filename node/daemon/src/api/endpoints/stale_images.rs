//! Keeps an update from silently putting a service back on an older image.
//!
//! The docker CLI resolves a tag to a digest before each update. If that fails it sends the bare tag, and each host
//! would run whichever old image it has under that tag. If it succeeds on a host with an old build, it sends that
//! build's digest.

use node::images::ImageDigest;
use serde_json::Value;

use crate::api::failed_lookups::FailedLookups;
use crate::api::state::ApiState;
use crate::rfc3339;

pub(crate) fn image_of(spec: &Value) -> &str {
    spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap_or_default()
}

/// Gives `spec` the digest and the platforms of `current`, if both name the same tag and its lookup has just failed. Returns the warning.
pub(super) fn keep_digest(
    failed: &FailedLookups,
    spec: &mut Value,
    current: &Value,
) -> Option<String> {
    let name = image_of(spec).to_owned();
    let running = image_of(current).split_once('@');
    if !failed.take(&name) || running?.0 != name {
        return None;
    }
    let (template, current) = (&mut spec["TaskTemplate"], &current["TaskTemplate"]);
    template["ContainerSpec"]["Image"] = current["ContainerSpec"]["Image"].clone();
    if let Some(platforms) = current.pointer("/Placement/Platforms") {
        template["Placement"]["Platforms"] = platforms.clone();
    }
    Some(format!(
        "the image was not updated: {name} could not be resolved, so the service keeps {}. Repeat the command when the registry responds, or name a digest",
        running?.1
    ))
}

/// Warns if the tag of the image `old` now resolves to an older build, `new`.
pub(super) async fn warn_if_older(api: &ApiState, old: &str, new: &str) -> Option<String> {
    let (name, _) = new.split_once('@')?;
    let (running, requested) = (ImageDigest::pinned(old)?, ImageDigest::pinned(new)?);
    if old.split_once('@')?.0 != name || running == requested {
        return None;
    }
    let built = async |image| {
        let holders = api.backend.image_holders(image).await;
        holders.into_iter().find_map(|holder| Some((rfc3339::parse(&holder.built)?, holder.built)))
    };
    let (running, requested) = tokio::join!(built(running), built(requested));
    let (running, requested) = (running?, requested?);
    (requested.0 < running.0).then(|| {
        format!(
            "{name} resolves to an older image here (built {}) than the service was running (built {}). `docker service rollback` undoes this update",
            requested.1, running.1
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_digest_is_kept_only_after_a_failed_lookup_of_the_same_tag() {
        let spec = |image: &str| json!({ "TaskTemplate": { "ContainerSpec": { "Image": image } } });
        let mut current = spec("app:1@sha256:ab");
        current["TaskTemplate"]["Placement"] = json!({ "Platforms": [{ "OS": "linux" }] });
        let failed = FailedLookups::default();
        let update = |image: &str| {
            let mut spec = spec(image);
            let warning = keep_digest(&failed, &mut spec, &current);
            (spec, warning.is_some())
        };
        failed.add("app:1");
        failed.add("app:2");
        assert_eq!(update("app:2"), (spec("app:2"), false));
        assert_eq!(update("app:1"), (current.clone(), true));
        assert_eq!(update("app:1"), (spec("app:1"), false));
    }
}
