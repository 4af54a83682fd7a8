//! What is asked of this host's engine about images. Its own names are never moved, and an image loses no other name than
//! those that shoal gave it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::errors::Error as BollardError;
use hyper::{Method, StatusCode};
use node::images::Content;
use node::spec::registry_auth::RegistryAuth;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::LASTING;
use crate::engine_http;
use crate::runtime::docker::pull;

/// How long a push or a pull may take.
const WORK_TIME: Duration = Duration::from_secs(15 * 60);
/// How long a registry may take to say whether it has an image.
const LOOKUP_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Engine {
    pub(super) socket: PathBuf,
    /// Its operating system and architecture, as images name them.
    platform: OnceCell<(String, String)>,
}

/// An image, as the engine tells of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Known {
    pub(super) content: Content,
    pub(super) names: Vec<String>,
    pub(super) built: String,
    pub(super) os: String,
    pub(super) architecture: String,
    pub(super) variant: String,
}

impl Engine {
    pub(super) fn new(socket: PathBuf) -> Self {
        Self { socket, platform: OnceCell::new() }
    }

    async fn ask(&self, method: Method, path: &str) -> Result<(StatusCode, Value), String> {
        engine_http::ask_json(&self.socket, method, path, None).await
    }

    async fn told(&self, method: Method, path: &str) -> Result<(), String> {
        match self.ask(method, path).await? {
            (status, _) if status.is_success() => Ok(()),
            (_, said) => Err(said["message"].as_str().unwrap_or("refused").to_owned()),
        }
    }

    /// Whether an image is known to be for another platform than this engine's.
    pub(super) async fn is_foreign(&self, os: &str, architecture: &str) -> bool {
        let ask = async || {
            let (_, version) = self.ask(Method::GET, "/version").await.map_err(drop)?;
            let text = |key: &str| version[key].as_str().map(str::to_owned).ok_or(());
            Ok::<_, ()>((text("Os")?, text("Arch")?))
        };
        let Ok(own) = self.platform.get_or_try_init(ask).await else { return false };
        let differs = |own: &str, other: &str| !other.is_empty() && other != own;
        differs(&own.0, os) || differs(&own.1, architecture)
    }

    /// The image under `name`, if it came from that name's registry.
    pub(super) async fn inspect_pulled(&self, name: &str) -> Result<Option<Known>, String> {
        match inspect(&self.socket, name).await? {
            Some(image) if was_pulled(&image, name) => self.inspect(name).await,
            _ => Ok(None),
        }
    }

    /// The image by a name or a digest; `None` where the engine has none.
    pub(super) async fn inspect(&self, name: &str) -> Result<Option<Known>, String> {
        let Some(found) = inspect(&self.socket, name).await? else { return Ok(None) };
        let Some(content) = found["Id"].as_str() else { return Ok(None) };
        let text = |key: &str| found[key].as_str().unwrap_or_default().to_owned();
        let names = found["RepoTags"].as_array().into_iter().flatten();
        Ok(Some(Known {
            content: content.parse().map_err(|_| format!("the engine calls an image {content}"))?,
            names: names.filter_map(|name| Some(name.as_str()?.to_owned())).collect(),
            built: text("Created"),
            os: text("Os"),
            architecture: text("Architecture"),
            variant: text("Variant"),
        }))
    }

