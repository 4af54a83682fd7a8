//! A service's secret and config references. The command line names them; a spec also holds the id, so that a new
//! secret with an old name is not mistaken for the old secret.

use serde_json::{Value, json};
use shoal_model::spec::json::name_of;

use super::values::AssetMount;
use crate::client::docker::Asset;
use crate::client::{Client, url_encode};
use crate::exit::Failure;

/// The API names that differ between secrets and configs.
#[derive(Clone, Copy, Debug)]
pub(super) struct AssetKind {
    endpoint: &'static str,
    list: &'static str,
    id: &'static str,
    name: &'static str,
}

pub(super) const SECRETS: AssetKind =
    AssetKind { endpoint: "secrets", list: "Secrets", id: "SecretID", name: "SecretName" };
pub(super) const CONFIGS: AssetKind =
    AssetKind { endpoint: "configs", list: "Configs", id: "ConfigID", name: "ConfigName" };

/// Resolves names to ids and builds the references.
///
/// # Errors
/// Fails if a secret or config does not exist or the node does not respond.
pub(super) async fn references(
    client: &Client,
    kind: AssetKind,
    mounts: &[AssetMount],
) -> Result<Vec<Value>, Failure> {
    let mut references = Vec::with_capacity(mounts.len());
    for mount in mounts {
        let asset: Asset =
            client.read(&format!("/{}/{}", kind.endpoint, url_encode(&mount.source))).await?;
        let name = name_of(&asset.spec).unwrap_or(&mount.source);
        references.push(json!({ "File": mount.file, kind.id: asset.id, kind.name: name }));
    }
    Ok(references)
}

/// Removes by name, then adds, so that one command can rotate a secret by removing and re-adding its name.
pub(super) fn change(container: &mut Value, kind: AssetKind, add: &[Value], remove: &[String]) {
    if add.is_empty() && remove.is_empty() {
        return;
    }
    let mut list = container[kind.list].as_array().cloned().unwrap_or_default();
    list.retain(|old| !remove.iter().any(|name| old[kind.name] == json!(name)));
    list.extend(add.iter().cloned());
    // Omit an empty list, as the docker CLI does.
    super::spec::set_list(container, kind.list, list);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_is_one_change() {
        let old = json!({"SecretID": "1", "SecretName": "key", "File": {"Name": "key"}});
        let new = json!({"SecretID": "2", "SecretName": "key", "File": {"Name": "key"}});
        let mut container = json!({"Image": "x", "Secrets": [old]});
        change(&mut container, SECRETS, std::slice::from_ref(&new), &["key".to_owned()]);
        assert_eq!(container, json!({"Image": "x", "Secrets": [new]}));
        change(&mut container, SECRETS, &[], &["key".to_owned()]);
        assert_eq!(container, json!({"Image": "x"}));
        change(&mut container, CONFIGS, &[], &[]);
        assert_eq!(container, json!({"Image": "x"}), "an empty change is a no-op");
    }
}
