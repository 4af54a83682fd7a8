//! Keeps an update from silently putting a service back on an older image.
//!
//! The docker CLI resolves a tag to a digest before each update. If that fails it sends the bare tag, and each host
//! would run whichever old image it has under that tag. If it succeeds on a host with an old build, it sends that
//! build's digest. If the registry fails and the engine cannot tell a pulled image from a build, the lookup is
//! *doubtful*: it returns a local image that may be an outdated copy.
//!
//! That happens with the containerd image store before API 1.53. If the copy was built before the running image, the
//! service keeps its digest. If the build times are equal or unknown, the update proceeds with a warning, unless they
//! are unknown and the name begins with a registry's host.

use membership::time::Wall;
use serde_json::Value;
use shoal_core::images::ImageDigest;
use shoal_model::rfc3339;

use crate::engine::OPTIONAL_TIMEOUT;
use crate::failed_lookups::FailedLookups;
use crate::requests::updates::{image_of, restore_image};
use crate::state::Api;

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
    restore_image(spec, current);
    Some(format!(
        "the image was not updated: {name} could not be resolved, so the service keeps {}. Repeat the command when the registry responds, or name a digest",
        running?.1
    ))
}

/// Checks an update that gives the tag of `current` another digest. Returns the warning, see [`judge_builds`].
pub(super) async fn check_age(api: &Api, spec: &mut Value, current: &Value) -> Option<String> {
    let (old, new) = (image_of(current), image_of(spec));
    let (name, _) = new.split_once('@')?;
    let is_doubtful = api.doubtful_lookups.take(name);
    let (running, requested) = (ImageDigest::pinned(old)?, ImageDigest::pinned(new)?);
    if old.split_once('@')?.0 != name || running == requested {
        return None;
    }
    let built = async |image| {
        let search = api.backend.image_holders(image);
        // Unless the lookup was doubtful, only a warning depends on the responses of slow hosts.
        let holders = if is_doubtful {
            search.await
        } else {
            tokio::time::timeout(OPTIONAL_TIMEOUT, search).await.ok()?
        };
        let nanos = holders.into_iter().find_map(|holder| rfc3339::parse(&holder.built))?;
        u64::try_from(nanos / 1_000_000).ok().map(Wall)
    };
    let (running, requested) = tokio::join!(built(running), built(requested));
    judge_builds(spec, current, running.zip(requested), is_doubtful)
}

/// Warns of an update to an older build, and undoes it in `spec` if the lookup was doubtful. `built` has the build times
/// of the running and the requested image, if both are known.
fn judge_builds(
    spec: &mut Value,
    current: &Value,
    built: Option<(Wall, Wall)>,
    is_doubtful: bool,
) -> Option<String> {
    let name = image_of(current).split_once('@')?.0;
    match built {
        Some((running, requested)) if requested < running => {
            let [running, requested] = [running, requested].map(rfc3339::from_wall);
            let older = format!(
                "{name} resolves to an older image here (built {requested}) than the service was running (built {running})"
            );
            if !is_doubtful {
                return Some(format!("{older}. `docker service rollback` undoes this update"));
            }
            restore_image(spec, current);
            Some(format!(
                "the image was not updated: the registry lookup failed, and {older}. Repeat the command when the registry responds, or name a digest"
            ))
        }
        Some((running, requested)) if requested > running => None,
        // No host may have pulled the service's image yet. Under other names, this is how a lost build is replaced.
        None if is_doubtful && names_registry(name) => {
            restore_image(spec, current);
            Some(format!(
                "the image was not updated: the registry lookup of {name} failed, and the hosts' copy may be outdated. Repeat the command when the registry responds, or name a digest"
            ))
        }
        _ => is_doubtful.then(|| {
            format!(
                "the registry lookup of {name} failed, so the service gets a host's copy, which may be outdated. `docker service rollback` undoes this update"
            )
        }),
    }
}

fn names_registry(image: &str) -> bool {
    image.split_once('/').is_some_and(|(host, _)| host.contains(['.', ':']))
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

    #[test]
    fn a_doubtful_lookup_never_reverts_a_service_to_an_older_build() {
        let spec = |image: &str| json!({ "TaskTemplate": { "ContainerSpec": { "Image": image } } });
        let update = |requested: Option<u64>, is_doubtful| {
            let (mut new, current) = (spec("app:1@sha256:cd"), spec("app:1@sha256:ab"));
            let built = requested.map(|requested| (Wall(5), Wall(requested)));
            let warning = judge_builds(&mut new, &current, built, is_doubtful);
            (new != current, warning.is_some())
        };
        assert_eq!(update(Some(4), true), (false, true));
        assert_eq!(update(Some(4), false), (true, true));
        assert_eq!(update(Some(6), true), (true, false));
        assert_eq!([update(Some(5), true), update(None, true)], [(true, true); 2]);
        assert_eq!(update(None, false), (true, false));
        let (mut new, current) = (spec("r:5000/app@sha256:cd"), spec("r:5000/app@sha256:ab"));
        assert!(judge_builds(&mut new, &current, None, true).is_some() && new == current);
    }
}
