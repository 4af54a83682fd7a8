//! Finds the credentials for an image in a pull Secret.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_model::spec::document::Content;

use crate::json::Json;

/// The names of Docker's default registry.
const DEFAULT_REGISTRY: [&str; 3] = ["docker.io", "index.docker.io", "registry-1.docker.io"];

/// The registry and the path of an image, or of an entry in a Secret.
fn split(reference: &str) -> (&str, &str) {
    let (host, path) = reference.split_once('/').unwrap_or((reference, ""));
    (if DEFAULT_REGISTRY.contains(&host) { DEFAULT_REGISTRY[0] } else { host }, path)
}

/// Returns Docker's `AuthConfig` from the most specific entry that covers the image.
pub fn registry_credentials(image: &str, secret: &Content) -> Option<Value> {
    let read = |key: &str| serde_json::from_slice::<Value>(secret.keys.get(key)?).ok();
    let entries = read(".dockerconfigjson")
        .and_then(|mut config| config.take_field("auths"))
        .or_else(|| read(".dockercfg"))?;
    let has_host = image
        .split_once('/')
        .is_some_and(|(first, _)| first.contains(['.', ':']) || first == "localhost");
    let (host, path) = if has_host { split(image) } else { (DEFAULT_REGISTRY[0], image) };
    let covering = entries.entries().filter_map(|(key, entry)| {
        let (own_host, prefix) = split(key.rsplit("://").next()?);
        let prefix = Some(prefix.trim_end_matches('/'))
            .filter(|prefix| !matches!(*prefix, "v1" | "v2"))
            .unwrap_or_default();
        (own_host == host && path.starts_with(prefix)).then_some((prefix.len(), entry))
    });
    let (_, entry) = covering.max_by_key(|(length, _)| *length)?;
    let joined = STANDARD
        .decode(entry["auth"].text())
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .unwrap_or_default();
    let (user, password) =
        joined.split_once(':').unwrap_or((entry["username"].text(), entry["password"].text()));
    Some(json!({ "username": user, "password": password, "serveraddress": host }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_go_only_to_their_own_registry() {
        let auths = json!({ "auths": {
            "https://index.docker.io/v1/": { "auth": STANDARD.encode("hub:a:b") },
            "registry.example:5000": { "username": "all", "password": "p" },
            "registry.example:5000/team": { "username": "team", "password": "p" },
        } });
        let secret = Content {
            text: String::new(),
            keys: [(".dockerconfigjson".to_owned(), auths.to_string().into())].into(),
        };
        let user = |image| {
            registry_credentials(image, &secret).map(|auth| auth["username"].text().to_owned())
        };
        assert_eq!(registry_credentials("web:1", &secret).unwrap()["password"], "a:b");
        assert_eq!(user("docker.io/shop/web").unwrap(), "hub");
        assert_eq!(user("registry.example:5000/web").unwrap(), "all");
        assert_eq!(user("registry.example:5000/team/web").unwrap(), "team");
        assert_eq!(user("registry.example/web"), None);
    }
}
