//! Pins each service's image to a digest, so that all hosts run the same one.
//!
//! As with `docker compose up`, a tag that is already running is not resolved again, and the host's own image comes before the
//! registry's. A deploy therefore neither upgrades a database by accident, nor runs a stranger's image of the same name.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use shoal_compose::{PullPolicy, Service, set_image};
use shoal_model::images::tags::local_tag;
use shoal_model::images::{ImageDigest, registry_of};
use shoal_model::spec::schema::SubmittedSpec;
use tokio::sync::Semaphore;

use super::builder::Builder;
use super::builds::{Build, Builds, id_of};
use super::local_engine::LocalEngine;
use super::plan::Cluster;
use super::{Project, ProjectFlags, refuse_any, registry, upload};
use crate::client::docker::{Distribution, Image, parse};
use crate::client::{Client, ClientError, Refusal, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::note;

const MAX_CONCURRENT_LOOKUPS: usize = 8;
const RESOLVE_ADVICE: &str =
    "Check the name; a private registry needs `docker login` and --with-registry-auth";
const RATE_LIMIT_ADVICE: &str = "The registry's pull limit is used up, and each lookup can count as a pull: wait, run \
    `shoal service pull` less often, or use `docker login` and --with-registry-auth";

pub(super) struct PinnedImage {
    pub(super) reference: String,
    platforms: Value,
}

impl PinnedImage {
    pub(super) fn write_to(&self, spec: &mut Value) {
        set_image(spec, &self.reference, &self.platforms);
    }

    /// Pins `tag` to an image in the node's engine.
    pub(super) async fn from_engine(
        client: &Client,
        tag: &str,
        image: &str,
    ) -> Result<Self, Failure> {
        Ok(Self::from_inspected(tag, &inspect(client, image).await?))
    }

    fn from_inspected(tag: &str, found: &Image) -> Self {
        let repository = tag.rsplit_once(':').map_or(tag, |(repository, _)| repository);
        let pulled = found
            .repo_digests
            .iter()
            .find_map(|name| name.strip_prefix(repository)?.strip_prefix('@'));
        let reference = format!("{tag}@{}", pulled.unwrap_or(&found.id));
        Self { reference, platforms: json!([platform(found.os.as_deref(), &found.architecture)]) }
    }

    /// Asks the registry, and then the hosts.
    pub(super) async fn resolve(
        client: &Client,
        tag: &str,
        with_registry_auth: bool,
    ) -> Result<Self, Failure> {
        let found = Self::look_up(client, tag, PullPolicy::Always, with_registry_auth).await;
        found.map_err(|reason| {
            let advice = choose_advice(&reason);
            Failure::failed(format!(
                "cannot resolve the image {tag}: {reason}. {advice}. Nothing was changed"
            ))
        })
    }

    /// Finds the image that Compose would run on the node's host. `local` is the result of inspecting the tag there.
    async fn choose(
        client: &Client,
        tag: &str,
        policy: PullPolicy,
        local: Option<&Image>,
        with_registry_auth: bool,
    ) -> Result<Self, String> {
        let Some(local) = local else {
            return Self::look_up(client, tag, policy, with_registry_auth).await;
        };
        let own = Self::from_inspected(tag, local);
        if policy == PullPolicy::Never || local.repo_digests.is_empty() {
            return Ok(own);
        }
        // The host has one platform of a pulled image. Without the registry's list, the service stays on hosts of that platform.
        let digest = own.reference.rsplit('@').next().unwrap_or_default();
        match Self::look_up(client, &own.reference, policy, with_registry_auth).await {
            Ok(listed) if listed.reference.ends_with(digest) => {
                Ok(Self { platforms: listed.platforms, ..own })
            }
            _ => Ok(own),
        }
    }

    async fn look_up(
        client: &Client,
        tag: &str,
        policy: PullPolicy,
        with_registry_auth: bool,
    ) -> Result<Self, String> {
        let auth = if with_registry_auth { registry::credentials(tag) } else { Ok(None) };
        let auth = auth.map_err(|failure| failure.to_string())?;
        let query = if policy == PullPolicy::Never { "?offline=1" } else { "" };
        let path = format!("/distribution/{}/json{query}", encode(tag));
        match client.send_with_registry_auth(Method::GET, &path, None, auth.as_deref()).await {
            Ok(found) => {
                let Distribution { descriptor, platforms } = parse(&found);
                let known =
                    platforms.iter().filter(|listed| listed.os.as_deref() != Some("unknown"));
                Ok(Self {
                    reference: format!("{tag}@{}", descriptor.digest),
                    platforms: known
                        .map(|listed| platform(listed.os.as_deref(), &listed.architecture))
                        .collect(),
                })
            }
            // The node runs plain processes.
            Err(ClientError::Refused { reason: Refusal::NotImplemented, .. }) => {
                Ok(Self { reference: tag.to_owned(), platforms: Value::Null })
            }
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Returns an image's name as the Docker CLI stores it: with a tag, and without the default registry.
pub(super) fn familiar_image(image: &str) -> String {
    let default_registry = registry_of("");
    let name = image.strip_prefix(&format!("{default_registry}/")).unwrap_or(image);
    let name = name.strip_prefix("library/").unwrap_or(name);
    let has_version = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_version { name.to_owned() } else { format!("{name}:latest") }
}

pub(super) fn encode(image: &str) -> String {
    url_encode(image).replace("%2F", "/").replace("%3A", ":")
}

fn platform(os: Option<&str>, architecture: &str) -> Value {
    // Hosts report variants such as armv7l, which would not match.
    json!({"Architecture": if architecture == "arm" { "" } else { architecture }, "OS": os})
}

/// Runs a lookup once for each distinct image, several at a time.
pub(super) async fn look_up_each<T>(
    images: impl IntoIterator<Item = String>,
    look_up: impl AsyncFn(&str) -> T,
) -> BTreeMap<String, T> {
    let (permits, look_up) = (&Semaphore::new(MAX_CONCURRENT_LOOKUPS), &look_up);
    let lookups = BTreeSet::from_iter(images).into_iter().map(|image| async move {
        // The semaphore is never closed.
        let _permit = permits.acquire().await;
        let found = look_up(&image).await;
        (image, found)
    });
    join_all(lookups).await.into_iter().collect()
}

pub(super) fn image_of(service: &Service) -> String {
    service.fields().container().image.clone()
}

pub(super) async fn inspect(client: &Client, image: &str) -> Result<Image, ClientError> {
    client.read(&format!("/images/{}/json", encode(image))).await
}

/// Pins the image of every service, once the `builds` have run. The file's tags do not move.
pub(super) async fn pin_all(
    client: &Client,
    project: &mut Project<'_>,
    flags: &ProjectFlags,
    builds: &mut Builds,
) -> Outcome {
    let tags = Vec::from_iter(project.stack.services.iter().map(image_of));
    let built = project.stack.services.iter().filter(|service| service.is_built);
    let built = BTreeSet::from_iter(built.map(image_of));
    let is_inspected = |tag: &&String| flags.no_build || !built.contains(*tag);
    let inspected = tags.iter().filter(is_inspected).cloned();
    let local = look_up_each(inspected, async |tag: &str| find_local(client, tag).await).await;
    let mut unresolved = Vec::new();
    for (service, tag) in project.stack.services.iter_mut().zip(&tags) {
        let stored = project.cluster.spec_of(&service.name);
        let is_refreshed = flags.pull || service.pull_policy == PullPolicy::Always;
        if !is_refreshed {
            service.keep_auxiliary_images(stored);
        }
        // A worker often has no `build`, and names the image that another service builds.
        service.is_built = built.contains(tag);
        if service.is_built && !flags.no_build {
            continue;
        }
        let found = local.get(tag).and_then(|found| found.as_ref().ok()?.as_ref());
        let is_resolved_again = match service.pull_policy {
            // The host's tag is the only source of a new version.
            PullPolicy::Never if let Some(found) = found => {
                !is_pinned_to(&SubmittedSpec::of(stored).container().image, found)
            }
            _ => is_refreshed || service.is_built,
        };
        if tag.contains('@') {
            service.keep_image(stored);
        } else if is_resolved_again || !keep_running_image(service, &project.cluster) {
            let policy = match service.pull_policy {
                // `--no-build` is for images that are built elsewhere, so the host's may be long outdated.
                PullPolicy::IfMissing if flags.pull || service.is_built => PullPolicy::Always,
                policy => policy,
            };
            unresolved.push(Unresolved { service, tag, policy });
        }
    }
    resolve_all(client, unresolved, &local, flags.with_registry_auth).await?;
    for (tag, build) in &mut builds.images {
        match &builds.builder {
            Builder::Local { engine, .. } => {
                pin_upload(client, engine, project, tag, build).await?
            }
            builder => pin_build(client, builder, project, tag, build).await?,
        }
    }
    for (service, tag) in project.stack.services.iter().zip(&tags) {
        if let Some(Ok(Some(local))) = local.get(tag) {
            compare_with_local_image(service, tag, local);
        }
    }
    Ok(())
}

/// A new service gets the version of its tag that the stack already runs. Returns whether there is one.
fn keep_running_image(service: &mut Service, cluster: &Cluster) -> bool {
    let own = cluster.spec_of(&service.name);
    let mut others = cluster.services.values().map(|other| &other.spec);
    service.keep_image(own)
        || service.pull_policy == PullPolicy::IfMissing
            && service.fields().task_template.placement.platforms.is_empty()
            && others.any(|other| service.keep_image(other))
}

/// The images of the node's host, by tag.
type LocalImages = BTreeMap<String, Result<Option<Image>, String>>;

/// A deployer may not inspect images, and a node that runs plain processes has none.
pub(super) async fn find_local(client: &Client, tag: &str) -> Result<Option<Image>, String> {
    match inspect(client, tag).await {
        Ok(found) => Ok(Some(found)),
        Err(ClientError::Refused {
            reason: Refusal::NotFound | Refusal::Forbidden | Refusal::NotImplemented,
            ..
        }) => Ok(None),
        Err(error) => Err(format!("it is unknown whether the node's host has it: {error}")),
    }
}

struct Unresolved<'a> {
    service: &'a mut Service,
    tag: &'a String,
    policy: PullPolicy,
}

/// Compose does not use an image that is for another platform than the service names.
fn has_platform_of(service: &Service, image: &Image) -> bool {
    let spec = service.fields();
    let wanted = spec.task_template.placement.platforms.first();
    wanted.is_none_or(|wanted| wanted.architecture == image.architecture)
}

async fn resolve_all(
    client: &Client,
    services: Vec<Unresolved<'_>>,
    local: &LocalImages,
    with_registry_auth: bool,
) -> Outcome {
    let mut by_source: BTreeMap<(PullPolicy, bool), Vec<Unresolved<'_>>> = BTreeMap::new();
    for next in services {
        let is_usable = next.policy != PullPolicy::Always
            && !matches!(local.get(next.tag), Some(Ok(Some(image))) if !has_platform_of(next.service, image));
        by_source.entry((next.policy, is_usable)).or_default().push(next);
    }
    let mut errors = Vec::new();
    for ((policy, may_use_local), services) in by_source {
        let look_up = async |tag: &str| {
            let found = match local.get(tag) {
                Some(found) if may_use_local => found.as_ref().map_err(String::clone)?.as_ref(),
                _ => None,
            };
            PinnedImage::choose(client, tag, policy, found, with_registry_auth).await
        };
        let tags = Vec::from_iter(services.iter().map(|next| next.tag.clone()));
        let resolved = look_up_each(tags, look_up).await;
        for Unresolved { service, tag, .. } in services {
            if let Some(Ok(image)) = resolved.get(tag) {
                image.write_to(&mut service.spec);
            }
        }
        errors.extend(resolved.iter().filter_map(|(tag, found)| {
            found.as_ref().err().map(|reason| format!("cannot resolve the image {tag}: {reason}"))
        }));
    }

    let advice = choose_advice(&errors.concat());
    refuse_any(&format!("some images were not found. {advice}"), &errors)
}

/// The engine passes on the registry's error code or its HTTP status.
fn choose_advice(reason: &str) -> &'static str {
    let is_limited =
        ["toomanyrequests", "Too Many Requests"].iter().any(|text| reason.contains(text));
    if is_limited { RATE_LIMIT_ADVICE } else { RESOLVE_ADVICE }
}

/// Uploads the build of `tag`, and pins the services that name it. The node gives the same content the same id again.
async fn pin_upload(
    client: &Client,
    engine: &LocalEngine,
    project: &mut Project<'_>,
    tag: &str,
    build: &mut Build,
) -> Outcome {
    let uploaded =
        upload::run(client, engine, &project.stack.name, tag, &build.temporary_tag).await?;
    let image = PinnedImage {
        reference: format!("{tag}@{}", uploaded.id),
        platforms: json!([platform(Some(&uploaded.os), &uploaded.architecture)]),
    };
    for service in project.stack.services.iter_mut().filter(|service| image_of(service) == tag) {
        image.write_to(&mut service.spec);
    }
    build.deployed = Some(uploaded.id);
    Ok(())
}

/// Pins the services that name `tag` to its build, unless they already run the same content.
async fn pin_build(
    node: &Client,
    builder: &Builder,
    project: &mut Project<'_>,
    tag: &str,
    build: &mut Build,
) -> Outcome {
    let client = builder.host(node);
    let new = inspect(client, &build.temporary_tag).await?;
    // For each running image, its id on the build host, and whether it has the content of the build.
    let mut inspected: BTreeMap<String, (Option<ImageDigest>, bool)> = BTreeMap::new();
    for service in project.stack.services.iter_mut().filter(|service| image_of(service) == tag) {
        let stored = project.cluster.spec_of(&service.name);
        let reference = SubmittedSpec::of(stored).container().image.clone();
        if !inspected.contains_key(&reference) {
            let mut found = inspect_pinned(client, &reference).await;
            let id = found.as_ref().and_then(id_of);
            // A host that builds for the first time may never have run the service.
            if found.is_none() && matches!(builder, Builder::Member(_)) {
                found = inspect_pinned(node, &reference).await;
            }
            let is_same = found.is_some_and(|found| content_of(&found) == content_of(&new));
            inspected.insert(reference.clone(), (id, is_same));
        }
        let (running, is_same) = inspected[&reference];
        // An image of another name is not a build of this file, so it may be the user's.
        if reference.split('@').next() == Some(tag) {
            build.running.extend(running);
        }
        if is_same && service.keep_image(stored) {
            build.deployed = build.deployed.or(running).or(id_of(&new));
        } else {
            PinnedImage::from_inspected(tag, &new).write_to(&mut service.spec);
            build.deployed = id_of(&new);
        }
    }
    Ok(())
}

/// Inspects a pinned image, which has another id if it came from a host with another image store.
pub(super) async fn inspect_pinned(client: &Client, reference: &str) -> Option<Image> {
    let digest = ImageDigest::pinned(reference)?;
    match inspect(client, &digest.to_string()).await {
        Ok(found) => Some(found),
        Err(_) => inspect(client, &local_tag(reference, digest)).await.ok(),
    }
}

/// An inspected image without its date and without Compose's labels, which include its version.
fn content_of(image: &Image) -> (&Value, Value) {
    let mut config = image.config.clone();
    // The classic builder records the parent image.
    config["Image"] = Value::Null;
    if let Value::Object(labels) = &mut config["Labels"] {
        labels.retain(|name, _| !name.starts_with("com.docker.compose."));
    }
    (&image.root_fs, config)
}

pub(super) fn is_pinned_to(reference: &str, image: &Image) -> bool {
    reference.split_once('@').is_some_and(|(_, digest)| {
        image.repo_digests.iter().chain([&image.id]).any(|known| known.ends_with(digest))
    })
}

fn compare_with_local_image(service: &Service, tag: &str, local: &Image) {
    let fields = service.fields();
    let (name, image) = (&fields.name, &fields.container().image);
    if !service.is_built && image.contains('@') && !is_pinned_to(image, local) {
        note(format!(
            "{name} uses another version of {tag} than the node's host has; `pull_policy: never` selects the host's, and `shoal service pull {name}` the registry's latest"
        ));
    }
}

/// Keeps the running images, without a build or a lookup.
pub(super) fn keep_all(project: &mut Project<'_>) {
    for service in &mut project.stack.services {
        let stored = project.cluster.spec_of(&service.name);
        service.keep_image(stored);
        service.keep_auxiliary_images(stored);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pull_limit_is_not_blamed_on_the_name() {
        assert_eq!(choose_advice("toomanyrequests: rate limit reached"), RATE_LIMIT_ADVICE);
        assert_eq!(choose_advice("manifest unknown"), RESOLVE_ADVICE);
    }
}
