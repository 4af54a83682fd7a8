//! Image operations on the local Docker engine. Existing tags are never moved, and only tags that shoal added are
//! removed.

use std::time::{Duration, Instant};

use bollard::errors::Error as BollardError;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use shoal_core::images::ImageDigest;
use shoal_engine::{DockerClient, http};
use shoal_model::spec::registry_auth::RegistryAuth;
use tokio::sync::OnceCell;

use super::LOCAL_REGISTRY;

/// How long a registry may take to say whether it has an image. The delay of the engine is added.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct ImageEngine {
    pub(super) client: DockerClient,
    /// The engine's operating system and architecture, in image platform notation.
    platform: OnceCell<(String, String)>,
}

/// Image metadata reported by the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageInfo {
    pub(super) content: ImageDigest,
    pub(super) names: Vec<String>,
    pub(super) built: String,
    pub(super) os: String,
    pub(super) architecture: String,
    pub(super) variant: String,
}

/// An image in the engine, with all its names.
#[derive(Debug)]
pub(super) struct ListedImage {
    pub(super) id: String,
    pub(super) tags: Vec<String>,
    /// References of the form `REPOSITORY@DIGEST`.
    pub(super) digests: Vec<String>,
}

impl ImageEngine {
    pub(super) fn new(client: DockerClient) -> Self {
        Self { client, platform: OnceCell::new() }
    }

    async fn request(&self, method: Method, path: &str) -> Result<(StatusCode, Value), String> {
        self.client.json(method, path, None).await
    }

    async fn request_ok(&self, method: Method, path: &str) -> Result<(), String> {
        match self.request(method, path).await? {
            (status, _) if status.is_success() => Ok(()),
            (_, body) => Err(body["message"].as_str().unwrap_or("refused").to_owned()),
        }
    }

    /// Returns the engine's operating system and architecture, unless it does not respond.
    pub(super) async fn platform(&self) -> Option<&(String, String)> {
        let query_platform = async || {
            let (_, version) = self.request(Method::GET, "/version").await.map_err(drop)?;
            let text = |key: &str| version[key].as_str().map(str::to_owned).ok_or(());
            Ok::<_, ()>((text("Os")?, text("Arch")?))
        };
        self.platform.get_or_try_init(query_platform).await.ok()
    }

    /// Returns whether the given platform is known to differ from this engine's.
    pub(super) async fn is_foreign_platform(&self, os: &str, architecture: &str) -> bool {
        let Some(own) = self.platform().await else { return false };
        let differs = |own: &str, other: &str| !other.is_empty() && other != own;
        differs(&own.0, os) || differs(&own.1, architecture)
    }

    /// Inspects the image tagged `name`, but only if it was pulled from that name's registry.
    pub(super) async fn inspect_pulled(&self, name: &str) -> Result<Option<ImageInfo>, String> {
        match inspect(&self.client, name).await? {
            Some(image) if was_pulled(&image, name) => self.inspect(name).await,
            _ => Ok(None),
        }
    }

    /// Inspects an image by name or digest. Returns `None` if the engine does not have it.
    pub(super) async fn inspect(&self, name: &str) -> Result<Option<ImageInfo>, String> {
        let Some(found) = inspect(&self.client, name).await? else { return Ok(None) };
        let Some(content) = found["Id"].as_str() else { return Ok(None) };
        let text = |key: &str| found[key].as_str().unwrap_or_default().to_owned();
        let names = found["RepoTags"].as_array().into_iter().flatten();
        Ok(Some(ImageInfo {
            content: content
                .parse()
                .map_err(|_| format!("the engine reports an invalid image ID: {content}"))?,
            names: names.filter_map(|name| Some(name.as_str()?.to_owned())).collect(),
            built: text("Created"),
            os: text("Os"),
            architecture: text("Architecture"),
            variant: text("Variant"),
        }))
    }

