//! Builds a project's images under tags that belong to one command, so that overlapping deploys never get each other's build,
//! and a build never takes the last tag from an image that a service needs.
//!
//! This command deletes no image. It gives each one a [`local_tag`], which the node removes once no service needs the image.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use shoal_model::images::ImageDigest;
use shoal_model::images::tags::{BUILD_REPOSITORY, local_tag};
use shoal_wire::v1::BuildHost;

use super::builder::Builder;
use super::dockerfiles::{list_bases, redirect_bases};
use super::images::{encode, familiar_image, inspect};
use super::member_engine::MemberEngine;
use super::{Project, ProjectFlags, upload};
use crate::client::docker::Image;
use crate::client::{Client, ClientError, url_encode};
use crate::exit::{Failure, Outcome};
use crate::json::{items, text};
use crate::output::note;

/// The builds of one command.
#[derive(Default)]
#[must_use = "the temporary tags stay for a day unless they are discarded"]
pub(super) struct Builds {
    pub(super) builder: Builder,
    /// By the image's name in the file.
    pub(super) images: BTreeMap<String, Build>,
    /// The hosts that have one of the file's tags, apart from the one that gets the builds.
    tagged: Vec<BuildHost>,
    /// The tags of the base images that were copied to the builder, by their names in the Dockerfiles.
    copied_bases: BTreeMap<String, String>,
}

pub(super) struct Build {
    /// Images with the same definition share it, and are built once.
    pub(super) temporary_tag: String,
    /// The name of the first service that builds the image.
    service: String,
    /// From `build.tags`.
    extra_tags: BTreeSet<String>,
    /// The id of the image that the services get. It is the running one if the build has the same content.
    pub(super) deployed: Option<ImageDigest>,
    /// The ids of the running images, which a rollback needs.
    pub(super) running: BTreeSet<ImageDigest>,
}

impl Builds {
    /// Chooses the engine, and a tag for each image that the project builds.
    pub(super) async fn plan(
        client: &Client,
        project: &Project<'_>,
        flags: &ProjectFlags,
    ) -> Result<Self, Failure> {
        let images = Self::list(project);
        if flags.no_build || images.is_empty() {
            return Ok(Self::default());
        }
        let mut builds = Self { images, ..Self::default() };
        let (tags, bases) = (builds.tags(), builds.list_outside_bases(project));
        let choice = Box::pin(Builder::choose(client, project, flags, tags, bases)).await?;
        (builds.builder, builds.tagged) = (choice.builder, choice.tagged);
        builds.copied_bases = choice.copied_bases;
        Ok(builds)
    }

    /// The base images that the project does not build itself. A build for a named platform needs those of a registry.
    fn list_outside_bases(&self, project: &Project<'_>) -> BTreeSet<String> {
        let built = project.stack.services.iter().filter(|service| service.is_built);
        let definitions = built.map(|service| definition_of(project, &service.key));
        let native = definitions
            .filter(|one| one["platform"].is_null() && one["build"]["platforms"].is_null());
        let bases = native.flat_map(|one| list_bases(&one["build"]));
        bases.filter(|image| self.temporary_tag_of(image).is_none()).collect()
    }

    fn list(project: &Project<'_>) -> BTreeMap<String, Build> {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let (mut builds, mut indexes) = (BTreeMap::new(), BTreeMap::new());
        let built = project.stack.services.iter().filter(|service| service.is_built);
        for (index, service) in built.enumerate() {
            let name = service.fields().container().image.clone();
            let definition = definition_of(project, &service.key).to_string();
            let build = builds.entry(name).or_insert_with(|| Build {
                temporary_tag: format!(
                    "{BUILD_REPOSITORY}:{time:x}-{}-{}",
                    std::process::id(),
                    indexes.entry(definition).or_insert(index)
                ),
                service: service.name.clone(),
                extra_tags: BTreeSet::new(),
                deployed: None,
                running: BTreeSet::new(),
            });
            let tags = items(&project.model["services"][&service.key]["build"]["tags"]);
            build.extra_tags.extend(tags.map(|tag| familiar_image(text(tag))));
        }
        builds
    }

    /// All tags that the file gives to its builds.
    fn tags(&self) -> Vec<String> {
        let extra = self.images.values().flat_map(|build| &build.extra_tags);
        self.images.keys().chain(extra).cloned().collect()
    }

