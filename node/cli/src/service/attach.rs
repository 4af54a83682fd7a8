//! A service's network attachments. The command line names networks; a spec refers to them by id and is sorted by id,
//! as with the docker CLI.

use serde_json::{Value, json};

use super::values::NetworkAttachment;
use crate::client::Client;
use crate::exit::Failure;
use crate::json::text;

/// Resolves network names to ids and builds the references.
///
/// # Errors
/// Fails if a network does not exist or the node does not respond.
pub(super) async fn references(
    client: &Client,
    networks: &[NetworkAttachment],
) -> Result<Vec<Value>, Failure> {
    let mut references = Vec::with_capacity(networks.len());
    for network in networks {
        let mut reference = json!({ "Target": id(client, &network.name).await? });
        if !network.aliases.is_empty() {
            reference["Aliases"] = json!(network.aliases);
        }
        references.push(reference);
    }
    Ok(references)
}

pub(super) async fn ids(client: &Client, names: &[String]) -> Result<Vec<String>, Failure> {
    let mut ids = Vec::with_capacity(names.len());
    for name in names {
        ids.push(id(client, name).await?);
    }
    Ok(ids)
}

/// Resolves a name in swarm scope, because a local network may have the same name.
async fn id(client: &Client, name: &str) -> Result<String, Failure> {
    Ok(client.network(name).await?.id.clone())
}

/// Removes networks by id, then adds. Adding an attached network replaces its aliases.
pub(super) fn change(template: &mut Value, add: &[Value], remove: &[String]) {
    if add.is_empty() && remove.is_empty() {
        return;
    }
    let mut list = template["Networks"].as_array().cloned().unwrap_or_default();
    list.retain(|old| !remove.iter().any(|id| old["Target"] == json!(id)));
    for new in add {
        list.retain(|old| old["Target"] != new["Target"]);
        list.push(new.clone());
    }
    list.sort_by_key(|network| text(&network["Target"]).to_owned());
    super::spec::set_list(template, "Networks", list);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_swapped_in_one_update_and_stay_sorted() {
        let on = |id: &str| json!({ "Target": id });
        let mut template = json!({ "Networks": [on("b"), on("c")] });
        change(&mut template, &[on("a")], &["c".to_owned()]);
        assert_eq!(template, json!({ "Networks": [on("a"), on("b")] }));
        let named = json!({ "Target": "a", "Aliases": ["x"] });
        change(&mut template, std::slice::from_ref(&named), &["b".to_owned()]);
        assert_eq!(template, json!({ "Networks": [named] }));
        change(&mut template, &[], &["a".to_owned()]);
        assert_eq!(template, json!({}));
    }
}