    /// The image that is `content`, whatever it is called here: an engine of another kind knows it by another digest, and
    /// then by the name that it was given on its arrival.
    pub(super) async fn find(&self, content: Content) -> Result<Option<Known>, String> {
        if let Some(known) = self.inspect(&content.to_string()).await? {
            return Ok(Some(known));
        }
        let filters = json!({ "reference": [format!("{LASTING}/*:{}", content.hex())] });
        let found = self.list(&filters).await?;
        if let Some(id) = found[0]["Id"].as_str() {
            return self.inspect(id).await;
        }
        // What was pulled keeps the digest that its registry has for it.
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

    /// The names that images have because they came from members.
    pub(super) async fn names_by_members(&self) -> Result<Vec<String>, String> {
        let filters = json!({ "reference": [format!("{LASTING}/*")] });
        let found = self.list(&filters).await?;
        let names = found.as_array().into_iter().flatten();
        let names = names.filter_map(|image| image["RepoTags"].as_array()).flatten();
        let names = names.filter_map(|name| name.as_str()).map(str::to_owned);
        Ok(names.filter(|name| name.starts_with(LASTING)).collect())
    }

    async fn list(&self, filters: &Value) -> Result<Value, String> {
        let query = serde_urlencoded::to_string([("filters", filters.to_string())]);
        let query = query.map_err(|error| error.to_string())?;
        Ok(self.ask(Method::GET, &format!("/images/json?{query}")).await?.1)
    }

    /// Removes a name, and the image if it has no other and no container uses it.
    pub(super) async fn remove(&self, name: &str) -> Result<(), String> {
        self.told(Method::DELETE, &format!("/images/{name}")).await
    }

    pub(super) async fn tag(&self, image: Content, name: &str, tag: &str) -> Result<(), String> {
        let query = serde_urlencoded::to_string([("repo", name), ("tag", tag)]);
        let query = query.map_err(|error| error.to_string())?;
        self.told(Method::POST, &format!("/images/{image}/tag?{query}")).await
    }

    /// Takes a name of shoal's away from an image that has others. The last name stays: with it the image would go.
    pub(super) async fn untag(&self, name: &str) -> Result<(), String> {
        match self.inspect(name).await? {
            Some(known) if known.names.len() > 1 => {
                self.told(Method::DELETE, &format!("/images/{name}?noprune=true")).await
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
        let pushing = pull::push(&self.socket, name, tag, auth);
        within(WORK_TIME, pushing).await
    }

    pub(super) async fn pull(
        &self,
        name: &str,
        tag: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(), String> {
        let pulling = pull::pull(&self.socket, name, tag, auth);
        within(WORK_TIME, pulling).await
    }
}

/// What an engine tells of an image, as it writes it. Of one whose layers it had already unpacked, and so did not fetch, an
/// engine with containerd's store says hardly more than its digest.
pub(crate) async fn inspect(socket: &Path, name: &str) -> Result<Option<Value>, String> {
    if !is_name(name) {
        return Ok(None);
    }
    let path = format!("/images/{name}/json");
    let (status, found) = engine_http::ask_json(socket, Method::GET, &path, None).await?;
    Ok(status.is_success().then_some(found))
}

/// Whether the text can be an image's name, and is safe in a path.
fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    !name.is_empty() && name.chars().all(plain)
}

/// Whether the image's registry has it and shows it without credentials.
pub(crate) async fn is_in_registry(socket: &Path, name: &str) -> bool {
    let path = format!("/distribution/{name}/json");
    let asked =
        tokio::time::timeout(LOOKUP_TIME, engine_http::ask_json(socket, Method::GET, &path, None));
    is_name(name) && matches!(asked.await, Ok(Ok((status, _))) if status.is_success())
}

/// Whether an inspected image was pulled from, or pushed to, the repository of `name`. An engine with containerd's store lists every
/// image's own id as its digest in the repository, also for a local build, so that entry proves nothing.
pub(crate) fn was_pulled(image: &Value, name: &str) -> bool {
    let digests = image["RepoDigests"].as_array().into_iter().flatten();
    let mut digests = digests.filter_map(|digest| digest.as_str()?.split_once('@'));
    digests.any(|(source, digest)| repository(source) == repository(name) && image["Id"] != digest)
}

/// A name without its tag and without the default registry.
fn repository(name: &str) -> &str {
    let untagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let name = untagged.map_or(name, |(name, _)| name);
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

async fn within(
    time: Duration,
    work: impl Future<Output = Result<(), BollardError>>,
) -> Result<(), String> {
    match tokio::time::timeout(time, work).await {
        Ok(done) => done.map_err(|error| match error {
            BollardError::DockerResponseServerError { message, .. } => message,
            BollardError::DockerStreamError { error } => error,
            other => other.to_string(),
        }),
        Err(_) => Err(format!("not done within {} minutes", time.as_secs() / 60)),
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
}