    /// Runs the builds, each after those whose images it uses.
    pub(super) fn run(&self, project: &Project<'_>) -> Outcome {
        if self.images.is_empty() {
            return Ok(());
        }
        let cannot_write =
            |error: io::Error| Failure::failed(format!("cannot write a temporary file: {error}"));
        let directory = tempfile::tempdir().map_err(cannot_write)?;
        let mut model = json!({"name": project.stack.name});
        if let Some(secrets) = project.model.get("secrets") {
            model["secrets"] = secrets.clone();
        }
        // Each service's key and tag, and the tags that its build uses.
        let mut waiting = Vec::new();
        let mut seen = BTreeSet::new();
        let built = project.stack.services.iter().filter(|service| service.is_built);
        for (index, service) in built.enumerate() {
            let name = service.fields().container().image.clone();
            let Some(own) = self.images.get(&name) else { continue };
            let entry = &mut model["services"][&service.key];
            *entry = definition_of(project, &service.key);
            entry["image"] = json!(own.temporary_tag);
            let is_first = seen.insert(entry.to_string());
            if let Builder::Local { engine, .. } = &self.builder {
                engine.set_platform(entry);
            }
            let mut bases = BTreeSet::new();
            let redirect = |image: &str| {
                if let Some(tag) = self.copied_bases.get(image) {
                    return Some(tag.clone());
                }
                let tag = self.temporary_tag_of(image).filter(|tag| *tag != own.temporary_tag)?;
                bases.insert(tag.to_owned());
                Some(tag.to_owned())
            };
            // The number keeps `Web` and `web` apart on a file system that ignores case.
            let copy = directory.path().join(format!("{index}-{}", service.key));
            redirect_bases(&mut entry["build"], &copy, redirect).map_err(cannot_write)?;
            if is_first {
                waiting.push((service.key.as_str(), own.temporary_tag.as_str(), bases));
            }
        }
        while !waiting.is_empty() {
            let unbuilt = BTreeSet::from_iter(waiting.iter().map(|(_, tag, _)| *tag));
            let (ready, blocked): (Vec<_>, Vec<_>) = waiting
                .into_iter()
                .partition(|(_, _, bases)| bases.iter().all(|tag| !unbuilt.contains(tag.as_str())));
            if ready.is_empty() {
                let keys = Vec::from_iter(blocked.iter().map(|(key, ..)| *key));
                return Err(Failure::failed(format!(
                    "cannot build {}, because their base images form a cycle. Nothing was changed",
                    keys.join(", ")
                )));
            }
            let keys = Vec::from_iter(ready.iter().map(|(key, ..)| *key));
            project.compose.build(&self.builder, &model, &keys)?;
            waiting = blocked;
        }
        Ok(())
    }

    fn temporary_tag_of(&self, image: &str) -> Option<&str> {
        let image = familiar_image(image);
        let mut builds = self.images.iter();
        let found =
            builds.find(|(name, build)| **name == image || build.extra_tags.contains(&image));
        found.map(|(_, build)| build.temporary_tag.as_str())
    }

    /// Sends the pinned `image` to the client's current node. Returns false if this command has not uploaded it before.
    pub(super) async fn upload_again(
        &self,
        client: &Client,
        stack: &str,
        image: &str,
    ) -> Result<bool, Failure> {
        let Builder::Local { engine, .. } = &self.builder else { return Ok(false) };
        let name = image.split('@').next().unwrap_or_default();
        let Some(build) = self.images.get(name) else { return Ok(false) };
        let address = client.address();
        note(format!("{address} has not received the image {name}: uploading it again"));
        let uploaded =
            Box::pin(upload::save_and_send(client, engine, stack, name, &build.temporary_tag))
                .await?;
        if build.deployed != Some(uploaded.id) {
            return Err(Failure::failed(format!("the engine of {address} gives it another id")));
        }
        Ok(true)
    }