    /// Finds the image with digest `content`. An engine with a different image store uses a different ID for it, so
    /// this falls back to the tag that shoal added when it fetched the image.
    pub(super) async fn find(&self, content: ImageDigest) -> Result<Option<ImageInfo>, String> {
        if let Some(info) = self.inspect(&content.to_string()).await? {
            return Ok(Some(info));
        }
        let filters = json!({ "reference": [format!("{LOCAL_REGISTRY}/*:{}", content.hex())] });
        let found = self.list(&filters).await?;
        if let Some(id) = found[0]["Id"].as_str() {
            return self.inspect(id).await;
        }
        // A pulled image keeps its registry digest.
        let pulled = format!("@{content}");
        let all = self.list(&json!({})).await?;
        let named = |image: &&Value| {
            let digests = image["RepoDigests"].as_array().into_iter().flatten();
            digests.filter_map(Value::as_str).any(|digest| digest.ends_with(&pulled))
        };
        match all
            .as_array()
            .into_iter()
            .flatten()
            .find(named)
            .and_then(|image| image["Id"].as_str())
        {
            Some(id) => self.inspect(id).await,
            None => Ok(None),
        }
    }

    /// Lists all images, newest first.
    pub(super) async fn all(&self) -> Result<Vec<ListedImage>, String> {
        let found = self.list(&json!({})).await?;
        let images = found.as_array().ok_or_else(|| format!("cannot list images: {found}"))?;
        let listed = |image: &Value| {
            let lists = ["RepoTags", "RepoDigests"].map(|key| image[key].as_array());
            let names = lists.into_iter().flatten().flatten().filter_map(Value::as_str);
            let names = names.filter(|name| !name.starts_with("<none>")).map(str::to_owned);
            // The containerd store lists a pull by digest among the tags.
            let (digests, tags) = names.partition(|name| name.contains('@'));
            Some(ListedImage { id: image["Id"].as_str()?.to_owned(), tags, digests })
        };
        Ok(images.iter().filter_map(listed).collect())
    }

    /// Returns the ID of an image. Unlike [`inspect`], this does not take an error of the engine for a missing image.
    pub(super) async fn id_of(&self, name: &str) -> Result<Option<String>, String> {
        if !is_valid_name(name) {
            return Ok(None);
        }
        match self.request(Method::GET, &format!("/images/{name}/json")).await? {
            (StatusCode::OK, image) => Ok(image["Id"].as_str().map(str::to_owned)),
            (StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST, _) => Ok(None),
            (_, error) => Err(format!("cannot inspect {name}: {error}")),
        }
    }

    /// Whether any container, even a stopped one, uses this image or one that was built on it.
    pub(super) async fn has_containers(&self, id: &str) -> Result<bool, String> {
        let query = http::filters(&json!({ "ancestor": [id] }));
        match self.request(Method::GET, &format!("/containers/json?all=true&{query}")).await?.1 {
            Value::Array(containers) => Ok(!containers.is_empty()),
            error => Err(format!("cannot list containers: {error}")),
        }
    }

    async fn list(&self, filters: &Value) -> Result<Value, String> {
        let query = http::filters(filters);
        Ok(self.request(Method::GET, &format!("/images/json?{query}")).await?.1)
    }

    /// Removes a tag, and also the image if it has no other tag and no container uses it.
    pub(super) async fn remove(&self, name: &str) -> Result<(), String> {
        self.request_ok(Method::DELETE, &format!("/images/{name}")).await
    }

    pub(super) async fn tag(
        &self,
        image: ImageDigest,
        name: &str,
        tag: &str,
    ) -> Result<(), String> {
        let query = serde_urlencoded::to_string([("repo", name), ("tag", tag)]);
        let query = query.map_err(|error| error.to_string())?;
        self.request_ok(Method::POST, &format!("/images/{image}/tag?{query}")).await
    }

