//! Keeps a service off the hosts that cannot run its images, in a cluster with several architectures.
//!
//! A client that pins the main image also writes its platforms into the spec. This module does that for the other clients, and for
//! init containers and sidecars. In a cluster with one architecture it looks nothing up, and leaves every spec as it is.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::future::join_all;
use membership::member::MemberState;
use serde_json::Value;
use shoal_core::images::architecture::{can_run_any, go_arch};
use shoal_core::images::registry_of;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::template_id;

use crate::docker_api::distribution;
use crate::requests::updates::set_architectures;
use crate::state::Api;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets the platforms of `spec` to those that all its images support. Returns a warning if they cannot be determined.
pub(crate) async fn restrict(
    api: &Api,
    spec: &mut Value,
    current: Option<&ServiceInfo>,
    headers: &HeaderMap,
) -> Option<String> {
    let mut hosts = architectures_of_members(api).await;
    if hosts.len() < 2 {
        return None;
    }
    let submitted = SubmittedSpec::of(spec);
    let main = submitted.container().image.as_str();
    let given = architectures_of(&submitted);
    let stored = current.map(|current| architectures_of(current.spec.fields())).unwrap_or_default();
    let keeps_tasks = current.is_some_and(|old| template_id(&old.spec) == template_id(spec));
    // Scaling must not wait for a registry.
    if keeps_tasks && (given.is_empty() || given == stored) {
        write(spec, &stored);
        return None;
    }
    hosts.remove("");
    if hosts.len() < 2 {
        return None;
    }
    let keeps_image = current.is_some_and(|old| old.spec.fields().container().image == main);
    // A client that changes the image without resolving it sends back the platforms of the old one.
    let is_outdated = given == stored && !keeps_image && !main.contains('@');
    let given = if is_outdated { BTreeSet::new() } else { given };

    let mut images = BTreeSet::from_iter(submitted.task_template.images());
    if !given.is_empty() {
        images.remove(main);
    }
    let anonymous = HeaderMap::new();
    let mut lookups = Vec::new();
    for image in images.iter().copied() {
        // The request's credentials are for the main image's registry.
        let headers = if registry_of(image) == registry_of(main) { headers } else { &anonymous };
        lookups.push(look_up(api, image, headers));
    }
    let found = join_all(lookups).await;

    hosts.retain(|host| can_run_any(host, &given));
    let mut usable = hosts.clone();
    let mut warning = None;
    for (image, architectures) in images.into_iter().zip(found) {
        match architectures {
            Some(architectures) => usable.retain(|host| can_run_any(host, &architectures)),
            None if keeps_image && !stored.is_empty() => {
                usable.retain(|host| can_run_any(host, &stored));
            }
            None => {
                warning = Some(format!(
                    "cannot find out which architectures the image {} supports, so a task may be placed on a host that cannot run it. If it supports only one, add a constraint on node.platform.arch",
                    image.escape_debug()
                ));
            }
        }
    }
    if usable == hosts {
        write(spec, &given);
    } else if usable.is_empty() {
        return Some("no host has an architecture that all images of the service support".into());
    } else {
        write(spec, &usable);
    }
    warning
}

/// The set has an empty name if the architecture of a member is unknown.
async fn architectures_of_members(api: &Api) -> BTreeSet<String> {
    let mut architectures = BTreeSet::new();
    for member in api.node.members().await {
        if member.state != MemberState::Left {
            let architecture = member.profile.map(|profile| profile.arch).unwrap_or_default();
            architectures.insert(go_arch(&architecture).to_owned());
        }
    }
    architectures
}

/// The architectures to which a spec restricts its tasks.
pub(crate) fn architectures_of(spec: &SubmittedSpec) -> BTreeSet<String> {
    let platforms = spec.task_template.placement.platforms.iter();
    platforms.map(|platform| platform.architecture.clone()).collect()
}

/// Leaves the spec as it is if it has these architectures.
fn write(spec: &mut Value, architectures: &BTreeSet<String>) {
    if architectures_of(&SubmittedSpec::of(spec)) != *architectures {
        set_architectures(spec, architectures);
    }
}

/// Returns the architectures for which an image exists, or `None` if neither its registry nor a host says.
async fn look_up(api: &Api, image: &str, headers: &HeaderMap) -> Option<BTreeSet<String>> {
    let lookup = async {
        let mut found = distribution::look_up_privately(api, image, headers).await;
        let mut architectures = BTreeSet::new();
        match image.split_once('@') {
            Some((tag, digest)) => {
                // A build has no digest by which a registry or an engine would find it.
                if found.is_none() {
                    found = distribution::look_up_privately(api, tag, headers).await;
                }
                // A host's copy of a pulled image has another id, and is only one of the architectures that the registry may have.
                found = found.filter(|found| found["Descriptor"]["digest"] == digest);
            }
            // Each host runs its own image of this name, if it has one.
            None if found.is_some() => {
                for copy in api.node.peer_images(image).await {
                    architectures.insert(copy.architecture);
                }
            }
            None => {}
        }
        let found = found?;
        for platform in found["Platforms"].as_array()? {
            architectures.extend(platform["architecture"].as_str().map(str::to_owned));
        }
        Some(architectures)
    };
    tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok().flatten()
}