    /// Moves the file's tags to the images that are deployed.
    pub(super) async fn publish(&self, node: &Client) -> Outcome {
        // A deployer's tag could shadow an image of another team. The specs have the digests, and need no tag.
        if matches!(self.builder, Builder::Local { may_tag: false, .. }) {
            return Ok(());
        }
        let client = self.builder.host(node);
        for (name, build) in &self.images {
            let Some(deployed) = build.deployed else { continue };
            let failed = |error: ClientError| {
                Failure::failed(format!("cannot tag the build of {name}: {error}. Deploy again"))
            };
            for id in build.running.iter().chain([&deployed]) {
                match add_tag(client, *id, &local_tag(name, *id)).await {
                    // It was pruned since the plan was made.
                    Err(error) if error.is_not_found() && *id != deployed => {}
                    outcome => outcome.map_err(failed)?,
                }
            }
            for tag in build.extra_tags.iter().chain([name]) {
                add_tag(client, deployed, tag).await.map_err(failed)?;
            }
        }
        for host in &self.tagged {
            if let Err(failure) = Box::pin(self.remove_tags_from(node, host)).await {
                note(format!(
                    "warning: {} keeps the tags of an earlier build, which --no-build may use: {failure}",
                    host.name
                ));
            }
        }
        Ok(())
    }

    /// A node resolves a name with its own image first, so it would prefer an earlier build to that of another host.
    async fn remove_tags_from(&self, node: &Client, host: &BuildHost) -> Outcome {
        let member = if host.is_me { None } else { Some(MemberEngine::connect(node, host).await?) };
        let client = member.as_ref().map_or(node, |member| &member.client);
        for tag in self.tags() {
            let outcome = match inspect(client, &tag).await {
                // The engine would drop the registry's digest with the tag, and another stack may be pinned to it.
                Ok(found) if has_registry_digest(&found, &tag) => Ok(()),
                Ok(_) => replace_tag(client, &tag, &tag).await,
                Err(error) => Err(error),
            };
            match outcome {
                Err(error) if error.is_not_found() => {}
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// Removes the temporary tags.
    pub(super) async fn discard(self, node: &Client) {
        for (name, build) in &self.images {
            let tag = &build.temporary_tag;
            if let Builder::Local { engine, .. } = &self.builder {
                engine.keep_as_cache(tag, &build.service);
            } else if let Err(error) = replace_tag(self.builder.host(node), name, tag).await
                && !error.is_not_found()
            {
                note(format!(
                    "warning: cannot remove the tag {tag}, which expires in a day: {error}"
                ));
            }
        }
    }
}

/// The keys of a service that decide on the content of its image.
fn definition_of(project: &Project<'_>, key: &str) -> Value {
    let mut source = project.model["services"][key].as_object().cloned().unwrap_or_default();
    source.retain(|key, _| key == "build" || key == "platform");
    let mut definition = Value::Object(source);
    definition["build"]["tags"] = json!([]);
    definition
}

/// Removing an image's last tag would delete it, although an identical build may be running.
async fn replace_tag(client: &Client, name: &str, tag: &str) -> Result<(), ClientError> {
    let found = inspect(client, tag).await?;
    let id =
        id_of(&found).ok_or_else(|| ClientError::Malformed("the image has no id".to_owned()))?;
    add_tag(client, id, &local_tag(name, id)).await?;
    client.delete(&format!("/images/{}", encode(tag))).await.map(drop)
}

/// Whether an image was pulled from the repository of `tag`, or pushed there. The containerd store also lists a build's own id.
fn has_registry_digest(image: &Image, tag: &str) -> bool {
    let repository = tag.rsplit_once(':').map_or(tag, |(repository, _)| repository);
    let mut digests = image.repo_digests.iter().filter_map(|name| name.split_once('@'));
    digests.any(|(source, digest)| source == repository && digest != image.id)
}

/// Returns the id of an inspected image.
pub(super) fn id_of(image: &Image) -> Option<ImageDigest> {
    image.id.parse().ok()
}

pub(super) async fn add_tag(
    client: &Client,
    id: ImageDigest,
    name: &str,
) -> Result<(), ClientError> {
    let (repository, tag) = name.rsplit_once(':').unwrap_or((name, "latest"));
    let path = format!("/images/{id}/tag?repo={}&tag={}", url_encode(repository), url_encode(tag));
    client.post(&path, &json!({})).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_digest_from_the_tags_registry_protects_the_tag() {
        let is_protected = |digest: &str| {
            let (id, repo_digests) = ("sha256:1d".to_owned(), vec![digest.to_owned()]);
            has_registry_digest(&Image { id, repo_digests, ..Image::default() }, "r:5000/app:1")
        };
        assert!(is_protected("r:5000/app@sha256:ab"));
        assert!(!is_protected("r:5000/app@sha256:1d"));
        assert!(!is_protected("127.0.0.1:7947/images@sha256:ab"));
    }
}
