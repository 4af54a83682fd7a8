//! Checks that Compose will run the images that have written the data, and has all that it needs. The cluster pins its images, so the tags on this host may be
//! missing or outdated.

use serde_json::{Value, json};
use shoal_compose::service_name;

use super::Destination;
use crate::client::url_encode;
use crate::deploy::down::plan::Plan;
use crate::deploy::images::{encode, familiar_image};
use crate::exit::{Failure, Outcome};
use crate::json::text;

/// The label of a service with its image as the file has named it.
const IMAGE_LABEL: &str = "com.docker.stack.image";

/// A tag that this host lacks, although it has the stack's image.
pub(super) struct MissingTag {
    id: String,
    tag: String,
}

impl Destination<'_> {
    /// Returns the key and the description of each service that Compose does not build.
    fn list_images(&self) -> impl Iterator<Item = (&String, &Value)> {
        let services = self.model["services"].as_object().into_iter().flatten();
        services.filter(|(_, service)| service["build"].is_null())
    }

    async fn find_id(&self, image: &str) -> Result<Option<String>, Failure> {
        match self.client.get(&format!("/images/{}/json", encode(image))).await {
            Ok(found) => Ok(Some(text(&found["Id"]).to_owned())),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Refuses the tags that name other images than the stack's, because an older version can damage the data.
    pub(super) async fn compare_images(&self, plan: &Plan) -> Result<Vec<MissingTag>, Failure> {
        let mut missing = Vec::new();
        for (key, service) in self.list_images() {
            let (name, tag) =
                (service_name(self.stack, key), familiar_image(text(&service["image"])));
            let Some(stored) = plan.services.iter().find(|own| own.name() == name) else {
                continue;
            };
            let spec = stored.fields();
            if spec.label(IMAGE_LABEL).map(familiar_image).as_ref() != Some(&tag)
                || tag.contains('@')
            {
                continue;
            }
            let pinned = &spec.container().image;
            let own = match (self.find_id(pinned).await?, pinned.split_once('@')) {
                // An image that no registry has is pinned by its id.
                (None, Some((_, id))) => self.find_id(id).await?,
                (found, _) => found,
            };
            match (own, self.find_id(&tag).await?) {
                (Some(id), None) => missing.push(MissingTag { id, tag }),
                (own, Some(tagged)) if own.as_ref() != Some(&tagged) => {
                    return Err(Failure::failed(format!(
                        "on this host, {tag} is not the image that {key} runs, and may be too old for its data. Pull or remove that tag, or run `docker tag {pinned} {tag}`, and try again. Nothing was changed"
                    )));
                }
                _ => {}
            }
        }
        Ok(missing)
    }

    /// Builds and pulls what `docker compose up` would, while the stack still runs.
    pub(super) async fn provide_images(&self, missing: &[MissingTag], plan: &Plan) -> Outcome {
        for MissingTag { id, tag } in missing {
            let (repository, version) = tag.rsplit_once(':').unwrap_or((tag, "latest"));
            let query = format!("repo={}&tag={}", url_encode(repository), url_encode(version));
            self.client.post(&format!("/images/{id}/tag?{query}"), &json!({})).await?;
        }
        let mut services = self.list_started(plan);
        // One service may run the image that another one builds.
        services.sort_by_key(|(_, service)| service["build"].is_null());
        for (key, service) in services {
            let default = format!("{}-{key}", self.stack);
            let image = service["image"].as_str().unwrap_or(&default);
            let is_forced = matches!(text(&service["pull_policy"]), "always" | "build");
            if !is_forced && self.find_id(image).await?.is_some() {
                continue;
            }
            let remedy =
                format!("Build, pull or load {image} on this host first. Nothing was changed");
            let action = if service["build"].is_null() { "pull" } else { "build" };
            let provided = self.compose.run_on_host(&[action, "--", key]);
            provided.map_err(|failure| failure.with_state(&remedy))?;
            // Compose skips the pull of a service with `pull_policy: never`.
            if self.find_id(image).await?.is_none() {
                return Err(Failure::failed(format!("{key} has no image. {remedy}")));
            }
        }
        Ok(())
    }
}