    /// Removes one of shoal's tags unless it is the image's last tag, since that would delete the image.
    pub(super) async fn untag(&self, name: &str) -> Result<(), String> {
        match self.inspect(name).await? {
            Some(info) if info.names.len() > 1 => {
                self.request_ok(Method::DELETE, &format!("/images/{name}?noprune=true")).await
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn push(
        &self,
        name: &str,
        tag: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(), String> {
        self.client.push(name, tag, auth).await.map_err(describe_failure)
    }

    pub(super) async fn pull(
        &self,
        name: &str,
        tag: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(), String> {
        self.client.pull(name, tag, auth).await.map_err(describe_failure)
    }
}

/// Returns the engine's raw inspect response for an image. With the containerd store it holds little more than the
/// digest if the engine skipped fetching layers that it had already unpacked.
pub async fn inspect(client: &DockerClient, name: &str) -> Result<Option<Value>, String> {
    if !is_valid_name(name) {
        return Ok(None);
    }
    let path = format!("/images/{name}/json");
    let (status, found) = client.json(Method::GET, &path, None).await?;
    Ok(status.is_success().then_some(found))
}

/// Returns whether `name` is a plausible image name that is safe to use in a URL path.
pub fn is_valid_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    !name.is_empty() && name.chars().all(plain)
}

/// Returns whether the image's registry serves it without credentials.
pub(crate) async fn is_in_registry(client: &DockerClient, name: &str) -> bool {
    let started = Instant::now();
    if !is_valid_name(name) || client.json(Method::GET, "/_ping", None).await.is_err() {
        return false;
    }
    let (path, limit) =
        (format!("/distribution/{name}/json"), LOOKUP_TIMEOUT + started.elapsed() * 2);
    let lookup = tokio::time::timeout(limit, client.json(Method::GET, &path, None));
    matches!(lookup.await, Ok(Ok((status, _))) if status.is_success())
}

/// Whether an inspected image was pulled from, or pushed to, the repository of `name`. An engine with containerd's store
/// lists every image's own id as its digest in the repository, also for a local build, so that entry proves nothing.
/// From API 1.53 it records the origin under `Identity`.
pub fn was_pulled(image: &Value, name: &str) -> bool {
    let by_digest = repo_digests(image).filter(|(_, digest)| image["Id"] != *digest);
    let pulls = image["Identity"]["Pull"].as_array().into_iter().flatten();
    let by_identity = pulls.filter_map(|pull| pull["Repository"].as_str());
    let mut sources = by_digest.map(|(source, _)| source).chain(by_identity);
    sources.any(|source| repository(source) == repository(name))
}

/// Whether the engine cannot tell if an inspected image was pulled or built, see [`was_pulled`].
pub fn has_unknown_origin(image: &Value) -> bool {
    image["Identity"]["Build"].is_null()
        && repo_digests(image).any(|(_, digest)| image["Id"] == digest)
}

/// The repository and digest of each entry of `RepoDigests`.
fn repo_digests(image: &Value) -> impl Iterator<Item = (&str, &str)> {
    let digests = image["RepoDigests"].as_array().into_iter().flatten();
    digests.filter_map(|digest| digest.as_str()?.split_once('@'))
}

/// Strips the tag and the default registry from an image name.
pub(super) fn repository(name: &str) -> &str {
    let untagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let name = untagged.map_or(name, |(name, _)| name);
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

fn describe_failure(error: BollardError) -> String {
    match error {
        BollardError::DockerResponseServerError { message, .. } => message,
        BollardError::DockerStreamError { error } => error,
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_counts_as_pulled_only_under_the_repository_that_it_came_from() {
        let image = |digest: &str| json!({ "Id": "sha256:1d", "RepoDigests": [digest] });
        assert!(was_pulled(&image("nginx@sha256:ab"), "docker.io/library/nginx:1"));
        assert!(was_pulled(&image("r:5000/app@sha256:ab"), "r:5000/app"));
        assert!(!was_pulled(&image("nginx@sha256:ab"), "web:1"));
        assert!(!was_pulled(&image("app@sha256:1d"), "app:dev"));
        assert!(!was_pulled(&json!({ "Id": "sha256:1d", "RepoDigests": [] }), "app:dev"));
    }

    #[test]
    fn the_containerd_store_knows_an_origin_only_by_its_identity() {
        let origin = |identity: Value| {
            let image = json!({ "Id": "sha256:1d", "RepoDigests": ["app@sha256:1d"], "Identity": identity });
            (was_pulled(&image, "app:1"), has_unknown_origin(&image))
        };
        assert!(origin(json!({ "Pull": [{ "Repository": "docker.io/library/app" }] })).0);
        assert_eq!(origin(json!({ "Build": [{ "Ref": "r" }] })), (false, false));
        assert_eq!(origin(Value::Null), (false, true));
        assert!(!has_unknown_origin(&json!({ "Id": "sha256:1d", "RepoDigests": [] })));
    }
}
