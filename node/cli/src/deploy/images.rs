//! Pins each service's image to a digest, so that all hosts run the same one.
//!
//! As with `docker compose up`, a tag that is already running is not resolved again. A deploy therefore does not upgrade a
//! database by accident.

use std::collections::BTreeMap;

use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use shoal_compose::{Service, set_image};
use shoal_core::images::registry_of;
use shoal_model::spec::schema::SubmittedSpec;

use super::{Project, ProjectFlags, registry};
use crate::client::{Client, ClientError, url_encode};
use crate::exit::{Failure, Outcome};
use crate::json::{items, text};
use crate::output::note;

/// Its tags stay, because removing the last tag of an image deletes it even if a rollback needs it.
const PREVIEW_REPOSITORY: &str = "shoal.invalid/diff";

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
        let found = client.get(&format!("/images/{}/json", encode(image))).await?;
        let repository = tag.rsplit_once(':').map_or(tag, |(repository, _)| repository);
        let pulled = items(&found["RepoDigests"])
            .find_map(|name| text(name).strip_prefix(repository)?.strip_prefix('@'));
        let reference = format!("{tag}@{}", pulled.unwrap_or(text(&found["Id"])));
        Ok(Self { reference, platforms: json!([platform(&found["Os"], &found["Architecture"])]) })
    }

    /// Asks the registry, and then the hosts.
    pub(super) async fn resolve(
        client: &Client,
        tag: &str,
        with_registry_auth: bool,
    ) -> Result<Self, Failure> {
        let auth = if with_registry_auth { registry::credentials(tag)? } else { None };
        let path = format!("/distribution/{}/json", encode(tag));
        match client.send_with_registry_auth(Method::GET, &path, None, auth.as_deref()).await {
            Ok(found) => {
                let known = items(&found["Platforms"]).filter(|listed| listed["os"] != "unknown");
                Ok(Self {
                    reference: format!("{tag}@{}", text(&found["Descriptor"]["digest"])),
                    platforms: known
                        .map(|listed| platform(&listed["os"], &listed["architecture"]))
                        .collect(),
                })
            }
            // The node runs plain processes.
            Err(ClientError::Refused { status: StatusCode::NOT_IMPLEMENTED, .. }) => {
                Ok(Self { reference: tag.to_owned(), platforms: Value::Null })
            }
            Err(error) => Err(Failure::failed(format!(
                "cannot resolve the image {tag}: {error}. Check the name; a private registry needs `docker login` and --with-registry-auth. Nothing was changed"
            ))),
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

fn encode(image: &str) -> String {
    url_encode(image).replace("%2F", "/").replace("%3A", ":")
}

fn platform(os: &Value, architecture: &Value) -> Value {
    // Hosts report variants such as armv7l, which would not match.
    json!({"Architecture": if architecture == "arm" { "" } else { text(architecture) }, "OS": os})
}

/// The tags that a build sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BuildTags {
    FromFile,
    /// Tags that no service follows, so that the build cannot be rolled out by accident.
    Preview,
}

/// Builds the project's images. Returns the name of each in the node's engine, by its tag in the file.
fn build(
    project: &Project<'_>,
    flags: &ProjectFlags,
    tags: BuildTags,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut names = BTreeMap::new();
    let mut preview = json!({"name": project.stack.name});
    for service in project.stack.services.iter().filter(|service| service.is_built) {
        let tag = service.fields().container().image.clone();
        let name = match tags {
            BuildTags::FromFile => tag.clone(),
            BuildTags::Preview => format!("{PREVIEW_REPOSITORY}:{}", service.name),
        };
        let mut source =
            project.model["services"][&service.key].as_object().cloned().unwrap_or_default();
        source.retain(|key, _| key == "build" || key == "platform");
        let entry = &mut preview["services"][&service.key];
        *entry = Value::Object(source);
        entry["image"] = json!(names.entry(tag).or_insert(name));
        entry["build"]["tags"] = json!([]);
        entry["build"]["cache_to"] = json!([]);
    }
    if let Some(secrets) = project.model.get("secrets") {
        preview["secrets"] = secrets.clone();
    }
    match tags {
        _ if flags.no_build || names.is_empty() => {}
        BuildTags::FromFile => project.compose.build()?,
        BuildTags::Preview => project.compose.build_model(&preview)?,
    }
    Ok(names)
}

pub(super) async fn pin_all(
    client: &Client,
    project: &mut Project<'_>,
    flags: &ProjectFlags,
    tags: BuildTags,
) -> Outcome {
    let builds = build(project, flags, tags)?;
    for service in &mut project.stack.services {
        let stored = project.cluster.spec_of(&service.name);
        let tag = service.fields().container().image.clone();
        let is_pinned = tag.contains('@');
        let is_refreshed = flags.pull || service.always_pulls;
        if !is_refreshed {
            service.keep_auxiliary_images(stored);
        }
        // A worker often has no `build`, and names the image that another service builds.
        service.is_built = builds.contains_key(&tag);
        if let (Some(built), false) = (builds.get(&tag), flags.no_build) {
            if !(is_same_build(client, built, stored).await && service.keep_image(stored)) {
                PinnedImage::from_engine(client, &tag, built).await?.write_to(&mut service.spec);
            }
        } else if is_pinned {
            service.keep_image(stored);
        } else if is_refreshed || service.is_built || !service.keep_image(stored) {
            PinnedImage::resolve(client, &tag, flags.with_registry_auth)
                .await?
                .write_to(&mut service.spec);
        }
        // This is only advice. A deployer may not inspect images, and the node's host need not have this one.
        if let Ok(local) = client.get(&format!("/images/{}/json", encode(&tag))).await {
            compare_with_local_image(service, &tag, &local);
        }
    }
    Ok(())
}

/// Whether a new build differs from the stored spec's image only in its date and in Compose's labels, which include its version.
async fn is_same_build(client: &Client, tag: &str, stored: &Value) -> bool {
    let read_content = async |image: &str| {
        let mut found = client.get(&format!("/images/{}/json", encode(image))).await.ok()?;
        let mut config = found["Config"].take();
        // The classic builder records the parent image.
        config["Image"] = Value::Null;
        if let Value::Object(labels) = &mut config["Labels"] {
            labels.retain(|name, _| !name.starts_with("com.docker.compose."));
        }
        Some((found["RootFS"].take(), config))
    };
    let fields = SubmittedSpec::of(stored);
    let Some((_, digest)) = fields.container().image.split_once('@') else { return false };
    let running = read_content(digest).await;
    running.is_some() && running == read_content(tag).await
}

fn compare_with_local_image(service: &Service, tag: &str, local: &Value) {
    let fields = service.fields();
    let (name, container) = (&fields.name, fields.container());
    if let Some((_, digest)) = container.image.split_once('@')
        && !service.is_built
        && !items(&local["RepoDigests"])
            .chain([&local["Id"]])
            .any(|known| text(known).ends_with(digest))
    {
        note(format!(
            "{name} uses another version of {tag} than the node's host has; `shoal service pull {name}` looks for the latest"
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
