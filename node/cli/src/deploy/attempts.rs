//! The label of a config that names what a scheduled command has last rolled out.
//!
//! `shoal deploy --if-new` keeps its commit there and `shoal service pull` its image, because a rollback replaces the specs.

use serde_json::json;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;

use crate::client::docker::Asset;
use crate::client::{Client, ClientError, Filters};

/// Secret and config label: Set by `shoal deploy --if-new` and `shoal service pull`: the commit or image of their last
/// rollout.
pub(super) const LABEL: &str = "shoal.last-attempt";

pub(super) async fn find_config(client: &Client, name: &str) -> Result<Option<Asset>, ClientError> {
    let configs = client.assets(AssetKind::Config, Some(&Filters::by("names", [name]))).await?;
    Ok(configs.into_iter().find(|config| config.name() == name))
}

pub(super) fn read_label(config: &Asset) -> Option<String> {
    config.fields().labels.remove(LABEL)
}

/// With a `stack`, the config is removed along with that stack.
pub(super) async fn store_label(
    client: &Client,
    name: &str,
    stack: Option<&str>,
    existing: Option<&Asset>,
    value: &str,
) -> Result<(), ClientError> {
    let mut body = json!({"Name": name, "Labels": {LABEL: value}});
    if let Some(stack) = stack {
        body["Labels"][STACK_LABEL] = json!(stack);
    }
    let path = match existing {
        Some(config) => format!("/configs/{}/update?version={}", config.id, config.version.index),
        None => {
            // A config cannot be empty, so it has a line break.
            body["Data"] = json!("Cg==");
            "/configs/create".to_owned()
        }
    };
    client.post(&path, &body).await.map(drop)
}
